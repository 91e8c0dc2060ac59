CREATE TABLE IF NOT EXISTS synod_resource (
    version BIGINT NOT NULL,
    id VARBINARY(16) NOT NULL,
    -- The coordinator that the database belongs to; empty before it has met one.
    lineage VARBINARY(16) NOT NULL
) ENGINE = InnoDB;
INSERT INTO synod_resource SELECT 0, '', '' FROM DUAL WHERE NOT EXISTS (SELECT * FROM synod_resource);
-- A branch writes its row here before it votes. So the row is there exactly if the branch has committed.
CREATE TABLE IF NOT EXISTS synod_branch (
    gtid BINARY(16) NOT NULL,
    call_number BIGINT NOT NULL,
    execution BIGINT NOT NULL,
    PRIMARY KEY (gtid, call_number, execution)
) ENGINE = InnoDB;

-- Records of what operators did.
CREATE TABLE IF NOT EXISTS synod_record (
    number BIGINT AUTO_INCREMENT PRIMARY KEY,
    recorded_at BIGINT NOT NULL,
    words TEXT CHARACTER SET utf8mb4 NOT NULL
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS synod_outbox_counter (
    -- The position of the next message that becomes visible.
    position BIGINT NOT NULL,
    run BIGINT NOT NULL
) ENGINE = InnoDB;
INSERT INTO synod_outbox_counter SELECT 1, 0 FROM DUAL WHERE NOT EXISTS (SELECT * FROM synod_outbox_counter);
CREATE TABLE IF NOT EXISTS synod_outbox_consumer (
    name VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL PRIMARY KEY,
    mark BIGINT NOT NULL,
    confirmed BIGINT NOT NULL,
    acknowledged BIGINT NOT NULL,
    resource VARBINARY(16) NOT NULL
) ENGINE = InnoDB;
CREATE TABLE IF NOT EXISTS synod_outbox_topic (
    topic VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL,
    consumer VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL,
    PRIMARY KEY (topic, consumer)
) ENGINE = InnoDB;
-- A publisher changes the row of the topic and key, and so waits for other publishers of that key.
CREATE TABLE IF NOT EXISTS synod_outbox_key (
    name VARBINARY(700) PRIMARY KEY,
    locked_count BIGINT NOT NULL
) ENGINE = InnoDB;
-- Published messages without a position.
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
-- The messages that each consumer has not confirmed yet.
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

-- Messages that took effect, until their sender has settled them.
CREATE TABLE IF NOT EXISTS synod_inbox (
    source BINARY(16) NOT NULL,
    consumer VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL,
    position BIGINT NOT NULL,
    id BINARY(16) NOT NULL,
    PRIMARY KEY (source, consumer, position)
) ENGINE = InnoDB;
-- The watermark of each sender.
CREATE TABLE IF NOT EXISTS synod_inbox_origin (
    source BINARY(16) NOT NULL,
    consumer VARCHAR(128) CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin NOT NULL,
    mark BIGINT NOT NULL,
    unsettled MEDIUMBLOB NOT NULL,
    unsettled_count BIGINT NOT NULL,
    PRIMARY KEY (source, consumer)
) ENGINE = InnoDB;
-- The highest fencing token that each lock has shown here.
CREATE TABLE IF NOT EXISTS synod_fence (
    name VARBINARY(1024) NOT NULL PRIMARY KEY,
    token BIGINT NOT NULL
) ENGINE = InnoDB;
