//! Linearizable reads. A query is served only after a quorum has confirmed leadership in a heartbeat round
//! that started after the query arrived. Otherwise this leader could report "undecided" after another leader
//! recorded an outcome, or "expired" after another moved the watermark back.

use super::queue::MAX_PARKED;
use super::rejections::{not_delivered, not_found};
use super::{LeaderContext, LeaderState, contradictions};
use crate::state_machine::outcomes::OutcomeRecord;
use crate::state_machine::queries::MAX_LIST_BRANCHES;
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use synod_proto::auth::Principal;
use synod_proto::history::HistoryQuery;
use synod_proto::ids::{Gtid, RequestId, SessionId};
use synod_proto::locks::LockServiceRequest;
use synod_proto::routing::RoutedBranch;
use synod_proto::session::{
    CompletionStatus, Decision, InDoubtPage, InDoubtState, InDoubtTransaction, Rejection, SessionResponse,
    TransactionFilter, TransactionStatus,
};

/// The requesting session and the request id for the response.
pub(super) type Requester = (SessionId, RequestId);

#[derive(Clone, Debug, Hash)]
pub(super) enum ReadQuery {
    /// The outcome of a transaction.
    Outcome(Gtid),
    /// A page of transactions after this one, in list order.
    Transactions {
        after: Option<Gtid>,
        selection: TransactionFilter,
        max_count: usize,
    },
    /// A page of in-doubt transactions above this gtid.
    InDoubt { after: Option<Gtid>, max_count: usize },
    /// Records from this leader's history.
    History(HistoryQuery),
    /// Whether the transaction has been delivered to all its branches.
    Delivery(Gtid),
    /// The outcome of a transaction that has no record and will get none, for a session that proposed one
    /// with these branches.
    Proposal(Gtid, Vec<RoutedBranch>),
    /// The same, for the inquiring branches in `inquiries`.
    Inquiries(Gtid),
    /// A query about leases, locks or values.
    Locks(Principal, LockServiceRequest),
    /// A deferred rejection for something that this replica does not know, but a newer leader might.
    Rejected(Rejection),
}

impl ReadQuery {
    /// Returns whether the query scans a table or the history, which can take milliseconds.
    fn is_scan(&self) -> bool {
        matches!(
            self,
            Self::Transactions { .. }
                | Self::InDoubt { .. }
                | Self::History(_)
                | Self::Locks(_, LockServiceRequest::List { .. })
        )
    }
}

/// A query waiting for a heartbeat round.
#[derive(Clone, Debug)]
struct QueuedRead {
    round: u64,
    /// `None` if there is no request to respond to.
    requester: Option<Requester>,
    query: ReadQuery,
}

/// For the model checker: the round only orders the reads, and [`ReadQueue`] preserves that order.
impl Hash for QueuedRead {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            round: _,
            requester,
            query,
        } = self;
        (requester, query).hash(state);
    }
}

/// Pending reads, in arrival order.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct ReadQueue {
    waiting: Vec<QueuedRead>,
}

impl ReadQueue {
    /// Takes the reads that this heartbeat round confirmed, but only the first scan. The other scans start further rounds, so no
    /// number of them can delay a heartbeat.
    fn take_confirmed(&mut self, round: u64) -> Vec<QueuedRead> {
        let mut has_scan = false;
        let is_due = |read: &mut QueuedRead| {
            if read.round <= round && read.query.is_scan() && core::mem::replace(&mut has_scan, true) {
                read.round = round + 1;
            }
            read.round <= round
        };
        self.waiting.extract_if(.., is_due).collect()
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        self.waiting
            .retain(|read| read.requester.is_none_or(|(owner, _)| owner != session));
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Requester> + use<> {
        let waiting = core::mem::take(&mut self.waiting);
        waiting.into_iter().filter_map(|read| read.requester)
    }
}

impl LeaderState {
    /// Serves a query once a quorum has confirmed leadership.
    pub(super) fn read(&mut self, cx: &mut LeaderContext<'_>, requester: Requester, query: ReadQuery) {
        // The watermark of an idle log does not advance. A no-op moves it past this old transaction, so that
        // the next query returns "expired".
        if let ReadQuery::Outcome(gtid) = &query
            && !cx.machine.outcomes().is_below_watermark(*gtid)
            && gtid.began_at() < self.log_time(cx).minus(cx.config.watermark_lag_ms)
        {
            self.queue.push_noop();
        }
        self.await_round(cx, Some(requester), query);
    }

