//! The transactions that are under way, what each still waits for, and the next message of each session.
//!
//! There is a fixed number of *places*. Each has one transaction at a time, and begins the next when that one has
//! ended. With P places and S sessions, transaction *n* has place *n* mod P, and place *p* belongs to session *p* mod
//! S. The branches belong to the databases of that session and of the next ones. So an outcome is mostly told to
//! another session than the one that asked for it, as between services.

use crate::output::now_unix_ms;
use crate::tally::Tally;
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use synod_proto::command::{Decide, NamedBranch, Proposal};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::{CallId, ExecutionId, Gtid, Lineage, RequestId, ResourceId, UnixMillis};
use synod_proto::limits::DEADLINE_MS_DEFAULT;
use synod_proto::random::Random;
use synod_proto::session::{Decision, Refusal, Request, Response};
use synod_proto::{v1, wire};

/// What a transaction waits for is a set of bits: one for each branch, and this one for the decision.
const DECISION: u64 = 1 << 63;

/// The most requests, and the most groups of acknowledgements, in one message: with the most branches they just fit.
const REQUEST_COUNT_MAX: usize = 128;
const GROUP_COUNT_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct Load {
    sessions: Vec<Session>,
    /// By place.
    transactions: Vec<Transaction>,
    branch_count: usize,
    lineage: Lineage,
    random: Random,
    /// From one transaction of a place to its next.
    pause: Duration,
    /// The places whose next transaction is not due yet.
    paused: BinaryHeap<Reverse<(Instant, usize)>>,
    /// No transaction begins from then on.
    ends: Instant,
    is_over: bool,
    pub(super) tally: Tally,
    pub(super) aborted_count: u64,
    /// How often a decision was asked for again on a new connection: after a refusal, or at a new leader.
    pub(super) resent_count: u64,
    /// Requests that a leader refused, for example since the register is full.
    pub(super) refused_count: u64,
    pub(super) last_refusal: String,
    /// Why the last connection ended.
    pub(super) end_reason: String,
}

#[derive(Debug)]
struct Session {
    database: ResourceId,
    /// The number of the session's connection, so that an old connection takes no message of the next.
    connection: u64,
    is_attached: bool,
    /// The session's next message. All that gathers while the transport is busy leaves as one message, since each one
    /// costs the leader time.
    message: v1::SessionRequests,
    waker: Option<Waker>,
}

#[derive(Clone, Debug)]
struct Transaction {
    number: u64,
    /// When it began; with a pause, when it was due.
    begun: Instant,
    command: Bytes,
    waits_for: u64,
}

impl Load {
    pub(super) fn new(seed: u64, session_count: usize, place_count: usize, branch_count: usize) -> Self {
        let now = Instant::now();
        let mut random = Random::new(seed);
        let session = |_| Session {
            database: ResourceId(random.bytes16()),
            connection: 0,
            is_attached: false,
            message: v1::SessionRequests::default(),
            waker: None,
        };
        let transaction = |number| Transaction {
            number,
            begun: now,
            command: Bytes::new(),
            waits_for: 0,
        };
        Self {
            sessions: (0..session_count).map(session).collect(),
            transactions: (0..place_count as u64).map(transaction).collect(),
            branch_count,
            lineage: Lineage([0; 16]),
            random,
            pause: Duration::ZERO,
            paused: BinaryHeap::new(),
            ends: now,
            is_over: false,
            tally: Tally::new(now),
            aborted_count: 0,
            resent_count: 0,
            refused_count: 0,
            last_refusal: String::new(),
            end_reason: "no replica answered".to_owned(),
        }
    }

    // ---- the run ----

    pub(super) fn is_attached(&self) -> bool {
        self.sessions.iter().all(|session| session.is_attached)
    }

    /// Begins a transaction in each place: at once, or spread over the first `pause`. Counts those from `since` on.
    pub(super) fn begin(&mut self, now: Instant, since: Instant, ends: Instant, pause: Duration) {
        self.tally = Tally::new(since);
        (self.ends, self.pause) = (ends, pause);
        let count = u32::try_from(self.transactions.len()).expect("the command line allows 16,384");
        let due = |place| now + pause * place / count;
        self.paused = (0..count).map(due).zip(0..).map(Reverse).collect();
        self.begin_due(now);
    }

    /// Begins what is due by now.
    pub(super) fn begin_due(&mut self, now: Instant) {
        while let Some(Reverse((due, place))) = self.paused.peek().copied()
            && due <= now
        {
            self.paused.pop();
            self.begin_transaction(place, due);
        }
    }

    pub(super) fn begin_no_more(&mut self, now: Instant) {
        self.ends = self.ends.min(now);
    }

    pub(super) fn under_way_count(&self) -> usize {
        let under_way = self.transactions.iter().filter(|one| one.waits_for != 0);
        under_way.count()
    }

    // ---- a session's connections ----

    /// The session has a new connection, and attaches its database first of all. Returns the connection's number.
    pub(super) fn connect(&mut self, session: usize) -> u64 {
        let one = &mut self.sessions[session];
        let attach = Request::Attach {
            request: RequestId(u64::MAX),
            lineage: None,
            resources: vec![Database {
                id: one.database,
                name: DatabaseName::new("bench"),
            }],
        };
        one.message = v1::SessionRequests {
            requests: vec![attach.into()],
            acknowledged: Vec::new(),
        };
        one.is_attached = false;
        one.connection += 1;
        one.connection
    }

