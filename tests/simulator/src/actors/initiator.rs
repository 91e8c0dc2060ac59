//! A scripted initiator: it begins transactions, calls participants, collects votes, proposes an outcome and
//! retries until it has a response (T7: once the commit request is sent, only the log's outcome counts).

use super::leader_session::{LeaderSession, LeaderSessionEvent};
use super::{Actor, ActorContext, ActorId, ActorMessage, CallVote};
use crate::checkers::reports::report;
use crate::rng::index_of;
use crate::schedule::Micros;
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_proto::command::{Decide, Proposal};
use synod_proto::ids::{CallId, ClusterId, Gtid, ReplicaId, RequestId, SessionId, UnixMillis};
use synod_proto::routing::{RoutedBranch, RoutingHints};
use synod_proto::session::{AbortCause, AbortKind, Decision, Rejection, SessionRequest, SessionResponse};

#[derive(Clone, Debug)]
pub struct InitiatorProfile {
    /// Number of transactions to begin.
    pub transaction_count: u64,
    /// Minimum and maximum delay between two transactions.
    pub pause_us: (Micros, Micros),
    /// Minimum and maximum time from begin to deadline, in milliseconds.
    pub deadline_ms: (u64, u64),
    /// Maximum number of calls per transaction.
    pub max_calls: u64,
    /// Share of transactions that are abandoned without a proposal, in parts per million.
    pub abandon_ppm: u64,
    /// Share of transactions that are aborted on request, in parts per million.
    pub abort_ppm: u64,
    /// Share of commits that are followed by a delivery or outcome query, in parts per million.
    pub query_after_ppm: u64,
}

impl InitiatorProfile {
    /// One transaction with two calls, started immediately.
    pub fn single() -> Self {
        Self {
            transaction_count: 1,
            pause_us: (0, 0),
            deadline_ms: (3_000, 3_000),
            max_calls: 2,
            abandon_ppm: 0,
            abort_ppm: 0,
            query_after_ppm: 0,
        }
    }

    /// A mix of all behaviors.
    pub fn mixed(transaction_count: u64) -> Self {
        Self {
            transaction_count,
            pause_us: (10_000, 400_000),
            deadline_ms: (1_500, 6_000),
            max_calls: 4,
            abandon_ppm: 50_000,
            abort_ppm: 50_000,
            query_after_ppm: 300_000,
        }
    }
}

/// Timeout after which a call is retried.
const CALL_TIMEOUT_US: Micros = 250_000;
/// Number of attempts per call before the transaction is aborted.
const CALL_ATTEMPTS: u32 = 3;
/// Timeout after which a proposal is resent.
const DECIDE_TIMEOUT_US: Micros = 800_000;

const BEGIN: u64 = 0;

#[derive(Clone, Debug)]
enum InitiatorPhase {
    Calling {
        open: BTreeMap<CallId, ActorId>,
        votes: Vec<RoutedBranch>,
        read_only_count: u32,
        attempts: u32,
    },
    Deciding {
        command: Bytes,
        hints: RoutingHints,
        is_commit: bool,
    },
    Awaiting {
        attempts: u32,
    },
}

#[derive(Clone, Debug)]
struct ScriptedTransaction {
    gtid: Gtid,
    deadline: UnixMillis,
    cluster_id: ClusterId,
    phase: InitiatorPhase,
    pending_request: Option<RequestId>,
    /// Timer generation; only the most recent timer is valid.
    timer_generation: u64,
}

/// A timer token holds the transaction's token in its lower bits and the timer generation above this shift.
const GENERATION_SHIFT: u32 = 24;

#[derive(Debug)]
pub struct Initiator {
    profile: InitiatorProfile,
    participants: Vec<ActorId>,
    link: LeaderSession,
    cluster_id: Option<ClusterId>,
    begun_count: u64,
    next_token: u64,
    transactions: BTreeMap<u64, ScriptedTransaction>,
    /// The outcomes that the initiator received, for the final checks.
    pub outcomes: Vec<(Gtid, Decision)>,
}

impl Initiator {
    /// Creates an initiator that calls these participants.
    pub fn new(replicas: Vec<ReplicaId>, participants: Vec<ActorId>, profile: InitiatorProfile) -> Self {
        Self {
            profile,
            participants,
            link: LeaderSession::new(replicas, Vec::new()),
            cluster_id: None,
            begun_count: 0,
            next_token: BEGIN,
            transactions: BTreeMap::new(),
            outcomes: Vec::new(),
        }
    }

