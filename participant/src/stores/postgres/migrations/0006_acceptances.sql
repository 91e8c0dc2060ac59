-- What the database is used for, and the risks that an operator has accepted. `kind` is the name of a usage or of a risk. A
-- column that does not apply is empty.
CREATE TABLE synod_acceptance (
    kind TEXT COLLATE "C" NOT NULL,
    topic TEXT COLLATE "C" NOT NULL,
    consumer TEXT COLLATE "C" NOT NULL,
    PRIMARY KEY (kind, topic, consumer)
);

-- What is in use already must not be rejected. The inbox may be large, so each step of the query skips to its next topic.
INSERT INTO synod_acceptance SELECT 'earlier-queue', topic, consumer FROM synod_outbox_subscription;
WITH RECURSIVE handled AS (
    (SELECT consumer, topic FROM synod_inbox ORDER BY consumer, topic LIMIT 1)
    UNION ALL
    SELECT following.* FROM handled, LATERAL (
        SELECT consumer, topic FROM synod_inbox WHERE (consumer, topic) > (handled.consumer, handled.topic)
        ORDER BY consumer, topic LIMIT 1
    ) AS following
)
INSERT INTO synod_acceptance SELECT 'handler', topic, consumer FROM handled;

-- Every role has the privileges on this table that it has on the subscriptions, whatever the default privileges are.
DO $grants$
DECLARE
    granted RECORD;
BEGIN
    FOR granted IN
        SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role_name
        FROM pg_catalog.pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
        WHERE oid = 'synod_outbox_subscription'::regclass
    LOOP
        EXECUTE format('GRANT %s ON %s TO %s', granted.privilege_type, 'synod_acceptance'::regclass, granted.role_name);
    END LOOP;
END
$grants$;

-- Repeats the checks of `Outbox::publish`, and returns true. `body_bytes` is null if the body is. The limits come first, so
-- that a message far beyond one costs little.
CREATE OR REPLACE FUNCTION synod_check_message(
    topic TEXT, body_bytes INT, key_bytes INT, headers JSONB, due TIMESTAMPTZ
) RETURNS BOOLEAN LANGUAGE plpgsql AS $body$
DECLARE
    header_bytes BIGINT;
    header RECORD;
    problem TEXT;
BEGIN
    IF coalesce(octet_length(convert_to(topic, 'UTF8')), 0) NOT BETWEEN 1 AND 249 THEN
        RAISE invalid_parameter_value USING MESSAGE =
            format('invalid topic name %s; it must be 1 to 249 bytes long, without NUL', coalesce(to_json(left(topic, 512)), 'null'));
    ELSIF key_bytes > 512 THEN
        RAISE program_limit_exceeded USING MESSAGE = format('the message''s key: %s bytes, but the limit is 512', key_bytes);
    ELSIF body_bytes > 524288 THEN
        RAISE program_limit_exceeded USING MESSAGE = format('the message''s body: %s bytes, but the limit is 524288', body_bytes);
    ELSIF body_bytes IS NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'the message''s body is null; pass an empty one instead';
    ELSIF jsonb_typeof(headers) <> 'object' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'the headers must be a JSON object of strings';
    END IF;
    IF headers <> '{}' THEN
        IF EXISTS (SELECT jsonb_object_keys(headers) OFFSET 64) THEN
            RAISE invalid_parameter_value USING MESSAGE = 'a message can have at most 64 headers';
        END IF;
        header_bytes := (SELECT sum(octet_length(convert_to(item.key || item.value, 'UTF8'))) FROM jsonb_each_text(headers) AS item);
        IF header_bytes > 8192 THEN
            RAISE program_limit_exceeded USING MESSAGE = format('the message''s headers: %s bytes, but the limit is 8192', header_bytes);
        END IF;
        FOR header IN SELECT item.key AS name, item.value #>> '{}' AS value, jsonb_typeof(item.value) AS type FROM jsonb_each(headers) AS item LOOP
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
    IF problem IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = problem;
    ELSIF due >= '9999-01-01 00:00:00+00' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'the due time is after the year 9998';
    END IF;
    RETURN TRUE;
END
$body$;

ALTER TABLE synod_schema
    ADD COLUMN checksum_6 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_6 BIGINT NOT NULL DEFAULT 1;
