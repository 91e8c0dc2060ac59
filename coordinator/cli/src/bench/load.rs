//! State of the load generator: the transactions in flight, the events that each awaits, and each session's
//! next message.
//!
//! There is a fixed number of *lanes*. Each runs one transaction at a time. With L lanes and S sessions,
//! transaction *n* runs in lane *n* mod L, and lane *l* belongs to session *l* mod S. The branches belong to
//! the databases of that session and the following ones. As with real services, most outcomes are therefore
//! delivered to a session other than the initiator's.

use crate::output::now_unix_ms;
use crate::stats::StatsCollector;
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use synod_proto::command::{BranchRef, Decide, Proposal};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::history::{EncodedReport, TransactionReport};
use synod_proto::ids::{CallId, ClusterId, ExecutionId, Gtid, RequestId, ResourceId, UnixMillis};
use synod_proto::limits::DEFAULT_DEADLINE_MS;
use synod_proto::random::Random;
use synod_proto::routing::RoutingHints;
use synod_proto::session::{Decision, Rejection, SessionRequest, SessionResponse};
use synod_proto::{v1, wire};

/// The decision's bit in a transaction's set of pending events. Each branch has one of the other bits.
const DECISION: u64 = 1 << 63;

/// Maximum numbers of requests and of acknowledgement groups per message. They just fit with the maximum
/// branch count.
const MAX_REQUESTS: usize = 128;
const MAX_GROUPS: usize = 16;

/// Maximum number of branches in a report, so that reports add little to a message.
const MAX_REPORTED_BRANCHES: usize = 4;

#[derive(Debug)]
pub(super) struct LoadGenerator {
    sessions: Vec<BenchSession>,
    /// Indexed by lane.
    transactions: Vec<BenchTransaction>,
    branch_count: usize,
    /// Sent with every commit request.
    report: EncodedReport,
    cluster_id: ClusterId,
    random: Random,
    /// Interval between the starts of consecutive transactions in a lane.
    interval: Duration,
    /// Lanes whose next transaction is not due yet.
    scheduled: BinaryHeap<Reverse<(Instant, usize)>>,
    /// Time after which no transaction starts.
    ends_at: Instant,
    is_over: bool,
    pub(super) collector: StatsCollector,
    pub(super) aborted_count: u64,
    /// Number of commit requests resent on a new connection, after a rejection or a leader change.
    pub(super) resent_count: u64,
    /// Number of requests that a leader rejected, for example because the outcome table was full.
    pub(super) rejected_count: u64,
    pub(super) last_rejection: String,
    /// Reason why the last connection closed.
    pub(super) end_reason: String,
    /// Reason why the coordinator denied a connection or a request, which ends the run.
    pub(super) denial: Option<String>,
}

#[derive(Debug)]
struct BenchSession {
    database: ResourceId,
    /// Connection sequence number. It prevents a stale connection from taking its successor's messages.
    connection: u64,
    is_attached: bool,
    /// The session's next message. Requests queued while the transport is busy are batched, since each
    /// message costs the leader CPU.
    message: v1::SessionRequests,
    waker: Option<Waker>,
}

#[derive(Clone, Debug)]
struct BenchTransaction {
    number: u64,
    /// Start time. With a rate limit, this is the scheduled start time.
    started_at: Instant,
    command: Bytes,
    waits_for: u64,
}

impl LoadGenerator {
    pub(super) fn new(seed: u64, session_count: usize, lane_count: usize, branch_count: usize) -> Self {
        let now = Instant::now();
        let mut random = Random::new(seed);
        let session = |_| BenchSession {
            database: ResourceId(random.bytes16()),
            connection: 0,
            is_attached: false,
            message: v1::SessionRequests::default(),
            waker: None,
        };
        let transaction = |number| BenchTransaction {
            number,
            started_at: now,
            command: Bytes::new(),
            waits_for: 0,
        };
        let sessions: Vec<_> = (0..session_count).map(session).collect();
        let databases = sessions.iter().cycle().map(|session| session.database);
        Self {
            report: TransactionReport::typical(databases.take(branch_count.min(MAX_REPORTED_BRANCHES))),
            sessions,
            transactions: (0..lane_count as u64).map(transaction).collect(),
            branch_count,
            cluster_id: ClusterId([0; 16]),
            random,
            interval: Duration::ZERO,
            scheduled: BinaryHeap::new(),
            ends_at: now,
            is_over: false,
            collector: StatsCollector::new(now),
            aborted_count: 0,
            resent_count: 0,
            rejected_count: 0,
            last_rejection: String::new(),
            end_reason: "no replica responded".to_owned(),
            denial: None,
        }
    }

