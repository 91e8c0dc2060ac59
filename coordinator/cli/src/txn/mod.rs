//! `synod txn`: inspects transactions and resolves them manually.

mod forget;
mod history;
mod in_doubt;
mod story;

pub(super) use in_doubt::{collect as collect_in_doubt, lost_range};

use super::client::{self, ClientArgs, Endpoints, OperatorArgs};
use super::console::SourceArgs;
use super::databases::{DatabaseLabel, DatabaseNames};
use super::exit::{CliError, ExitKind};
use super::output::{Listing, age, now_unix_ms, print, printable, show, table};
use history::Attempts;
use serde::Serialize;
use serde_json::json;
use std::fmt;
use synod_console::story::{Story, is_branch_of_steps};
use synod_proto::history::{HistoryFilter, Label};
use synod_proto::ids::{CallId, ExecutionId, Gtid};
use synod_proto::session::{
    AbortCause, BranchStatus, CompletionStatus, Decision, InDoubtState, InDoubtTransaction, Outcome,
    TransactionStatus, TransactionSummary,
};
use synod_proto::v1;
use synod_proto::v1::resolve_request::Action;
use synod_proto::wire::MalformedMessage;

#[derive(Debug, clap::Subcommand)]
pub(super) enum TxnSubcommand {
    /// Show a transaction's outcome, the timeline of each of its attempts, and its steps and undelivered messages.
    /// Exits with 7 if it is undecided or has expired.
    Get {
        /// The global transaction id.
        gtid: Gtid,
        #[command(flatten)]
        sources: SourceArgs,
        #[command(flatten)]
        client_args: ClientArgs,
    },
    /// List the transactions in the outcome table, newest first.
    List {
        /// List only aborted transactions.
        #[arg(long)]
        aborted: bool,
        /// List only committed transactions with an unacknowledged branch, oldest first.
        #[arg(long, conflicts_with = "aborted")]
        unfinished: bool,
        /// List the in-doubt transactions, oldest first: commits with an unacknowledged branch (from the
        /// log), and undecided transactions that prepared branches have inquired about (from the leader's
        /// memory).
        #[arg(long, conflicts_with_all = ["aborted", "unfinished"])]
        in_doubt: bool,
        /// Search the leader's history for transactions with this label. Repeat it to require several.
        #[arg(long, value_name = "KEY=VALUE", conflicts_with_all = ["unfinished", "in_doubt"])]
        label: Vec<Label>,
        /// Search the leader's history for transactions that took at least 1 s, including earlier attempts.
        #[arg(long, conflicts_with_all = ["aborted", "unfinished", "in_doubt"])]
        slow: bool,
        /// Continue after this transaction, the last one of a previous listing.
        #[arg(long, value_name = "GTID")]
        after: Option<Gtid>,
        /// Show at most N rows.
        #[arg(long, value_name = "N", default_value_t = 100)]
        count: usize,
        #[command(flatten)]
        client_args: ClientArgs,
    },
    /// Propose an operator's decision through the log. Exits with 1 if the recorded outcome differs.
    #[command(group = clap::ArgGroup::new("action").required(true).args(["abort", "commit", "settle"]))]
    Resolve {
        /// The global transaction id.
        gtid: Gtid,
        /// Propose an abort. A committed transaction stays committed.
        #[arg(long)]
        abort: bool,
        /// After a restore, commit the prepared branches because another database has committed. Verify that
        /// in the database first.
        #[arg(long)]
        commit: bool,
        /// Mark delivery to this branch as settled, so that its database is never notified again. Check the
        /// database first: a branch that is still prepared would hold its locks forever.
        #[arg(long, value_name = "CALL/EXECUTION", value_parser = parse_branch)]
        settle: Option<(CallId, ExecutionId)>,
        /// Abort even though the transaction may have committed before a restore or a failover.
        #[arg(long, conflicts_with_all = ["commit", "settle"])]
        yes: bool,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Settle all deliveries to a permanently lost database. Each is recorded as a log entry.
    Forget {
        /// The database's name or id, as shown by `synod txn list --in-doubt`.
        database: String,
        /// Settle only the deliveries that the database has reported as heuristic hazards, such as branches that
        /// another service made up. The database may stay in use.
        #[arg(long)]
        hazards: bool,
        /// Settle the deliveries. Without this flag, they are only counted and the command exits with 1.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        operator: OperatorArgs,
    },
}

/// Parses a branch as printed by `synod txn get`: two numbers of 16 hex digits.
fn parse_branch(text: &str) -> Result<(CallId, ExecutionId), String> {
    let number = |digits: &str| {
        let is_hex = digits.len() == 16 && digits.chars().all(|digit| digit.is_ascii_hexdigit());
        is_hex.then(|| u64::from_str_radix(digits, 16).ok()).flatten()
    };
    text.split_once('/')
        .and_then(|(call, execution)| Some((CallId(number(call)?), ExecutionId(number(execution)?))))
        .ok_or_else(|| "expected CALL/EXECUTION, 16 hex digits each, as shown by `synod txn get`".to_owned())
}

#[derive(Serialize)]
struct TransactionRow {
    gtid: Gtid,
    began_at_unix_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    recorded_at_unix_ms: Option<u64>,
    status: &'static str,
    branches: Vec<TxnBranchRow>,
    read_only_count: u32,
    cause: Option<AbortCauseRow>,
}

#[derive(Serialize)]
struct TxnBranchRow {
    #[serde(flatten)]
    id: BranchArg,
    #[serde(flatten)]
    database: DatabaseLabel,
    delivery: &'static str,
    hazard: Option<String>,
    /// Whether the branch only confirms steps. Only `synod txn get` finds out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_for_steps: bool,
}

#[derive(Serialize)]
struct AbortCauseRow {
    kind: String,
    #[serde(flatten)]
    branch: BranchArg,
    text: String,
}

/// Identifies a branch within its transaction. The ids are discarded once every branch has acknowledged.
#[derive(Serialize)]
struct BranchArg {
    call: Option<String>,
    execution: Option<String>,
}

impl From<Option<(CallId, ExecutionId)>> for BranchArg {
    fn from(id: Option<(CallId, ExecutionId)>) -> Self {
        let hex = |number: u64| format!("{number:016x}");
        Self {
            call: id.map(|(call, _)| hex(call.0)),
            execution: id.map(|(_, execution)| hex(execution.0)),
        }
    }
}

/// Uses the format that `--settle` accepts.
impl fmt::Display for BranchArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.call, &self.execution) {
            (Some(call), Some(execution)) => write!(f, "{call}/{execution}"),
            _ => f.write_str("-"),
        }
    }
}

