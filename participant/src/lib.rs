// The README's examples need a `build.rs`, so they cannot be doctests. `tests/documentation.rs` compares them
// with `examples/`.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]
//!
//! # Further reading
//! [`recipes`] has how-to guides: starting and stopping a service, retries, idempotent requests, calling a
//! service several times in one transaction, consuming messages, and testing. Each item documents its
//! guarantees and how to handle its errors. In the repository, `coordinator/README.md` describes how to run
//! the coordinator, and `tests/README.md` lists Synod's assumptions and the test of each guarantee.
//!
//! # Transactional calls
//! *On the server*, the closure passed to [`Resource::branch`] runs in a local database transaction. If it
//! returns `Ok`, the local transaction is prepared: it is durable and guaranteed to be able to commit. Its
//! rows stay locked until the outcome is known, even across a restart. It is rolled back if the closure
//! returns `Err` or panics, the caller disconnects, or the deadline expires. A call without a transaction
//! context is rejected and has no effect.
//!
//! *On the client*, a call that fails or gets no response prevents the transaction from committing, so a
//! service vetoes a transaction by returning an error. Dropping the [`Transaction`] without committing aborts
//! it. Calls made on the plain channel are not part of the transaction.
//!
//! A service makes nested calls in the same transaction with [`BranchTransaction::client`]. A method that
//! uses several databases, or none, uses [`IncomingCall`].
//!
//! # Error handling
//! | error | meaning | action |
//! |---|---|---|
//! | [`CommitError::Aborted`] | the transaction is aborted and has no effect | retry in a new transaction if [`is_retryable`](CommitError::is_retryable) |
//! | [`CommitError::RollbackOnly`], or a failed call or branch | the transaction has no effect | as above, or [discard](Transaction::discard) the call before committing |
//! | [`CommitError::Unavailable`], [`CommitError::Overloaded`] | the commit request was not accepted; the transaction has no effect | back off, then retry in a new transaction |
//! | [`CommitError::InDoubt`] | the response was lost; the transaction may have committed | call [`InDoubt::resolve`] before running the work again |
//! | [`CommitError::Unknown`] | the transaction may have committed, and this process can no longer find out | inspect the databases |
//! | [`CommitError::Invalid`], [`CommitError::Mismatch`] | a bug or a wrong clock | fix the cause |
//! | [`DeliveryError::Pending`] | committed, but a service is unavailable | continue; the remaining branches will commit |
//! | [`BranchError`] | the branch was rolled back; the closure's error is in the source chain | inspect the [`BranchFailure`] |
//! | [`resource::ResourceError`] | the database returned an error | follow its [`retry_advice`](resource::ResourceError::retry_advice) |
//! | [`ConnectError`], [`AttachError`] | the process cannot participate | see the error message |
//!
//! [`retry`] reruns the whole transaction after a retryable error. Over gRPC, failures are reported with
//! these status codes:
//!
//! - `ABORTED`, `UNAVAILABLE`: a new transaction may succeed.
//! - `FAILED_PRECONDITION`: a new transaction would also fail. Either a service returned an error that is not
//!   a gRPC status, or the application or its deployment is faulty.
//! - `DEADLINE_EXCEEDED`: the transaction's deadline expired.
//! - `INTERNAL`: a bug, such as a panic.
//! - `CANCELLED`: the caller disconnected.
//! - `INVALID_ARGUMENT`: the caller runs a different version of the library.
//!
//! Any other code comes from the service itself or from gRPC.
//!
//! # Logging
//! The library logs through the `tracing` crate, so the application must install a subscriber. With
//! `tracing-subscriber = "0.3"` as a dependency, start `main` with:
//! ```
//! tracing_subscriber::fmt::init();
//! ```
//! Alert on warnings: they report databases that are unreachable or cannot be written, and messages that are
//! not being delivered.
//!
//! This subscriber blocks the library's tasks when its output is read slowly. In production, use a writer
//! that drops lines instead, such as `non_blocking` from the `tracing-appender` crate.
//!
//! # Messages
//! Use a message for a change that must happen eventually but not necessarily at the same time as the
//! transaction. The transactional [`outbox`] writes the message together with the business data and resends
//! it until it is acknowledged. The [`inbox`] applies it exactly once, in order per key. A message can be
//! [delayed](outbox::Message::delay). If its consumer fails repeatedly, it becomes a [dead
//! letter](outbox::DeadLetter) and waits for an operator. Messaging does not need a coordinator.
//!
//! # Locks
//! [`locks`] provides distributed locks, leader election and a small key-value store for shared
//! configuration.
//!
//! # Supported databases
//! [`stores::redb`] is embedded. The `postgres` and `mysql` features enable `stores::postgres` for PostgreSQL
//! and `stores::mariadb` for MariaDB. To support another database, implement [`resource::ResourceManager`].
//! The trait's documentation specifies the contract and has a complete example, and the `synod-conformance`
//! crate tests an implementation against it, with a crash between every two steps.
//!
//! # Guarantees
//! - **Atomicity.** The commit record names exactly the prepared branches that belong to the transaction, and
//!   all of them commit.
//! - **Agreement.** The outcome is durable on a majority of replicas before it is reported, and all
//!   participants observe the same outcome.
//! - **At-most-once effects.** A request that is duplicated in transit may execute twice, but only one
//!   execution commits.
//! - **Durability.** A prepared branch is durable in its own database and keeps its locks until the outcome
//!   is known. Any process that attaches the database can complete it.
//! - **Explicit uncertainty.** Once a commit request has been sent, and unless it is rejected, the result is
//!   *committed*, *aborted*, or [`InDoubt`], which can be [resolved](InDoubt::resolve).
//!
//! # Limitations
//! - There is no isolation across databases: a reader of two databases may briefly see one change without the
//!   other. [`Committed::delivered`] waits until all changes are visible. Data that a business invariant
//!   depends on must be [read for update](stores::redb).
//! - Two branches of one transaction cannot lock the same rows; the second call is rejected. Use a [shared
//!   branch](recipes#several-calls-on-one-shared-branch).
//! - Streaming calls cannot be transactional: a client-streaming method does not compile, and a streamed
//!   response is terminated.
//! - Only protobuf messages are supported, and a transaction has at most 64 branches.
//! - Messages can only be delivered to an [`inbox`]; there is no broker integration.
//!
//! # Terminology
//! A *branch* ([`BranchId`]) is one service's part of a global transaction, which is identified by a *gtid*
//! ([`Gtid`]). A *participant* is a process that takes part in transactions; the *initiator* is the
//! participant that begins one. A *resource manager* ([`resource::ResourceManager`]), or *store*, is the
//! library's adapter for a database. Steps 1 to 7 of a transaction are begin, branch work, prepare, decision,
//! delivery, outbox relay and inbox. A transaction's *deadline*, 30 s by default and at most 5 minutes,
//! limits the work of its branches but not the wait for its outcome. Timestamps are milliseconds since the
//! Unix epoch ([`UnixMillis`]).

