//! A committed transaction, and the wait for its writes.

use std::time::Duration;

use synod_proto::ids::Gtid;
use synod_proto::session::Decision;

use super::Error;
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

/// Converts the coordinator's decision into the result of a commit.
pub(super) fn commit_result(committed: Committed, decision: Decision) -> Result<Committed, Error> {
    let gtid = committed.gtid;
    let unknown = |text: &str| Error::Unknown {
        gtid,
        message: text.to_owned(),
    };
    match decision {
        Decision::Committed => Ok(committed),
        Decision::Aborted(cause) => Err(Error::Aborted { gtid, cause }),
        Decision::Mismatch => Err(Error::Mismatch { gtid }),
        Decision::Expired => Err(unknown(
            "the transaction has expired at the coordinator, which keeps outcomes for ten minutes. If \
             it began only recently, this machine's clock is more than ten minutes behind the \
             coordinator's, or the coordinator's clocks were ahead; see `synod status`",
        )),
        Decision::Done => Err(unknown("the coordinator sent an unexpected response")),
    }
}
