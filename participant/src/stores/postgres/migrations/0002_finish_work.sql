-- Ends the work that an application has done for `synod agent`, and returns true. It is a function, because
-- pg_stat_statements on PostgreSQL 15 keeps an entry for each list of arguments with which a client calls a procedure.
--
-- `tag` identifies the agent's `begin` script, which has put it in `application_name` and taken its advisory lock. Reading
-- the locks is slow, but is needed only if the work has changed that name, as `RESET ALL` does.
CREATE FUNCTION synod_finish_work(
    tag BIGINT, login BIGINT, gtid BYTEA DEFAULT NULL, call_number BIGINT DEFAULT NULL, execution BIGINT DEFAULT NULL
) RETURNS BOOLEAN LANGUAGE plpgsql AS $body$
DECLARE
    durability TEXT := 'on';
BEGIN
    IF split_part(current_setting('application_name'), ' ', 2) <> to_hex(tag) THEN
        PERFORM FROM pg_catalog.pg_lock_status()
        WHERE pid = pg_backend_pid() AND locktype = 'advisory' AND (classid::bigint << 32 | objid::bigint) = tag;
        IF NOT FOUND THEN
            RAISE invalid_transaction_state USING MESSAGE =
                'synod: this connection belongs to another scope, run the end script where its begin script ran';
        END IF;
    END IF;
    CALL synod_end_work(login, gtid, call_number, execution);
    -- The commit waits for the disk and the synchronous standbys. Setting null returns the session's default.
    IF current_setting('synchronous_commit') = 'remote_apply' OR set_config('synchronous_commit', NULL, TRUE) = 'remote_apply' THEN
        durability := 'remote_apply';
    END IF;
    RETURN set_config('synchronous_commit', durability, TRUE) = durability;
END
$body$;

-- Every role that may call the procedure may call the function, whatever the default privileges are.
DO $grants$
DECLARE
    caller TEXT;
BEGIN
    FOR caller IN
        SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        FROM pg_catalog.pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
        WHERE oid = 'synod_end_work'::regproc
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', 'synod_finish_work'::regproc, caller);
    END LOOP;
END
$grants$;

ALTER TABLE synod_schema
    ADD COLUMN checksum_2 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_2 BIGINT NOT NULL DEFAULT 1;
