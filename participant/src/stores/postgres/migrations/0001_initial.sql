CREATE TABLE synod_resource (
    version BIGINT NOT NULL,
    id BYTEA NOT NULL,
    -- The coordinator that the database belongs to; empty before it has met one.
    lineage BYTEA NOT NULL
);
INSERT INTO synod_resource VALUES (0, '', '');
-- With the option `write_proofs`, a branch writes its row here before it votes. So the row is there exactly if the branch has committed.
CREATE TABLE synod_branch (
    gtid BYTEA NOT NULL,
    call_number BIGINT NOT NULL,
    execution BIGINT NOT NULL,
    PRIMARY KEY (gtid, call_number, execution)
);

-- Records of what operators did.
CREATE TABLE synod_record (
    number BIGSERIAL PRIMARY KEY,
    recorded_at BIGINT NOT NULL,
    words TEXT NOT NULL
);

CREATE TABLE synod_outbox_counter (
    -- The position of the next message that becomes visible.
    position BIGINT NOT NULL,
    run BIGINT NOT NULL
);
INSERT INTO synod_outbox_counter VALUES (1, 0);
CREATE TABLE synod_outbox_consumer (
    name TEXT PRIMARY KEY,
    mark BIGINT NOT NULL,
    confirmed BIGINT NOT NULL,
    acknowledged BIGINT NOT NULL,
    resource BYTEA NOT NULL
);
CREATE TABLE synod_outbox_topic (
    topic TEXT NOT NULL,
    consumer TEXT NOT NULL,
    PRIMARY KEY (topic, consumer)
);
-- Published messages without a position.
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
-- The messages that each consumer has not confirmed yet.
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

-- Messages that took effect, until their sender has settled them.
CREATE TABLE synod_inbox (
    source BYTEA NOT NULL,
    consumer TEXT NOT NULL,
    position BIGINT NOT NULL,
    id BYTEA NOT NULL,
    PRIMARY KEY (source, consumer, position)
);
-- The watermark of each sender.
CREATE TABLE synod_inbox_origin (
    source BYTEA NOT NULL,
    consumer TEXT NOT NULL,
    mark BIGINT NOT NULL,
    unsettled BYTEA NOT NULL,
    unsettled_count BIGINT NOT NULL,
    PRIMARY KEY (source, consumer)
);
-- The highest fencing token that each lock has shown here.
CREATE TABLE synod_fence (
    name BYTEA PRIMARY KEY,
    token BIGINT NOT NULL
);
