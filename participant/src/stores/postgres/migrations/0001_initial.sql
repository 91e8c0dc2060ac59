-- Every table has a primary key, even with a single row: a publication rejects updates of tables without one.
CREATE TABLE synod_resource (
    singleton SMALLINT PRIMARY KEY,
    id BYTEA NOT NULL DEFAULT '',
    -- Cluster id of the coordinator that the database is bound to; empty until it is first attached.
    cluster_id BYTEA NOT NULL DEFAULT '',
    -- Where the id was assigned, which tells the database from its copies.
    home TEXT NOT NULL DEFAULT ''
);
INSERT INTO synod_resource (singleton) VALUES (1);
-- Commit markers. A branch inserts its row before it votes, so the row is visible if and only if the branch
-- committed.
CREATE TABLE synod_branch (
    gtid BYTEA NOT NULL,
    call_number BIGINT NOT NULL,
    execution BIGINT NOT NULL,
    -- A tombstone takes the key of a one-phase commit that was resolved as aborted, so that it can no longer commit.
    is_tombstone BOOLEAN NOT NULL DEFAULT FALSE,
    -- Makes every resolution a write, which waits for the replicas as a commit does.
    resolution_count INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (gtid, call_number, execution)
);
-- The highest gtid whose row in that table may have been deleted.
CREATE TABLE synod_branch_horizon (
    singleton SMALLINT PRIMARY KEY,
    pruned_up_to BYTEA NOT NULL
);

-- Runs a branch's deferred constraints and triggers under the role that its work had set, and which the library has just left.
-- Returns whether it has done so.
CREATE FUNCTION synod_run_deferred_checks() RETURNS BOOLEAN LANGUAGE plpgsql AS $body$
BEGIN
    IF current_setting('synod.work_role') = current_user THEN
        RETURN FALSE;
    END IF;
    PERFORM set_config('session_authorization', current_setting('synod.work_user'), TRUE);
    PERFORM set_config('role', current_setting('synod.work_role'), TRUE);
    SET CONSTRAINTS ALL IMMEDIATE;
    RESET SESSION AUTHORIZATION;
    RESET ROLE;
    RETURN TRUE;
END
$body$;

-- Inserts the marker of a one-phase commit. Like a prepare, it rejects postgres_fdw, whose remote transaction would commit
-- first, and persist if the local one then failed.
CREATE PROCEDURE synod_mark_one_phase(gtid BYTEA) LANGUAGE plpgsql AS $body$
BEGIN
    IF EXISTS (SELECT FROM pg_catalog.pg_foreign_table) THEN
        PERFORM FROM pg_catalog.pg_locks
            JOIN pg_catalog.pg_foreign_table ON ftrelid = relation
            JOIN pg_catalog.pg_foreign_server s ON s.oid = ftserver
            JOIN pg_catalog.pg_foreign_data_wrapper w ON w.oid = srvfdw
            WHERE pid = pg_backend_pid() AND fdwname = 'postgres_fdw';
        IF FOUND THEN
            RAISE feature_not_supported USING MESSAGE = 'a branch cannot use postgres_fdw foreign tables';
        END IF;
    END IF;
    INSERT INTO synod_branch VALUES (gtid, 0, 0);
END
$body$;

-- Ends the work that an application has done for `synod agent`. `login` describes the agent's own connection.
-- A branch also inserts its commit marker. The plans of a procedure are cached without any state that a pooler would lose.
CREATE PROCEDURE synod_end_work(
    login BIGINT, gtid BYTEA DEFAULT NULL, call_number BIGINT DEFAULT NULL, execution BIGINT DEFAULT NULL
) LANGUAGE plpgsql AS $body$
BEGIN
    IF login = hashtextextended(concat_ws('/', current_database(), current_user), 0) THEN
        -- The agent has a shared role, which the script has just set.
        IF (SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = session_user) THEN
            RAISE invalid_authorization_specification USING MESSAGE = format('the application is connected as the '
                'superuser %s, whose connections its agent cannot terminate; use an ordinary login', session_user);
        END IF;
    ELSIF login <> hashtextextended(concat_ws('/', current_database(), session_user, current_user), 0) THEN
        RAISE invalid_authorization_specification USING MESSAGE = format('the application is connected to the database %s '
            'as %s, but its agent to another one, or with another login; give both the same, or give the agent a role '
            'that the logins share (SYNOD_ROLE)', current_database(), session_user);
    END IF;
    IF current_setting('synchronous_commit') NOT IN ('on', 'remote_apply') THEN
        PERFORM set_config('synchronous_commit', NULL, TRUE);
    END IF;
    IF get_byte(gtid, 6) >> 4 = 8 THEN
        -- A version 8 UUID is the gtid of a one-phase commit.
        CALL synod_mark_one_phase(gtid);
    ELSIF gtid IS NOT NULL THEN
        INSERT INTO synod_branch VALUES (gtid, call_number, execution);
    END IF;
