-- What the database is used for, and the risks that an operator has accepted. `kind` is the name of a usage or of a risk. A
-- column that does not apply is empty.
CREATE TABLE IF NOT EXISTS synod_acceptance (
    kind VARBINARY(64) NOT NULL,
    topic VARBINARY(255) NOT NULL,
    consumer VARBINARY(255) NOT NULL,
    PRIMARY KEY (kind, topic, consumer)
) ENGINE = InnoDB;

-- What is in use already must not be rejected. At this isolation level, the reads wait for no handler or prepared branch.
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
START TRANSACTION;
INSERT IGNORE INTO synod_acceptance SELECT 'earlier-queue', topic, consumer FROM synod_outbox_subscription;
INSERT IGNORE INTO synod_acceptance
    SELECT 'handler', topic, consumer FROM (SELECT consumer, topic FROM synod_inbox GROUP BY consumer, topic) AS handled;
INSERT IGNORE INTO synod_acceptance SELECT 'xa-handlers', '', '' FROM synod_resource WHERE id <> '';
COMMIT;

ALTER TABLE synod_schema
    ADD COLUMN checksum_4 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_4 BIGINT NOT NULL DEFAULT 1;