pub(super) fn run(subcommand: TxnSubcommand) -> Result<ExitKind, CliError> {
    match subcommand {
        TxnSubcommand::Get {
            gtid,
            sources,
            client_args,
        } => get(gtid, &sources, &client_args),
        TxnSubcommand::List {
            aborted,
            unfinished,
            in_doubt,
            label,
            slow,
            after,
            count,
            client_args,
        } => {
            if in_doubt {
                return in_doubt::list(after, count, &client_args);
            }
            if slow || !label.is_empty() {
                let filter = match (aborted, slow) {
                    (true, _) => HistoryFilter::Aborted,
                    (_, true) => HistoryFilter::Slow,
                    _ => HistoryFilter::All,
                };
                return history::list(&label, filter, after, count, &client_args);
            }
            let selection = match (aborted, unfinished) {
                (true, _) => v1::TransactionFilter::Aborted,
                (_, true) => v1::TransactionFilter::Unfinished,
                _ => v1::TransactionFilter::All,
            };
            list(selection, after, count, &client_args)
        }
        TxnSubcommand::Forget {
            database,
            hazards,
            yes,
            operator,
        } => forget::run(&database, hazards, yes, &operator),
        TxnSubcommand::Resolve {
            gtid,
            abort: _,
            commit,
            settle,
            yes,
            operator,
        } => {
            // The clap group guarantees exactly one of the three.
            let action = match settle {
                Some((call, execution)) => Action::Settle(v1::SettleBranch {
                    call: call.0,
                    execution: execution.0,
                }),
                None if commit => Action::Commit(v1::Empty {}),
                None => Action::Abort(v1::Empty {}),
            };
            if matches!(action, Action::Abort(_)) && !yes {
                client::block_on(check_abort(gtid, &operator.client.endpoints))?;
            }
            resolve(gtid, action, &operator)
        }
    }
}

