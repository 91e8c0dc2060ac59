//! `synod restore release`: settles what waits, and ends the restore.

use super::check::render_losses;
use super::report::{ReleaseAction, RestoreReport};
use crate::client::{self, OperatorArgs};
use crate::exit::{CliError, ExitKind};
use crate::txn::decide;
use serde_json::json;
use synod_proto::session::Decision;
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
