-- Begins the work that an application does for `synod agent` on one or more messages, and returns true. It fails if one of
-- them has been applied, or may have been.
--
-- `server` identifies the agent's server, and `tag` this transaction. `settings` has names and values in turn. The arrays
-- describe the messages in the order in which their rows are locked; the time of a message without one is -1. `oldest_ms` is
-- the earliest time that the horizon must not have passed, if there is one.
CREATE FUNCTION synod_begin_handler(
    server BIGINT, tag BIGINT, settings TEXT[], inbox TEXT, topic_name TEXT, sources TEXT[], ids TEXT[], digests BIGINT[],
    times_ms BIGINT[], oldest_ms BIGINT
) RETURNS BOOLEAN LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan AS $body$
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
    ignored := pg_try_advisory_xact_lock_shared(tag)::text;
    -- A duplicate violates the primary key.
    INSERT INTO synod_inbox (consumer, topic, source, id, digest, is_timed, message_time, retained_since)
    SELECT inbox, topic_name, given.source, given.id, given.digest, time_ms >= 0, timestamptz 'epoch' + time_ms * interval '1 ms',
        greatest(timestamptz 'epoch' + time_ms * interval '1 ms', statement_timestamp())
    FROM (SELECT unnest(sources), unnest(ids), unnest(digests), unnest(times_ms)) AS given (source, id, digest, time_ms);
    -- The snapshot may be older than the new rows. If the horizon has changed since, this fails with a serialization error.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        INSERT INTO synod_inbox_horizon VALUES (inbox, 'epoch') ON CONFLICT DO NOTHING;
    END IF;
    PERFORM FROM synod_inbox_horizon
    WHERE consumer = inbox COLLATE "C" AND horizon > timestamptz 'epoch' + oldest_ms * interval '1 ms';
    IF FOUND THEN
        RAISE undefined_object USING MESSAGE = 'synod: this message or step needs no handler any more';
    END IF;
    RETURN TRUE;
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
    -- The procedure has nothing to do for a handler that has the agent's own login.
    IF gtid IS NOT NULL OR login <> hashtextextended(concat_ws('/', current_database(), session_user, current_user), 0) THEN
        CALL synod_end_work(login, gtid, call_number, execution);
    END IF;
    -- The commit waits for the disk and the synchronous standbys. Setting null returns the session's default.
    IF current_setting('synchronous_commit') = 'remote_apply' OR set_config('synchronous_commit', NULL, TRUE) = 'remote_apply' THEN
        durability := 'remote_apply';
    END IF;
    RETURN set_config('synchronous_commit', durability, TRUE) = durability;
END
$body$;

-- Locks several keys of a topic as `synod_lock_key` does, in an order that all callers share, and returns true. Empty keys
-- are ignored. If they are too many, it locks the topic as `lock_topic` does.
CREATE FUNCTION synod_lock_keys(topic TEXT, keys BYTEA[], default_timeout TEXT) RETURNS BOOLEAN LANGUAGE plpgsql AS $body$
DECLARE
    timeout TEXT := current_setting('lock_timeout');
    topic_lock BIGINT := hashtextextended(topic, 'synod_outbox'::regclass::oid::bigint);
    held TEXT := coalesce(current_setting('synod.key_locks', TRUE), '');
    key_locks BIGINT[];
    first_key BYTEA;
BEGIN
    SELECT array_agg(key_lock ORDER BY key_lock), (array_agg(key ORDER BY key_lock))[1] INTO key_locks, first_key
    FROM (
        SELECT key, hashtextextended(encode(key, 'hex'), topic_lock) AS key_lock
        FROM (SELECT DISTINCT key FROM unnest(keys) AS key WHERE key <> '') AS distinct_keys
    ) AS locks
    WHERE held = '' OR strpos(held, lpad(to_hex(key_lock), 16, '0')) = 0;
    IF key_locks IS NULL THEN
        RETURN TRUE;
    ELSIF octet_length(held) / 16 + cardinality(key_locks) > 512 THEN
        PERFORM set_config('lock_timeout', coalesce(nullif(timeout, '0'), '60s'), TRUE);
        PERFORM pg_advisory_xact_lock(hashtextextended(topic, 'synod_outbox_subscription'::regclass::oid::bigint));
        PERFORM set_config('lock_timeout', timeout, TRUE);
        RETURN synod_lock_key(topic, NULL, default_timeout);
    END IF;
    -- This also takes the shared lock on the topic.
    PERFORM synod_lock_key(topic, first_key, default_timeout);
    PERFORM set_config('lock_timeout', coalesce(nullif(timeout, '0'), default_timeout), TRUE);
    PERFORM pg_advisory_xact_lock(key_lock) FROM unnest(key_locks[2:]) AS key_lock;
    PERFORM set_config('synod.key_locks', held || string_agg(lpad(to_hex(key_lock), 16, '0'), ''), TRUE)
    FROM unnest(key_locks) AS key_lock;
    RETURN set_config('lock_timeout', timeout, TRUE) IS NOT NULL;
