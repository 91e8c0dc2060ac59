-- `is_held` says whether a relay has set the message aside, because it waits behind an earlier one of its key. A held message
-- blocks the later ones of its key, until a relay releases it. Builds that do not know this column treat the message like any
-- other. In `by_order`, the messages that wait are apart from those that are ready.
--
-- The change must be repeatable, and MySQL has no `ADD COLUMN IF NOT EXISTS`. `CONCAT` keeps a name from being qualified with the
-- database.
SELECT IF(count(*), 'DO 0', CONCAT(
    'ALTER TABLE synod', '_outbox ADD COLUMN is_held BOOLEAN NOT NULL DEFAULT FALSE, DROP INDEX by_order, ',
    'ADD INDEX by_order (consumer, topic, is_dead, is_held, retry_at, deliver_at, sequence), ',
    'ADD INDEX by_hold (consumer, topic, is_held, message_key, sequence)'
)) INTO @change FROM information_schema.columns
    WHERE table_schema = DATABASE() AND table_name = CONCAT('synod', '_outbox') AND column_name = 'is_held';
PREPARE add_column FROM @change;
EXECUTE add_column;
DEALLOCATE PREPARE add_column;

ALTER TABLE synod_schema
    ADD COLUMN checksum_3 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_3 BIGINT NOT NULL DEFAULT 1;