END
$body$;

-- Audit log of operator actions.
CREATE TABLE synod_audit_log (
    number BIGSERIAL PRIMARY KEY,
    recorded_at TIMESTAMPTZ(3) NOT NULL,
    message TEXT NOT NULL,
    -- If the action deleted a single message of a global transaction: its gtid, and a JSON array of its copies.
    gtid TEXT COLLATE "C" NOT NULL DEFAULT '',
    deleted TEXT
);

-- One row per queue. A message is published to every consumer that subscribes to its topic.
CREATE TABLE synod_outbox_subscription (
    consumer TEXT COLLATE "C" NOT NULL,
    topic TEXT COLLATE "C" NOT NULL,
    -- The last relay that held the queue's lease.
    relay TEXT NOT NULL DEFAULT '',
    lease_until TIMESTAMPTZ(3),
    -- Whether that relay offers its lease to others.
    is_failing BOOLEAN NOT NULL DEFAULT FALSE,
    -- Why that relay makes no progress.
    last_error TEXT,
    PRIMARY KEY (topic, consumer)
);
-- Undelivered messages, one row per consumer. An inbox parks messages under the consumer 'inbox:NAME'.
CREATE TABLE synod_outbox (
    sequence BIGSERIAL PRIMARY KEY,
    consumer TEXT COLLATE "C" NOT NULL,
    topic TEXT COLLATE "C" NOT NULL,
    source TEXT COLLATE "C" NOT NULL,
    id TEXT COLLATE "C" NOT NULL,
    message_key BYTEA NOT NULL,
    -- A JSON object of strings.
    headers TEXT NOT NULL,
    body BYTEA NOT NULL,
    -- Null only for a parked message from another producer.
    message_time TIMESTAMPTZ(3),
    -- The global transaction that published it, in hexadecimal, if any. A branch has it in its name.
    gtid TEXT COLLATE "C" NOT NULL DEFAULT split_part(split_part(current_setting('application_name'), ' ', 1), '/', 2),
    -- Null unless the message is scheduled.
    deliver_at TIMESTAMPTZ(3),
    attempt_count BIGINT NOT NULL DEFAULT 0,
    failed_count BIGINT NOT NULL DEFAULT 0,
    -- A failure is recorded only if the message has not been requeued since the attempt began.
    requeue_count BIGINT NOT NULL DEFAULT 0,
    -- Null before the first failure, and for a dead letter.
    retry_at TIMESTAMPTZ(3),
    is_dead BOOLEAN NOT NULL DEFAULT FALSE,
    is_forced BOOLEAN NOT NULL DEFAULT FALSE,
    reason TEXT
);
-- A relay's read bound requires that a transaction has its id before it draws a number.
ALTER TABLE synod_outbox ALTER sequence
    SET DEFAULT CASE WHEN pg_current_xact_id() > '0' THEN nextval('synod_outbox_sequence_seq') END;
-- The order of a queue. An ordinary message is only in this index and in the primary key.
CREATE INDEX ON synod_outbox (consumer, topic, deliver_at, sequence) WHERE NOT is_dead;
-- The rows that may block their key.
CREATE INDEX ON synod_outbox (consumer, topic, message_key, retry_at) WHERE is_dead OR retry_at IS NOT NULL;
-- Parked messages.
CREATE INDEX ON synod_outbox (consumer, topic, message_key, id) WHERE consumer LIKE 'inbox:%';
-- The cancels of steps.
CREATE INDEX ON synod_outbox (topic, message_key) WHERE consumer = 'steps' AND message_key <> '';

-- Locks a message's key until the transaction ends. The lock table is small, so a transaction that holds 512 keys locks
-- the topic of any further one instead. A branch in doubt may hold a lock for a long time, so the wait has a limit even if
-- the application has set none. A null key locks the topic.
CREATE FUNCTION synod_lock_key(topic TEXT, key BYTEA, default_timeout TEXT) RETURNS BOOLEAN LANGUAGE plpgsql AS $body$
DECLARE
    timeout TEXT := current_setting('lock_timeout');
    topic_lock BIGINT := hashtextextended(topic, 'synod_outbox'::regclass::oid::bigint);
    key_lock BIGINT := hashtextextended(encode(key, 'hex'), topic_lock);
    entry TEXT := lpad(to_hex(key_lock), 16, '0');
    held TEXT := coalesce(current_setting('synod.key_locks', TRUE), '');
    ignored TEXT := set_config('lock_timeout', coalesce(nullif(timeout, '0'), default_timeout), TRUE);
