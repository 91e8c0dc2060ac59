//! Questions that wait for a quorum. When one arrives, the leader first has a quorum confirm that no other replica
//! leads; an earlier confirmation does not count. Else another leader may have recorded an outcome where this one says
//! "no outcome yet", or have set back the watermark by which it says "expired".

use super::queue::PARKED_COUNT_MAX;
use super::requests::{Asked, not_delivered, not_found};
use super::{Context, Leadership};
use crate::machine::answers::LIST_BRANCH_COUNT_MAX;
use crate::machine::outcomes::Record;
use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use synod_proto::command::Decide;
use synod_proto::ids::{Gtid, SessionId};
use synod_proto::locks::Ask;
use synod_proto::session::{
    Decision, DeliveryStatus, InDoubt, InDoubtPage, InDoubtState, Refusal, Response, Selection,
    TransactionStatus,
};

#[derive(Clone, Debug, Hash)]
pub(super) enum Question {
    /// What became of this transaction.
    Outcome(Gtid),
    /// The transactions after this one, in the order of the list.
    Transactions {
        after: Option<Gtid>,
        selection: Selection,
        count_max: usize,
    },
    /// The transactions above this gtid that keep databases waiting.
    InDoubt { after: Option<Gtid>, count_max: usize },
    /// Whether this transaction has taken effect everywhere.
    Delivery(Gtid),
    /// What became of a transaction that has no record and gets none. A session asks that proposes an outcome.
    Proposal(Box<Decide>),
    /// The same, for branches that inquire. They are kept in `inquiries`.
    Inquiries(Gtid),
    /// About leases, locks or values.
    Locks(Ask),
    /// No question, but a refusal for something that this replica does not know. A later leader may know it.
    Refused(Refusal),
}

/// A question that waits for a round of heartbeats.
#[derive(Clone, Debug)]
struct Read {
    round: u64,
    /// `None` where no request is to be answered.
    asked: Option<Asked>,
    question: Question,
}

/// For checkers: the round only orders the reads, and [`Reads`] keeps that order.
impl Hash for Read {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            round: _,
            asked,
            question,
        } = self;
        (asked, question).hash(state);
    }
}

/// The questions that wait, in the order in which they came.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Reads {
    waiting: VecDeque<Read>,
}

impl Reads {
    /// Takes those that this round of heartbeats has confirmed.
    fn take_confirmed(&mut self, round: u64) -> Vec<Read> {
        let confirmed = self.waiting.iter().take_while(|read| read.round <= round);
        let count = confirmed.count();
        self.waiting.drain(..count).collect()
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        self.waiting
            .retain(|read| read.asked.is_none_or(|(asking, _)| asking != session));
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Asked> + use<> {
        let waiting = core::mem::take(&mut self.waiting);
        waiting.into_iter().filter_map(|read| read.asked)
    }
}

impl Leadership {
    /// Answers a question once a quorum has confirmed this leader.
    pub(super) fn read(&mut self, cx: &mut Context<'_>, asked: Asked, question: Question) {
        // The watermark of an idle log stands still. An empty entry moves it past this old transaction, so that the
        // next question is answered with "expired".
        if let Question::Outcome(gtid) = &question
            && !cx.machine.outcomes().is_below_watermark(*gtid)
            && gtid.began_at() < self.log_time(cx).minus(cx.config.watermark_lag_ms)
        {
            self.queue.push_noop();
        }
        self.await_round(cx, Some(asked), question);
    }

    /// Answers the branches that inquire for a transaction. Returns `false` if too many questions wait already.
    pub(super) fn read_for_inquiries(&mut self, cx: &mut Context<'_>, gtid: Gtid) -> bool {
        let has_room = self.reads.waiting.len() < PARKED_COUNT_MAX;
        if has_room {
            self.await_round(cx, None, Question::Inquiries(gtid));
        }
        has_room
    }

    fn await_round(&mut self, cx: &mut Context<'_>, asked: Option<Asked>, question: Question) {
        let is_first = self.reads.waiting.is_empty();
        let round = self.paxos.next_round();
        self.reads.waiting.push_back(Read {
            round,
            asked,
            question,
        });
        if is_first {
            self.send_heartbeats(cx);
        }
    }

    /// Questions that come during a round share the next one, which begins as soon as the first is confirmed. So an
    /// answer takes two rounds at most, and there is never more than one round at a time for questions.
    pub(super) fn begin_waiting_round(&mut self, cx: &mut Context<'_>) {
        if !self.reads.waiting.is_empty() && self.paxos.is_round_confirmed(cx.members) {
            self.send_heartbeats(cx);
        }
    }

