-- Timestamps are in UTC. Names are binary strings, so that letter case and trailing spaces are significant.
-- Every table has a primary key, even with a single row: strictly configured servers require one.

-- The applied migrations. Each adds two columns, whose defaults survive a dump of the schema alone.
-- Created first, which tells the tables of an interrupted migration from those of an unknown build.
CREATE TABLE IF NOT EXISTS synod_schema (
    singleton SMALLINT PRIMARY KEY,
    checksum_1 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    -- A build that knows at least this version can use the tables.
    oldest_compatible_1 BIGINT NOT NULL DEFAULT 1
) ENGINE = InnoDB;
INSERT IGNORE INTO synod_schema (singleton) VALUES (1);

-- Commit markers. A branch inserts its row before it votes, so the row is visible if and only if the branch
-- committed.
CREATE TABLE IF NOT EXISTS synod_branch (
    gtid BINARY(16) NOT NULL,
    call_number BIGINT NOT NULL,
    execution BIGINT NOT NULL,
    -- A tombstone takes the key of a one-phase commit that was resolved as aborted, so that it can no longer commit.
    is_tombstone BOOLEAN NOT NULL DEFAULT FALSE,
    -- Makes every resolution a write, which waits for the replicas as a commit does.
    resolution_count INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (gtid, call_number, execution)
) ENGINE = InnoDB;
-- The highest gtid whose row in that table may have been deleted.
CREATE TABLE IF NOT EXISTS synod_branch_horizon (
    singleton SMALLINT PRIMARY KEY,
    pruned_up_to BINARY(16) NOT NULL
) ENGINE = InnoDB;

-- Audit log of operator actions.
CREATE TABLE IF NOT EXISTS synod_audit_log (
    number BIGINT AUTO_INCREMENT PRIMARY KEY,
    recorded_at DATETIME(3) NOT NULL,
    message TEXT CHARACTER SET utf8mb4 NOT NULL,
    -- If the action deleted a single message of a global transaction: its gtid, and a JSON array of its copies.
    gtid VARBINARY(32) NOT NULL DEFAULT '',
    deleted MEDIUMTEXT CHARACTER SET utf8mb4
) ENGINE = InnoDB;

-- One row per queue. A message is published to every consumer that subscribes to its topic.
CREATE TABLE IF NOT EXISTS synod_outbox_subscription (
    consumer VARBINARY(255) NOT NULL,
    topic VARBINARY(255) NOT NULL,
    -- The last relay that held the queue's lease.
    relay VARBINARY(64) NOT NULL DEFAULT '',
    lease_until DATETIME(3),
    -- Whether that relay offers its lease to others.
    is_failing BOOLEAN NOT NULL DEFAULT FALSE,
    -- Why that relay makes no progress.
    last_error MEDIUMTEXT CHARACTER SET utf8mb4,
    PRIMARY KEY (consumer, topic),
    -- Publishers read only this index, so even a serializable one does not block the renewal of a lease.
    INDEX by_topic (topic, consumer)
) ENGINE = InnoDB;
-- The locks that serialize the publishers of a key. A publisher increments the count in the slot
-- CRC32(CONCAT(topic, x'00', key)) % 16384, and a bulk job in the slot -1.
-- The library inserts all slots when it opens the database.
CREATE TABLE IF NOT EXISTS synod_outbox_lock (
    slot SMALLINT PRIMARY KEY,
    locked_count BIGINT NOT NULL
) ENGINE = InnoDB;
-- Undelivered messages, one row per consumer. An inbox parks messages under the consumer 'inbox:NAME'.
CREATE TABLE IF NOT EXISTS synod_outbox (
    sequence BIGINT AUTO_INCREMENT PRIMARY KEY,
    consumer VARBINARY(255) NOT NULL,
    topic VARBINARY(255) NOT NULL,
    source VARBINARY(255) NOT NULL,
    id VARBINARY(255) NOT NULL,
    message_key VARBINARY(512) NOT NULL,
    -- A JSON object of strings.
    headers LONGTEXT CHARACTER SET utf8mb4 NOT NULL,
    body LONGBLOB NOT NULL,
    -- Null only for a parked message from another producer.
    message_time DATETIME(3),
    -- The global transaction that published it, in hexadecimal, if any. A branch has it in `@synod.gtid`.
    gtid VARBINARY(32) NOT NULL DEFAULT '',
    -- Null unless the message is scheduled.
    deliver_at DATETIME(3),
    attempt_count BIGINT NOT NULL DEFAULT 0,
    failed_count BIGINT NOT NULL DEFAULT 0,
    -- A failure is recorded only if the message has not been requeued since the attempt began.
    requeue_count BIGINT NOT NULL DEFAULT 0,
    -- Null before the first failure, and for a dead letter.
    retry_at DATETIME(3),
    is_dead BOOLEAN NOT NULL DEFAULT FALSE,
    is_forced BOOLEAN NOT NULL DEFAULT FALSE,
    reason MEDIUMTEXT CHARACTER SET utf8mb4,
    -- Lets a relay limit the size of a read without fetching the bodies.
    body_bytes BIGINT AS (length(body)) STORED,
    -- A correlated subquery searches an index only by equality.
    is_retrying BOOLEAN AS (retry_at IS NOT NULL) STORED,
    INDEX by_order (consumer, topic, is_dead, deliver_at, sequence),
    INDEX by_key (consumer, topic, message_key, is_dead, is_retrying, id)
) ENGINE = InnoDB;