    /// Queues a read for a transaction's inquiring branches. Returns `false` if too many reads are pending.
    pub(super) fn read_for_inquiries(&mut self, cx: &mut LeaderContext<'_>, gtid: Gtid) -> bool {
        let has_capacity = self.reads.waiting.len() < MAX_PARKED;
        if has_capacity {
            self.await_round(cx, None, ReadQuery::Inquiries(gtid));
        }
        has_capacity
    }

    fn await_round(&mut self, cx: &mut LeaderContext<'_>, requester: Option<Requester>, query: ReadQuery) {
        let is_first = self.reads.waiting.is_empty();
        let round = self.paxos.next_round();
        self.reads.waiting.push(QueuedRead {
            round,
            requester,
            query,
        });
        if is_first {
            self.send_heartbeats(cx);
        }
    }

    /// Starts the next round for the reads that arrived during the last one, once that is confirmed. A read
    /// other than a scan thus takes at most two rounds, and reads have at most one round in flight.
    pub(super) fn begin_waiting_round(&mut self, cx: &mut LeaderContext<'_>) {
        if !self.reads.waiting.is_empty() && self.paxos.is_round_confirmed(cx.members) {
            self.send_heartbeats(cx);
        }
    }

    pub(super) fn serve_confirmed_reads(&mut self, cx: &mut LeaderContext<'_>) {
        if self.reads.waiting.is_empty() {
            return;
        }
        let round = self.paxos.confirmed_round(cx.members);
        for read in self.reads.take_confirmed(round) {
            if let ReadQuery::Inquiries(gtid) = read.query {
                self.respond_to_inquiries(cx, gtid);
            }
            let Some(requester) = read.requester else { continue };
            let (session, request) = requester;
            let response = match read.query {
                ReadQuery::Rejected(rejection) => SessionResponse::Rejected { request, rejection },
                ReadQuery::Delivery(gtid) => match self.respond_when_delivered(cx, requester, gtid) {
                    Ok(true) => continue,
                    Ok(false) => {
                        let rejection = match cx.machine.outcomes().outcome_without_record(gtid) {
                            Some(Decision::Aborted(cause)) => not_delivered(gtid, &cause),
                            _ => not_found(gtid),
                        };
                        SessionResponse::Rejected { request, rejection }
                    }
                    Err(rejection) => SessionResponse::Rejected { request, rejection },
                },
                ReadQuery::Proposal(gtid, branches) => {
                    match self.outcome_without_record(cx.machine, gtid, branches, cx.effects) {
                        Some(decision) => SessionResponse::Recorded { request, decision },
                        // An operator just moved log time back. The client retries its proposal.
                        None => SessionResponse::Rejected {
                            request,
                            rejection: Rejection::NotLeader { leader: None },
                        },
                    }
                }
                ReadQuery::Inquiries(_) => continue,
                ReadQuery::Outcome(gtid) => {
                    let status = cx.machine.status(gtid, &|branch| self.delivery(branch));
                    let status = status.unwrap_or(TransactionStatus::Undecided);
                    SessionResponse::Status { request, status }
                }
                ReadQuery::Locks(principal, lock_request) => {
                    // The lease may have been granted to another identity since the request arrived.
                    let Err(denial) = self.check_lease(cx.machine.locks(), &principal, &lock_request) else {
                        self.serve_lock_query(cx, requester, lock_request);
                        continue;
                    };
                    let rejection = cx.effects.deny(session, denial);
                    SessionResponse::Rejected { request, rejection }
                }
                ReadQuery::Transactions {
                    after,
                    selection,
                    max_count,
                } => {
                    let delivery = |branch| self.delivery(branch);
                    let transactions = cx.machine.page(after, selection, max_count, &delivery);
                    SessionResponse::Listed {
                        request,
                        transactions,
                    }
                }
                ReadQuery::History(query) => SessionResponse::ListedHistory {
                    request,
                    page: self.history.query(&query, cx.machine.databases()),
                },
                ReadQuery::InDoubt { after, max_count } => SessionResponse::ListedInDoubt {
                    request,
                    page: self.page_in_doubt(cx, after, max_count),
                },
            };
            cx.effects.respond(session, response);
        }
    }

