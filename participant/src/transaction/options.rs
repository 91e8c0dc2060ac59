//! The time limits of one transaction.

use std::time::Duration;

use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::limits::{DEFAULT_DEADLINE_MS, MAX_DEADLINE_MS};

use super::Error;

/// Default time that a commit waits for its databases. A healthy database needs milliseconds. This outlasts a leader's
/// failover and the takeover by a callee's other instance, and stays below a gateway's usual timeout.
const DEFAULT_VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);

/// Options for [`Participant::begin_with`](crate::Participant::begin_with) and
/// [`Participant::transaction_with`](crate::Participant::transaction_with).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionOptions {
    pub(super) deadline: Duration,
    pub(super) visibility_timeout: Duration,
    /// Set for a request that reaches a read-only route without a transaction.
    pub(crate) is_read_only: bool,
    /// The id under which an SDK has run such a request before it needed its agent.
    pub(crate) proposed_gtid: Option<Gtid>,
}

impl Default for TransactionOptions {
    fn default() -> Self {
        Self {
            deadline: Duration::from_millis(DEFAULT_DEADLINE_MS),
            visibility_timeout: DEFAULT_VISIBILITY_TIMEOUT,
            is_read_only: false,
            proposed_gtid: None,
        }
    }
}

impl TransactionOptions {
    /// Sets how long after the transaction begins its branches may work and vote. Defaults to 30 s. A
    /// transaction with a deadline above 5 minutes fails to begin.
    ///
    /// A branch that has voted waits for the outcome even after the deadline. If such a branch inquires after
    /// the deadline and the transaction is still undecided, the coordinator aborts it.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sets how long [`commit`](super::Transaction::commit) waits, after the decision, until the databases of all
    /// services show the changes. Defaults to 10 s. With zero, it returns at the decision.
    #[must_use]
    pub fn visibility_timeout(mut self, timeout: Duration) -> Self {
        self.visibility_timeout = timeout;
        self
    }

    pub(crate) fn validate(self) -> Result<(), Error> {
        if self.deadline <= Duration::from_millis(MAX_DEADLINE_MS) {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "a deadline of {} ms exceeds the maximum of {MAX_DEADLINE_MS} ms; split the work into several transactions",
            self.deadline.as_millis()
        )))
    }

    /// Returns the proposed gtid, unless callees could reject the time in it. A transaction that may write always gets a
    /// gtid that names this process, so that the leader can abort it when the process is lost (T17).
    pub(super) fn usable_gtid(self, now: UnixMillis) -> Option<Gtid> {
        const MAX_AHEAD_MS: u64 = 1000;
        let is_recent = |gtid: &Gtid| {
            gtid.began_at() <= now.plus(MAX_AHEAD_MS) && now <= gtid.began_at().plus(DEFAULT_DEADLINE_MS)
        };
        self.proposed_gtid
            .filter(|gtid| self.is_read_only && is_recent(gtid))
    }

    pub(super) fn limit_deadline(self, limit: Duration) -> Self {
        self.deadline(self.deadline.min(limit))
    }
}
