//! A simulated operator. It lists in-doubt transactions and aborts those that began under a clock that was
//! far ahead, since they would otherwise hold their locks until that time (T14). It also finds commits whose
//! delivery reported a heuristic hazard, and settles them under its name after checking the database (J7).

use super::leader_session::{LeaderSession, LeaderSessionEvent};
use super::{Actor, ActorContext, ActorId};
use crate::identities;
use crate::schedule::Micros;
use synod_proto::auth::{Role, Subject};
use synod_proto::command::{Decide, Proposal};
use synod_proto::history::EncodedReport;
use synod_proto::ids::{BranchId, ClusterId, Gtid, ReplicaId, SessionId};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{
    AbortCause, AbortKind, CompletionStatus, InDoubtState, InDoubtTransaction, OperatorAction,
    SessionRequest, SessionResponse, TransactionFilter, TransactionStatus,
};
use synod_proto::text::AuditInfo;

const POLL_INTERVAL_US: Micros = 4_000_000;
const POLL: u64 = 1;

/// Page size for listing in-doubt transactions; small, so that there are several pages.
const MAX_IN_DOUBT: u32 = 4;

/// A transaction whose begin time is this many milliseconds in the future began under a wrong clock.
const AHEAD_MS: u64 = 60_000;

#[derive(Debug)]
pub struct OperatorActor {
    link: LeaderSession,
    cluster_id: Option<ClusterId>,
}

impl OperatorActor {
    pub fn new(replicas: Vec<ReplicaId>) -> Self {
        Self {
            link: LeaderSession::new(replicas, Vec::new()),
            cluster_id: None,
        }
    }

    fn poll(&mut self, context: &mut ActorContext<'_>) {
        if self.link.is_unresponsive(context.now) {
            return self.link.reconnect(context, None);
        }
        if let Some(session) = self.link.ready() {
            self.list_in_doubt(context, session, None);
        }
        // Without a manual rollback there is no hazard to find.
        if context.databases.manual_rollbacks().next().is_none() {
            return;
        }
        if let Some(session) = self.link.ready() {
            let request = self.link.next_request_id(context.now);
            context.send_request(
                session,
                SessionRequest::List {
                    request,
                    after: None,
                    filter: TransactionFilter::Unfinished,
                    max_count: 1_000,
                },
            );
        }
    }

    fn list_in_doubt(&mut self, context: &mut ActorContext<'_>, session: SessionId, after: Option<Gtid>) {
        let request = self.link.next_request_id(context.now);
        context.send_request(
            session,
            SessionRequest::ListInDoubt {
                request,
                after,
                max_count: MAX_IN_DOUBT,
            },
        );
    }

    /// Aborts a transaction, like `synod txn resolve --abort`.
    fn abort(&mut self, context: &mut ActorContext<'_>, session: SessionId, one: &InDoubtTransaction) {
        let (Some(cluster_id), InDoubtState::Undecided { deadline, .. }) = (self.cluster_id, &one.state)
        else {
            return;
        };
        let cause = AbortCause::new(AbortKind::Operator, "began under a clock that was far ahead");
        let decide = Decide {
            cluster_id,
            gtid: one.gtid,
            deadline: *deadline,
            proposal: Proposal::Abort {
                cause,
                branches: Vec::new(),
            },
            required_locks: Vec::new(),
        };
        let request = self.link.next_request_id(context.now);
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

    fn settle(&mut self, context: &mut ActorContext<'_>, session: SessionId, branch: BranchId, found: &str) {
        context.databases.note_settled(branch);
        let request = self.link.next_request_id(context.now);
        context.send_request(
            session,
            SessionRequest::Intervene {
                request,
                action: OperatorAction::Settle(branch),
                audit_info: AuditInfo::new("the operator", format!("rolled back manually: {found}")),
            },
        );
    }
}

impl Actor for OperatorActor {
    fn subject(&self, _: ActorId) -> Subject {
        identities::subject(Role::Operator, "on-call")
    }

    fn on_start(&mut self, context: &mut ActorContext<'_>) {
        self.link.start(context);
        context.wake_after(POLL_INTERVAL_US, POLL);
    }

    fn on_response(&mut self, context: &mut ActorContext<'_>, session: SessionId, response: SessionResponse) {
        let transactions = match self.link.on_response(context, session, response) {
            LeaderSessionEvent::Response(SessionResponse::Listed { transactions, .. }) => transactions,
            LeaderSessionEvent::Attached(cluster_id) => {
                self.cluster_id = Some(cluster_id);
                return;
            }
            LeaderSessionEvent::Response(SessionResponse::ListedInDoubt { page, .. }) => {
                let latest = context.wall.plus(AHEAD_MS);
                for one in page
                    .transactions
                    .iter()
                    .filter(|one| one.gtid.began_at() > latest)
                {
                    self.abort(context, session, one);
                }
                if let Some(last) = page.transactions.last() {
                    self.list_in_doubt(context, session, Some(last.gtid));
                }
                return;
            }
            _ => return,
        };
        for one in transactions {
            let TransactionStatus::Committed { branches, .. } = one.status else {
                continue;
            };
            for status in branches {
                if let (CompletionStatus::Hazard(found), Some((call, execution))) =
                    (&status.completion, status.id)
                {
                    let gtid = one.gtid;
                    let branch = BranchId {
                        gtid,
                        call,
                        execution,
                    };
                    self.settle(context, session, branch, found);
                }
            }
        }
    }

    fn on_session_lost(&mut self, context: &mut ActorContext<'_>, session: SessionId) {
        self.link.on_lost(context, session);
    }

    fn on_wake(&mut self, context: &mut ActorContext<'_>, token: u64) {
        if token >= LeaderSession::TOKEN_FLOOR {
            return self.link.on_wake(context, token);
        }
        self.poll(context);
        context.wake_after(POLL_INTERVAL_US, POLL);
    }
}
