//! The shared branches of one process. A shared branch is a local transaction that spans
//! several calls and is prepared only when the commit is requested.
//!
//! ```text
//!   Working --Prepare matches the branch--> Preparing --prepare result--> Voted
//!      `--rolled back--> Voted (to abort)
//! ```
//! A branch is rolled back if a call fails or arrives twice, the commit request has a different call count,
//! the branch is idle for too long, the deadline passes, or the transaction is decided without it.
//!
//! Invariants:
//! - A call id runs at most once in a branch.
//! - A branch votes to commit only if it ran exactly the calls that its callers counted, and all have
//!   completed.
//! - No call runs after Prepare. A call that arrives before the vote is sent turns it into a vote to abort.
//! - Every Prepare for a branch receives the same vote.
//!
//! This state is in memory only. A restarted process is a different [instance](InstanceId), to which the
//! leader sends no Prepare. If the old instance is absent for three seconds, the leader proposes to abort.

use crate::store::PrepareResult;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;
use synod_proto::ids::{
    BranchId, CallId, ExecutionId, Gtid, InstanceId, ResourceId, SharedBranchToken, UnixMillis,
};
use synod_proto::limits::MAX_CLOCK_SKEW_MS;
use synod_proto::session::{BranchVote, SharedBranch, Vote};
use synod_proto::text::truncate_text;
use synod_proto::time::{Now, Timers, Timestamp};

/// Limits on an instance's shared branches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedBranchLimits {
    /// Maximum number of concurrently active branches. Each holds locks and, on a database server, a
    /// connection.
    pub max_branches: usize,
    /// Maximum number of calls in one branch.
    pub max_calls: usize,
    /// Maximum number of ended branches whose votes are retained.
    pub max_ended_branches: usize,
    /// Time that a branch waits for its next call or for Prepare. After that, its callers are presumed dead
    /// and it is rolled back.
    pub idle_timeout: Duration,
}

impl Default for SharedBranchLimits {
    fn default() -> Self {
        Self {
            max_branches: 4096,
            max_calls: 1024,
            max_ended_branches: 16_384,
            idle_timeout: Duration::from_secs(10),
        }
    }
}

/// A request to run a call in its transaction's shared branch on one database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedBranchCall {
    pub gtid: Gtid,
    pub resource: ResourceId,
    pub call: CallId,
    pub deadline: UnixMillis,
    /// Execution id for the branch if this call opens it. Must be freshly random.
    pub execution: ExecutionId,
    /// Token for the local transaction if this call opens it. Must be freshly random.
    pub token: SharedBranchToken,
}

/// Permission for a call to run in a shared branch once the preceding calls have completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallAdmission {
    /// The branch to report in the call's reply, with a call count of one.
    pub shared: SharedBranch,
    /// Position of the call within the branch, starting at 1.
    pub ordinal: u32,
    /// Whether this is the first call, which must begin the local transaction.
    pub is_first: bool,
}

/// The reason that a call may not run in a shared branch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SharedBranchRejection {
    /// The call has already run. The branch was rolled back, because the caller cannot know which execution
    /// replied.
    Duplicate,
    /// The commit is in progress without this call. The branch votes to abort unless its vote was already
    /// sent.
    AfterPrepare,
    RolledBack {
        cause: String,
    },
    /// This process has too many active shared branches. Back off, then begin a new transaction.
    TooManyOpen,
    /// The branch exceeded its call limit and was rolled back.
    TooManyCalls,
}

impl fmt::Display for SharedBranchRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Duplicate => f.write_str("duplicate call; its shared branch was rolled back"),
            Self::AfterPrepare => f.write_str("the call arrived after its shared branch was prepared"),
            Self::RolledBack { cause } => write!(f, "the shared branch was rolled back: {cause}"),
            Self::TooManyOpen => f.write_str("too many shared branches in this process; back off and retry"),
            Self::TooManyCalls => f.write_str(
                "too many calls in one shared branch, which was rolled back; split the transaction",
            ),
        }
    }
}

impl core::error::Error for SharedBranchRejection {}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SharedBranchEffect {
    /// Prepare the local transaction and report the result.
    Prepare { branch: BranchId },
    /// Drop the local transaction, cancelling any call that is running in it.
    RollBack { branch: BranchId },
    /// Send the vote to the coordinator.
    Vote(BranchVote),
}

