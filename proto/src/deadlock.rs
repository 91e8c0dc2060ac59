//! The messages of the global deadlock detector (T28).
//!
//! Each participant reports which transactions its own branches are waiting for, and which claims on fenced locks are
//! theirs. The leader combines the reports in a wait-for graph, and names one victim for each cycle. None of this is logged,
//! and no outcome depends on it.

use crate::database::Database;
use crate::ids::{BranchId, ClaimId, Gtid, LeaseId, ResourceId};
use crate::locks::LockName;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

/// Time after which the leader forgets a wait that has not been reported again.
pub const WAIT_TTL: Duration = Duration::from_secs(1);

/// Maximum number of waits that describe a cycle. A longer cycle is resolved too, but only its beginning is described.
pub const MAX_CYCLE_WAITS: usize = 16;

/// What a branch is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WaitKind {
    Lock,
    /// A connection from its process's pool. The blocker is only one of the transactions that could release one.
    Connection,
}

/// An edge of the wait-for graph, without its waiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Wait {
    pub kind: WaitKind,
    pub blocker: Gtid,
}

/// Replaces the session's previous report about a branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct WaitReport {
    pub branch: BranchId,
    pub resource: ResourceId,
    /// `None` if the branch is no longer waiting.
    pub wait: Option<Wait>,
}

/// Says that a transaction is waiting for a claim, or that its claim is granted. The leader knows which of the two holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClaimReport {
    pub gtid: Gtid,
    pub lease: LeaseId,
    pub claim: ClaimId,
}

/// What a transaction in a [`Cycle`] is waiting for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum WaitTarget {
    Database(Database, WaitKind),
    FencedLock(LockName),
}

/// One wait of a [`Cycle`]. Its waiter is the blocker of the previous one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CycleWait {
    pub target: WaitTarget,
    pub blocker: Gtid,
}

/// The waits of a deadlock, beginning with that of its victim. At most [`MAX_CYCLE_WAITS`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Cycle(pub Vec<CycleWait>);

impl Cycle {
    /// Describes the cycle to its victim.
    #[must_use]
    pub fn describe(&self, victim: Gtid) -> impl fmt::Display {
        fmt::from_fn(move |f| {
            for (index, one) in self.0.iter().enumerate() {
                let waiter = if index == 0 { "this transaction" } else { ", which" };
                write!(f, "{waiter} waited for {}, behind ", one.target)?;
                match one.blocker == victim {
                    true => f.write_str("this transaction")?,
                    false => write!(f, "the transaction {}", one.blocker)?,
                }
            }
            Ok(())
        })
    }
}

/// Formats as "a lock in orders", "a connection to orders" or "the lock `billing`".
impl fmt::Display for WaitTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Database(database, WaitKind::Lock) => write!(f, "a lock in {}", database.name_or_id()),
            Self::Database(database, WaitKind::Connection) => {
                write!(f, "a connection to {}", database.name_or_id())
            }
            Self::FencedLock(name) => write!(f, "the lock `{name}`"),
        }
    }
}
