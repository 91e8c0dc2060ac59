//! A participant process's side of the coordinator session (steps 4 and 5).
//!
//! Invariants it owns:
//! - a request goes to each new leader with the same number and content, until a leader answers. If the request's time
//!   is up before, its caller is told "in doubt" if a replica may still act on the request, else "nothing was done";
//! - only its outcome ends a branch that voted to commit: the session asks for the outcome, and waits;
//! - a commit is acknowledged only with the store's proof that it happened: see `Proof` in `branches/delivery.rs`;
//! - one branch that cannot be finished delays no other; the waits between attempts grow up to a limit, and are partly
//!   random;
//! - the first outcome that a branch is told stands.
//!
//! | file | holds |
//! |---|---|
//! | `vocabulary.rs` | inputs, effects, configuration |
//! | `link.rs` | which replica, attachment, lineage |
//! | `questions.rs` | numbered requests and their answers |
//! | `branches.rs` | branches in doubt: listings, inquiries |
//! | `branches/delivery.rs` | deliveries, stores' answers, acknowledgements |
//!
//! The driver calls [`Session::step`] with every input, and when [`Session::next_timeout`] is reached. It does the
//! effects in their order, and passes their results back as inputs.

mod branches;
mod link;
mod questions;
mod vocabulary;

pub use vocabulary::{
    Config, ConnectionId, Effect, Failure, Ignored, Input, Notice, Question, Queues, Reply, Ticket,
    Unfinished,
};

use crate::store::Watermark;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use branches::{Attachment, Branch, Resource};
use core::hash::{Hash, Hasher};
use link::Link;
use questions::Pending;
use synod_proto::ids::{BranchId, Gtid, InstanceId, Lineage, RequestId, ResourceId, UnixMillis};
use synod_proto::random::Random;
use synod_proto::session::{Request, Response};
use synod_proto::time::{Now, Timers, Timestamp};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Timer {
    Link,
    Question(RequestId),
    Branch(BranchId),
    List(ResourceId),
}

#[derive(Clone, Debug)]
pub struct Session {
    config: Config,
    random: Random,
    timers: Timers<Timer>,
    link: Link,
    /// The coordinator's, as the first database or leader has named it. All later ones must name the same.
    lineage: Option<Lineage>,
    /// How often the coordinator was restored from a backup: the highest number that a leader or a database has named.
    restore_count: u32,
    /// Set once this process has held open branches. Every new leader is told, so that it can have them prepared.
    instance: Option<InstanceId>,
    /// The last thing that was seen of the coordinator, for errors.
    last_seen: String,
    request_count: u64,
    questions: BTreeMap<RequestId, Pending>,
    tickets: BTreeMap<Ticket, RequestId>,
    resources: BTreeMap<ResourceId, Resource>,
    branches: BTreeMap<BranchId, Branch>,
    /// Transactions known to have their outcome. Bounded; the oldest are forgotten first (an optimisation only).
    settled: BTreeSet<Gtid>,
    is_closing: bool,
}

impl Session {
    /// A session that connects at its first step. The seed may be anything; it spreads retries.
    ///
    /// # Panics
    /// If the configuration names no address.
    #[must_use]
    pub fn new(config: Config, seed: u64) -> Self {
        assert!(!config.addresses.is_empty(), "a session needs an address");
        let mut timers = Timers::new();
        timers.set(Timer::Link, Timestamp(0));
        Self {
            config,
            random: Random::new(seed),
            timers,
            link: Link::new(),
            lineage: None,
            restore_count: 0,
            instance: None,
            last_seen: String::from("no replica was reached yet"),
            request_count: 0,
            questions: BTreeMap::new(),
            tickets: BTreeMap::new(),
            resources: BTreeMap::new(),
            branches: BTreeMap::new(),
            settled: BTreeSet::new(),
            is_closing: false,
        }
    }

