//! A committed transaction, and the wait for its writes.

use std::time::Duration;

use synod_proto::ids::Gtid;

use crate::error::CompletionError;
use crate::session::Participant;

/// A committed transaction. Every branch will commit as soon as its service is available.
#[derive(Clone, Debug)]
pub struct Committed {
    pub(super) gtid: Gtid,
    /// Upper bound on the number of branches to commit.
    pub(super) branch_count: usize,
    pub(super) is_visible: bool,
    pub(super) visibility_timeout: Duration,
    pub(super) participant: Participant,
}

impl Committed {
    /// Returns the global transaction id.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.gtid
    }

    /// Returns whether all branches, in every service, had committed when the commit returned.
    /// It is `false` if a database took longer than the [limit](super::TransactionOptions::visibility_timeout), and
    /// will commit later. After-commit hooks and messages are not covered.
    #[must_use]
    pub fn is_visible(&self) -> bool {
        self.is_visible
    }

    pub(super) async fn wait_until_visible(mut self) -> Self {
        self.is_visible = match self.visibility_timeout {
            Duration::ZERO => self.branch_count == 0,
            timeout => self.completed(timeout).await.is_ok(),
        };
        self
    }

    /// Waits until every branch has committed and acknowledged it, so that subsequent reads on any of the
    /// databases see the changes. Does not wait for branches that an operator has settled.
    ///
    /// # Errors
    /// Fails if not every branch acknowledges within `timeout`. The transaction remains committed.
    pub async fn completed(&self, timeout: Duration) -> Result<(), CompletionError> {
        if self.branch_count == 0 {
            return Ok(());
        }
        let pending = |source| CompletionError::Pending {
            gtid: self.gtid,
            waited: timeout,
            source,
        };
        let session = self.participant.session();
        let completed = session
            .await_completion(self.gtid, self.branch_count, timeout)
            .await;
        completed.map_err(|error| pending(error.into()))
    }
}