END
$body$;

-- Repeats the checks of `Outbox::publish`, and returns true. `body_bytes` is null if the body is.
CREATE FUNCTION synod_check_message(
    topic TEXT, body_bytes INT, key_bytes INT, headers JSONB, due TIMESTAMPTZ
) RETURNS BOOLEAN LANGUAGE plpgsql AS $body$
DECLARE
    header_bytes BIGINT := 0;
    header_count INT := 0;
    header RECORD;
    problem TEXT;
BEGIN
    IF jsonb_typeof(headers) <> 'object' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'the headers must be a JSON object of strings';
    END IF;
    IF headers <> '{}' THEN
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
    END IF;
    IF coalesce(octet_length(convert_to(topic, 'UTF8')), 0) NOT BETWEEN 1 AND 249 THEN
        RAISE invalid_parameter_value USING MESSAGE =
            format('invalid topic name %s; it must be 1 to 249 bytes long, without NUL', coalesce(to_json(topic), 'null'));
    ELSIF key_bytes > 512 THEN
        RAISE program_limit_exceeded USING MESSAGE = format('the message''s key: %s bytes, but the limit is 512', key_bytes);
    ELSIF body_bytes > 524288 THEN
        RAISE program_limit_exceeded USING MESSAGE = format('the message''s body: %s bytes, but the limit is 524288', body_bytes);
    ELSIF header_bytes > 8192 THEN
        RAISE program_limit_exceeded USING MESSAGE = format('the message''s headers: %s bytes, but the limit is 8192', header_bytes);
    END IF;
    problem := CASE
        WHEN body_bytes IS NULL THEN 'the message''s body is null; pass an empty one instead'
        WHEN header_count > 64 THEN 'a message can have at most 64 headers'
        WHEN problem IS NOT NULL THEN problem
        WHEN due >= '9999-01-01 00:00:00+00' THEN 'the due time is after the year 9998'
    END;
    IF problem IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = problem;
    END IF;
    RETURN TRUE;
END
$body$;

-- Publishes a message in the current transaction, and returns its id.
CREATE OR REPLACE FUNCTION <schema>.publish(
    topic TEXT, body BYTEA, key TEXT DEFAULT NULL, headers JSONB DEFAULT NULL, deliver_at TIMESTAMPTZ DEFAULT NULL
) RETURNS UUID LANGUAGE plpgsql AS $body$
#variable_conflict use_variable
DECLARE
    key_bytes BYTEA := convert_to(coalesce(key, ''), 'UTF8');
    -- The library stores NUL as U+2400 and '0', and therefore U+2400 as itself and '1'.
    stored_topic TEXT := replace(topic, chr(9216), chr(9216) || '1');
    stored_headers TEXT := replace(coalesce(headers, '{}')::text, chr(9216), chr(9216) || '1');
    -- A UUIDv7.
    random TEXT := replace(gen_random_uuid()::text, '-', '');
    id UUID := lpad(to_hex((extract(epoch FROM clock_timestamp()) * 1000)::bigint), 12, '0') || '7' || substr(random, 14);
    due TIMESTAMPTZ := CASE WHEN deliver_at < 'epoch' THEN 'epoch' ELSE deliver_at END;
    ignored BOOLEAN := synod_check_message(topic, octet_length(body), octet_length(key_bytes), headers, due);
BEGIN
    IF key_bytes <> '' THEN
        ignored := synod_lock_key(stored_topic, key_bytes, '5s');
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

