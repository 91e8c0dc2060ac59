//! One-phase commits, which the application runs on its own connection (T15). Only the database knows their outcome.

use std::time::Duration;

use futures::future::join_all;
use synod_proto::ids::{Gtid, OnePhaseId};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::branch::ScopeBranch;
use super::database::Database;
use super::protocol::{AppError, Failure, FailureKind};
use super::reply::Reply;
use super::service::Service;
use crate::resource::OnePhaseOutcome;
use crate::transaction::{Error, OnePhaseCommit, TransactionHandle};

/// How long a request waits for the database. The SDK then asks again.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(4);

/// How long the resolution of a plain gtid waits for the databases. One that is down must not prevent that.
const MARKER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the agent tries to learn an outcome for the history, and at what interval.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The time that an SDK without a receipt has to commit and send `finish`, even if the agent finds the marker first.
const FINISH_GRACE: Duration = Duration::from_secs(1);

const NOT_COMMITTED: &str = "the application did not commit its branch; its SDK must run the script from `one_phase` on \
                             the connection that ran `begin`";

/// A one-phase commit that the agent has allowed. Dropping this means that the application has finished with it.
pub(super) struct PendingOnePhase {
    id: OnePhaseId,
    txn: TransactionHandle,
    allowed_at: Instant,
    /// Takes the cause for the history, in case the transaction has aborted.
    finish: oneshot::Sender<String>,
    outcome: oneshot::Receiver<OnePhaseOutcome>,
}

impl PendingOnePhase {
    /// Also returns the reply to `one_phase`.
    pub(super) fn start(txn: &TransactionHandle, commit: OnePhaseCommit, only: ScopeBranch) -> (Self, Reply) {
        let id = commit.id();
        let ScopeBranch { database, branch } = &only;
        let reply = Reply::OnePhase {
            id: id.to_string(),
            end: database
                .scripts()
                .one_phase_script(branch.enlistment, &branch.context, id.marker()),
            expected_receipt: branch.expected_receipt(),
        };
        let (finish, finished) = oneshot::channel();
        let (report, outcome) = oneshot::channel();
        let deadline = Instant::now() + txn.scope().remaining();
        tokio::spawn(async move { report.send(supervise(commit, only, deadline, finished).await) });
        let pending = Self {
            id,
            txn: txn.clone(),
            allowed_at: Instant::now(),
            finish,
            outcome,
        };
        (pending, reply)
    }

    /// Returns once `finish` is no longer to be expected. A shutdown waits for that, since no other agent may be left to ask.
    pub(super) async fn await_last_request(&mut self) {
        self.finish.closed().await;
        sleep_until(self.allowed_at + FINISH_GRACE).await;
    }

    /// Serves `finish`.
    pub(super) async fn finish(self, error: Option<AppError>) -> Result<Reply, Failure> {
        let error = error.unwrap_or_else(|| AppError::new(NOT_COMMITTED));
        let has_expired = self.txn.scope().remaining().is_zero();
        _ = self.finish.send(error.to_string());
        match timeout(RESOLVE_TIMEOUT, self.outcome).await {
            Ok(Ok(OnePhaseOutcome::Committed)) => Ok(Reply::committed(true)),
            Ok(Ok(OnePhaseOutcome::Aborted)) if has_expired => {
                let gtid = self.txn.scope().gtid();
                Err(Error::DeadlineExceeded { gtid }.into())
            }
            Ok(Ok(OnePhaseOutcome::Aborted)) if error.is_transient() => Err(Failure::retry(error)),
            Ok(Ok(OnePhaseOutcome::Aborted)) => Err(Failure::invalid(error)),
            _ => Err(in_doubt(self.id, "its database has not confirmed an outcome")),
        }
    }
}