async fn status(gtid: Gtid, endpoints: &Endpoints) -> Result<TransactionStatus, CliError> {
    let status = client::call_leader(endpoints, async |client| {
        let request = v1::OutcomeRequest { gtid: gtid.into() };
        client.coordinator.outcome(request).await
    });
    status.await?.try_into().map_err(unreadable)
}

fn get(gtid: Gtid, sources: &SourceArgs, client_args: &ClientArgs) -> Result<ExitKind, CliError> {
    let status = client::block_on(status(gtid, &client_args.endpoints))?;
    let outcome = match &status {
        TransactionStatus::Committed { .. } => Some(Outcome::Committed),
        TransactionStatus::Aborted(_) => Some(Outcome::Aborted),
        TransactionStatus::Undecided | TransactionStatus::Expired => None,
    };
    let mut transaction = transaction(gtid, status.clone(), None);
    // Print the outcome first, because the history may have to wait for a leader.
    if !client_args.json {
        print(&format!("{gtid}: {}\n", transaction.status))?;
    }
    let mut attempts = Attempts::of(gtid, outcome, client_args);
    let record = attempts.records.iter().find(|record| record.gtid == gtid);
    let story = client::block_on(async {
        let sources = sources.open(&client_args.endpoints)?;
        let stories = Story::read_request(&sources, gtid, outcome, &attempts.records, &attempts.events).await;
        Ok(story::StoryRows::new(stories))
    })?;
    let root_cause = record.and_then(history::root_cause);
    match &status {
        TransactionStatus::Committed { branches, .. } => {
            for (index, row) in transaction.branches.iter_mut().enumerate() {
                row.is_for_steps = is_branch_of_steps(branches, index, record);
            }
        }
        // Only the history has the text of a service's abort.
        TransactionStatus::Aborted(_) if let Some(known) = record.and_then(|record| record.cause.clone()) => {
            transaction.cause = Some(cause(known));
        }
        // The coordinator reports any recent id as undecided, and the history has a transaction only once it is slow.
        TransactionStatus::Undecided if record.is_none() => {
            let note = "no report on this id is known: its transaction may have just begun, or may not exist";
            attempts.note = Some(note.to_owned());
        }
        _ => {}
    }
    let mut found = json!(transaction);
    found["steps"] = json!(story.steps);
    found["messages"] = json!(story.messages);
    found["story_notes"] = json!(story.notes);
    found["attempts"] = json!(attempts.rows());
    found["history_note"] = json!(attempts.note);
    let text = attempts.render_retry(gtid)
        + &render_outcome_details(&transaction, root_cause)
        + &story.render_headline()
        + &render_branches(&transaction)
        + &story.render()
        + &attempts.render(now_unix_ms());
    show(client_args.json, &found, &text)?;
    Ok(outcome.map_or(ExitKind::NoOutcome, |_| ExitKind::Success))
}

fn list(
    selection: v1::TransactionFilter,
    after: Option<Gtid>,
    count: usize,
    client_args: &ClientArgs,
) -> Result<ExitKind, CliError> {
    let page = async |after: Option<Gtid>, max_count| {
        let request = v1::ListRequest {
            after: after.map(Into::into),
            filter: selection.into(),
            max_count,
        };
        let reply = client::call_leader(&client_args.endpoints, async |client| {
            client.admin.list(request.clone()).await
        });
        let page: Vec<TransactionSummary> = reply.await?.try_into().map_err(unreadable)?;
        // A page may be shorter than requested; only an empty page ends the list.
        let next = page.last().map(|last| Some(last.gtid));
        let page = page.into_iter();
        let transactions = page.map(|one| transaction(one.gtid, one.status, Some(one.recorded_at.0)));
        Ok((transactions.collect(), next))
    };
    let listed = client::block_on(Listing::collect(count, after, page))?;
    let found = json!({ "transactions": listed.rows });
    let text = render_list(&listed.rows, now_unix_ms());
    listed.show(client_args.json, found, &text, |last| Some(last.gtid.to_string()))
}