    /// The next message of a connection, once there is something to say. `None` ends the connection.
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
            requests: take(&mut one.message.requests, REQUEST_COUNT_MAX),
            acknowledged: take(&mut one.message.acknowledged, GROUP_COUNT_MAX),
        }))
    }

    /// Takes a message of the leader. An error ends the connection, and the next one asks again for all open decisions.
    pub(super) fn on_message(
        &mut self,
        session: usize,
        message: v1::SessionResponses,
        now: Instant,
    ) -> Result<(), String> {
        for response in message.responses {
            match Response::try_from(response).map_err(|malformed| malformed.to_string())? {
                Response::Attached { lineage, .. } => self.on_attached(session, lineage),
                Response::Recorded {
                    request,
                    decision: Decision::Aborted(_),
                } => self.aborted_count += u64::from(self.settle(request.0, u64::MAX, now)),
                Response::Recorded { decision, .. } => {
                    return Err(format!("a commit was answered with {decision:?}"));
                }
                Response::Refused { refusal, .. } => {
                    let text = refusal.to_string();
                    if !matches!(refusal, Refusal::NotLeader { .. }) {
                        self.refused_count += 1;
                        self.last_refusal.clone_from(&text);
                    }
                    return Err(text);
                }
                // Watermarks are for databases that keep something.
                _ => {}
            }
        }
        for number in message.committed {
            self.settle(number, DECISION, now);
        }
        for told in message.delivered {
            let (_, branches) = wire::unpack_branches(&told).map_err(|malformed| malformed.to_string())?;
            for branch in branches {
                self.settle(branch.execution.0, 1 << (branch.call.0 % 64), now);
            }
            self.message(session).acknowledged.push(told);
        }
        Ok(())
    }

    fn on_attached(&mut self, session: usize, lineage: Lineage) {
        self.lineage = lineage;
        self.sessions[session].is_attached = true;
        for place in (session..self.transactions.len()).step_by(self.sessions.len()) {
            if self.transactions[place].waits_for & DECISION != 0 {
                self.resent_count += 1;
                self.ask(place);
            }
        }
    }

    /// Ends each connection as soon as its session has nothing more to say.
    pub(super) fn end(&mut self) {
        self.is_over = true;
        self.sessions.iter_mut().for_each(Session::wake);
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_over
    }

    // ---- transactions ----

    fn begin_transaction(&mut self, place: usize, begun: Instant) {
        let number = self.transactions[place].number + self.transactions.len() as u64;
        let branch = |index: usize| NamedBranch {
            call: CallId(index as u64),
            execution: ExecutionId(number),
            resource: self.sessions[(place + index) % self.sessions.len()].database,
            proof: 0,
        };
        let branches: Vec<_> = (0..self.branch_count).map(branch).collect();
        let unix_now = UnixMillis(now_unix_ms());
        let [random @ .., _, _, _, _, _, _] = self.random.bytes16();
        let decide = Decide {
            lineage: self.lineage,
            gtid: Gtid::new(unix_now, random),
            deadline: unix_now.plus(DEADLINE_MS_DEFAULT),
            proposal: Proposal::Commit {
                read_only_count: u32::from(branches.is_empty()),
                branches,
            },
            guards: Vec::new(),
        };
        self.transactions[place] = Transaction {
            number,
            begun,
            command: decide.encode(),
            waits_for: DECISION | ((1 << self.branch_count) - 1),
        };
        self.ask(place);
    }

    /// Asks for the decision. A session that is not attached asks once it is.
    fn ask(&mut self, place: usize) {
        let transaction = &self.transactions[place];
        let decide = Request::Decide {
            request: RequestId(transaction.number),
            command: transaction.command.clone(),
        };
        let session = place % self.sessions.len();
        if self.sessions[session].is_attached {
            self.message(session).requests.push(decide.into());
        }
    }

    /// A transaction has got something that it waited for. Returns whether that ended the transaction. Ignores what a
    /// new leader tells a second time.
    fn settle(&mut self, number: u64, what: u64, now: Instant) -> bool {
        let place_count = self.transactions.len() as u64;
        let place = usize::try_from(number % place_count).expect("places are counted in usize");
        let transaction = &mut self.transactions[place];
        if transaction.number != number || transaction.waits_for & what == 0 {
            return false;
        }
        transaction.waits_for &= !what;
        if transaction.waits_for != 0 {
            return false;
        }
        let begun = transaction.begun;
        self.tally.end(begun, now);
        if now < self.ends {
            let due = match self.pause {
                Duration::ZERO => now,
                pause => begun + pause,
            };
            self.paused.push(Reverse((due, place)));
            self.begin_due(now);
        }
        true
    }

    /// The session's next message. Wakes the connection, which then sends it.
    fn message(&mut self, session: usize) -> &mut v1::SessionRequests {
        let one = &mut self.sessions[session];
        one.wake();
        &mut one.message
    }
}

impl Session {
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Removes the first elements, at most `count_max`.
fn take<T>(all: &mut Vec<T>, count_max: usize) -> Vec<T> {
    let rest = all.split_off(all.len().min(count_max));
    std::mem::replace(all, rest)
}