BEGIN
    IF strpos(held, entry) = 0 AND octet_length(held) < 512 * 16 THEN
        held := set_config('synod.key_locks', held || entry, TRUE);
    END IF;
    -- Unlike `PERFORM`, an assignment needs no executor.
    IF strpos(held, entry) > 0 THEN
        IF NOT pg_try_advisory_xact_lock_shared(topic_lock) THEN
            -- Waits longer for bulk jobs, in the queue of `lock_topic`.
            ignored := set_config('lock_timeout', coalesce(nullif(timeout, '0'), '60s'), TRUE);
            PERFORM pg_advisory_xact_lock_shared(hashtextextended(topic, 'synod_outbox_subscription'::regclass::oid::bigint));
            ignored := set_config('lock_timeout', coalesce(nullif(timeout, '0'), default_timeout), TRUE);
            PERFORM pg_advisory_xact_lock_shared(topic_lock);
        END IF;
        ignored := pg_advisory_xact_lock(key_lock)::text;
    ELSE
        ignored := pg_advisory_xact_lock(topic_lock)::text;
    END IF;
    RETURN set_config('lock_timeout', timeout, TRUE) IS NOT NULL;
END
$body$;

-- Locks all keys of a topic until the transaction ends. Bulk jobs first queue on a lock of their own, where they block no
-- publisher, so only the caller's `lock_timeout` limits that wait.
CREATE FUNCTION <schema>.lock_topic(topic TEXT) RETURNS VOID LANGUAGE plpgsql AS $body$
#variable_conflict use_variable
DECLARE
    stored_topic TEXT := replace(topic, chr(9216), chr(9216) || '1');
    -- No function reports autocommit. These two detect it, except in the extended query protocol.
    is_first_query BOOLEAN := statement_timestamp() = transaction_timestamp();
    is_whole_query BOOLEAN := current_query() ~* '^ *select [^ (]+[.]lock_topic *[(][^()]*[)][ ;]*$';
BEGIN
    IF is_first_query AND is_whole_query THEN
        RAISE no_active_sql_transaction USING MESSAGE = 'locking a topic needs a transaction; begin one first';
    END IF;
    PERFORM FROM synod_outbox_subscription AS subscription
    WHERE subscription.topic = stored_topic COLLATE "C" AND subscription.consumer NOT LIKE 'inbox:%';
    IF NOT FOUND THEN
        RAISE undefined_object USING MESSAGE =
            format('no consumer subscribes to the topic `%s`; start one, or run `synod outbox subscribe`', topic);
    END IF;
    PERFORM pg_advisory_xact_lock(hashtextextended(stored_topic, 'synod_outbox_subscription'::regclass::oid::bigint));
    PERFORM synod_lock_key(stored_topic, NULL, '5s');
END
$body$;

-- Publishes a message in the current transaction, and returns its id. It repeats the checks of `Outbox::publish`.
CREATE FUNCTION <schema>.publish(
    topic TEXT, body BYTEA, key TEXT DEFAULT NULL, headers JSONB DEFAULT NULL, deliver_at TIMESTAMPTZ DEFAULT NULL
) RETURNS UUID LANGUAGE plpgsql AS $body$
#variable_conflict use_variable
DECLARE
    key_bytes BYTEA := convert_to(coalesce(key, ''), 'UTF8');
    header_bytes BIGINT := 0;
    header_count INT := 0;
    header RECORD;
    -- The library stores NUL as U+2400 and '0', and therefore U+2400 as itself and '1'.
    stored_topic TEXT := replace(topic, chr(9216), chr(9216) || '1');
    stored_headers TEXT := replace(coalesce(headers, '{}')::text, chr(9216), chr(9216) || '1');
    problem TEXT;
    -- A UUIDv7.
    random TEXT := replace(gen_random_uuid()::text, '-', '');
    id UUID := lpad(to_hex((extract(epoch FROM clock_timestamp()) * 1000)::bigint), 12, '0') || '7' || substr(random, 14);
    due TIMESTAMPTZ := CASE WHEN deliver_at < 'epoch' THEN 'epoch' ELSE deliver_at END;
