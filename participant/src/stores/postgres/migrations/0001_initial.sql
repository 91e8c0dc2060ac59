-- Every table has a primary key, even with a single row: a publication rejects updates of tables without one.
CREATE TABLE synod_resource (
    singleton SMALLINT PRIMARY KEY,
    version BIGINT NOT NULL,
    id BYTEA NOT NULL,
    -- Cluster id of the coordinator that the database is bound to; empty until it is first attached.
    cluster_id BYTEA NOT NULL
);
INSERT INTO synod_resource VALUES (1, 0, '', '');
-- Commit markers. A branch inserts its row before it votes, so the row is visible if and only if the branch
-- committed.
CREATE TABLE synod_branch (
    gtid BYTEA NOT NULL,
    call_number BIGINT NOT NULL,
    execution BIGINT NOT NULL,
    PRIMARY KEY (gtid, call_number, execution)
);

-- Audit log of operator actions.
CREATE TABLE synod_audit_log (
    number BIGSERIAL PRIMARY KEY,
    recorded_at BIGINT NOT NULL,
    message TEXT NOT NULL
);

CREATE TABLE synod_outbox_counter (
    singleton SMALLINT PRIMARY KEY,
    -- Position of the next message to become visible.
    position BIGINT NOT NULL,
    run BIGINT NOT NULL
);
INSERT INTO synod_outbox_counter VALUES (1, 1, 0);
CREATE TABLE synod_outbox_consumer (
    name TEXT PRIMARY KEY,
    watermark BIGINT NOT NULL,
    confirmed BIGINT NOT NULL,
    acknowledged BIGINT NOT NULL,
    resource BYTEA NOT NULL
);
CREATE TABLE synod_outbox_topic (
    topic TEXT NOT NULL,
    consumer TEXT NOT NULL,
    PRIMARY KEY (topic, consumer)
);
-- Published messages that have no position yet.
CREATE TABLE synod_outbox_new (
    position BIGSERIAL PRIMARY KEY,
    id BYTEA NOT NULL,
    topic TEXT NOT NULL,
    message_key BYTEA NOT NULL,
    published_at BIGINT NOT NULL,
    deliver_at BIGINT NOT NULL,
    headers BYTEA NOT NULL,
    body BYTEA NOT NULL
);
CREATE INDEX ON synod_outbox_new (deliver_at, position);
-- Messages not yet acknowledged, per consumer.
CREATE TABLE synod_outbox (
    queue TEXT NOT NULL,
    position BIGINT NOT NULL,
    sequence BIGINT NOT NULL,
    id BYTEA NOT NULL,
    topic TEXT NOT NULL,
    message_key BYTEA NOT NULL,
    published_at BIGINT NOT NULL,
    deliver_at BIGINT NOT NULL,
    headers BYTEA NOT NULL,
    body BYTEA NOT NULL,
    is_dead BIGINT NOT NULL,
    failed_count BIGINT NOT NULL,
    reason TEXT NOT NULL,
    attempted_at BIGINT NOT NULL,
    PRIMARY KEY (queue, position)
);
CREATE INDEX ON synod_outbox (queue, topic, message_key, position);

-- Applied messages, kept for deduplication until their sender has settled them.
CREATE TABLE synod_inbox (
    source BYTEA NOT NULL,
    consumer TEXT NOT NULL,
    position BIGINT NOT NULL,
    id BYTEA NOT NULL,
    PRIMARY KEY (source, consumer, position)
);
-- The watermark of each sender.
CREATE TABLE synod_inbox_sender (
    source BYTEA NOT NULL,
    consumer TEXT NOT NULL,
    watermark BIGINT NOT NULL,
    unsettled BYTEA NOT NULL,
    unsettled_count BIGINT NOT NULL,
    PRIMARY KEY (source, consumer)
);
-- The highest fencing token seen for each lock.
CREATE TABLE synod_fence (
    name BYTEA PRIMARY KEY,
    token BIGINT NOT NULL
);