#[derive(Debug)]
enum SharedBranchState {
    Working {
        /// Number of calls that have not completed.
        running_count: u32,
    },
    /// The resource manager is preparing the local transaction.
    Preparing {
        /// Whether a call that the commit does not count arrived during the prepare.
        has_late_call: bool,
    },
    Voted(Vote),
}

#[derive(Debug)]
struct SharedBranchEntry {
    resource: ResourceId,
    token: SharedBranchToken,
    deadline: UnixMillis,
    calls: BTreeSet<CallId>,
    state: SharedBranchState,
}

#[derive(Debug)]
pub struct SharedBranches {
    instance: InstanceId,
    limits: SharedBranchLimits,
    entries: BTreeMap<BranchId, SharedBranchEntry>,
    /// The active or ended branch for each transaction and database.
    current: BTreeMap<(Gtid, ResourceId), BranchId>,
    open_count: usize,
    ended: VecDeque<BranchId>,
    timers: Timers<BranchId>,
}

impl SharedBranches {
    /// Creates an empty set of branches. `instance` must be freshly random.
    #[must_use]
    pub const fn new(instance: InstanceId, limits: SharedBranchLimits) -> Self {
        Self {
            instance,
            limits,
            entries: BTreeMap::new(),
            current: BTreeMap::new(),
            open_count: 0,
            ended: VecDeque::new(),
            timers: Timers::new(),
        }
    }

    /// Returns the id of this run of the process.
    #[must_use]
    pub const fn instance(&self) -> InstanceId {
        self.instance
    }

    #[must_use]
    pub const fn open_count(&self) -> usize {
        self.open_count
    }

