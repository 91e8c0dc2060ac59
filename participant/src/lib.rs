// The programs in this README need a `build.rs`, so they are no documentation tests. `tests/documentation.rs` compares
// them with `examples/`.
#![cfg_attr(not(doctest), doc = include_str!("../README.md"))]
//!
//! # What else there is
//! [`recipes`] answers "how do I …": start and end a service, retry, take a request that may come twice, call a service several
//! times in one transaction, consume messages, test. Each item says what it guarantees and what its errors ask for. In the
//! repository, `coordinator/README.md` tells how to run the coordinator, and `tests/README.md` what Synod rests on, with the test
//! of each guarantee.
//!
//! # What a call under a transaction does
//! *At the service* the closure of [`Resource::branch`] works in a transaction of the database. If it returns `Ok`, the
//! change is written to the disk and can no longer fail; its rows stay locked until the outcome is known, also over a
//! restart. If it returns `Err` or panics, if the caller goes away, or if the deadline passes, the change is rolled
//! back. A call without a transaction is refused, and does nothing.
//!
//! *At the caller* a call that failed, or was not answered, keeps the transaction from committing. So a service that
//! must refuse the change returns an error. Dropping the [`Transaction`] without a commit rolls everything back. Calls
//! through a client of the plain channel are not part of the transaction.
//!
//! A service calls others under the same transaction through [`BranchTransaction::client`]. A method with several databases, or with
//! none, uses [`Joined`].
//!
//! # Errors, and what to do
//! | error | what it means | what to do |
//! |---|---|---|
//! | [`CommitError::Aborted`] | final: nothing took effect | begin a new one, if [`is_retryable`](CommitError::is_retryable) |
//! | [`CommitError::RollbackOnly`], or a call or branch that failed | nothing takes effect | as above; or [discard](Transaction::discard) that call by name before the commit |
//! | [`CommitError::Unavailable`], [`CommitError::Overloaded`] | the request was not handed over, and nothing takes effect | wait a little, begin a new one |
//! | [`CommitError::InDoubt`] | committed or aborted, and the answer was lost | [`InDoubt::resolve`]; never run the work again before |
//! | [`CommitError::Unknown`] | committed or aborted, and this process can no longer learn which | look at the databases |
//! | [`CommitError::Invalid`], [`CommitError::Mismatch`] | a bug, or a wrong clock | mend it |
//! | [`DeliveryError::Pending`] | committed, and some service is away | go on; it will take effect there |
//! | [`BranchError`] | rolled back, with the closure's own error in the chain of sources | look at [`BranchFailure`] |
//! | [`resource::ResourceError`] | the database refused | what its [`remedy`](resource::ResourceError::remedy) says |
//! | [`ConnectError`], [`AttachError`] | the process cannot take part | what it says |
//!
//! [`retry`] runs the whole transaction again if that may help. Over gRPC a failure is a status. `ABORTED` and
//! `UNAVAILABLE`: a new transaction may succeed. `FAILED_PRECONDITION`: a new one would fail, too. Either a service
//! refused with an error that is no gRPC status, or the program or its deployment has a mistake. `DEADLINE_EXCEEDED`:
//! the transaction's deadline passed. The library also sends `INTERNAL` after a bug such as a panic, `CANCELLED` if the
//! caller has gone, and `INVALID_ARGUMENT` if the caller runs another version of it. Any other code comes from the
//! service itself, or from gRPC.
//!
//! # See what it does
//! The library reports through the crate `tracing`. The program sees the reports once it has installed a subscriber. With
//! `tracing-subscriber = "0.3"` among the dependencies, this is the first line of `main`:
//! ```
//! tracing_subscriber::fmt::init();
//! ```
//! Warnings are worth an alarm: they name databases that cannot be reached or written, and messages that are not delivered.
//!
//! That subscriber waits for the reader of its output, and the library's tasks wait with it. In production give it a writer
//! that drops lines instead, such as `non_blocking` of the crate `tracing-appender`.
//!
//! # Messages
//! A change that must happen for certain, but not at the same moment, can be a message. An [`outbox`] writes the
//! message together with the business row, and sends it until it is confirmed. An [`inbox`] applies it once, in the
//! order of its key. A message can be [delayed](outbox::Message::delay). If its consumer fails again and again, it
//! becomes a [dead letter](outbox::DeadLetter) and waits for an operator. Messages need no coordinator.
//!
//! # Locks
//! A job that must run once, a leader among several processes, a small configuration that all of them see: [`locks`].
//!
//! # Other databases
//! [`stores::redb`] is embedded. PostgreSQL and MariaDB are there with the features `postgres` and `mysql`, as `stores::postgres` and
//! `stores::mariadb`. Others take part through [`resource::ResourceManager`]: the trait's documentation is the contract, with a complete
//! example, and the package `synod-conformance` tests a store against it, with crashes between every two steps.
//!
//! # What is guaranteed
//! - **All or nothing.** A commit names exactly the changes that were prepared, and each of them takes effect.
//! - **One outcome.** It is on the disks of most replicas before anybody hears it, and everybody is told the same.
//! - **Once.** A request that is repeated on its way may run twice; one of the two takes effect.
//! - **Nothing is lost.** What was prepared is on the disk of its own database, keeps its locks and waits for the outcome; any process
//!   that opens the database finishes it.
//! - **Honest answers.** A commit that was handed over is *committed*, *aborted*, or [`InDoubt`], which [resolves](InDoubt::resolve).
//!
//! # What is not there
//! - Isolation across databases: a reader of two databases may for a moment see one change without the other.
//!   [`Committed::delivered`] waits until all are visible. What a rule of the business rests on must be [read for
//!   update](stores::redb).
//! - Two calls of one transaction on the same rows: the second one is refused. Let them
//!   [share a branch](recipes#several-calls-on-one-open-branch).
//! - Streaming calls under a transaction: a client-streaming method does not compile, a streamed reply is cut off.
//! - Messages other than protobuf, and more than 64 branches in one transaction.
//! - Consumers of messages other than an [`inbox`]: the library speaks to no broker.
//!
//! # Words
//! A *branch* is one service's part of a transaction ([`BranchId`]); a *gtid* names the whole ([`Gtid`]). A
//! *participant* is a process that takes part; the *initiator* is the one that begins the transaction. A *store* is the
//! library's side of a database ([`resource::ResourceManager`]). A step from 1 to 7 is one of those in the picture on
//! the repository's first page. A transaction's *deadline*, 30 s by default and at most 5 minutes, bounds its branches'
//! work, and not the wait for its outcome. Times are milliseconds since 1970 ([`UnixMillis`]).

// Ids such as T11 in tests: see `tests/FAILURE_MODES.md`.
#![forbid(unsafe_code)]
#![warn(missing_docs)]
// `println!` waits for a slow reader, and panics if the reader has gone.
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
pub use grpc::{BoundChannel, Joined, TransactionLayer, call_id};
pub use session::{Participant, ParticipantBuilder};
pub use synod_proto::database::{Database, DatabaseName};
pub use synod_proto::ids::{
    BranchId, CallId, ExecutionId, Gtid, Lineage, MessageId, Position, ResourceId, Sequence, UnixMillis,
};
pub use synod_proto::session::{AbortCause, AbortKind, BranchStatus, DeliveryStatus, TransactionStatus};
pub use transaction::{
    BranchTransaction, CommitError, Committed, InDoubt, Resource, RetryError, RetryOptions, Transaction,
    TransactionOptions, retry,
};
