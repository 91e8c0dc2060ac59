//! An observer that queries arbitrary replicas about other services' transactions, as an operator, a script
//! or a long-delayed retry would. Its responses must be as correct as any others, and none of its proposals
//! may change an outcome.
//!
//! | request | for | checks that |
//! |---|---|---|
//! | outcome query | the latest transactions, at any replica | a deposed leader does not serve stale reads (T10) |
//! | abort, or commit with different branches | committed transactions | the first outcome stands, and a different set of branches is a mismatch (T5, T9) |
//! | outcome query and abort | the same, after the watermark has passed them | they are reported as expired (T9) |

use super::{Actor, ActorContext};
use crate::actors::databases::{BranchRow, RowState};
use crate::rng::pick;
use crate::schedule::Micros;
use std::collections::BTreeMap;
use synod_proto::command::{Decide, Proposal};
use synod_proto::history::EncodedReport;
use synod_proto::ids::{Gtid, ReplicaId, RequestId, SessionId};
use synod_proto::limits::DEFAULT_WATERMARK_LAG_MS;
use synod_proto::routing::RoutingHints;
use synod_proto::session::{AbortCause, AbortKind, SessionRequest};

/// Range of the delay between two rounds of queries.
const PAUSE_US: (Micros, Micros) = (20_000, 400_000);

/// Number of recent transactions from which the observer chooses.
const LATEST_COUNT: usize = 6;

/// Delay of the final round of queries, which comes after the watermark has passed the transactions.
const LATE_US: Micros = DEFAULT_WATERMARK_LAG_MS * 1_000 + 15_000_000;

/// Number of transactions in the final round.
const LATE_COUNT: usize = 8;

const QUERY: u64 = 1;
const LATE: u64 = 2;

#[derive(Debug)]
pub struct ObserverActor {
    replicas: Vec<ReplicaId>,
    session: Option<SessionId>,
    next_request: u64,
    is_quiescing: bool,
}

impl ObserverActor {
    pub fn new(replicas: Vec<ReplicaId>) -> Self {
        Self {
            replicas,
            session: None,
            next_request: 0,
            is_quiescing: false,
        }
    }

    /// Returns the latest transactions that have a branch in some database, each with its last branch.
    fn latest(context: &ActorContext<'_>, count: usize) -> Vec<(Gtid, BranchRow)> {
        let mut latest: BTreeMap<Gtid, BranchRow> = BTreeMap::new();
        for (_, branch, row) in context.databases.rows() {
            let first = latest.first_key_value().map(|(gtid, _)| *gtid);
            if latest.len() < count || first.is_some_and(|first| branch.gtid >= first) {
                latest.insert(branch.gtid, row);
            }
            if latest.len() > count {
                latest.pop_first();
            }
        }
        latest.into_iter().rev().collect()
    }

    fn query_recent(&mut self, context: &mut ActorContext<'_>) {
        if let Some(previous) = self.session.take() {
            context.close(previous);
        }
        let latest = Self::latest(context, LATEST_COUNT);
        if latest.is_empty() {
            return;
        }
        let replica = pick(context.random, &self.replicas);
        let session = context.open(replica);
        self.session = Some(session);
        for _ in 0..context.random.between(1, 4) {
            let (gtid, row) = pick(context.random, &latest);
            let request = self.next_request_id();
            match context.random.between(0, 4) {
                0 if row.state == RowState::Committed => {
                    self.propose(context, session, gtid, row, abort());
                }
                1 if row.state == RowState::Committed => {
                    self.propose(context, session, gtid, row, other_commit());
                }
                _ => context.send_request(session, SessionRequest::Outcome { request, gtid }),
            }
        }
    }

    /// Queries every replica once more about transactions that finished long ago; the leader responds.
    fn query_expired(&mut self, context: &mut ActorContext<'_>) {
        for replica in self.replicas.clone() {
            let session = context.open(replica);
            for (gtid, row) in Self::latest(context, LATE_COUNT) {
                let request = self.next_request_id();
                context.send_request(session, SessionRequest::Outcome { request, gtid });
                if row.state == RowState::Committed {
                    self.propose(context, session, gtid, row, abort());
                }
            }
        }
    }

    fn propose(
        &mut self,
        context: &mut ActorContext<'_>,
        session: SessionId,
        gtid: Gtid,
        row: BranchRow,
        proposal: Proposal,
    ) {
        let decide = Decide {
            cluster_id: row.cluster_id,
            gtid,
            deadline: row.deadline,
            proposal,
            required_locks: Vec::new(),
        };
        let request = self.next_request_id();
        let command = decide.encode();
        context.send_request(
            session,
            SessionRequest::Decide {
                request,
                command,
                hints: RoutingHints::NONE,
                report: EncodedReport::NONE,
            },
        );
    }

    fn next_request_id(&mut self) -> RequestId {
        self.next_request += 1;
        RequestId(self.next_request)
    }

    fn wait(context: &mut ActorContext<'_>) {
        let pause = context.random.between(PAUSE_US.0, PAUSE_US.1);
        context.wake_after(pause, QUERY);
    }
}

fn abort() -> Proposal {
    Proposal::Abort {
        cause: AbortCause::new(AbortKind::Requested, "an observer's request"),
        branches: Vec::new(),
    }
}

/// Returns a commit without branches, which cannot match the recorded one.
fn other_commit() -> Proposal {
    Proposal::Commit {
        branches: Vec::new(),
        read_only_count: 1,
    }
}

impl Actor for ObserverActor {
    fn on_start(&mut self, context: &mut ActorContext<'_>) {
        self.session = None;
        Self::wait(context);
    }

    fn on_session_lost(&mut self, _: &mut ActorContext<'_>, session: SessionId) {
        if self.session == Some(session) {
            self.session = None;
        }
    }

    fn on_wake(&mut self, context: &mut ActorContext<'_>, token: u64) {
        match (token, self.is_quiescing) {
            (LATE, _) => self.query_expired(context),
            (_, true) => context.wake_after(LATE_US, LATE),
            (_, false) => {
                self.query_recent(context);
                Self::wait(context);
            }
        }
    }

    fn on_quiesce(&mut self) {
        self.is_quiescing = true;
    }
}