    // ---- the run ----

    pub(super) fn is_attached(&self) -> bool {
        self.sessions.iter().all(|session| session.is_attached)
    }

    /// Starts a transaction in each lane, immediately or spread over the first `pause`. Statistics are
    /// collected from `since` on.
    pub(super) fn begin(&mut self, now: Instant, since: Instant, ends: Instant, pause: Duration) {
        self.collector = StatsCollector::new(since);
        (self.ends_at, self.interval) = (ends, pause);
        let count = u32::try_from(self.transactions.len()).expect("the CLI allows at most 16,384");
        let due = |lane| now + pause * lane / count;
        self.scheduled = (0..count).map(due).zip(0..).map(Reverse).collect();
        self.begin_due(now);
    }

    /// Starts the transactions that are due.
    pub(super) fn begin_due(&mut self, now: Instant) {
        while let Some(Reverse((due, lane))) = self.scheduled.peek().copied()
            && due <= now
        {
            self.scheduled.pop();
            self.begin_transaction(lane, due);
        }
    }

    pub(super) fn stop_starting(&mut self, now: Instant) {
        self.ends_at = self.ends_at.min(now);
    }

    pub(super) fn in_flight_count(&self) -> usize {
        let in_flight = self.transactions.iter().filter(|one| one.waits_for != 0);
        in_flight.count()
    }

    // ---- session connections ----

    /// Registers a new connection for the session and queues its attach request. Returns the connection's
    /// number.
    pub(super) fn connect(&mut self, session: usize) -> u64 {
        let one = &mut self.sessions[session];
        let attach = SessionRequest::Attach {
            request: RequestId(u64::MAX),
            cluster_id: None,
            instance: None,
            resources: vec![Database {
                id: one.database,
                name: DatabaseName::new("bench"),
            }],
            for_recovery: false,
        };
        one.message = v1::SessionRequests {
            requests: vec![attach.into()],
            acknowledged: Vec::new(),
        };
        one.is_attached = false;
        one.connection += 1;
        one.connection
    }

    /// Polls for a connection's next message. `None` closes the connection.
    pub(super) fn poll_message(
        &mut self,
        session: usize,
        connection: u64,
        context: &mut Context<'_>,
    ) -> Poll<Option<v1::SessionRequests>> {
        let one = &mut self.sessions[session];
        if one.connection != connection {
            return Poll::Ready(None);
        }
        if one.message.requests.is_empty() && one.message.acknowledged.is_empty() {
            if self.is_over {
                return Poll::Ready(None);
            }
            one.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(v1::SessionRequests {
            requests: take(&mut one.message.requests, MAX_REQUESTS),
            acknowledged: take(&mut one.message.acknowledged, MAX_GROUPS),
        }))
    }

    /// Handles a message from the leader. An error closes the connection; the next one resends all pending
    /// commit requests.
    pub(super) fn on_message(
        &mut self,
        session: usize,
        message: v1::SessionResponses,
        now: Instant,
    ) -> Result<(), String> {
        for response in message.responses {
            match SessionResponse::try_from(response).map_err(|malformed| malformed.to_string())? {
                SessionResponse::Attached { cluster_id, .. } => self.on_attached(session, cluster_id),
                SessionResponse::Recorded {
                    request,
                    decision: Decision::Aborted(_),
                } => self.aborted_count += u64::from(self.mark_received(request.0, u64::MAX, now)),
                SessionResponse::Recorded { decision, .. } => {
                    return Err(format!("unexpected response to a commit request: {decision:?}"));
                }
                SessionResponse::Rejected { rejection, .. } => {
                    let text = rejection.to_string();
                    if matches!(rejection, Rejection::Denied { .. }) {
                        self.denial = Some(text.clone());
                    }
                    if !matches!(rejection, Rejection::NotLeader { .. }) {
                        self.rejected_count += 1;
                        self.last_rejection.clone_from(&text);
                    }
                    return Err(text);
                }
                // Watermarks are irrelevant to a no-op database.
                _ => {}
            }
        }
        for number in message.committed {
            self.mark_received(number, DECISION, now);
        }
        for delivered in message.delivered {
            let (_, branches) =
                wire::unpack_branches(&delivered).map_err(|malformed| malformed.to_string())?;
            for branch in branches {
                self.mark_received(branch.execution.0, 1 << (branch.call.0 % 64), now);
            }
            self.message(session).acknowledged.push(delivered);
        }
        Ok(())
    }

