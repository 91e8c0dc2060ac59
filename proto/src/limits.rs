//! Limits shared by the coordinator and its clients. Compile-time assertions keep them consistent.

/// Maximum size of a client's gRPC message, in bytes. Larger messages are rejected before decoding.
pub const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// Maximum number of branches in a global transaction. Every replica reads the commit record and each branch
/// is delivered separately, so a wider transaction needs a different design.
pub const MAX_BRANCHES: usize = 64;

/// Maximum length of an abort message, or of an operator's author or reason, in bytes.
pub const MAX_TEXT_BYTES: usize = 512;

/// Maximum length of an identity, in bytes. An identity is also the author of an operator action.
pub const MAX_IDENTITY_BYTES: usize = 255;

/// Maximum number of locks that one transaction may require.
pub const MAX_REQUIRED_LOCKS: usize = 16;

/// Maximum length of a lock or value name, in bytes.
pub const MAX_NAME_BYTES: usize = 1024;

/// Maximum number of names in one lock claim.
pub const MAX_CLAIM_NAMES: usize = 16;

/// Minimum lease TTL, in milliseconds. A shorter lease would expire during ordinary pauses.
pub const MIN_LEASE_TTL_MS: u32 = 1_000;
/// Maximum lease TTL, in milliseconds.
pub const MAX_LEASE_TTL_MS: u32 = 24 * 3_600_000;

/// Maximum size of a value, in bytes. Store larger data elsewhere and keep a reference in the value.
pub const MAX_VALUE_BYTES: usize = 64 << 10;

/// Maximum number of replicas in a cluster or configuration. Every entry is sent to every replica, so more
/// than seven only add cost, but a cluster has twice as many while it migrates to other machines.
pub const MAX_REPLICAS: usize = 14;

/// Maximum number of resources that one session may attach.
pub const MAX_RESOURCES: usize = 64;

/// Maximum length of a database name, in bytes; short enough for a table column.
pub const MAX_DATABASE_NAME_BYTES: usize = 64;

/// Default page size of a listing, in transactions.
pub const DEFAULT_PAGE_SIZE: u32 = 100;
/// Maximum page size of a listing, in transactions. Bounds the cost of one response to a busy leader.
pub const MAX_PAGE_SIZE: u32 = 1000;

/// Maximum time by which a gtid or deadline may be ahead of the receiver's clock, in milliseconds.
pub const MAX_CLOCK_SKEW_MS: u64 = 10_000;

/// Minimum amount by which an operator can set log time back, in milliseconds: twice the default watermark
/// lag, which is enough for clocks that were an hour ahead. A watermark that decreases by less is merely
/// stale.
pub const MIN_SET_BACK_MS: u64 = 1_200_000;

/// Default transaction deadline, in milliseconds after begin.
pub const DEFAULT_DEADLINE_MS: u64 = 30_000;

/// Maximum transaction deadline, in milliseconds after begin. A prepared branch holds its locks until the
/// outcome is known, so this bounds how long a crashed initiator can block others.
pub const MAX_DEADLINE_MS: u64 = 300_000;

/// Default lag of the watermark behind log time, in milliseconds.
pub const DEFAULT_WATERMARK_LAG_MS: u64 = 600_000;

/// Maximum number of unfinished gtids in one watermark message. A database with more receives no watermark
/// and deletes nothing until an operator intervenes.
pub const MAX_WATERMARK_UNFINISHED: usize = 4096;

/// Maximum number of transactions in one query to a database after a restore.
pub const MAX_PROVE_GTIDS: usize = 4096;

/// Maximum size of an encoded command, in bytes. It must fit the largest value, and a commit record with
/// every field at its limit.
pub const MAX_COMMAND_BYTES: usize = 96 << 10;

/// Maximum length of a topic or consumer name, in bytes. Same as Kafka's limit for topics.
pub const MAX_TOPIC_BYTES: usize = 249;

/// Maximum length of a message's source or id, in bytes. Both are part of the inbox's primary key.
pub const MAX_MESSAGE_ID_BYTES: usize = 255;

/// Maximum length of a message key, in bytes. Keys are kept in memory while their messages are in flight.
pub const MAX_MESSAGE_KEY_BYTES: usize = 512;

/// Maximum size of a message body, in bytes. Store larger data elsewhere and send a reference.
pub const MAX_MESSAGE_BODY_BYTES: usize = 512 << 10;

/// Maximum number of headers in a message.
pub const MAX_HEADERS: usize = 64;
/// Maximum total size of a message's header names and values, in bytes.
pub const MAX_HEADER_BYTES: usize = 8 << 10;

/// Maximum time of a message, in milliseconds since the Unix epoch: the end of the year 9999, where SQL
/// timestamps and RFC 3339 end.
pub const MAX_MESSAGE_TIME_MS: u64 = 253_402_300_799_999;

/// Maximum number of messages in one request to an inbox. A relay reads no more at once.
pub const MAX_DELIVERIES_PER_REQUEST: usize = 1024;

const _: () = assert!(
    MAX_DELIVERIES_PER_REQUEST * (MAX_TEXT_BYTES + 32) < MAX_MESSAGE_BYTES,
    "the results of a request must fit in a gRPC message"
);

const _: () = assert!(
    DEFAULT_WATERMARK_LAG_MS >= 2 * MAX_DEADLINE_MS,
    "the watermark lag must be at least twice the maximum deadline"
);
const _: () = assert!(DEFAULT_DEADLINE_MS <= MAX_DEADLINE_MS);
const _: () = assert!(
    MAX_DEADLINE_MS <= 600_000,
    "the maximum deadline must not exceed ten minutes"
);
const _: () = assert!(0 < DEFAULT_PAGE_SIZE && DEFAULT_PAGE_SIZE <= MAX_PAGE_SIZE);
const _: () = assert!(MAX_COMMAND_BYTES < MAX_MESSAGE_BYTES);
const _: () = assert!(MAX_PROVE_GTIDS * 18 < MAX_MESSAGE_BYTES);
const _: () = assert!(MAX_RESOURCES * (MAX_DATABASE_NAME_BYTES + 18) < MAX_COMMAND_BYTES);
const _: () = assert!(
    MAX_BRANCHES * 32 + MAX_REQUIRED_LOCKS * (16 + MAX_NAME_BYTES) + 2 * MAX_TEXT_BYTES + 256
        < MAX_COMMAND_BYTES
);
const _: () = assert!(MAX_VALUE_BYTES + MAX_CLAIM_NAMES * (MAX_NAME_BYTES + 8) + 128 < MAX_COMMAND_BYTES);
