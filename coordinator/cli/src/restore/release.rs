//! `synod restore release`: settles what waits, and ends the restore.

use super::check::render_losses;
use super::report::{ReleaseAction, RestoreReport, lost_range};
use crate::client::{self, Endpoints, OperatorArgs};
use crate::exit::{CliError, ExitKind};
use crate::txn::{collect_in_doubt, decide, status};
use serde_json::json;
use synod_proto::ids::Gtid;
use synod_proto::session::{Decision, InDoubtState, InDoubtTransaction, TransactionStatus};
use synod_proto::v1;
use synod_proto::v1::resolve_request::Action;

/// Each abort is recorded by itself, so that a database which returns with that transaction's marker raises a hazard (T35).
pub(super) fn run(operator: &OperatorArgs, yes: bool) -> Result<ExitKind, CliError> {
    let author = operator.author()?;
    let (losses, committed_count, aborted_count) = client::block_on(async {
        let report = RestoreReport::fetch(&operator.client.endpoints).await?;
        if !yes {
            check_is_safe(&report)?;
        }
        let (mut committed_count, mut aborted_count) = (0, 0);
        for one in report.with_action(ReleaseAction::Commit) {
            let decision = decide(one.gtid, Action::Commit(v1::Empty {}), operator).await?;
            committed_count += usize::from(matches!(decision, Decision::Committed | Decision::Done));
        }
        for one in report.with_action(ReleaseAction::Abort) {
            let decision = decide(one.gtid, Action::Abort(v1::Empty {}), operator).await?;
            aborted_count += usize::from(matches!(decision, Decision::Aborted(_) | Decision::Done));
        }
        let request = v1::EndRestoreRequest {
            author,
            reason: operator.audit.reason.clone(),
        };
        client::call_leader(&operator.client.endpoints, async |client| {
            client.admin.end_restore(request.clone()).await
        })
        .await?;
        Ok((report.losses, committed_count, aborted_count))
    })?;
    let text = render_losses(&losses)
        + &format!(
            "the restore is finished; {committed_count} transactions were committed, and {aborted_count} aborted\n"
        );
    let counts = json!({ "committed_count": committed_count, "aborted_count": aborted_count });
    operator.client.show(&counts, &text)
}

fn check_is_safe(report: &RestoreReport) -> Result<(), CliError> {
    let abort_count = report.with_action(ReleaseAction::Abort).count();
    let aborts = (abort_count > 0).then(|| {
        format!("the release would abort {abort_count} transactions that `synod restore check` lists without proof of commit")
    });
    let reasons = Vec::from_iter(aborts.into_iter().chain(report.missing()));
    if reasons.is_empty() {
        return Ok(());
    }
    let text = format!(
        "a transaction committed in one database may be aborted in another ({}); pass `--yes` to proceed anyway",
        reasons.join("; ")
    );
    Err(CliError::new(ExitKind::Failed, text))
}

/// Fails if an abort could undo a part of a committed transaction. Without a restore, the log rules that out.
pub(crate) async fn check_abort(gtid: Gtid, endpoints: &Endpoints) -> Result<(), CliError> {
    let (_, page) = collect_in_doubt(None, 1, endpoints).await?;
    let mut may_have_committed = lost_range(&page).is_some_and(|range| range.contains(gtid))
        && status(gtid, endpoints).await? == TransactionStatus::Undecided;
    if page.losses.is_some() {
        let (listed, _) = collect_in_doubt(None, usize::MAX, endpoints).await?;
        let is_held =
            |one: &InDoubtTransaction| one.gtid == gtid && matches!(one.state, InDoubtState::Held { .. });
        may_have_committed |= listed.rows.iter().any(is_held);
    }
    if !may_have_committed {
        return Ok(());
    }
    let text = format!(
        "{gtid} may have committed in another database before the restore; see `synod restore check`, and pass `--yes` \
         to abort it anyway"
    );
    Err(CliError::new(ExitKind::Failed, text))
}