// Rule ids such as T11 in tests refer to `tests/FAILURE_MODES.md`.
#![forbid(unsafe_code)]
#![warn(missing_docs)]
// `println!` blocks on a slow reader and panics on a closed pipe.
#![warn(clippy::print_stdout, clippy::print_stderr)]

// The modules form layers, listed here from the lowest to the highest. A module imports only from lower layers, which
// `tests/layers.rs` checks. A method that needs a higher layer than its type is in an `impl` block in that layer:
// `Participant::begin` is in `transaction`, and `Participant::layer` is in `grpc`.

// Helpers and errors.
mod admin;
mod error;
mod panic;
mod random;
mod spawn_on_drop;

// The resource manager contract.
pub mod resource;

// The session with the coordinator, and `Participant`.
mod session;

// Leases, locks and elections.
pub mod locks;

// Global transactions and their branches.
mod transaction;

// Messaging. The inbox uses the outbox's key encoding.
pub mod inbox;
pub mod outbox;

// Propagation of transactions over gRPC.
mod grpc;

// The built-in resource managers.
pub mod stores;

// Documentation only. `doctest/` holds the files that documentation examples include.
pub mod recipes;

pub use error::{
    AbortError, AttachError, BoxError, BranchError, BranchFailure, ConnectError, DeliveryError, OutcomeError,
    UnknownCall,
};
pub use grpc::{BoundChannel, IncomingCall, TransactionLayer, call_id};
pub use session::{Participant, ParticipantBuilder};
pub use synod_proto::database::{Database, DatabaseName};
pub use synod_proto::ids::{
    BranchId, CallId, ClusterId, ExecutionId, Gtid, MessageId, Position, ResourceId, Sequence, UnixMillis,
};
pub use synod_proto::session::{AbortCause, AbortKind, BranchStatus, DeliveryStatus, TransactionStatus};
pub use transaction::{
    BranchTransaction, CommitError, Committed, InDoubt, Resource, RetryError, RetryOptions, Transaction,
    TransactionOptions, retry,
};