fn render_list(listed: &[TransactionRow], now_unix_ms: u64) -> String {
    let row = |transaction: &TransactionRow| {
        let pending = transaction
            .branches
            .iter()
            .filter(|branch| !matches!(branch.delivery, "acknowledged" | "settled"));
        let ago = |then_unix_ms| age(now_unix_ms, then_unix_ms);
        vec![
            transaction.gtid.to_string(),
            transaction.status.to_owned(),
            ago(transaction.began_at_unix_ms),
            transaction.recorded_at_unix_ms.map_or_else(String::new, ago),
            transaction.branches.len().to_string(),
            pending.count().to_string(),
            transaction
                .cause
                .as_ref()
                .map_or_else(String::new, |cause| with_text(&cause.kind, &cause.text)),
        ]
    };
    let header = [
        "GTID", "STATUS", "BEGAN", "RECORDED", "BRANCHES", "PENDING", "CAUSE",
    ];
    table(&header, listed.iter().map(row))
}

/// Proposes an operator's action and returns the recorded decision.
pub(super) async fn decide(
    gtid: Gtid,
    action: Action,
    operator: &OperatorArgs,
) -> Result<Decision, CliError> {
    let request = v1::ResolveRequest {
        gtid: gtid.into(),
        author: operator.author()?,
        reason: operator.audit.reason.clone(),
        action: Some(action),
    };
    let decision = client::call_leader(&operator.client.endpoints, async |client| {
        client.admin.resolve(request.clone()).await
    });
    decision.await?.try_into().map_err(unreadable)
}

