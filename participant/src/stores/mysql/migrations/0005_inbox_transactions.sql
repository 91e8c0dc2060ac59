-- `gtid` is the global transaction that has applied the message, in hexadecimal, if its handler was the initiator of one. A
-- duplicate is acknowledged only once that transaction has committed in all of its databases.
--
-- The change must be repeatable, and MySQL has no `ADD COLUMN IF NOT EXISTS`. `CONCAT` keeps a name from being qualified with the
-- database.
SELECT IF(count(*), 'DO 0', CONCAT('ALTER TABLE synod', '_inbox ADD COLUMN gtid VARBINARY(32) NULL'))
    INTO @change FROM information_schema.columns
    WHERE table_schema = DATABASE() AND table_name = CONCAT('synod', '_inbox') AND column_name = 'gtid';
PREPARE add_column FROM @change;
EXECUTE add_column;
DEALLOCATE PREPARE add_column;

ALTER TABLE synod_schema
    ADD COLUMN checksum_5 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_5 BIGINT NOT NULL DEFAULT 1;
