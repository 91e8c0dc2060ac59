-- Ends the work that an application has done for `synod agent`, and returns true. It is a function, because
-- pg_stat_statements on PostgreSQL 15 keeps an entry for each list of arguments with which a client calls a procedure.
--
-- `tag` identifies the agent's `begin` script, which has put it in `application_name` and taken its advisory lock. Reading
-- the locks is slow, but is needed only if the work has changed that name, as `RESET ALL` does.
CREATE OR REPLACE FUNCTION synod_finish_work(
    tag BIGINT, login BIGINT, gtid BYTEA DEFAULT NULL, call_number BIGINT DEFAULT NULL, execution BIGINT DEFAULT NULL
) RETURNS BOOLEAN LANGUAGE plpgsql AS $body$
BEGIN
    IF split_part(current_setting('application_name'), ' ', 2) <> to_hex(tag) THEN
        PERFORM FROM pg_catalog.pg_lock_status()
        WHERE pid = pg_backend_pid() AND locktype = 'advisory' AND (classid::bigint << 32 | objid::bigint) = tag;
        IF NOT FOUND THEN
            RAISE invalid_transaction_state USING MESSAGE =
                'synod: this connection belongs to another scope, run the end script where its begin script ran';
        END IF;
    END IF;
    -- The procedure handles the unusual cases: a login other than the agent's own, and the gtid of a one-phase commit.
    IF login <> hashtextextended(concat_ws('/', current_database(), session_user, current_user), 0) OR get_byte(gtid, 6) >> 4 = 8 THEN
        CALL synod_end_work(login, gtid, call_number, execution);
    ELSIF gtid IS NOT NULL THEN
        INSERT INTO synod_branch VALUES (gtid, call_number, execution);
    END IF;
    -- The commit waits for the disk and the synchronous standbys. Setting null returns the session's default.
    RETURN set_config('synchronous_commit', CASE
        WHEN current_setting('synchronous_commit') = 'remote_apply' OR set_config('synchronous_commit', NULL, TRUE) = 'remote_apply'
        THEN 'remote_apply' ELSE 'on'
    END, TRUE) IS NOT NULL;
END
$body$;

ALTER TABLE synod_schema
    ADD COLUMN checksum_8 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_8 BIGINT NOT NULL DEFAULT 1;
