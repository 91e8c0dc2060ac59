//! `synod txn list --in-doubt`: lists the in-doubt transactions and their age.

use super::{BranchArg, unreadable};
use crate::client::{self, ClientArgs, Endpoints};
use crate::databases::{DatabaseLabel, DatabaseNames};
use crate::exit::{CliError, ExitKind};
use crate::output::{Listing, age, now_unix_ms, table};
use serde::Serialize;
use serde_json::json;
use synod_coordinator::stderr;
use synod_coordinator_core::state_machine::outcomes::LostRange;
use synod_proto::ids::Gtid;
use synod_proto::session::{
    BranchStatus, CompletionStatus, InDoubtPage, InDoubtState, InDoubtTransaction, InquiringBranch,
};
use synod_proto::v1;

#[derive(Serialize)]
struct InDoubtRow {
    gtid: Gtid,
    began_at_unix_ms: u64,
    state: &'static str,
    since_unix_ms: u64,
    deadline_unix_ms: Option<u64>,
    branches: Vec<InDoubtBranchRow>,
}

#[derive(Serialize)]
struct InDoubtBranchRow {
    #[serde(flatten)]
    id: BranchArg,
    #[serde(flatten)]
    database: DatabaseLabel,
    waits_for: &'static str,
    hazard: Option<String>,
}

pub(super) fn list(
    after: Option<Gtid>,
    count: usize,
    client_args: &ClientArgs,
) -> Result<ExitKind, CliError> {
    let (listed, last_page) = client::block_on(collect(after, count, &client_args.endpoints))?;
    let transactions: Vec<_> = listed.rows.iter().map(transaction).collect();
    let found = json!({
        "transactions": transactions,
        "inquiries_since_unix_ms": last_page.inquiries_since.0,
        "inquiries_dropped_count": last_page.inquiries_dropped_count,
    });
    let now = now_unix_ms();
    let text = render_text(&transactions, now);
    listed.show(client_args.json, found, &text, |last| Some(last.gtid.to_string()))?;
    if client_args.json {
        return Ok(ExitKind::Success);
    }
    // The explanation is not data, so it goes to stderr.
    stderr::write_line(&format!(
        "synod: unfinished commits come from the log; undecided transactions come from the current \
         leader, which has tracked inquiries since {} and does not know of branches that have not \
         inquired",
        age(now, last_page.inquiries_since.0)
    ));
    if last_page.inquiries_dropped_count > 0 {
        stderr::write_line(&format!(
            "synod: the leader dropped {} more inquiries for lack of capacity",
            last_page.inquiries_dropped_count
        ));
    }
    Ok(ExitKind::Success)
}

/// Returns the transactions and the last page's metadata.
pub(crate) async fn collect(
    after: Option<Gtid>,
    count: usize,
    endpoints: &Endpoints,
) -> Result<(Listing<InDoubtTransaction>, InDoubtPage), CliError> {
    let mut last_page: Option<InDoubtPage> = None;
    let page = async |after: Option<Gtid>, max_count| {
        let request = v1::ListInDoubtRequest {
            after: after.map(Into::into),
            max_count,
        };
        let reply = client::call_leader(endpoints, async |client| {
            client.admin.list_in_doubt(request.clone()).await
        });
        let mut page: InDoubtPage = reply.await?.try_into().map_err(unreadable)?;
        // The leader may have changed between pages. The list is complete only for the period that both
        // leaders tracked.
        if let Some(before) = &last_page {
            page.inquiries_since = page.inquiries_since.max(before.inquiries_since);
            page.inquiries_dropped_count = page.inquiries_dropped_count.max(before.inquiries_dropped_count);
        }
        let transactions = std::mem::take(&mut page.transactions);
        last_page = Some(page);
        let next = transactions.last().map(|last| Some(last.gtid));
        Ok((transactions, next))
    };
    let listed = Listing::collect(count, after, page).await?;
    Ok((listed, last_page.expect("a list has at least one page")))
}

/// Returns the outcomes that the coordinator may have lost.
pub(crate) fn lost_range(page: &InDoubtPage) -> Option<LostRange> {
    page.restore.as_ref().map(|restore| LostRange {
        from: restore.from,
        up_to: restore.up_to,
    })
}

