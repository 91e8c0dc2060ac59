-- Whether a relay has set the message aside, because it waits behind an earlier one of its key. A held message blocks the later
-- ones of its key, until a relay releases it. Builds that do not know this column treat the message like any other.
ALTER TABLE synod_outbox ADD COLUMN is_held BOOLEAN NOT NULL DEFAULT FALSE;

-- The order of a queue, without the messages that wait. An ordinary message is only in this index and in the primary key.
DROP INDEX synod_outbox_consumer_topic_deliver_at_sequence_idx;
CREATE INDEX ON synod_outbox (consumer, topic, deliver_at, sequence) WHERE NOT is_dead AND NOT is_held AND retry_at IS NULL;
-- The retries, in the order in which they are due. The second condition keeps a search by key from choosing this index.
CREATE INDEX ON synod_outbox (consumer, topic, retry_at) WHERE retry_at IS NOT NULL AND deliver_at IS NULL;
-- The held messages of each key. The primary key cannot serve a search for the expression.
CREATE INDEX ON synod_outbox (consumer, topic, message_key, (sequence + 0)) WHERE is_held;

ALTER TABLE synod_schema
    ADD COLUMN checksum_5 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_5 BIGINT NOT NULL DEFAULT 1;
