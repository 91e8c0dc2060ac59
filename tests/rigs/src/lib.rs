//! The rigs that the tests of all packages share. With real processes, a test starts three replicas (`synod start`), bank
//! services, and services that exchange messages. It kills, pauses and restarts them, and inspects their files at the end.
//!
//! | module | provides |
//! |---|---|
//! | [`process`] | one child process: its output, signals, exit status and log |
//! | [`proxy`] | a TCP proxy that stalls, cuts and moves connections, and loses requests or responses |
//! | [`certificates`] | the CA, certificates and roles file of a test with TLS |
//! | [`clock`] | a wall clock for child processes that jumps |
//! | [`cluster`] | three `synod start` processes |
//! | [`dev`] | a `synod dev` process |
//! | [`in_process`] | three replicas in the test's own process |
//! | [`session`] | a session with a replica, without the library |
//! | [`console`] | a `synod console` process and its pages |
//! | [`metrics`] | a client for a replica's metrics port |
//! | [`service`] | one `test_service`: its port, database file and [failpoints](Failpoint) |
//! | [`bank_service`] | a `test_service` that keeps accounts and initiates transfers |
//! | [`bank_handler`] | the implementation of the bank service, for any store and transport |
//! | [`message_service`] | a `test_service` that sends or receives messages |
//! | [`fixture`] | a fixture of a coordinator and two bank services |
//! | [`load`] | concurrent transfers and their responses |
//! | [`ledger`] | offline inspection of the bank services' files |
//! | [`provider`] | a provider of steps, with faults |
//! | [`shop`] | the shop example: its processes, its README's transcript, and kills |
//! | [`markdown`] | the code blocks of a page |
//!
//! The tests use the binaries in `target/<profile>/`, where `cargo build --bins` puts them. They never sleep
//! to wait for a state: they wait for output lines and responses, or [poll](eventually).

pub mod bank_handler;
pub mod bank_service;
pub mod certificates;
pub mod clock;
pub mod cluster;
pub mod console;
pub mod dev;
pub mod fixture;
pub mod in_process;
pub mod ledger;
pub mod load;
pub mod markdown;
pub mod message_service;
pub mod metrics;
pub mod process;
pub mod provider;
pub mod proxy;
pub mod service;
pub mod session;
pub mod shop;

/// Generated from `proto/bank.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod bank {
    include!("generated/bank.v1.rs");
}

/// Generated from `proto/messaging.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod messaging {
    include!("generated/messaging.v1.rs");
}

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

/// Timeout of a single test step. It is generous because the machine may be busy with a build.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for a startup that takes seconds of CPU time, as that of a JVM or a new database server does. A busy machine
/// stretches it to minutes.
pub const STARTUP_TIMEOUT: Duration = Duration::from_secs(600);

/// Interval between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(15);

/// Name of the bank services' balance table.
pub const ACCOUNTS: &str = "accounts";

/// Name of the bank services' transfer table, which maps a transfer's name to its amount as a big-endian
/// `i64`.
pub const TRANSFERS: &str = "transfers";

/// Number of accounts in each bank service.
pub const ACCOUNT_COUNT: usize = 64;

/// Initial balance of each account.
pub const OPENING_BALANCE: u64 = 1_000_000;

pub fn account(index: usize) -> String {
    format!("account-{:02}", index % ACCOUNT_COUNT)
}

/// A point at which a service can be paused. The variants follow the order of a transaction's steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failpoint {
    /// A branch has finished its work and is not yet prepared.
    BeforePrepare,
    /// A branch is prepared, and its vote has not been sent.
    AfterPrepare,
    /// The initiator has the other service's response, and its own branch is not yet prepared.
    BeforeInitiatorPrepare,
    /// The initiator has prepared its own branch too, and has not requested the commit.
    BeforeCommitRequest,
    /// The initiator has sent the commit request and has not read the response.
    AfterCommitRequest,
    /// The initiator's commit is in doubt, and it has not started to resolve it.
    BeforeResolve,
    /// A commit has been delivered, and the local transaction has not committed.
    BeforeLocalCommit,
    /// The local transaction has committed, and the delivery has not been acknowledged.
    AfterLocalCommit,
    /// The relay has received a consumer's acknowledgement and has not recorded it.
    AfterConsumerAck,
}