    /// Returns a page of in-doubt transactions: unacknowledged commits and contradictions from the log, and this
    /// leader's unresolved inquiries and held branches.
    fn page_in_doubt(&self, cx: &LeaderContext<'_>, after: Option<Gtid>, max_count: usize) -> InDoubtPage {
        let (machine, unresolved) = (cx.machine, &self.inquiries.unresolved);
        let outcomes = machine.outcomes();
        let unfinished = outcomes.unfinished_above(after);
        let unfinished =
            unfinished.filter_map(|(gtid, record)| Some((gtid, self.unfinished_state(cx, gtid, record)?)));
        let undecided = unresolved.above(after, |id| machine.databases().get(id));
        let undecided = undecided.filter(|(gtid, _)| {
            outcomes.record(*gtid).is_none() && outcomes.outcome_without_record(*gtid).is_none()
        });
        // A transaction has one state, and a later one here replaces an earlier one. Any service can report a contradiction,
        // which must not hide the rest.
        let mut states = contradictions::in_doubt(machine);
        states.extend(unfinished.take(max_count).chain(undecided.take(max_count)));
        states.extend(self.losses.in_doubt(machine));
        states.retain(|gtid, _| Some(*gtid) > after);
        let transactions = states
            .into_iter()
            .map(|(gtid, state)| InDoubtTransaction { gtid, state });
        let mut transactions: Vec<InDoubtTransaction> = transactions.take(max_count).collect();
        let mut branch_count = 0;
        let within_limit = transactions.iter().take_while(|one| {
            let fits = branch_count < MAX_LIST_BRANCHES;
            branch_count += match &one.state {
                InDoubtState::Unfinished { branches, .. } => branches.len(),
                InDoubtState::Undecided {
                    branches, committed, ..
                }
                | InDoubtState::Held {
                    branches, committed, ..
                } => branches.len() + committed.len(),
            };
            fits
        });
        let page_length = within_limit.count();
        transactions.truncate(page_length);
        InDoubtPage {
            transactions,
            inquiries_since: unresolved.since(),
            inquiries_dropped_count: unresolved.dropped_count(),
            restore: self.open_restore(cx),
            losses: self.open_losses(cx).map(Box::new),
        }
    }

    /// Returns `None` if all branches have acknowledged, even though the log does not record that yet.
    fn unfinished_state(
        &self,
        cx: &LeaderContext<'_>,
        gtid: Gtid,
        record: &OutcomeRecord,
    ) -> Option<InDoubtState> {
        let delivery = |branch| self.delivery(branch);
        let TransactionStatus::Committed { mut branches, .. } = cx.machine.status_of(gtid, record, &delivery)
        else {
            return None;
        };
        branches.retain(|one| {
            matches!(
                one.completion,
                CompletionStatus::Pending | CompletionStatus::Hazard(_)
            )
        });
        (!branches.is_empty()).then_some(InDoubtState::Unfinished {
            recorded_at: record.recorded_at,
            branches,
        })
    }
}