fn transaction(in_doubt: &InDoubtTransaction) -> InDoubtRow {
    let gtid = in_doubt.gtid;
    let waiting = |branch: &InquiringBranch, waits_for| InDoubtBranchRow {
        id: Some((branch.call, branch.execution)).into(),
        database: branch.resource.clone().into(),
        waits_for,
        hazard: None,
    };
    let (state, since, deadline, branches) = match &in_doubt.state {
        InDoubtState::Unfinished {
            recorded_at,
            branches,
        } => {
            let unacknowledged = |branch: &BranchStatus| InDoubtBranchRow {
                id: branch.id.into(),
                database: branch.resource.clone().into(),
                waits_for: "acknowledgement",
                hazard: match &branch.completion {
                    CompletionStatus::Hazard(text) => Some(text.clone()),
                    _ => None,
                },
            };
            let branches = branches.iter().map(unacknowledged).collect();
            ("unfinished", *recorded_at, None, branches)
        }
        InDoubtState::Undecided {
            inquired_since,
            deadline,
            branches,
            ..
        } => {
            let branches = branches.iter().map(|branch| waiting(branch, "outcome")).collect();
            ("undecided", *inquired_since, Some(deadline.0), branches)
        }
        InDoubtState::Held { branches, .. } => {
            let branches = branches
                .iter()
                .map(|branch| waiting(branch, "operator"))
                .collect();
            ("held", gtid.began_at(), None, branches)
        }
    };
    InDoubtRow {
        gtid,
        began_at_unix_ms: gtid.began_at().0,
        state,
        since_unix_ms: since.0,
        deadline_unix_ms: deadline,
        branches,
    }
}

/// Renders one row per waiting branch.
fn render_text(transactions: &[InDoubtRow], now_unix_ms: u64) -> String {
    let branches = transactions.iter().flat_map(|transaction| &transaction.branches);
    let names = DatabaseNames::of(branches.map(|branch| &branch.database));
    let mut rows = Vec::new();
    for transaction in transactions {
        for branch in &transaction.branches {
            let waits_for = match &branch.hazard {
                Some(hazard) => format!("{} (hazard: {hazard})", branch.waits_for),
                None => branch.waits_for.to_owned(),
            };
            rows.push(vec![
                transaction.gtid.to_string(),
                transaction.state.to_owned(),
                age(now_unix_ms, transaction.since_unix_ms),
                branch.id.to_string(),
                names.label(&branch.database),
                waits_for,
            ]);
        }
    }
    let header = ["GTID", "STATE", "SINCE", "BRANCH", "DATABASE", "WAITS FOR"];
    table(&header, rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_proto::database::{Database, DatabaseName};
    use synod_proto::ids::{CallId, ExecutionId, ResourceId, UnixMillis};

    #[test]
    fn each_waiting_branch_has_a_row() {
        let resource = Database {
            id: ResourceId([7; 16]),
            name: DatabaseName::new("wallets"),
        };
        let (call, execution) = (CallId(1), ExecutionId(2));
        let unfinished = InDoubtState::Unfinished {
            recorded_at: UnixMillis(1_000),
            branches: vec![BranchStatus::new(
                Some((call, execution)),
                resource.clone(),
                CompletionStatus::Hazard("lost".to_owned()),
            )],
        };
        let undecided = InDoubtState::Undecided {
            inquired_since: UnixMillis(60_000),
            deadline: UnixMillis(90_000),
            branches: vec![InquiringBranch {
                call,
                execution,
                resource,
            }],
            committed: Vec::new(),
        };
        let one = |state| {
            transaction(&InDoubtTransaction {
                gtid: Gtid::new(UnixMillis(500), [0; 10]),
                state,
            })
        };
        let transactions = [one(unfinished), one(undecided)];
        let text = render_text(&transactions, 126_000);
        let cells: Vec<Vec<&str>> = text
            .lines()
            .map(|line| {
                line.split("  ")
                    .map(str::trim)
                    .filter(|cell| !cell.is_empty())
                    .collect()
            })
            .collect();
        assert_eq!(
            cells[1][1..4],
            ["unfinished", "2m 5s ago", "0000000000000001/0000000000000002"]
        );
        assert_eq!(cells[1][4..], ["wallets", "acknowledgement (hazard: lost)"]);
        assert_eq!(
            (cells[2][1], cells[2][2], cells[2][5]),
            ("undecided", "1m 6s ago", "outcome")
        );
        let json = serde_json::to_value(&transactions).expect("JSON");
        assert_eq!(json[0]["deadline_unix_ms"], serde_json::Value::Null);
        assert_eq!(json[1]["deadline_unix_ms"], 90_000);
    }
}