    pub(super) fn answer_confirmed_reads(&mut self, cx: &mut Context<'_>) {
        if self.reads.waiting.is_empty() {
            return;
        }
        let round = self.paxos.confirmed_round(cx.members);
        for read in self.reads.take_confirmed(round) {
            if let Question::Inquiries(gtid) = read.question {
                self.answer_inquiries(cx, gtid);
            }
            let Some(asked) = read.asked else { continue };
            let (session, request) = asked;
            let response = match read.question {
                Question::Refused(refusal) => Response::Refused { request, refusal },
                Question::Delivery(gtid) => match self.answer_delivery(cx, asked, gtid) {
                    Ok(true) => continue,
                    Ok(false) => {
                        let refusal = match cx.machine.outcomes().outcome_without_record(gtid) {
                            Some(Decision::Aborted(cause)) => not_delivered(gtid, &cause),
                            _ => not_found(gtid),
                        };
                        Response::Refused { request, refusal }
                    }
                    Err(refusal) => Response::Refused { request, refusal },
                },
                Question::Proposal(decide) => {
                    match self.outcome_without_record(cx.machine, &decide, cx.effects) {
                        Some(decision) => Response::Recorded { request, decision },
                        // An operator has just set back the log's time. The client proposes again.
                        None => Response::Refused {
                            request,
                            refusal: Refusal::NotLeader { leader: None },
                        },
                    }
                }
                Question::Inquiries(_) => continue,
                Question::Outcome(gtid) => {
                    let status = cx.machine.status(gtid, &|branch| self.delivery(branch));
                    let status = status.unwrap_or(TransactionStatus::Undecided);
                    Response::Status { request, status }
                }
                Question::Locks(ask) => {
                    self.answer_about_locks(cx, asked, ask);
                    continue;
                }
                Question::Transactions {
                    after,
                    selection,
                    count_max,
                } => {
                    let delivery = |branch| self.delivery(branch);
                    let transactions = cx.machine.page(after, selection, count_max, &delivery);
                    Response::Listed {
                        request,
                        transactions,
                    }
                }
                Question::InDoubt { after, count_max } => Response::ListedInDoubt {
                    request,
                    page: self.page_in_doubt(cx, after, count_max),
                },
            };
            cx.effects.tell(session, response);
        }
    }

    /// What keeps databases waiting: unacknowledged commits in the log, and inquiries in vain that this leader
    /// remembers.
    fn page_in_doubt(&self, cx: &Context<'_>, after: Option<Gtid>, count_max: usize) -> InDoubtPage {
        let (machine, unresolved) = (cx.machine, &self.inquiries.unresolved);
        let outcomes = machine.outcomes();
        let unfinished = outcomes.unfinished_above(after);
        let unfinished =
            unfinished.filter_map(|(gtid, record)| Some((gtid, self.unfinished_state(cx, gtid, record)?)));
        let undecided = unresolved.above(after, |id| machine.databases().get(id));
        let undecided = undecided.filter(|(gtid, _)| {
            outcomes.record(*gtid).is_none() && outcomes.outcome_without_record(*gtid).is_none()
        });
        let mut transactions: Vec<InDoubt> = unfinished
            .take(count_max)
            .chain(undecided.take(count_max))
            .map(|(gtid, state)| InDoubt { gtid, state })
            .collect();
        transactions.sort_by_key(|one| one.gtid);
        transactions.truncate(count_max);
        let mut branch_count = 0;
        let fitting = transactions.iter().take_while(|one| {
            let fits = branch_count < LIST_BRANCH_COUNT_MAX;
            branch_count += match &one.state {
                InDoubtState::Unfinished { branches, .. } => branches.len(),
                InDoubtState::Undecided {
                    branches, committed, ..
                } => branches.len() + committed.len(),
            };
            fits
        });
        let fitting_count = fitting.count();
        transactions.truncate(fitting_count);
        InDoubtPage {
            transactions,
            inquiries_since: unresolved.since(),
            inquiries_dropped_count: unresolved.dropped_count(),
            restore: self.open_restore(cx),
        }
    }

    /// `None` where every branch has acknowledged and only the log does not say so yet.
    fn unfinished_state(&self, cx: &Context<'_>, gtid: Gtid, record: &Record) -> Option<InDoubtState> {
        let delivery = |branch| self.delivery(branch);
        let TransactionStatus::Committed { mut branches, .. } = cx.machine.status_of(gtid, record, &delivery)
        else {
            return None;
        };
        branches.retain(|one| matches!(one.delivery, DeliveryStatus::Pending | DeliveryStatus::Hazard(_)));
        (!branches.is_empty()).then_some(InDoubtState::Unfinished {
            recorded_at: record.recorded_at,
            branches,
        })
    }
}
