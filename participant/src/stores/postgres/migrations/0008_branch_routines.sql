-- Begins the work that an application does for `synod agent` in a branch or a barrier's handler, and returns true.
--
-- `server` identifies the agent's server, and `tag` this transaction. `settings` has names and values in turn. The session's
-- role may have no access to this schema, so the caller notes it in `synod.session_role`, and leaves it for this call.
CREATE FUNCTION synod_begin_work(server BIGINT, tag BIGINT, settings TEXT[]) RETURNS BOOLEAN LANGUAGE plpgsql AS $body$
DECLARE
    ignored TEXT;
BEGIN
    -- The SDK may have made its session read-only. Setting null returns the server's own value.
    IF (date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint <> server
        OR set_config('default_transaction_read_only', NULL, TRUE)::boolean
    THEN
        RAISE undefined_object USING MESSAGE =
            'synod: the application is not connected to the writable primary that its agent uses, or that has just restarted';
    END IF;
    -- Unlike `PERFORM`, an assignment needs no executor.
    FOR position IN 1 .. cardinality(settings) BY 2 LOOP
        ignored := set_config(settings[position], settings[position + 1], TRUE);
    END LOOP;
    -- The second lock tells the agent that the transaction has a snapshot for all its reads.
    ignored := concat(
        pg_try_advisory_xact_lock_shared(tag),
        CASE WHEN current_setting('transaction_isolation') IN ('repeatable read', 'serializable')
            THEN pg_try_advisory_xact_lock_shared(-tag)
        END
    );
    RETURN set_config('role', current_setting('synod.session_role'), TRUE) IS NOT NULL;
END
$body$;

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

-- Every role that may end the work may begin it, whatever the default privileges are.
DO $grants$
DECLARE
    caller TEXT;
BEGIN
    FOR caller IN
        SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        FROM pg_catalog.pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
        WHERE oid = 'synod_finish_work'::regproc
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', 'synod_begin_work'::regproc, caller);
    END LOOP;
END
$grants$;

ALTER TABLE synod_schema
    ADD COLUMN checksum_8 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_8 BIGINT NOT NULL DEFAULT 1;
