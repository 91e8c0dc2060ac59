-- Every table has a primary key, even with a single row: strictly configured servers require one.
CREATE TABLE IF NOT EXISTS synod_resource (
    singleton SMALLINT PRIMARY KEY,
    version BIGINT NOT NULL,
    id VARBINARY(16) NOT NULL,
    -- Cluster id of the coordinator that the database is bound to; empty until it is first attached.
    cluster_id VARBINARY(16) NOT NULL
) ENGINE = InnoDB;
INSERT INTO synod_resource SELECT 1, 0, '', '' FROM DUAL WHERE NOT EXISTS (SELECT * FROM synod_resource);
-- Commit markers. A branch inserts its row before it votes, so the row is visible if and only if the branch
-- committed.
CREATE TABLE IF NOT EXISTS synod_branch (
    gtid BINARY(16) NOT NULL,
    call_number BIGINT NOT NULL,
    execution BIGINT NOT NULL,
    PRIMARY KEY (gtid, call_number, execution)
) ENGINE = InnoDB;

-- Audit log of operator actions.
CREATE TABLE IF NOT EXISTS synod_audit_log (
    number BIGINT AUTO_INCREMENT PRIMARY KEY,
    recorded_at BIGINT NOT NULL,
    message TEXT CHARACTER SET utf8mb4 NOT NULL
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS synod_outbox_counter (
    singleton SMALLINT PRIMARY KEY,
    -- Position of the next message to become visible.
    position BIGINT NOT NULL,
    run BIGINT NOT NULL
) ENGINE = InnoDB;
INSERT INTO synod_outbox_counter SELECT 1, 1, 0 FROM DUAL WHERE NOT EXISTS (SELECT * FROM synod_outbox_counter);
CREATE TABLE IF NOT EXISTS synod_outbox_consumer (
    name VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL PRIMARY KEY,
    watermark BIGINT NOT NULL,
    confirmed BIGINT NOT NULL,
    acknowledged BIGINT NOT NULL,
    resource VARBINARY(16) NOT NULL
) ENGINE = InnoDB;
CREATE TABLE IF NOT EXISTS synod_outbox_topic (
    topic VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL,
    consumer VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL,
    PRIMARY KEY (topic, consumer)
) ENGINE = InnoDB;
-- Per-key locks. A publisher writes the row for its topic and key, which serializes the publishers of that
-- key.
CREATE TABLE IF NOT EXISTS synod_outbox_key (
    name VARBINARY(700) PRIMARY KEY,
    locked_count BIGINT NOT NULL
) ENGINE = InnoDB;
-- Published messages that have no position yet.
CREATE TABLE IF NOT EXISTS synod_outbox_new (
    position BIGINT AUTO_INCREMENT PRIMARY KEY,
    id BINARY(16) NOT NULL,
    topic VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL,
    message_key VARBINARY(512) NOT NULL,
    published_at BIGINT NOT NULL,
    deliver_at BIGINT NOT NULL,
    headers MEDIUMBLOB NOT NULL,
    body MEDIUMBLOB NOT NULL,
    INDEX (deliver_at, position)
) ENGINE = InnoDB;
-- Messages not yet acknowledged, per consumer.
CREATE TABLE IF NOT EXISTS synod_outbox (
    queue VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL,
    position BIGINT NOT NULL,
    sequence BIGINT NOT NULL,
    id BINARY(16) NOT NULL,
    topic VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL,
    message_key VARBINARY(512) NOT NULL,
    published_at BIGINT NOT NULL,
    deliver_at BIGINT NOT NULL,
    headers MEDIUMBLOB NOT NULL,
    body MEDIUMBLOB NOT NULL,
    is_dead BIGINT NOT NULL,
    failed_count BIGINT NOT NULL,
    reason TEXT CHARACTER SET utf8mb4 NOT NULL,
    attempted_at BIGINT NOT NULL,
    PRIMARY KEY (queue, position),
    INDEX (queue, topic, message_key, position)
) ENGINE = InnoDB;

-- Applied messages, kept for deduplication until their sender has settled them.
CREATE TABLE IF NOT EXISTS synod_inbox (
    source BINARY(16) NOT NULL,
    consumer VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL,
    position BIGINT NOT NULL,
    id BINARY(16) NOT NULL,
    PRIMARY KEY (source, consumer, position)
) ENGINE = InnoDB;
-- The watermark of each sender.
CREATE TABLE IF NOT EXISTS synod_inbox_sender (
    source BINARY(16) NOT NULL,
    consumer VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL,
    watermark BIGINT NOT NULL,
    unsettled MEDIUMBLOB NOT NULL,
    unsettled_count BIGINT NOT NULL,
    PRIMARY KEY (source, consumer)
) ENGINE = InnoDB;
-- The highest fencing token seen for each lock.
CREATE TABLE IF NOT EXISTS synod_fence (
    name VARBINARY(1024) NOT NULL PRIMARY KEY,
    token BIGINT NOT NULL,
    -- Makes every write change the row.
    write_count BIGINT NOT NULL DEFAULT 0,
    -- A named lock that the last writer's connection holds, and that writer's token.
    writer VARCHAR(64) CHARACTER SET ascii NOT NULL DEFAULT '',
    writer_token BIGINT NOT NULL DEFAULT 0
) ENGINE = InnoDB;
