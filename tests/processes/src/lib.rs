//! What the tests of real processes share. A test starts three replicas (`synod start`), offices of a bank, and
//! stations that send each other messages. It kills, stops and restarts them, and reads their files at the end.
//!
//! | part | is |
//! |---|---|
//! | [`program`] | one process: its lines, its signals, its end, its trace |
//! | [`proxy`] | a connection that loses everything in one direction |
//! | [`cluster`] | three `synod start` |
//! | [`service`] | one `test_service`: its port, its file, its [points](Point) |
//! | [`office`] | a `test_service` that begins transfers and keeps accounts |
//! | [`half`] | an office's half of a transfer |
//! | [`station`] | a `test_service` that sends or receives messages |
//! | [`stage`] | a coordinator with two offices |
//! | [`load`] | transfers from many callers at once, and what each was told |
//! | [`ledger`] | the offices' files, read when no process has them open |
//!
//! The tests take the programs from their own folder, `target/<profile>/`, where `cargo build --bins` puts them. They
//! never sleep to wait for a state: they wait for lines and answers, or ask [again and again](eventually).
//!
//! Ids such as T11 in tests: see `tests/FAILURE_MODES.md`.

pub mod cluster;
pub mod half;
pub mod ledger;
pub mod load;
pub mod office;
pub mod program;
pub mod proxy;
pub mod service;
pub mod stage;
pub mod station;

/// Generated from `proto/bank.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod bank {
    include!("generated/bank.v1.rs");
}

/// Generated from `proto/post.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod post {
    include!("generated/post.v1.rs");
}

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

/// The most time that a single step may take. Generous: the machine may be busy building.
pub const STEP: Duration = Duration::from_secs(30);

/// The pause between two questions.
const POLL: Duration = Duration::from_millis(15);

/// The offices' table of balances.
pub const ACCOUNTS: &str = "accounts";

/// The offices' table of transfers: the amount as a big-endian `i64` under the transfer's name.
pub const TRANSFERS: &str = "transfers";

/// How many accounts each office keeps.
pub const ACCOUNT_COUNT: usize = 64;

/// What each account holds in the beginning.
pub const OPENING_BALANCE: u64 = 1_000_000;

pub fn account(index: usize) -> String {
    format!("account-{:02}", index % ACCOUNT_COUNT)
}

/// Where a service can be stopped. The steps are those of the picture in the repository's README.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Point {
    /// Step 2: a branch's work is done, nothing is prepared.
    Worked,
    /// Step 3: a branch is durable, and its vote is not sent yet.
    Prepared,
    /// Step 3: the initiator has every vote, and has not asked for the commit.
    Voted,
    /// Step 4: the initiator has sent the commit request, and does not read the answer.
    Requested,
    /// Step 4: the initiator's commit is in doubt, and it has not begun to resolve it.
    Doubted,
    /// Step 5: a commit was delivered, the local transaction has not committed.
    Delivered,
    /// Step 5: the local transaction has committed, nothing is acknowledged.
    Applied,
    /// Step 6: the relay has a consumer's acknowledgement, and has not recorded it.
    Answered,
}

impl Point {
    /// The name on the wire between a test and its service.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Worked => "worked",
            Self::Prepared => "prepared",
            Self::Voted => "voted",
            Self::Requested => "requested",
            Self::Doubted => "doubted",
            Self::Delivered => "delivered",
            Self::Applied => "applied",
            Self::Answered => "answered",
        }
    }

    /// Whether the initiator stops at this point, or the other participant.
    pub const fn is_initiators(self) -> bool {
        matches!(self, Self::Voted | Self::Requested | Self::Doubted)
    }
}

/// Asks again and again until there is an answer.
pub async fn eventually<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + STEP;
    loop {
        // A question that gets no answer in time counts like one that was answered with `None`.
        if let Ok(Some(answer)) = timeout(STEP, ask()).await {
            return answer;
        }
        assert!(Instant::now() < deadline, "within {STEP:?}: {what}");
        sleep(POLL).await;
    }
}
