//! A commit whose outcome the initiator does not know yet, and how it finds out.

use std::fmt;
use std::time::Duration;

use synod_participant_core::session::RequestError;
use synod_participant_core::transaction::CommitSubmission;
use synod_proto::ids::Gtid;
use synod_proto::random::Random;
use synod_proto::session::{Decision, Rejection};
use tokio::time::Instant;

use super::Error;
use super::committed::Committed;
use super::outcome::{OutcomeCell, TransactionOutcome};
use crate::error::ErrorClass;
use crate::error::text::impl_debug_as_display;
use crate::random::random_u64;
use crate::trace::{PendingSpan, spans};

pub(super) const LOST_BY_TEST: &str = "the test has dropped the response to this commit";

/// A commit request that was sent but got no response. The transaction may have committed; call
/// [`resolve`](Self::resolve) to get the outcome.
#[derive(Clone)]
pub struct InDoubt {
    pub(super) commit: Box<CommitSubmission>,
    pub(super) submitted_at: Instant,
    pub(super) if_committed: Committed,
    pub(super) outcome: OutcomeCell,
    /// The session's most recent error.
    pub(super) last: String,
}

/// Initial and maximum backoff between attempts to resolve.
const RESOLVE_BACKOFF_INITIAL: Duration = Duration::from_millis(100);
const MAX_RESOLVE_BACKOFF: Duration = Duration::from_secs(5);

impl InDoubt {
    /// Returns the global transaction id.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.if_committed.gtid
    }

    /// Resends the commit request until the outcome is known. The request is idempotent.
    ///
    /// This waits indefinitely while no coordinator quorum is reachable. Wrap it in a timeout, and call it
    /// again if that expires.
    ///
    /// # Errors
    /// Returns [`Error::Aborted`] if the transaction aborted. May also return [`Error::Mismatch`]
    /// or [`Error::Unknown`].
    pub async fn resolve(&self) -> Result<Committed, Error> {
        Ok(self.decide().await?.wait_until_visible().await)
    }

    /// Returns whether the application's test wants to see this error, so that the library must not resolve it.
    pub(crate) fn is_caused_by_test(&self) -> bool {
        self.last == LOST_BY_TEST
    }

    /// Resolves without waiting for any database.
    pub(super) async fn decide(&self) -> Result<Committed, Error> {
        let span = PendingSpan::new(spans::resolve(self.gtid()));
        let result = span.run(self.resend_commit()).await;
        self.outcome.set(outcome_of(self.gtid(), &result));
        result
    }

    async fn resend_commit(&self) -> Result<Committed, Error> {
        let gtid = self.gtid();
        let mut attempt = 0;
        loop {
            let wait_us = u64::try_from(self.submitted_at.elapsed().as_micros()).unwrap_or(u64::MAX);
            let mut commit = CommitSubmission::clone(&self.commit);
            commit.report = commit.report.delayed_by(wait_us);
            match self.if_committed.participant.session().commit(&commit).await {
                Ok(Decision::Done) => {}
                Ok(decision) => return commit_result(self.if_committed.clone(), decision),
                Err(
                    failure @ (RequestError::Closed
                    | RequestError::Rejected(
                        Rejection::Invalid { .. }
                        | Rejection::ForeignClusterId { .. }
                        | Rejection::NotFound { .. }
                        | Rejection::Denied { .. },
                    )),
                ) => {
                    let message = failure.to_string();
                    return Err(Error::Unknown { gtid, message });
                }
                Err(_) => {}
            }
            let delay =
                Random::new(random_u64()).backoff(attempt, RESOLVE_BACKOFF_INITIAL, MAX_RESOLVE_BACKOFF);
            tokio::time::sleep(delay).await;
            attempt += 1;
        }
    }
}

impl_debug_as_display!(InDoubt);

impl fmt::Display for InDoubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the outcome of {} is not known yet: {}",
            self.gtid(),
            self.last
        )
    }
}

impl std::error::Error for InDoubt {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        ErrorClass::MayHaveCommitted.as_source()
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

pub(super) fn outcome_of(gtid: Gtid, commit: &Result<Committed, Error>) -> TransactionOutcome {
    match commit {
        Ok(_) => TransactionOutcome::Committed,
        Err(Error::InDoubt(_) | Error::Unknown { .. } | Error::Mismatch { .. }) => {
            TransactionOutcome::InDoubt { gtid }
        }
        Err(_) => TransactionOutcome::Aborted,
    }
}