/// Serves `resolve` for a one-phase commit. Returns whether it has committed.
pub(super) async fn resolve(service: &Service, id: OnePhaseId) -> Result<bool, Failure> {
    let mut databases = service.databases.values();
    let database = databases.find(|database| database.id() == Some(id.resource())).ok_or_else(|| {
        Failure::invalid(format!(
            "{id} is a one-phase commit in a database that this agent does not have; ask an agent of the service that ran it"
        ))
    })?;
    match timeout(RESOLVE_TIMEOUT, database.resolve_one_phase(id)).await {
        Ok(Ok(OnePhaseOutcome::Committed)) => Ok(true),
        Ok(Ok(OnePhaseOutcome::Aborted)) => Ok(false),
        Ok(Ok(OnePhaseOutcome::Unknown)) => Err(Failure::invalid(format!(
            "the outcome of {id} is unknown, because its commit marker may have been pruned; check the data that it wrote"
        ))),
        Ok(Err(error)) => Err(in_doubt(id, &error.to_string())),
        Err(_) => Err(in_doubt(id, "its database did not respond in time")),
    }
}

/// Returns whether one of the agent's databases shows that this transaction has committed in one phase.
///
/// No SDK hands out the original gtid of such a transaction, but a user can copy it from log output or a span. The
/// coordinator would answer that it has aborted.
pub(super) async fn has_marker(service: &Service, original: Gtid) -> bool {
    let marker = original.one_phase_marker();
    let gtids = [marker.gtid];
    let databases = service.databases.values();
    let reads = databases.map(|database| timeout(MARKER_TIMEOUT, database.scripts().durable_markers(&gtids)));
    let results = join_all(Vec::from_iter(reads)).await;
    results
        .iter()
        .any(|result| matches!(result, Ok(Ok(markers)) if markers.contains(&marker)))
}

/// Finds the outcome and reports it. A commit that has not happened when the application gives up, or at the deadline, is
/// made impossible.
async fn supervise(
    commit: OnePhaseCommit,
    only: ScopeBranch,
    deadline: Instant,
    mut finished: oneshot::Receiver<String>,
) -> OnePhaseOutcome {
    let (database, id) = (only.database.clone(), commit.id());
    let marker = id.marker();
    // The markers are read with a delay, which is not part of the transaction's duration.
    let mut last_seen_running = Instant::now();
    let polling = async {
        while Instant::now() < deadline {
            if database.commits().finds_marker(marker).await {
                return true;
            }
            last_seen_running = Instant::now();
        }
        false
    };
    let (is_found, cause) = tokio::select! {
        is_found = polling => (is_found, None),
        cause = &mut finished => match cause {
            Ok(cause) => {
                let markers = database.scripts().durable_markers(&[marker.gtid]).await;
                (markers.is_ok_and(|markers| markers.contains(&marker)), Some(cause))
            }
            Err(_) => (database.commits().finds_marker(marker).await, None),
        },
    };
    if is_found {
        commit.report_at(OnePhaseOutcome::Committed, "", last_seen_running);
        return OnePhaseOutcome::Committed;
    }

    // The application's connection may hold the marker's lock, as well as those of its work.
    tokio::spawn(only.terminate(cause.is_some()));
    let outcome = timeout(REPORT_TIMEOUT, settle(&*database, id)).await;
    let outcome = outcome.unwrap_or(OnePhaseOutcome::Unknown);
    let stopped = "the application stopped, or missed its deadline, during its commit";
    commit.report(outcome, cause.as_deref().unwrap_or(stopped));
    outcome
}

async fn settle(database: &dyn Database, id: OnePhaseId) -> OnePhaseOutcome {
    loop {
        match database.resolve_one_phase(id).await {
            Ok(outcome) => return outcome,
            Err(error) => tracing::debug!(%id, %error, "cannot resolve a one-phase commit; retrying"),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn in_doubt(id: OnePhaseId, problem: &str) -> Failure {
    Failure {
        error: FailureKind::InDoubt,
        ..Failure::invalid(format!("the outcome of {id} is not known yet: {problem}"))
    }
}