/// Fails if an abort could undo a part of a committed transaction. Without a restore, the log rules that out.
async fn check_abort(gtid: Gtid, endpoints: &Endpoints) -> Result<(), CliError> {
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

fn resolve(gtid: Gtid, action: Action, operator: &OperatorArgs) -> Result<ExitKind, CliError> {
    let decision = client::block_on(decide(gtid, action, operator))?;
    let is_done = matches!(
        (&decision, &action),
        (Decision::Aborted(_), Action::Abort(_))
            | (Decision::Committed, Action::Commit(_))
            | (Decision::Done, _)
    );
    let (decision, abort_cause) = match decision {
        Decision::Committed => ("committed", None),
        Decision::Aborted(abort_cause) => ("aborted", Some(cause(abort_cause))),
        Decision::Mismatch => ("mismatch", None),
        Decision::Expired => ("expired", None),
        // For held branches, the recorded outcome does not change.
        Decision::Done => match action {
            Action::Settle(_) => ("settled", None),
            Action::Commit(_) => ("held branches committed", None),
            Action::Abort(_) => ("held branches rolled back", None),
        },
    };
    let found = json!({ "gtid": gtid, "decision": decision, "cause": abort_cause });
    show(operator.client.json, &found, &format!("{gtid}: {decision}\n"))?;
    Ok(match decision {
        _ if is_done => ExitKind::Success,
        "expired" => ExitKind::NoOutcome,
        _ => ExitKind::Failed,
    })
}

fn unreadable(malformed: MalformedMessage) -> CliError {
    CliError::new(
        ExitKind::Failed,
        format!(
            "cannot decode the coordinator's response: {malformed}; use the same version for client \
             and server"
        ),
    )
}

fn transaction(gtid: Gtid, status: TransactionStatus, recorded_at_unix_ms: Option<u64>) -> TransactionRow {
    let mut transaction = TransactionRow {
        gtid,
        began_at_unix_ms: gtid.began_at().0,
        recorded_at_unix_ms,
        status: "undecided",
        branches: Vec::new(),
        read_only_count: 0,
        cause: None,
    };
    match status {
        TransactionStatus::Undecided => {}
        TransactionStatus::Expired => transaction.status = "expired",
        TransactionStatus::Aborted(abort_cause) => {
            transaction.status = "aborted";
            transaction.cause = Some(cause(abort_cause));
        }
        TransactionStatus::Committed {
            branches,
            read_only_count,
        } => {
            transaction.status = "committed";
            transaction.branches = branches.into_iter().map(branch).collect();
            transaction.read_only_count = read_only_count;
        }
    }
    transaction
}

fn branch(status: BranchStatus) -> TxnBranchRow {
    let (delivery, hazard) = match status.completion {
        CompletionStatus::Pending => ("pending", None),
        CompletionStatus::Acknowledged => ("acknowledged", None),
        CompletionStatus::Hazard(text) => ("hazard", Some(text)),
        CompletionStatus::Settled => ("settled", None),
    };
    TxnBranchRow {
        id: status.id.into(),
        database: status.resource.into(),
        delivery,
        hazard,
        is_for_steps: false,
    }
}

fn cause(cause: AbortCause) -> AbortCauseRow {
    AbortCauseRow {
        kind: cause.kind.to_string(),
        branch: cause.branch.into(),
        text: cause.text,
    }
}

/// Appends the text of an abort's cause, if it is known.
fn with_text(kind: &impl fmt::Display, text: &str) -> String {
    match text {
        "" => kind.to_string(),
        text => format!("{kind}: {text}"),
    }
}

fn render_outcome_details(transaction: &TransactionRow, root_cause: Option<String>) -> String {
    let mut text = root_cause.map_or_else(String::new, |cause| {
        format!("root cause: {}\n", printable(&cause))
    });
    if let Some(cause) = &transaction.cause {
        text.push_str(&format!(
            "cause: {}\n",
            printable(&with_text(&cause.kind, &cause.text))
        ));
    }
    if transaction.read_only_count > 0 {
        text.push_str(&format!("read-only branches: {}\n", transaction.read_only_count));
    }
    text
}

fn render_branches(transaction: &TransactionRow) -> String {
    let mut text = String::new();
    if !transaction.branches.is_empty() {
        let names = DatabaseNames::of(transaction.branches.iter().map(|branch| &branch.database));
        let row = |branch: &TxnBranchRow| {
            let delivery = match &branch.hazard {
                Some(hazard) => format!("{}: {hazard}", branch.delivery),
                None => branch.delivery.to_owned(),
            };
            vec![
                branch.id.to_string(),
                names.label(&branch.database) + if branch.is_for_steps { " (steps)" } else { "" },
                delivery,
            ]
        };
        let rows = transaction.branches.iter().map(row);
        text.push_str(&table(&["BRANCH", "DATABASE", "DELIVERY"], rows));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_proto::ids::UnixMillis;

    #[test]
    fn row_shows_begin_and_decision_times() {
        let gtid = Gtid::new(UnixMillis(1_000), [0; 10]);
        let status = TransactionStatus::Committed {
            branches: Vec::new(),
            read_only_count: 1,
        };
        let listed = [transaction(gtid, status, Some(61_000))];
        let text = render_list(&listed, 126_000);
        let cells = text.lines().map(|line| {
            let cells = line.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
            cells.collect::<Vec<_>>()
        });
        let cells: Vec<_> = cells.collect();
        assert_eq!(cells[0][2..4], ["BEGAN", "RECORDED"]);
        assert_eq!(cells[1][1..], ["committed", "2m 5s ago", "1m 5s ago", "0", "0"]);
    }

    /// The abort cause comes from a service and may contain user input.
    #[test]
    fn control_characters_in_a_cause_are_replaced() {
        let gtid = Gtid::new(UnixMillis(1_000), [0; 10]);
        let cause = AbortCause::new(synod_proto::session::AbortKind::VotedAbort, "no\n\u{1b}[2Jyes");
        let aborted = transaction(gtid, TransactionStatus::Aborted(cause), Some(2_000));
        let shown = render_outcome_details(&aborted, Some("root\n\u{1b}".to_owned()));
        assert_eq!(shown.lines().count(), 2);
        assert!(!shown.contains('\u{1b}'));
        let listed = render_list(&[aborted], 3_000);
        assert_eq!(listed.lines().count(), 2, "a header and a row");
        assert!(
            listed.contains("[2Jyes") && !listed.contains('\u{1b}'),
            "{listed}"
        );
    }

    #[test]
    fn branch_is_parsed_in_its_display_format() {
        assert_eq!(
            parse_branch("00000000000000ff/0000000000000001"),
            Ok((CallId(255), ExecutionId(1)))
        );
        for text in [
            "",
            "ff/1",
            "00000000000000ff",
            "00000000000000ff/000000000000000g",
            "+0000000000000ff/0000000000000001",
        ] {
            assert!(parse_branch(text).is_err(), "{text}");
        }
    }
}