-- Applied messages, kept for deduplication. The consumer is the name of the inbox.
CREATE TABLE IF NOT EXISTS synod_inbox (
    consumer VARBINARY(255) NOT NULL,
    topic VARBINARY(255) NOT NULL,
    source VARBINARY(255) NOT NULL,
    id VARBINARY(255) NOT NULL,
    -- Of the key and the body, to tell a duplicate from another message with the same id.
    digest BIGINT NOT NULL,
    -- Whether the message has a time.
    is_timed BOOLEAN NOT NULL,
    message_time DATETIME(3) NOT NULL,
    -- The later of the message's time and the time at which it was applied.
    retained_since DATETIME(3) NOT NULL,
    -- False until the message's handler has returned. Such a row is committed only if a handler ends the transaction,
    -- and counts as missing.
    is_applied BOOLEAN NOT NULL DEFAULT FALSE,
    PRIMARY KEY (consumer, topic, source, id),
    INDEX by_time (consumer, is_timed, retained_since)
) ENGINE = InnoDB;
-- The rows of messages from before an inbox's horizon may have been pruned.
CREATE TABLE IF NOT EXISTS synod_inbox_horizon (
    consumer VARBINARY(255) PRIMARY KEY,
    horizon DATETIME(3) NOT NULL
) ENGINE = InnoDB;

-- Steps that have begun, and are neither confirmed nor cancelled.
CREATE TABLE IF NOT EXISTS synod_step_intent (
    id VARBINARY(81) PRIMARY KEY,
    sequence BIGINT NOT NULL AUTO_INCREMENT,
    topic VARBINARY(255) NOT NULL,
    -- The transaction's deadline, in milliseconds since the Unix epoch.
    deadline_ms BIGINT NOT NULL,
    -- The body of the cancel message.
    cancel LONGBLOB NOT NULL,
    INDEX by_sequence (sequence)
) ENGINE = InnoDB;

-- The steps that a provider has seen. A barrier is stored as 'barrier:NAME', also in the table of horizons.
CREATE TABLE IF NOT EXISTS synod_barrier (
    barrier VARBINARY(255) NOT NULL,
    id VARBINARY(81) NOT NULL,
    -- 'tried', 'confirmed' or 'cancelled'. Empty until the first request has been handled. Such a row is committed only
    -- if a handler ends the transaction, and counts as missing.
    state VARBINARY(9) NOT NULL,
    -- The result of the try, as JSON.
    output LONGBLOB NOT NULL,
    -- SHA-256 of the try's input, and of the confirm's or cancel's. Empty until that request has succeeded.
    try_digest VARBINARY(32) NOT NULL DEFAULT '',
    end_digest VARBINARY(32) NOT NULL DEFAULT '',
    PRIMARY KEY (barrier, id)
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
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;

-- Created last, because each statement commits separately and this table stands for all of them.
CREATE TABLE synod_resource (
    singleton SMALLINT PRIMARY KEY,
    id VARBINARY(16) NOT NULL DEFAULT '',
    -- Cluster id of the coordinator that the database is bound to; empty until it is first attached.
    cluster_id VARBINARY(16) NOT NULL DEFAULT '',
    -- Where the id was assigned, which tells the database from its copies.
    home VARBINARY(1024) NOT NULL DEFAULT ''
) ENGINE = InnoDB;
INSERT INTO synod_resource (singleton) VALUES (1);
