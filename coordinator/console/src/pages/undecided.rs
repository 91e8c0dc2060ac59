//! What a page says about an id without an outcome.
//!
//! The coordinator does not learn of a transaction when it begins, so it reports any recent id as undecided, and any old one as
//! expired. Only a report, a prepared branch, a step or a message shows that the transaction exists.

use maud::{Html, html};
use synod_proto::history::HistoryRecord;
use synod_proto::ids::Gtid;
use synod_proto::session::InDoubtState;

use super::history;
use crate::commands::{ConnectionFlags, action};
use crate::poller::ClusterView;
use crate::store::Coverage;
use crate::widgets::{card, query_value, time};

/// Number of in-doubt transactions that are searched for an undecided one. It is the RPC's largest page.
const IN_DOUBT_SEARCH_COUNT: u32 = 1000;

/// What the leader knows of a transaction without an outcome.
#[derive(Default)]
pub(super) struct Inquiries {
    /// The databases whose prepared branches have asked for the outcome.
    pub(super) waiting: Vec<String>,
    /// Whether a restore may have lost its commit.
    may_have_committed: bool,
}

impl Inquiries {
    pub(super) async fn of(cluster: &ClusterView, gtid: Gtid) -> Result<Self, String> {
        // The list is in gtid order, which is the order of the begin.
        let earlier = Gtid::new(gtid.began_at().minus(1), [0xff; 10]);
        let page = history::in_doubt(cluster, Some(earlier), IN_DOUBT_SEARCH_COUNT).await?;
        let listed = page.transactions.iter().find(|one| one.gtid == gtid);
        let state = listed.map(|one| &one.state);
        let waiting = match state {
            Some(InDoubtState::Undecided { branches, .. } | InDoubtState::Held { branches, .. }) => branches
                .iter()
                .map(|branch| branch.resource.name_or_id())
                .collect(),
            _ => Vec::new(),
        };
        Ok(Self {
            waiting,
            may_have_committed: page.restore.is_some() || matches!(state, Some(InDoubtState::Held { .. })),
        })
    }

    /// Renders the state of a transaction that exists, and what an operator can do.
    pub(super) fn card(&self, flags: &ConnectionFlags, gtid: Gtid, record: Option<&HistoryRecord>) -> Html {
        let body = html! {
            div.actions {
                @match record {
                    Some(record) if history::is_running(record) => { p { "The transaction is still running." } }
                    Some(record) => { p {
                        "It last reported its progress at " (time(record.recorded_at)) ", so its initiator has probably stopped. "
                        "In that case, its branches roll back and its steps are cancelled, even if no outcome is ever recorded."
                    } }
                    None if self.waiting.is_empty() => { p { "The transaction may still be running, or it never reached the coordinator." } }
                    None => {}
                }
                @if !self.waiting.is_empty() {
                    p { "Prepared branches are waiting for the outcome in " strong { (self.waiting.join(", ")) } "." }
                }
                @if self.may_have_committed {
                    (action(
                        "The cluster or a database was restored, and may have lost a commit. Check before deciding.",
                        &flags.complete("synod restore check"),
                    ))
                } @else {
                    (action(
                        "Aborts the transaction now. If it has committed meanwhile, it stays committed.",
                        &flags.action("txn resolve", &gtid.to_string(), &[("abort", None)]),
                    ))
                }
            }
        };
        card("undecided", "No outcome yet", "", &body)
    }
}

/// Says that nothing shows a transaction with this id.
pub(super) fn unknown(id: &str, coverage: &Coverage) -> Html {
    html! {
        section.card id="unknown" { div.empty {
            h3 { "No transaction with this id is known" }
            p {
                "The console has found no outcome, report, prepared branch, step or message for it. The id may be mistyped or not "
                "a gtid, or its transaction may have begun just now, or too long ago."
            }
            p { (history::limits(coverage)) }
            p { a href={ "/transactions?search=" (query_value(&format!("{id}*"))) } { "Search the labels and errors for it" } }
        } }
    }
}