    fn begin(&mut self, context: &mut ActorContext<'_>) {
        let Some(cluster_id) = self.cluster_id else { return };
        if self.begun_count >= self.profile.transaction_count {
            return;
        }
        self.begun_count += 1;
        self.next_token += 1;
        let mut random = [0u8; 10];
        random.copy_from_slice(&context.random.bytes16()[..10]);
        let gtid = Gtid::new(context.wall, random);
        let deadline = context.wall.plus(
            context
                .random
                .between(self.profile.deadline_ms.0, self.profile.deadline_ms.1),
        );
        let call_count = match self.profile.max_calls {
            count @ 0..=2 => count,
            count => context.random.between(1, count),
        };
        let mut open = BTreeMap::new();
        for number in 0..call_count {
            let count = self.participants.len();
            let index = index_of(context.random.next_u64() % count as u64 + number, count);
            open.insert(CallId(context.random.next_u64()), self.participants[index]);
        }
        let phase = InitiatorPhase::Calling {
            open,
            votes: Vec::new(),
            read_only_count: 0,
            attempts: 0,
        };
        self.transactions.insert(
            self.next_token,
            ScriptedTransaction {
                gtid,
                deadline,
                cluster_id,
                phase,
                pending_request: None,
                timer_generation: 0,
            },
        );
        self.advance(context, self.next_token);
    }

    /// Performs or retries the transaction's pending step.
    fn advance(&mut self, context: &mut ActorContext<'_>, token: u64) {
        let Some(transaction) = self.transactions.get_mut(&token) else {
            return;
        };
        transaction.timer_generation += 1;
        let timer = token + (transaction.timer_generation << GENERATION_SHIFT);
        let (gtid, deadline, cluster_id) = (transaction.gtid, transaction.deadline, transaction.cluster_id);
        match &mut transaction.phase {
            InitiatorPhase::Calling { open, attempts, .. } => {
                *attempts += 1;
                if *attempts > CALL_ATTEMPTS {
                    return self.propose_abort(context, token, AbortKind::RollbackOnly);
                }
                for (call, participant) in open {
                    context.send(
                        *participant,
                        ActorMessage::Call {
                            gtid,
                            call: *call,
                            deadline,
                            cluster_id,
                        },
                    );
                }
                context.wake_after(CALL_TIMEOUT_US, timer);
            }
            InitiatorPhase::Deciding {
                command,
                hints,
                is_commit,
            } => {
                // T7: an initiator that is still in doubt past its deadline proposes an abort and receives
                // the log's outcome.
                if *is_commit && context.wall > deadline.plus(2_000) {
                    return self.propose_abort(context, token, AbortKind::Requested);
                }
                let (command, hints) = (command.clone(), hints.clone());
                if self.link.is_unresponsive(context.now) {
                    self.link.reconnect(context, None);
                } else if let Some(session) = self.link.ready() {
                    let request = self.link.next_request_id(context.now);
                    self.note_pending_request(token, request);
                    context.send_request(
                        session,
                        SessionRequest::Decide {
                            request,
                            command,
                            hints,
                            report: report(),
                        },
                    );
                }
                context.wake_after(DECIDE_TIMEOUT_US, timer);
            }
            InitiatorPhase::Awaiting { attempts } => {
                *attempts += 1;
                if *attempts > 20 {
                    self.transactions.remove(&token);
                    return;
                }
                if let Some(session) = self.link.ready() {
                    let request = self.link.next_request_id(context.now);
                    self.note_pending_request(token, request);
                    let queries_outcome = context.happens(300_000);
                    context.send_request(
                        session,
                        match queries_outcome {
                            true => SessionRequest::Outcome { request, gtid },
                            false => SessionRequest::AwaitDelivery { request, gtid },
                        },
                    );
                }
                context.wake_after(DECIDE_TIMEOUT_US, timer);
            }
        }
    }

    fn note_pending_request(&mut self, token: u64, request: RequestId) {
        if let Some(transaction) = self.transactions.get_mut(&token) {
            transaction.pending_request = Some(request);
        }
    }

    fn propose(
        &mut self,
        context: &mut ActorContext<'_>,
        token: u64,
        proposal: Proposal,
        hints: RoutingHints,
    ) {
        let Some(transaction) = self.transactions.get_mut(&token) else {
            return;
        };
        let is_commit = matches!(proposal, Proposal::Commit { .. });
        let ScriptedTransaction {
            gtid,
            deadline,
            cluster_id,
            ..
        } = *transaction;
        let command = Decide {
            cluster_id,
            gtid,
            deadline,
            proposal,
            required_locks: Vec::new(),
        }
        .encode();
        transaction.phase = InitiatorPhase::Deciding {
            command,
            hints,
            is_commit,
        };
        self.advance(context, token);
    }

    fn propose_abort(&mut self, context: &mut ActorContext<'_>, token: u64, kind: AbortKind) {
        let Some(transaction) = self.transactions.get(&token) else {
            return;
        };
        let mut branches = match &transaction.phase {
            InitiatorPhase::Calling { votes, .. } => votes.clone(),
            _ => Vec::new(),
        };
        branches.sort_unstable();
        let (branches, hints) = RoutingHints::split(branches);
        self.propose(
            context,
            token,
            Proposal::Abort {
                cause: AbortCause::new(kind, "initiator"),
                branches,
            },
            hints,
        );
    }