    fn on_attached(&mut self, session: usize, cluster_id: ClusterId) {
        self.cluster_id = cluster_id;
        self.sessions[session].is_attached = true;
        for lane in (session..self.transactions.len()).step_by(self.sessions.len()) {
            if self.transactions[lane].waits_for & DECISION != 0 {
                self.resent_count += 1;
                self.request_commit(lane);
            }
        }
    }

    /// Closes each connection as soon as its queued messages are sent.
    pub(super) fn end(&mut self) {
        self.is_over = true;
        self.sessions.iter_mut().for_each(BenchSession::wake);
    }

    pub(super) fn is_running(&self) -> bool {
        !self.is_over && self.denial.is_none()
    }

    // ---- transactions ----

    fn begin_transaction(&mut self, lane: usize, started_at: Instant) {
        let number = self.transactions[lane].number + self.transactions.len() as u64;
        let branch = |index: usize| BranchRef {
            call: CallId(index as u64),
            execution: ExecutionId(number),
            resource: self.sessions[(lane + index) % self.sessions.len()].database,
        };
        let branches: Vec<_> = (0..self.branch_count).map(branch).collect();
        let unix_now = UnixMillis(now_unix_ms());
        let [random @ .., _, _, _, _, _, _] = self.random.bytes16();
        let decide = Decide {
            cluster_id: self.cluster_id,
            gtid: Gtid::new(unix_now, random),
            deadline: unix_now.plus(DEFAULT_DEADLINE_MS),
            proposal: Proposal::Commit {
                read_only_count: u32::from(branches.is_empty()),
                branches,
            },
            required_locks: Vec::new(),
        };
        self.transactions[lane] = BenchTransaction {
            number,
            started_at,
            command: decide.encode(),
            waits_for: DECISION | ((1 << self.branch_count) - 1),
        };
        self.request_commit(lane);
    }

    /// Sends the commit request. If the session is not attached, the request is sent once it is.
    fn request_commit(&mut self, lane: usize) {
        let transaction = &self.transactions[lane];
        let decide = SessionRequest::Decide {
            request: RequestId(transaction.number),
            command: transaction.command.clone(),
            hints: RoutingHints::NONE,
            report: self.report.clone(),
        };
        let session = lane % self.sessions.len();
        if self.sessions[session].is_attached {
            self.message(session).requests.push(decide.into());
        }
    }

    /// Marks an event that a transaction awaits as received. Returns whether that completed the transaction.
    /// Ignores duplicates from a new leader.
    fn mark_received(&mut self, number: u64, what: u64, now: Instant) -> bool {
        let lane_count = self.transactions.len() as u64;
        let lane = usize::try_from(number % lane_count).expect("the lane count is a usize");
        let transaction = &mut self.transactions[lane];
        if transaction.number != number || transaction.waits_for & what == 0 {
            return false;
        }
        transaction.waits_for &= !what;
        if transaction.waits_for != 0 {
            return false;
        }
        let begun = transaction.started_at;
        self.collector.end(begun, now);
        if now < self.ends_at {
            let due = match self.interval {
                Duration::ZERO => now,
                pause => begun + pause,
            };
            self.scheduled.push(Reverse((due, lane)));
            self.begin_due(now);
        }
        true
    }

    /// Returns the session's next message and wakes the connection, which then sends it.
    fn message(&mut self, session: usize) -> &mut v1::SessionRequests {
        let one = &mut self.sessions[session];
        one.wake();
        &mut one.message
    }
}

impl BenchSession {
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Removes and returns up to `max_count` elements from the front.
fn take<T>(all: &mut Vec<T>, max_count: usize) -> Vec<T> {
    let rest = all.split_off(all.len().min(max_count));
    std::mem::replace(all, rest)
}
