-- The global transaction that has applied the message, in hexadecimal, if its handler was the initiator of one. A duplicate is
-- acknowledged only once that transaction has committed in all of its databases.
ALTER TABLE synod_inbox ADD COLUMN gtid TEXT;

ALTER TABLE synod_schema
    ADD COLUMN checksum_7 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_7 BIGINT NOT NULL DEFAULT 1;