-- Publishes messages in the current transaction, in order, and returns their number. Each element of the array has `topic`
-- and `body`, which is in base64, and may have `key`, `headers` and `deliver_at`, which is in UTC unless it has an offset.
CREATE FUNCTION <schema>.publish_many(messages JSONB) RETURNS BIGINT LANGUAGE plpgsql
SET timezone = 'UTC' SET plan_cache_mode = force_generic_plan SET jit = off AS $body$
DECLARE
    route RECORD;
    consumers TEXT[];
    origin TEXT := (SELECT 'urn:synod:' || encode(own.id, 'hex')::uuid FROM synod_resource AS own);
    branch_gtid TEXT := split_part(split_part(current_setting('application_name'), ' ', 1), '/', 2);
    -- The ids are one UUIDv7, whose last 32 bits are combined with each message's position.
    random TEXT := replace(gen_random_uuid()::text, '-', '');
    id_prefix TEXT := left(
        (lpad(to_hex((extract(epoch FROM clock_timestamp()) * 1000)::bigint), 12, '0') || '7' || substr(random, 14))::uuid::text, 28
    );
    id_suffix BIGINT := ('x' || right(random, 8))::bit(32)::bigint;
    published_at TIMESTAMPTZ;
BEGIN
    IF jsonb_typeof(messages) IS DISTINCT FROM 'array' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'the messages must be a JSON array of objects';
    END IF;
    FOR route IN
        SELECT topic, replace(topic, chr(9216), chr(9216) || '1') AS stored_topic, array_agg(position) AS positions,
            array_agg(decode(body, 'base64')) AS bodies, array_agg(convert_to(coalesce(key, ''), 'UTF8')) AS keys,
            array_agg(coalesce(headers, '{}')) AS header_sets,
            array_agg(CASE WHEN deliver_at < 'epoch' THEN 'epoch' ELSE deliver_at END) AS due_times
        FROM ROWS FROM (
            jsonb_to_recordset(messages) AS (topic TEXT COLLATE "C", body TEXT, key TEXT, headers JSONB, deliver_at TIMESTAMPTZ)
        ) WITH ORDINALITY AS given (topic, body, key, headers, deliver_at, position)
        GROUP BY topic ORDER BY topic
    LOOP
        PERFORM synod_check_message(
            route.topic, CASE WHEN count(body) = count(*) THEN max(octet_length(body)) END, max(octet_length(key)), headers, max(due)
        )
        FROM (SELECT unnest(route.bodies), unnest(route.keys), unnest(route.header_sets), unnest(route.due_times))
            AS given (body, key, headers, due)
        GROUP BY headers;
        consumers := ARRAY(
            SELECT consumer FROM synod_outbox_subscription WHERE topic = route.stored_topic COLLATE "C" AND consumer NOT LIKE 'inbox:%'
        );
        IF consumers = '{}' THEN
            RAISE undefined_object USING MESSAGE =
                format('no consumer subscribes to the topic `%s`; start one, or run `synod outbox subscribe`', route.topic);
        END IF;
        PERFORM synod_lock_keys(route.stored_topic, route.keys, '5s');
        published_at := clock_timestamp();
        INSERT INTO synod_outbox (consumer, topic, source, id, message_key, headers, body, message_time, gtid, deliver_at)
        SELECT unnest(consumers), route.stored_topic, origin, id_prefix || lpad(to_hex(id_suffix # position), 8, '0'), key,
            replace(headers::text, chr(9216), chr(9216) || '1'), body, greatest(published_at, due), branch_gtid, due
        FROM (
            SELECT unnest(route.positions), unnest(route.bodies), unnest(route.keys), unnest(route.header_sets),
                unnest(route.due_times)
        ) AS given (position, body, key, headers, due)
        ORDER BY position;
    END LOOP;
    RETURN jsonb_array_length(messages);
END
$body$;

-- Every role that may call a routine may call those that now accompany it, whatever the default privileges are.
DO $grants$
DECLARE
    granted RECORD;
BEGIN
    FOR granted IN
        SELECT added::regproc AS routine, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role_name
        FROM (VALUES
            ('synod_begin_handler', 'synod_finish_work'),
            ('synod_lock_keys', 'synod_lock_key'),
            ('synod_check_message', 'synod_lock_key'),
            ($name$<schema>.publish_many$name$, 'synod_lock_key')
        ) AS routines (added, existing)
        JOIN pg_catalog.pg_proc ON oid = existing::regproc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', granted.routine, granted.role_name);
    END LOOP;
END
$grants$;

ALTER TABLE synod_schema
    ADD COLUMN checksum_4 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_4 BIGINT NOT NULL DEFAULT 1;