BEGIN
    IF jsonb_typeof(headers) <> 'object' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'the headers must be a JSON object of strings';
    END IF;
    FOR header IN SELECT item.key AS name, item.value #>> '{}' AS value, jsonb_typeof(item.value) AS type FROM jsonb_each(headers) AS item LOOP
        header_count := header_count + 1;
        header_bytes := header_bytes + octet_length(convert_to(header.name || header.value, 'UTF8'));
        problem := coalesce(problem, CASE
            WHEN header.type <> 'string' THEN 'the headers must be a JSON object of strings'
            WHEN octet_length(convert_to(header.name, 'UTF8')) NOT BETWEEN 1 AND 255
                THEN format('invalid header name %s; it must be 1 to 255 bytes long, without NUL', to_json(header.name))
            WHEN header.name IN ('ce-type', 'ce-subject') THEN CASE WHEN header.value ~ E'^$|[\\x01-\\x1f\\x7f-\\x9f]'
                THEN format('the header `%s` must be text without control characters, and not empty', header.name) END
            WHEN lower(header.name COLLATE "C") ~ '^(id$|cc$|bcc$|ce_|ce-|synod-)'
                THEN format('the header `%s` is reserved; use another name', header.name)
        END);
    END LOOP;
    IF coalesce(octet_length(convert_to(topic, 'UTF8')), 0) NOT BETWEEN 1 AND 249 THEN
        RAISE invalid_parameter_value USING MESSAGE =
            format('invalid topic name %s; it must be 1 to 249 bytes long, without NUL', coalesce(to_json(topic), 'null'));
    ELSIF octet_length(key_bytes) > 512 THEN
        RAISE program_limit_exceeded USING MESSAGE = format('the message''s key: %s bytes, but the limit is 512', octet_length(key_bytes));
    ELSIF octet_length(body) > 524288 THEN
        RAISE program_limit_exceeded USING MESSAGE = format('the message''s body: %s bytes, but the limit is 524288', octet_length(body));
    ELSIF header_bytes > 8192 THEN
        RAISE program_limit_exceeded USING MESSAGE = format('the message''s headers: %s bytes, but the limit is 8192', header_bytes);
    END IF;
    problem := CASE
        WHEN body IS NULL THEN 'the message''s body is null; pass an empty one instead'
        WHEN header_count > 64 THEN 'a message can have at most 64 headers'
        WHEN problem IS NOT NULL THEN problem
        WHEN due >= '9999-01-01 00:00:00+00' THEN 'the due time is after the year 9998'
    END;
    IF problem IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = problem;
    END IF;
    IF key_bytes <> '' THEN
        PERFORM synod_lock_key(stored_topic, key_bytes, '5s');
    END IF;
    INSERT INTO synod_outbox (consumer, topic, source, id, message_key, headers, body, message_time, deliver_at)
    SELECT subscription.consumer, stored_topic, (SELECT 'urn:synod:' || encode(own.id, 'hex')::uuid FROM synod_resource AS own),
        id, key_bytes, stored_headers, body, greatest(clock_timestamp(), due), due
    FROM synod_outbox_subscription AS subscription
    WHERE subscription.topic = stored_topic COLLATE "C" AND subscription.consumer NOT LIKE 'inbox:%';
    IF NOT FOUND THEN
        RAISE undefined_object USING MESSAGE =
            format('no consumer subscribes to the topic `%s`; start one, or run `synod outbox subscribe`', topic);
    END IF;
    RETURN id;
END
$body$;
CREATE FUNCTION <schema>.publish(
    topic TEXT, body TEXT, key TEXT DEFAULT NULL, headers JSONB DEFAULT NULL, deliver_at TIMESTAMPTZ DEFAULT NULL
) RETURNS UUID LANGUAGE sql AS $body$
    SELECT <schema>.publish(topic, convert_to(body, 'UTF8'), key, headers, deliver_at)
$body$;
CREATE FUNCTION <schema>.publish(
    topic TEXT, body JSONB, key TEXT DEFAULT NULL, headers JSONB DEFAULT NULL, deliver_at TIMESTAMPTZ DEFAULT NULL
) RETURNS UUID LANGUAGE sql AS $body$
    SELECT <schema>.publish(topic, body::text, key, '{"content-type": "application/json"}' || coalesce(headers, '{}'), deliver_at)
$body$;
CREATE FUNCTION <schema>.publish(
    topic TEXT, body JSON, key TEXT DEFAULT NULL, headers JSONB DEFAULT NULL, deliver_at TIMESTAMPTZ DEFAULT NULL
) RETURNS UUID LANGUAGE sql AS $body$
    SELECT <schema>.publish(topic, body::jsonb, key, headers, deliver_at)
$body$;

