-- While a lease lasts, other processes leave a periodic task to its holder. No guarantee depends on these rows.
CREATE TABLE IF NOT EXISTS synod_lease (
    -- A digest of the task's name, in hexadecimal.
    task VARBINARY(64) PRIMARY KEY,
    holder VARBINARY(64) NOT NULL,
    -- What the holder has found, if the other processes need it.
    result MEDIUMBLOB NOT NULL,
    expires_at DATETIME(3) NOT NULL
) ENGINE = InnoDB;

-- The relays that share a queue while it is busy. No guarantee depends on these rows either.
CREATE TABLE IF NOT EXISTS synod_outbox_member (
    consumer VARBINARY(255) NOT NULL,
    topic VARBINARY(255) NOT NULL,
    relay VARBINARY(64) NOT NULL,
    -- One bit for each of the 64 partitions whose messages the relay may be sending.
    partitions BIGINT NOT NULL,
    -- The percentage of recent time in which it was sending messages.
    busy_percent BIGINT NOT NULL,
    -- Whether it is handing over all its partitions.
    is_leaving BOOLEAN NOT NULL,
    expires_at DATETIME(3) NOT NULL,
    PRIMARY KEY (consumer, topic, relay)
) ENGINE = InnoDB;

ALTER TABLE synod_schema
    ADD COLUMN checksum_2 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_2 BIGINT NOT NULL DEFAULT 1;