    fn on_reply(&mut self, context: &mut ActorContext<'_>, gtid: Gtid, call: CallId, vote: CallVote) {
        let Some((token, transaction)) = self.transactions.iter_mut().find(|(_, one)| one.gtid == gtid)
        else {
            return;
        };
        let token = *token;
        let InitiatorPhase::Calling {
            open,
            votes,
            read_only_count,
            ..
        } = &mut transaction.phase
        else {
            return;
        };
        // T2: the first execution that responds to a call counts; a later one is not named in the commit.
        if open.remove(&call).is_none() {
            return;
        }
        match vote {
            CallVote::Commit(named) => votes.push(named),
            CallVote::ReadOnly => *read_only_count += 1,
            CallVote::Abort => return self.propose_abort(context, token, AbortKind::VotedAbort),
        }
        if !open.is_empty() {
            return;
        }
        let (mut branches, read_only_count) = (std::mem::take(votes), *read_only_count);
        branches.sort_unstable();
        let (branches, hints) = RoutingHints::split(branches);
        if context.happens(self.profile.abandon_ppm) {
            self.transactions.remove(&token);
        } else if context.happens(self.profile.abort_ppm) {
            self.propose_abort(context, token, AbortKind::Requested);
        } else {
            self.propose(
                context,
                token,
                Proposal::Commit {
                    branches,
                    read_only_count,
                },
                hints,
            );
        }
    }

    fn on_decision(&mut self, context: &mut ActorContext<'_>, token: u64, decision: &Decision) {
        let Some(transaction) = self.transactions.get_mut(&token) else {
            return;
        };
        self.outcomes.push((transaction.gtid, decision.clone()));
        if *decision == Decision::Committed && context.happens(self.profile.query_after_ppm) {
            transaction.phase = InitiatorPhase::Awaiting { attempts: 0 };
            return self.advance(context, token);
        }
        self.transactions.remove(&token);
    }

    fn token_of(&self, request: RequestId) -> Option<u64> {
        self.transactions
            .iter()
            .find(|(_, one)| one.pending_request == Some(request))
            .map(|(token, _)| *token)
    }

    fn pause(&mut self, context: &mut ActorContext<'_>) {
        if self.begun_count < self.profile.transaction_count {
            let pause = context
                .random
                .between(self.profile.pause_us.0, self.profile.pause_us.1);
            context.wake_after(pause.max(1_000), BEGIN);
        }
    }
}

impl Actor for Initiator {
    fn on_start(&mut self, context: &mut ActorContext<'_>) {
        // A restart loses the open transactions; their branches will inquire (T8).
        self.transactions.clear();
        self.link.start(context);
        self.pause(context);
    }

    fn on_response(&mut self, context: &mut ActorContext<'_>, session: SessionId, response: SessionResponse) {
        match self.link.on_response(context, session, response) {
            LeaderSessionEvent::Attached(cluster_id) => {
                self.cluster_id = Some(cluster_id);
                for token in self.transactions.keys().copied().collect::<Vec<_>>() {
                    if let Some(InitiatorPhase::Deciding { .. }) =
                        self.transactions.get(&token).map(|one| &one.phase)
                    {
                        self.advance(context, token);
                    }
                }
            }
            LeaderSessionEvent::Response(SessionResponse::Recorded { request, decision }) => {
                if let Some(token) = self.token_of(request) {
                    self.on_decision(context, token, &decision);
                }
            }
            LeaderSessionEvent::Response(
                SessionResponse::Delivered { request, .. } | SessionResponse::Status { request, .. },
            ) => {
                if let Some(token) = self.token_of(request) {
                    self.transactions.remove(&token);
                }
            }
            LeaderSessionEvent::Response(SessionResponse::Rejected { request, rejection }) => {
                // `Overloaded` and `FromFuture` are transient, so the timer resends the request. Permanent
                // rejections end the transaction.
                if let Some(token) = self.token_of(request)
                    && matches!(rejection, Rejection::Invalid { .. } | Rejection::NotFound { .. })
                {
                    self.transactions.remove(&token);
                }
            }
            LeaderSessionEvent::Response(_) | LeaderSessionEvent::Nothing => {}
        }
    }

    fn on_session_lost(&mut self, context: &mut ActorContext<'_>, session: SessionId) {
        self.link.on_lost(context, session);
    }

    fn on_message(&mut self, context: &mut ActorContext<'_>, _from: ActorId, message: ActorMessage) {
        if let ActorMessage::Reply { gtid, call, vote } = message {
            self.on_reply(context, gtid, call, vote);
        }
    }

    fn on_wake(&mut self, context: &mut ActorContext<'_>, token: u64) {
        match token {
            token if token >= LeaderSession::TOKEN_FLOOR => self.link.on_wake(context, token),
            BEGIN => {
                self.begin(context);
                self.pause(context);
            }
            timer => {
                let token = timer & ((1 << GENERATION_SHIFT) - 1);
                if self
                    .transactions
                    .get(&token)
                    .is_some_and(|one| one.timer_generation == timer >> GENERATION_SHIFT)
                {
                    self.advance(context, token);
                }
            }
        }
    }

    fn on_quiesce(&mut self) {
        self.begun_count = u64::MAX;
    }

    fn unfinished(&self) -> Option<&'static str> {
        let is_idle = self.transactions.is_empty() && self.begun_count >= self.profile.transaction_count;
        (!is_idle).then_some("transactions")
    }
}