-- Applied messages, kept for deduplication. The consumer is the name of the inbox.
CREATE TABLE synod_inbox (
    consumer TEXT COLLATE "C" NOT NULL,
    topic TEXT COLLATE "C" NOT NULL,
    source TEXT COLLATE "C" NOT NULL,
    id TEXT COLLATE "C" NOT NULL,
    -- Of the key and the body, to tell a duplicate from another message with the same id.
    digest BIGINT NOT NULL,
    -- Whether the message has a time.
    is_timed BOOLEAN NOT NULL,
    message_time TIMESTAMPTZ(3) NOT NULL,
    -- The later of the message's time and the time at which it was applied.
    retained_since TIMESTAMPTZ(3) NOT NULL,
    -- The id comes first, because it usually decides a comparison.
    PRIMARY KEY (id, source, topic, consumer)
);
CREATE INDEX ON synod_inbox (consumer, is_timed, retained_since);
-- The rows of messages from before an inbox's horizon may have been pruned.
CREATE TABLE synod_inbox_horizon (
    consumer TEXT COLLATE "C" PRIMARY KEY,
    horizon TIMESTAMPTZ(3) NOT NULL
);

-- Steps that have begun, and are neither confirmed nor cancelled.
CREATE TABLE synod_step_intent (
    id TEXT COLLATE "C" PRIMARY KEY,
    sequence BIGSERIAL NOT NULL,
    topic TEXT COLLATE "C" NOT NULL,
    -- The transaction's deadline, in milliseconds since the Unix epoch.
    deadline_ms BIGINT NOT NULL,
    -- The body of the cancel message.
    cancel BYTEA NOT NULL
);
CREATE INDEX ON synod_step_intent (topic, sequence);

-- Replaces an intent by its confirm message, if it has one, at the end of the application's branch. The table is mostly
-- dead rows, so its statistics would lead to a scan.
CREATE FUNCTION synod_confirm_step(
    step TEXT, origin TEXT DEFAULT NULL, message_id TEXT DEFAULT NULL, topic_bytes BYTEA DEFAULT NULL,
    header_bytes BYTEA DEFAULT NULL, payload BYTEA DEFAULT NULL
) RETURNS BOOLEAN LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $body$
BEGIN
    DELETE FROM synod_step_intent
    WHERE ctid = (SELECT ctid FROM synod_step_intent WHERE id = step COLLATE "C" FOR UPDATE SKIP LOCKED);
    IF NOT FOUND THEN
        RAISE lock_not_available USING MESSAGE = format('the step %s was cancelled before its branch was prepared; if the '
            'deadline had not expired, check the clocks of this service''s processes', step);
    END IF;
    IF payload IS NOT NULL THEN
        INSERT INTO synod_outbox (consumer, topic, source, id, message_key, headers, body, message_time)
        SELECT consumer, topic, origin, message_id, '', convert_from(header_bytes, 'UTF8'), payload, statement_timestamp()
        FROM synod_outbox_subscription WHERE consumer = 'steps' AND topic = convert_from(topic_bytes, 'UTF8');
        IF NOT FOUND THEN
            RAISE lock_not_available USING MESSAGE = format('the topic of the step %s has no subscription; its relay '
                'restores it', step);
        END IF;
    END IF;
    RETURN TRUE;
END
$body$;

-- The steps that a provider has seen. A barrier is stored as 'barrier:NAME', also in the table of horizons.
CREATE TABLE synod_barrier (
    barrier TEXT COLLATE "C" NOT NULL,
    id TEXT COLLATE "C" NOT NULL,
    -- 'tried', 'confirmed' or 'cancelled'. Empty until the first request has been handled.
    state TEXT NOT NULL,
    -- The result of the try, as JSON.
    output BYTEA NOT NULL,
    -- SHA-256 of the try's input, and of the confirm's or cancel's. Empty until that request has succeeded.
    try_digest BYTEA NOT NULL DEFAULT '',
    end_digest BYTEA NOT NULL DEFAULT '',
    PRIMARY KEY (barrier, id)
);

-- The highest fencing token seen for each lock.
CREATE TABLE synod_fence (
    name BYTEA PRIMARY KEY,
    token BIGINT NOT NULL
);

-- The applied migrations. Each adds two columns, whose defaults survive a dump of the schema alone.
CREATE TABLE synod_schema (
    singleton SMALLINT PRIMARY KEY,
    checksum_1 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    -- A build that knows at least this version can use the tables.
    oldest_compatible_1 BIGINT NOT NULL DEFAULT 1
);
INSERT INTO synod_schema (singleton) VALUES (1);