    /// When to step next, if nothing happens before.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        self.timers.next()
    }

    /// Takes one input; whatever is due at `now` is done as well.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        match input {
            Input::Opened { connection } => self.on_opened(connection, &mut effects),
            Input::Lost { connection, reason } => self.on_lost(now, connection, reason, &mut effects),
            Input::Received {
                connection,
                response,
                leader,
            } => {
                self.on_received(now, connection, response, leader, &mut effects);
            }
            Input::Ask {
                ticket,
                question,
                patience,
            } => self.on_ask(now, ticket, question, patience, &mut effects),
            Input::Abandon { ticket } => self.on_abandon(ticket, &mut effects),
            Input::Attach {
                resource,
                restore_count,
            } => self.on_attach(now, resource, restore_count, &mut effects),
            Input::RestoreNoted {
                resource,
                restore_count,
            } => self.on_restore_noted(now, resource, restore_count, &mut effects),
            Input::Started { branch } => self.on_started(branch, &mut effects),
            Input::Prepared {
                resource,
                context,
                proof,
            } => self.on_prepared(now, resource, &context, proof, &mut effects),
            Input::Introduce { instance } => {
                if self.instance.replace(instance) != Some(instance) {
                    self.send(Request::Introduce { instance }, &mut effects);
                }
            }
            // Without a stream the vote is lost. The next leader asks again, and gets the same vote.
            Input::Voted(vote) => {
                self.send(Request::Voted(vote), &mut effects);
            }
            Input::Ended { branch } => self.on_ended(branch, &mut effects),
            Input::Listed { resource, branches } => self.on_listed(now, resource, branches, &mut effects),
            Input::Finished {
                branch,
                outcome,
                finished,
            } => {
                self.on_finished(now, branch, outcome, finished, &mut effects);
            }
            Input::Proved {
                resource,
                question,
                branches,
            } => {
                for branch in branches {
                    self.send(Request::Acknowledge { branch, resource }, &mut effects);
                }
                self.send(Request::Proved { resource, question }, &mut effects);
            }
            Input::Located(addresses) => self.on_located(addresses),
            Input::Close => self.on_close(&mut effects),
            Input::Tick => {}
        }
        while let Some(timer) = self.timers.pop_due(now.monotonic) {
            match timer {
                Timer::Link => self.on_link_timer(now, &mut effects),
                Timer::Question(request) => self.on_question_timer(now, request, &mut effects),
                Timer::Branch(branch) => self.on_branch_timer(now, branch, &mut effects),
                Timer::List(resource) => self.on_list_timer(now, resource, &mut effects),
            }
        }
        effects
    }

    fn on_received(
        &mut self,
        now: Now,
        connection: ConnectionId,
        response: Response,
        leader: Option<String>,
        effects: &mut Vec<Effect>,
    ) {
        if !self.link.hears(now, connection) {
            return effects.push(Effect::Ignored(Ignored::StaleConnection));
        }
        // Until it has attached the session, the replica may belong to another coordinator. No other response counts.
        let is_attachment = matches!(response, Response::Attached { .. } | Response::Refused { .. });
        if self.link.is_attaching(connection) && !is_attachment {
            return effects.push(Effect::Ignored(Ignored::StaleConnection));
        }
        match response {
            Response::Attached {
                request,
                lineage,
                restore_count,
            } => {
                self.on_attached(now, connection, request, (lineage, restore_count), effects);
            }
            Response::Refused { request, refusal } => {
                self.on_refused(now, connection, request, refusal, leader, effects);
            }
            Response::Recorded { request, decision } => {
                self.on_reply(now, request, Reply::Recorded(decision), effects);
            }
            Response::Status { request, status } => {
                self.on_reply(now, request, Reply::Status(status), effects);
            }
            Response::Delivered { request, .. } => self.on_reply(now, request, Reply::Delivered, effects),
            Response::Locks { request, answer } => {
                self.on_reply(now, request, Reply::Locks(answer), effects);
            }
            Response::Answered { branch, answer } => self.on_answered(now, branch, answer, effects),
            Response::Deliver {
                branch,
                resource,
                outcome,
                proof,
            } => {
                self.on_deliver(now, branch, (resource, proof), outcome, effects);
            }
            Response::Watermark { resource, .. } | Response::Prove { resource, .. }
                if !self.resources.contains_key(&resource) =>
            {
                effects.push(Effect::Ignored(Ignored::UnknownResource));
            }
            Response::Watermark {
                resource,
                up_to,
                unfinished,
            } => {
                let watermark = Watermark { up_to, unfinished };
                effects.push(Effect::Forget { resource, watermark });
            }
            Response::Prove {
                resource,
                question,
                gtids,
            } => effects.push(Effect::Prove {
                resource,
                question,
                gtids,
            }),
            Response::Prepare {
                branch,
                resource,
                token,
                call_count,
            } => effects.push(Effect::Prepare {
                branch,
                resource,
                token,
                call_count,
            }),
            // This session never sends the requests that these responses answer.
            Response::Listed { .. } | Response::ListedInDoubt { .. } | Response::MembersChanged { .. } => {
                effects.push(Effect::Ignored(Ignored::UnknownRequest));
            }
        }
    }

    // ---- getters ----

    /// Hashes all that determines what the session does next, so that a model checker recognises a state. Instants,
    /// counts that only stretch a delay, and the random numbers are left out. The order in which timers are due counts.
    pub fn hash_state<H: Hasher>(&self, state: &mut H) {
        (&self.timers, &self.link, self.lineage, self.restore_count).hash(state);
        (self.instance, self.request_count, &self.questions, &self.tickets).hash(state);
        (&self.resources, &self.branches, &self.settled, self.is_closing).hash(state);
    }

    /// The lineage of this process's coordinator, once a leader has attached the session or a database has named it.
    #[must_use]
    pub const fn lineage(&self) -> Option<Lineage> {
        self.lineage
    }

    /// A database of this process belongs to the coordinator of this lineage. Returns the lineage of the session's
    /// coordinator: the first that a database or a leader has named.
    pub fn belong_to(&mut self, lineage: Lineage) -> Lineage {
        *self.lineage.get_or_insert(lineage)
    }

    /// How often the coordinator was restored from a backup, as far as this process knows.
    #[must_use]
    pub const fn restore_count(&self) -> u32 {
        self.restore_count
    }

    /// Whether the coordinator knows this database. It refuses every commit that names another one.
    #[must_use]
    pub fn is_attached(&self, resource: ResourceId) -> bool {
        let known = self.resources.get(&resource);
        known.is_some_and(|known| known.attachment == Attachment::Attached)
    }

    /// The last thing that was seen of the coordinator, for people.
    #[must_use]
    pub fn last_seen(&self) -> &str {
        &self.last_seen
    }

    /// Whether the transaction is known to have its outcome, so that new work comes too late. `false` proves nothing.
    #[must_use]
    pub fn is_settled(&self, gtid: Gtid) -> bool {
        self.settled.contains(&gtid)
    }

    #[must_use]
    pub fn queues(&self) -> Queues {
        Queues {
            question_count: self.questions.len(),
            branch_count: self.branches.len(),
            settled_count: self.settled.len(),
        }
    }

    #[must_use]
    pub const fn queues_max(&self) -> Queues {
        Queues {
            question_count: self.config.question_count_max,
            branch_count: self.config.branch_count_max,
            settled_count: self.config.settled_count_max,
        }
    }

    /// Every branch that waits for its outcome, or whose store has not applied the outcome yet.
    #[must_use]
    pub fn unfinished(&self, wall: UnixMillis) -> Vec<Unfinished> {
        self.branches
            .iter()
            .filter_map(|(branch, entry)| entry.unfinished(*branch, wall))
            .collect()
    }

    // ---- helpers of all files ----

    fn next_request(&mut self) -> RequestId {
        self.request_count += 1;
        RequestId(self.request_count)
    }

    /// Sends on the attached stream. `false` without one: then the sender's own timer repeats the request.
    fn send(&self, request: Request, effects: &mut Vec<Effect>) -> bool {
        let is_serving = self.link.serving().is_some();
        if is_serving {
            effects.push(Effect::Send(request));
        }
        is_serving
    }
}

#[cfg(test)]
mod tests;