impl Failpoint {
    /// Returns the name used in the protocol between a test and its service.
    pub const fn name(self) -> &'static str {
        match self {
            Self::BeforePrepare => "before-prepare",
            Self::AfterPrepare => "after-prepare",
            Self::BeforeInitiatorPrepare => "before-initiator-prepare",
            Self::BeforeCommitRequest => "before-commit-request",
            Self::AfterCommitRequest => "after-commit-request",
            Self::BeforeResolve => "before-resolve",
            Self::BeforeLocalCommit => "before-local-commit",
            Self::AfterLocalCommit => "after-local-commit",
            Self::AfterConsumerAck => "after-consumer-ack",
        }
    }

    /// Returns whether this failpoint is in the initiator rather than in the other participant.
    pub const fn is_in_initiator(self) -> bool {
        matches!(
            self,
            Self::BeforeInitiatorPrepare
                | Self::BeforeCommitRequest
                | Self::AfterCommitRequest
                | Self::BeforeResolve
        )
    }
}

/// Makes a service log to stderr, which [`ChildProcess::start`](process::ChildProcess::start) sends to a file.
pub fn log_to_stderr() {
    let subscriber = tracing_subscriber::fmt().with_ansi(false);
    subscriber.with_writer(std::io::stderr).init();
}

/// What a poll returns. `true` or `Some` ends the wait.
pub trait Observation {
    type Value;

    fn value(self) -> Option<Self::Value>;
}

impl Observation for bool {
    type Value = ();

    fn value(self) -> Option<()> {
        self.then_some(())
    }
}

impl<T> Observation for Option<T> {
    type Value = T;

    fn value(self) -> Self {
        self
    }
}

/// Polls until the closure returns `true` or `Some`. Panics after [`STEP_TIMEOUT`].
pub async fn eventually<T: Observation>(what: &str, poll: impl AsyncFnMut() -> T) -> T::Value {
    eventually_within(STEP_TIMEOUT, what, poll).await
}

/// Waits until a process listens. Panics if the process exits, or after [`STARTUP_TIMEOUT`].
pub async fn wait_for_listener(process: &mut process::ChildProcess, address: &str) {
    eventually_within(STARTUP_TIMEOUT, &format!("a listener at {address}"), async || {
        assert!(!process.has_exited(), "it has exited:\n{}", process.log_output());
        tokio::net::TcpStream::connect(address).await.ok()
    })
    .await;
}

/// Like [`eventually`], with another time limit.
pub async fn eventually_within<T: Observation>(
    limit: Duration,
    what: &str,
    mut poll: impl AsyncFnMut() -> T,
) -> T::Value {
    let deadline = Instant::now() + limit;
    loop {
        // A poll that times out is treated as `None`.
        if let Ok(Some(value)) = timeout(STEP_TIMEOUT, poll()).await.map(T::value) {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "timed out after {limit:?} waiting for: {what}"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Runs a whole test, and panics if it takes more than two minutes.
pub async fn within<T>(test: impl Future<Output = T>) -> T {
    let result = timeout(4 * STEP_TIMEOUT, test).await;
    result.expect("the test completes within its deadline")
}

/// Asserts that one of three runs of a scenario measures less than `limit`. A busy machine only adds time, so the
/// fastest run is the one that measures Synod. Each run must check everything else itself.
pub async fn assert_fastest_run_within(limit: Duration, mut run: impl AsyncFnMut() -> Duration) {
    let mut measured = Vec::new();
    while measured.last().is_none_or(|last| *last >= limit) {
        assert!(
            measured.len() < 3,
            "no run took less than {limit:?}: {measured:?}"
        );
        measured.push(run().await);
    }
}
