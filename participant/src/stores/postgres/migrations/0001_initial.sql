-- Every table has a primary key, even with a single row: a publication rejects updates of tables without one.
CREATE TABLE synod_resource (
    singleton SMALLINT PRIMARY KEY,
    -- A migration must also raise the defaults, from which a dump of the schema alone gets its versions.
    schema_version BIGINT NOT NULL DEFAULT 1,
    -- A library that knows at least this version can use the tables. A migration raises it only if it must.
    oldest_compatible_version BIGINT NOT NULL DEFAULT 1,
    id BYTEA NOT NULL DEFAULT '',
    -- Cluster id of the coordinator that the database is bound to; empty until it is first attached.
    cluster_id BYTEA NOT NULL DEFAULT '',
    -- Where the id was assigned, which tells the database from its copies.
    home TEXT NOT NULL DEFAULT ''
);
INSERT INTO synod_resource (singleton) VALUES (1);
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
    recorded_at TIMESTAMPTZ(3) NOT NULL,
    message TEXT NOT NULL
);

-- One row per queue. A message is published to every consumer that subscribes to its topic.
CREATE TABLE synod_outbox_subscription (
    consumer TEXT COLLATE "C" NOT NULL,
    topic TEXT COLLATE "C" NOT NULL,
    -- The last relay that held the queue's lease.
    relay TEXT NOT NULL DEFAULT '',
    lease_until TIMESTAMPTZ(3),
    -- Why that relay makes no progress.
    last_error TEXT,
    PRIMARY KEY (topic, consumer)
);
-- Undelivered messages, one row per consumer. An inbox parks messages under the consumer 'inbox:NAME'.
CREATE TABLE synod_outbox (
    sequence BIGSERIAL PRIMARY KEY,
    consumer TEXT COLLATE "C" NOT NULL,
    topic TEXT COLLATE "C" NOT NULL,
    source TEXT COLLATE "C" NOT NULL,
    id TEXT COLLATE "C" NOT NULL,
    message_key BYTEA NOT NULL,
    -- A JSON object of strings.
    headers TEXT NOT NULL,
    body BYTEA NOT NULL,
    -- Null only for a parked message from another producer.
    message_time TIMESTAMPTZ(3),
    -- Null unless the message is scheduled.
    deliver_at TIMESTAMPTZ(3),
    attempt_count BIGINT NOT NULL DEFAULT 0,
    failed_count BIGINT NOT NULL DEFAULT 0,
    -- A failure is recorded only if the message has not been requeued since the attempt began.
    requeue_count BIGINT NOT NULL DEFAULT 0,
    -- Null before the first failure, and for a dead letter.
    retry_at TIMESTAMPTZ(3),
    is_dead BOOLEAN NOT NULL DEFAULT FALSE,
    is_forced BOOLEAN NOT NULL DEFAULT FALSE,
    reason TEXT
);
-- The order of a queue. An ordinary message is only in this index and in the primary key.
CREATE INDEX ON synod_outbox (consumer, topic, deliver_at, sequence) WHERE NOT is_dead;
-- The rows that may block their key.
CREATE INDEX ON synod_outbox (consumer, topic, message_key, retry_at) WHERE is_dead OR retry_at IS NOT NULL;
-- Parked messages.
CREATE INDEX ON synod_outbox (consumer, topic, message_key, id) WHERE consumer LIKE 'inbox:%';

-- Applied messages, kept for deduplication. The consumer is the name of the inbox.
CREATE TABLE synod_inbox (
    consumer TEXT COLLATE "C" NOT NULL,
    source TEXT COLLATE "C" NOT NULL,
    id TEXT COLLATE "C" NOT NULL,
    -- The time from which the row's retention is measured.
    message_time TIMESTAMPTZ(3) NOT NULL,
    -- Whether the message has a time.
    is_timed BOOLEAN NOT NULL,
    -- The id comes first, because it usually decides a comparison.
    PRIMARY KEY (id, source, consumer)
);
CREATE INDEX ON synod_inbox (consumer, is_timed, message_time);
-- The rows of messages from before an inbox's horizon may have been pruned.
CREATE TABLE synod_inbox_horizon (
    consumer TEXT COLLATE "C" PRIMARY KEY,
    horizon TIMESTAMPTZ(3) NOT NULL
);

-- Steps that have begun, and are neither confirmed nor cancelled.
CREATE TABLE synod_step_intent (
    id TEXT COLLATE "C" PRIMARY KEY,
    sequence BIGSERIAL NOT NULL,
    topic TEXT COLLATE "C" NOT NULL,
    -- The transaction's deadline, in milliseconds since the Unix epoch.
    deadline_ms BIGINT NOT NULL,
    -- The body of the cancel message.
    cancel BYTEA NOT NULL
);
CREATE INDEX ON synod_step_intent (topic, sequence);

-- The steps that a provider has seen. A barrier is stored as 'barrier:NAME', also in the table of horizons.
CREATE TABLE synod_barrier (
    barrier TEXT COLLATE "C" NOT NULL,
    id TEXT COLLATE "C" NOT NULL,
    -- 'tried', 'confirmed' or 'cancelled'. Empty until the first request has been handled.
    state TEXT NOT NULL,
    -- The result of the try, as JSON.
    output BYTEA NOT NULL,
    -- SHA-256 of the try's input, and of the confirm's or cancel's. Empty until that request has succeeded.
    try_digest BYTEA NOT NULL DEFAULT '',
    end_digest BYTEA NOT NULL DEFAULT '',
    PRIMARY KEY (barrier, id)
);

-- The highest fencing token seen for each lock.
CREATE TABLE synod_fence (
    name BYTEA PRIMARY KEY,
    token BIGINT NOT NULL
);
