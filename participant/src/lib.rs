//! Atomic transactions across the databases of several services, with [TCC and saga steps](steps), a transactional
//! [`outbox`] and [`inbox`], and distributed [`locks`]. A service starts with a [`Participant`].
//!
//! This is the API reference: each item documents its guarantees and how to handle its errors. In the repository,
//! `coordinator/docs/develop/rust/README.md` begins the guide, and `coordinator/docs/guarantees.md` states the guarantees of the whole system.
//!
//! # Cargo features
//! | feature | enables |
//! |---|---|
//! | `axum` | the module `axum`: a layer and an extractor for HTTP servers |
//! | `actix-web` | the module `actix_web`: a middleware, an extractor and an inbox's route |
//! | `reqwest` | `TransactionHandle::send`, for HTTP clients |
//! | `grpc` | the module `grpc`, for tonic clients and servers, and the delivery of messages to an inbox over gRPC |
//! | `tls` | the module `tls`: mutual TLS to the coordinator, and for the gRPC services of the inbox and the outbox |
//! | `redb`, `postgres`, `mysql` | the modules of the same names in [`stores`] |
//! | `sea-orm`, `diesel-async`, `tokio-postgres` | the modules of those libraries in [`stores`]; the first two also need `postgres` or `mysql` |
//! | `driver` | the module `stores::driver`, for another database library |
//! | `kafka` | the module `kafka`: an outbox sink and an inbox source for Apache Kafka |
//! | `rabbitmq` | the module `rabbitmq`: the same for RabbitMQ |
//! | `http` | in the module `cloudevents`: the same for webhooks; implies `axum` and `reqwest` |
//! | `inbox-route` | only the route of that module, for any server |
//! | `prometheus` | the module `metrics`: collectors for a `prometheus_client` registry |
//! | `opentelemetry` | W3C trace context in calls and messages; see [Tracing](#tracing) |
//! | `testing` | the module `testing`: an in-process coordinator, and helpers for stubs, messages and failed commits |
//!
//! Only `redb` is enabled by default. To support another HTTP framework, use [`call`].
//!
//! # Branches and calls
//! The initiator holds a [`Transaction`], and a handler holds an [`IncomingCall`]. Both dereference to
//! [`TransactionHandle`], which begins branches and makes calls, so calls can be nested.
//!
//! [`begin`](TransactionHandle::begin) returns a guard for the branch's local transaction. Call
//! [`end`](BranchTransaction::end) when the work has succeeded; dropping the guard is a vote to abort. Another
//! `begin` on the same database continues the branch. A handler's branches are prepared when it returns
//! successfully, and the initiator's in [`commit`](Transaction::commit). A prepared branch is durable and
//! guaranteed to be able to commit. Its rows stay locked until the outcome is known, even across a restart.
//!
//! A handler's branches are rolled back if it fails or panics, the caller disconnects, or the deadline expires.
//! A call that fails or gets no response prevents the commit unless its caller
//! [discards](TransactionHandle::discard) it, so a service vetoes a transaction by returning an error. Dropping
//! the [`Transaction`] without committing aborts it.
//!
//! # Error handling
//! [`Participant::transaction`] runs the whole transaction again after an error that [`is_retryable`], and resolves a
//! commit that is in doubt. It works with the application's own error type. With [`Participant::begin`], handle the
//! errors as follows:
//!
//! | error | meaning | action |
//! |---|---|---|
//! | [`Error::CallFailed`], [`Error::Resource`] | a call or branch failed, so the transaction cannot commit | abort, and retry in a new transaction if the error is retryable; or [continue without it](TransactionHandle::discard) |
//! | [`Error::RollbackOnly`], [`Error::Aborted`] | the commit failed; the transaction has no effect | retry in a new transaction if the error is retryable |
//! | [`Error::Unavailable`], [`Error::Overloaded`] | the request was not accepted; the transaction has no effect | back off, then retry in a new transaction |
//! | [`Error::Deadlock`] | the transaction was chosen as a victim, and has no effect | retry in a new transaction |
//! | [`Error::DeadlineExceeded`] | the work took too long; the transaction has no effect | set a [later deadline](TransactionOptions::deadline) |
//! | [`Error::InDoubt`] | the response was lost; the transaction may have committed | call [`InDoubt::resolve`] before running the work again |
//! | [`Error::Unknown`] | the transaction may have committed, and this process can no longer find out | inspect the databases |
//! | [`Error::Overlap`] | two branches use one database; the transaction has no effect | change the calls as the message says |
//! | [`Error::SiblingLock`] | two branches need the same row; the second has no effect | merge the calls, or correct their keys |
//! | [`Error::Invalid`], [`Error::Mismatch`] | a bug or a wrong clock | fix the cause |
//! | [`CompletionError::Pending`] | committed, but a service is unavailable | continue; the remaining branches will commit |
//! | [`ConnectError`], [`AttachError`] | the process cannot participate | see the error message |
//!
//! [`http_status`] and `grpc::status` return the status with which a service reports an error to its caller.
//!
//! # Background work
//! Whatever has background work starts it in `open`, and stops it when its last clone is dropped: an outbox, an inbox, a
//! broker's source, steps and a barrier. Keep them in the service's state. Stopping them at any moment loses nothing.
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
//! # Metrics
//! With the feature `prometheus`, `registry.register_collector(participant.metrics())` adds the participant's
//! metrics to the application's registry. See the module `metrics`, which also covers the outbox and the inbox.
//!
//! # Tracing
//! Transactions, attempts, calls, branches, prepares, commits, deliveries, steps and messages have `tracing` spans
//! under the caller's span. They have the target `synod::trace` and the level `DEBUG`, so enable
//! `synod::trace=debug` in the filter of the layer that exports them.
//!
//! With the feature `opentelemetry` and a `tracing-opentelemetry` 0.34 layer, calls and messages carry the headers
//! `traceparent` and `tracestate`, so a trace continues in the called service and in the consumer. In the repository,
//! `coordinator/docs/metrics.md` lists the spans, and `examples/shop/traces.rs` exports them with OTLP.
//!
//! # Supported databases
//! [`stores::redb`] is embedded. The `postgres` and `mysql` features enable `stores::postgres` for PostgreSQL
//! and `stores::mysql` for MySQL and MariaDB. To support another database, implement [`resource::ResourceManager`].
//! The trait's documentation specifies the contract and has a complete example, and the `synod-conformance`
//! crate tests an implementation against it, with a crash between every two steps.
//!
//! # Limitations
//! - There is no isolation across databases: a reader of two databases may briefly see one change without the
//!   other. [`Committed::completed`] waits until all changes are visible. Data that a business invariant
//!   depends on must be [read for update](stores::redb).
//! - Separate calls have separate branches, which cannot see each other's writes. A second branch in one database
//!   therefore fails, unless both are [independent](TransactionHandle::independent_by). Calls to one process can use a [shared
//!   branch](TransactionHandle::begin_shared).
//! - A branch occupies a database connection until it is prepared, even after [`end`](BranchTransaction::end)
//!   and while its handler or initiator calls other services. See
//!   [Connection limits](stores#connection-limits).
//! - Streaming calls cannot be transactional, and a transaction has at most 64 branches.
//! - A broker cannot be a branch of a transaction. Publish to it through the [`outbox`].
//!
//! # Terminology
//! A *branch* ([`BranchId`]) is one service's part of a global transaction, which is identified by a *gtid*
//! ([`Gtid`]). A *participant* is a process that takes part in transactions; the *initiator* is the
//! participant that begins one. A *resource manager* ([`resource::ResourceManager`]), or *store*, is the
//! library's adapter for a database. The *phases* of a transaction are begin, work, prepare, decision and
//! completion. A transaction's *deadline*, 30 s by default and at most 5 minutes,
//! limits the work of its branches but not the wait for its outcome. Timestamps are milliseconds since the
//! Unix epoch ([`UnixMillis`]).

