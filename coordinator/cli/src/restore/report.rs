//! What waits for an operator after a restore of the coordinator (T6), or after a database has lost commits (T34).

use crate::client::Endpoints;
use crate::databases::{DatabaseLabel, DatabaseNames};
use crate::exit::{CliError, ExitKind};
use crate::output::join;
use crate::txn::{collect_in_doubt, lost_range};
use serde::Serialize;
use synod_coordinator_core::state_machine::outcomes::LostRange;
use synod_proto::ids::Gtid;
use synod_proto::loss::{DatabaseLoss, HeldOutcome};
use synod_proto::session::{InDoubtState, InDoubtTransaction, InquiringBranch, UnreportedDatabase};

/// What the coordinator knows about a waiting transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RecordedOutcome {
    /// The coordinator's backup has none.
    Lost,
    Undecided,
    Committed,
    /// The record is gone, and the databases may have pruned their commit markers.
    Expired,
}

/// What a release does with a waiting transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ReleaseAction {
    Commit,
    Abort,
    /// Only superseded executions of its calls are prepared, which the end of the restore rolls back.
    None,
}

#[derive(Serialize)]
pub(super) struct WaitingTransaction {
    pub(super) gtid: Gtid,
    pub(super) began_at_unix_ms: u64,
    /// Databases with a prepared branch.
    pub(super) prepared: Vec<DatabaseLabel>,
    /// Databases with a step that is neither confirmed nor cancelled.
    pub(super) open_steps: Vec<DatabaseLabel>,
    /// Databases with a committed branch.
    pub(super) committed: Vec<DatabaseLabel>,
    pub(super) outcome: RecordedOutcome,
    pub(super) on_release: ReleaseAction,
}

impl WaitingTransaction {
    /// Returns `None` if the transaction does not wait because of a restore.
    pub(super) fn of(one: InDoubtTransaction, lost_range: Option<LostRange>) -> Option<Self> {
        let gtid = one.gtid;
        let (held_outcome, branches, committed) = match one.state {
            InDoubtState::Undecided {
                branches, committed, ..
            } if lost_range.is_some_and(|range| range.contains(gtid)) => (None, branches, committed),
            InDoubtState::Held {
                outcome,
                branches,
                committed,
            } => (Some(outcome), branches, committed),
            InDoubtState::Undecided { .. } | InDoubtState::Unfinished { .. } => return None,
        };
        let (steps, prepared): (Vec<_>, Vec<_>) =
            branches.into_iter().partition(|one| one.is_for_steps(gtid));
        let is_superseded = |branch: &InquiringBranch| committed.iter().any(|done| done.call == branch.call);
        let on_release = match held_outcome {
            Some(HeldOutcome::Committed { branch_count }) if prepared.len() == branch_count as usize => {
                ReleaseAction::Commit
            }
            _ if committed.is_empty() => ReleaseAction::Abort,
            None if prepared.iter().all(is_superseded) => ReleaseAction::None,
            _ => ReleaseAction::Commit,
        };
        Some(Self {
            gtid,
            began_at_unix_ms: gtid.began_at().0,
            prepared: databases(prepared),
            open_steps: databases(steps),
            committed: databases(committed),
            outcome: match held_outcome {
                None => RecordedOutcome::Lost,
                Some(HeldOutcome::Undecided) => RecordedOutcome::Undecided,
                Some(HeldOutcome::Committed { .. }) => RecordedOutcome::Committed,
                Some(HeldOutcome::Expired) => RecordedOutcome::Expired,
            },
            on_release,
        })
    }
}

fn databases(branches: Vec<InquiringBranch>) -> Vec<DatabaseLabel> {
    let mut databases: Vec<DatabaseLabel> = branches
        .into_iter()
        .map(|branch| branch.resource.into())
        .collect();
    databases.sort();
    databases.dedup();
    databases
}

#[derive(Serialize)]
pub(super) struct UnreportedDatabaseRow {
    #[serde(flatten)]
    pub(super) database: DatabaseLabel,
    pub(super) connected: bool,
}

#[derive(Serialize)]
pub(super) struct LossRow {
    #[serde(flatten)]
    pub(super) database: DatabaseLabel,
    pub(super) from_unix_ms: u64,
    pub(super) up_to_unix_ms: u64,
}

#[derive(Serialize)]
pub(super) struct RestoreReport {
    /// The databases that have lost commits.
    pub(super) losses: Vec<LossRow>,
    pub(super) transactions: Vec<WaitingTransaction>,
    pub(super) unreported: Vec<UnreportedDatabaseRow>,
    /// Number of branch inquiries that the leader dropped for lack of capacity.
    pub(super) inquiries_dropped_count: u64,
}

impl RestoreReport {
    pub(super) async fn fetch(endpoints: &Endpoints) -> Result<Self, CliError> {
        let (listed, page) = collect_in_doubt(None, usize::MAX, endpoints).await?;
        let lost_range = lost_range(&page);
        let (losses, unreported) = match (page.losses, page.restore) {
            (Some(pending), _) => (pending.losses, pending.unreported),
            (None, Some(restore)) => (Vec::new(), restore.unreported),
            (None, None) => {
                let text = "no restore is in progress, so no transaction is held back";
                return Err(CliError::new(ExitKind::Failed, text));
            }
        };
        let loss = |DatabaseLoss { database, span }| LossRow {
            database: database.into(),
            from_unix_ms: span.from.0,
            up_to_unix_ms: span.up_to.0,
        };
        let unreported_row = |one: UnreportedDatabase| UnreportedDatabaseRow {
            database: one.database.into(),
            connected: one.is_connected,
        };
        let transactions = listed.rows.into_iter();
        Ok(Self {
            losses: losses.into_iter().map(loss).collect(),
            transactions: transactions
                .filter_map(|one| WaitingTransaction::of(one, lost_range))
                .collect(),
            unreported: unreported.into_iter().map(unreported_row).collect(),
            inquiries_dropped_count: page.inquiries_dropped_count,
        })
    }

    pub(super) fn with_action(&self, action: ReleaseAction) -> impl Iterator<Item = &WaitingTransaction> {
        self.transactions
            .iter()
            .filter(move |one| one.on_release == action)
    }

    /// Describes the missing information that could contain a proof of commit.
    pub(super) fn missing(&self) -> Vec<String> {
        let names = DatabaseNames::of(self.unreported.iter().map(|one| &one.database));
        let unreported = |connected: bool| {
            let unreported = self.unreported.iter().filter(|one| one.connected == connected);
            let names = join(unreported.map(|one| names.label(&one.database)));
            Some(names).filter(|names| !names.is_empty())
        };
        let mut lines = Vec::new();
        if let Some(names) = unreported(false) {
            lines.push(format!(
                "no service is connected for these databases, so their prepared branches and proofs of \
                 commit are missing: {names}"
            ));
        }
        if let Some(names) = unreported(true) {
            lines.push(format!(
                "these databases have not responded yet, or use an older library that does not respond: \
                 {names}"
            ));
        }
        if self.inquiries_dropped_count > 0 {
            lines.push(
                "this leader has dropped inquiries for lack of capacity: resolve the listed transactions, \
                 then transfer leadership (`synod member lead`) so that the new leader learns of the rest"
                    .to_owned(),
            );
        }
        lines
    }
}
