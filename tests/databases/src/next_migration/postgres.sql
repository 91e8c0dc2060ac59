-- A migration that only the tests apply. It alters the busiest tables, in the order in which transactions lock them.
ALTER TABLE synod_inbox ADD COLUMN priority BIGINT NOT NULL DEFAULT 0;
ALTER TABLE synod_outbox ADD COLUMN priority BIGINT NOT NULL DEFAULT 0;
ALTER TABLE synod_branch ADD COLUMN priority BIGINT NOT NULL DEFAULT 0;

CREATE TABLE synod_priority (
    priority BIGSERIAL PRIMARY KEY
);

CREATE OR REPLACE FUNCTION <schema>.publish(
    topic TEXT, body TEXT, key TEXT DEFAULT NULL, headers JSONB DEFAULT NULL, deliver_at TIMESTAMPTZ DEFAULT NULL
) RETURNS UUID LANGUAGE sql AS $body$
    SELECT <schema>.publish(topic, convert_to(body, 'UTF8'), key, '{"priority": "0"}' || coalesce(headers, '{}'), deliver_at)
$body$;

ALTER TABLE synod_schema
    ADD COLUMN checksum_9 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_9 BIGINT NOT NULL DEFAULT 1;