// Rule ids such as T11 in tests refer to `tests/FAILURE_MODES.md`.
#![forbid(unsafe_code)]
#![warn(missing_docs)]
// Without a built-in database, nothing calls the code that they share.
#![cfg_attr(
    not(any(feature = "redb", feature = "postgres", feature = "mysql")),
    allow(unused)
)]
// `println!` blocks on a slow reader and panics on a closed pipe.
#![warn(clippy::print_stdout, clippy::print_stderr)]

// The modules form layers, listed here from the lowest to the highest. A module imports only from lower layers, which
// `tests/layers.rs` checks. A method that needs a higher layer than its type is in an `impl` block in that layer:
// `Participant::begin` is in `transaction`, and `Participant::grpc_layer` is in `grpc`.

// Helpers and errors.
#[cfg(any(feature = "grpc", feature = "inbox-route"))]
mod access;
mod admin;
mod clock;
mod confinement;
mod error;
mod gate;
mod ledger;
mod panic;
mod pruning;
mod random;
mod risk;
mod spawn_on_drop;
mod task_lease;
#[cfg(any(feature = "mysql", feature = "postgres", feature = "rabbitmq"))]
mod url_parameters;

// Spans, and their context in calls and messages.
mod trace;

// Certificates and roles.
#[cfg(feature = "tls")]
pub mod tls;

// The resource manager contract.
pub mod resource;

// The session with the coordinator, and `Participant`.
mod session;

// Leases, locks and elections.
pub mod locks;

// Global transactions and their branches.
mod transaction;

// Propagation of transactions across calls, independent of the transport.
pub mod call;

// Messaging. The inbox is a sink, and parks messages in the outbox's tables.
pub mod inbox;
pub mod outbox;

// TCC and saga steps, which are confirmed and cancelled through the outbox.
pub mod steps;

// Message brokers.
#[cfg(any(feature = "inbox-route", feature = "kafka", feature = "rabbitmq"))]
pub mod cloudevents;
#[cfg(feature = "kafka")]
pub mod kafka;
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq;

// Transport adapters.
#[cfg(feature = "actix-web")]
pub mod actix_web;
#[cfg(feature = "axum")]
pub mod axum;
#[cfg(feature = "grpc")]
pub mod grpc;
#[cfg(feature = "reqwest")]
pub mod reqwest;

// The built-in resource managers.
pub mod stores;

// Prometheus collectors.
#[cfg(feature = "prometheus")]
pub mod metrics;

// The server behind the SDKs for other languages.
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod agent;

// An in-process coordinator.
#[cfg(feature = "testing")]
pub mod testing;

pub use call::IncomingCall;
pub use confinement::outside;
pub use error::{
    AbortError, AsError, AttachError, BoxError, CompletionError, ConnectError, OutcomeError, http_status,
    is_retryable,
};
pub use session::{Participant, ParticipantBuilder};
pub use synod_proto::ids::{
    BranchId, CallId, ClusterId, ExecutionId, Gtid, MessageId, ResourceId, Sequence, UnixMillis,
};
pub use synod_proto::session::{AbortCause, AbortKind, BranchStatus, CompletionStatus, TransactionStatus};
pub use transaction::{
    AsDatabase, Attached, BranchTransaction, Committed, Error, InDoubt, RetryOptions, Transaction,
    TransactionHandle, TransactionOptions, TransactionOutcome,
};