    /// Returns the time at which [`on_time`](Self::on_time) must next be called.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        self.timers.next()
    }

    /// Returns the next timeout of a single branch.
    #[must_use]
    pub fn next_timeout_of(&self, branch: BranchId) -> Option<Timestamp> {
        self.timers.get(&branch)
    }

    /// Returns the cause of the branch's rollback, if it was rolled back.
    #[must_use]
    pub fn cause(&self, branch: BranchId) -> Option<String> {
        match &self.entries.get(&branch)?.state {
            SharedBranchState::Voted(Vote::Abort { cause }) => Some(cause.clone()),
            _ => None,
        }
    }

    // ---- work ----

    /// Handles an incoming call. Admitted calls run serially in admission order, and each must be completed
    /// with [`on_call_ended`](Self::on_call_ended).
    ///
    /// # Errors
    ///
    /// Returns [`SharedBranchRejection`] if the call must not run.
    pub fn on_call(
        &mut self,
        now: Now,
        arrival: SharedBranchCall,
        effects: &mut Vec<SharedBranchEffect>,
    ) -> Result<CallAdmission, SharedBranchRejection> {
        let SharedBranchCall {
            gtid,
            resource,
            call,
            deadline,
            execution,
            token,
        } = arrival;
        let Some(branch) = self.current.get(&(gtid, resource)).copied() else {
            if self.open_count >= self.limits.max_branches {
                return Err(SharedBranchRejection::TooManyOpen);
            }
            let branch = BranchId {
                gtid,
                call,
                execution,
            };
            let entry = SharedBranchEntry {
                resource,
                token,
                deadline,
                calls: BTreeSet::from([call]),
                state: SharedBranchState::Working { running_count: 1 },
            };
            self.entries.insert(branch, entry);
            self.current.insert((gtid, resource), branch);
            self.open_count += 1;
            self.schedule(now, branch);
            return Ok(self.admission(branch, resource, token, 1));
        };
        let Some(entry) = self.entries.get_mut(&branch) else {
            return Err(SharedBranchRejection::TooManyOpen);
        };
        match &mut entry.state {
            SharedBranchState::Working { .. } if entry.calls.contains(&call) => {
                self.roll_back(now, branch, "duplicate call in the shared branch", effects);
                Err(SharedBranchRejection::Duplicate)
            }
            SharedBranchState::Working { .. } if entry.calls.len() >= self.limits.max_calls => {
                self.roll_back(now, branch, "too many calls in one shared branch", effects);
                Err(SharedBranchRejection::TooManyCalls)
            }
            SharedBranchState::Working { running_count } => {
                *running_count += 1;
                entry.calls.insert(call);
                let (ordinal, token) = (count_calls(&entry.calls), entry.token);
                self.schedule(now, branch);
                Ok(self.admission(branch, resource, token, ordinal))
            }
            SharedBranchState::Preparing { has_late_call } => {
                *has_late_call = true;
                Err(SharedBranchRejection::AfterPrepare)
            }
            SharedBranchState::Voted(Vote::Abort { cause }) => {
                Err(SharedBranchRejection::RolledBack { cause: cause.clone() })
            }
            SharedBranchState::Voted(Vote::Commit | Vote::ReadOnly) => {
                Err(SharedBranchRejection::AfterPrepare)
            }
        }
    }

    /// Handles the completion of an admitted call. A failed call may have left partial work, so the whole
    /// local transaction is rolled back.
    pub fn on_call_ended(
        &mut self,
        now: Now,
        branch: BranchId,
        ended: Result<(), String>,
        effects: &mut Vec<SharedBranchEffect>,
    ) {
        match ended {
            Err(cause) => self.roll_back(now, branch, &cause, effects),
            Ok(()) => {
                if let Some(SharedBranchEntry {
                    state: SharedBranchState::Working { running_count },
                    ..
                }) = self.entries.get_mut(&branch)
                {
                    *running_count = running_count.saturating_sub(1);
                    self.schedule(now, branch);
                }
            }
        }
    }

    // ---- prepare ----

    /// Handles the coordinator's Prepare. Any mismatch with the commit request results in a vote to abort.
    pub fn on_prepare(
        &mut self,
        now: Now,
        branch: BranchId,
        resource: ResourceId,
        token: SharedBranchToken,
        call_count: u32,
        effects: &mut Vec<SharedBranchEffect>,
    ) {
        let Some(entry) = self.entries.get_mut(&branch) else {
            let vote = abort("unknown shared branch on this instance");
            return effects.push(vote_of(branch, resource, vote));
        };
        // The request refers to a different branch, so this one is unaffected.
        if entry.token != token || entry.resource != resource {
            let vote = abort("the shared branch does not match the one in the commit request");
            return effects.push(vote_of(branch, resource, vote));
        }
        let mismatch = match &entry.state {
            SharedBranchState::Working { running_count: 0 } if count_calls(&entry.calls) == call_count => {
                None
            }
            SharedBranchState::Working { running_count: 0 } => Some(format!(
                "the shared branch ran {} calls, but the commit request counts {call_count}",
                entry.calls.len()
            )),
            SharedBranchState::Working { running_count } => Some(format!(
                "{running_count} calls of the shared branch were still running at prepare"
            )),
            // The vote follows when the prepare completes.
            SharedBranchState::Preparing { .. } => return,
            SharedBranchState::Voted(vote) => return effects.push(vote_of(branch, resource, vote.clone())),
        };
        if let Some(mismatch) = mismatch {
            self.roll_back(now, branch, &mismatch, effects);
        } else if now.wall >= entry.deadline {
            let cause = "the deadline passed before the shared branch was prepared";
            self.roll_back(now, branch, cause, effects);
        } else {
            entry.state = SharedBranchState::Preparing { has_late_call: false };
            self.timers.cancel(branch);
            return effects.push(SharedBranchEffect::Prepare { branch });
        }
        if let Some(SharedBranchEntry {
            state: SharedBranchState::Voted(vote),
            ..
        }) = self.entries.get(&branch)
        {
            effects.push(vote_of(branch, resource, vote.clone()));
        }
    }

    /// Handles the synced result of [`SharedBranchEffect::Prepare`]. An error becomes a vote to abort.
    pub fn on_prepared(
        &mut self,
        now: Now,
        branch: BranchId,
        prepared: Result<PrepareResult, String>,
        effects: &mut Vec<SharedBranchEffect>,
    ) {
        let Some(entry) = self.entries.get_mut(&branch) else {
            return;
        };
        let SharedBranchState::Preparing { has_late_call } = entry.state else {
            return;
        };
        let vote = match prepared {
            Err(cause) => abort(&cause),
            // If the branch was prepared, it learns its outcome like any other in-doubt branch.
            Ok(_) if has_late_call => abort("a call arrived while the shared branch was being prepared"),
            Ok(prepared) => prepared.into(),
        };
        effects.push(vote_of(branch, entry.resource, vote.clone()));
        entry.state = SharedBranchState::Voted(vote);
        self.record_ended(now, branch);
    }

    // ---- time ----

    /// Rolls back idle and expired branches, and discards old votes.
    pub fn on_time(&mut self, now: Now, effects: &mut Vec<SharedBranchEffect>) {
        while let Some(branch) = self.timers.pop_due(now.monotonic) {
            let Some(entry) = self.entries.get(&branch) else {
                continue;
            };
            match &entry.state {
                SharedBranchState::Working { .. } if now.wall >= entry.deadline => {
                    self.roll_back(now, branch, "the deadline passed before the commit", effects);
                }
                SharedBranchState::Working { running_count: 0 } => {
                    let cause = "the shared branch timed out waiting for a call or the commit";
                    self.roll_back(now, branch, cause, effects);
                }
                SharedBranchState::Working { .. } => self.schedule(now, branch),
                SharedBranchState::Voted(_) => self.forget(branch),
                SharedBranchState::Preparing { .. } => {}
            }
        }
    }

    // ---- helpers ----

    fn admission(
        &self,
        branch: BranchId,
        resource: ResourceId,
        token: SharedBranchToken,
        ordinal: u32,
    ) -> CallAdmission {
        CallAdmission {
            shared: SharedBranch {
                call: branch.call,
                execution: branch.execution,
                resource,
                instance: self.instance,
                token,
                call_count: 1,
            },
            ordinal,
            is_first: ordinal == 1,
        }
    }

    /// Sets the rollback timer of an active branch to its deadline or, if it is idle and that is earlier, its
    /// idle timeout.
    fn schedule(&mut self, now: Now, branch: BranchId) {
        let Some(entry) = self.entries.get(&branch) else {
            return;
        };
        let until_deadline = Duration::from_millis(entry.deadline.0.saturating_sub(now.wall.0));
        let delay = match entry.state {
            SharedBranchState::Working { running_count: 0 } => until_deadline.min(self.limits.idle_timeout),
            _ => until_deadline,
        };
        self.timers.set(
            branch,
            now.monotonic.plus_duration(delay.max(Duration::from_millis(1))),
        );
    }

    /// Rolls back a shared branch, for example because the transaction was decided without it or its local
    /// transaction was lost.
    pub fn roll_back(
        &mut self,
        now: Now,
        branch: BranchId,
        cause: &str,
        effects: &mut Vec<SharedBranchEffect>,
    ) {
        let Some(entry) = self.entries.get_mut(&branch) else {
            return;
        };
        // During a prepare, its result determines the vote. After the vote, the branch must wait for its
        // outcome.
        if matches!(entry.state, SharedBranchState::Working { .. }) {
            entry.state = SharedBranchState::Voted(abort(cause));
            effects.push(SharedBranchEffect::RollBack { branch });
            self.record_ended(now, branch);
        }
    }

    /// Retains the vote while a leader may still request it. After the deadline, leaders propose to abort
    /// instead.
    fn record_ended(&mut self, now: Now, branch: BranchId) {
        self.open_count -= 1;
        if let Some(entry) = self.entries.get(&branch) {
            let until = entry
                .deadline
                .plus(MAX_CLOCK_SKEW_MS)
                .0
                .saturating_sub(now.wall.0);
            let at = now.monotonic.plus_duration(Duration::from_millis(until));
            self.timers.set(branch, at);
        }
        self.ended.push_back(branch);
        while self.ended.len() > self.limits.max_ended_branches {
            if let Some(oldest) = self.ended.pop_front() {
                self.forget(oldest);
            }
        }
    }

    fn forget(&mut self, branch: BranchId) {
        self.timers.cancel(branch);
        if let Some(entry) = self.entries.remove(&branch) {
            self.current.remove(&(branch.gtid, entry.resource));
        }
        // Usually the oldest, because branches end roughly in deadline order.
        if self.ended.front() == Some(&branch) {
            self.ended.pop_front();
        } else {
            self.ended.retain(|ended| *ended != branch);
        }
    }
}

fn count_calls(calls: &BTreeSet<CallId>) -> u32 {
    u32::try_from(calls.len()).unwrap_or(u32::MAX)
}

fn abort(cause: &str) -> Vote {
    Vote::Abort {
        cause: truncate_text(cause.to_string()),
    }
}

fn vote_of(branch: BranchId, resource: ResourceId, vote: Vote) -> SharedBranchEffect {
    SharedBranchEffect::Vote(BranchVote {
        branch,
        resource,
        vote,
    })
}

#[cfg(test)]
mod tests;
