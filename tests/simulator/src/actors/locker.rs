//! A service that takes locks, changes what they protect, and sometimes goes on although it has lost them.

use super::link::{Heard, Link};
use super::{Actor, Scene};
use crate::chance::pick;
use crate::schedule::Micros;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use synod_coordinator_core::time::Timestamp;
use synod_proto::command::{Decide, Guard, NamedBranch, Proposal};
use synod_proto::ids::{
    BranchId, CallId, ClaimId, ExecutionId, FencingToken, Gtid, LeaseId, Lineage, ReplicaId, RequestId,
    ResourceId, SessionId,
};
use synod_proto::locks::{Answer, Ask, Change, Claim, Grant, LeaseClock, Mode, Name};
use synod_proto::session::{Request, Response};

use super::databases::proof_of;

/// How often it looks at its clock.
const LOOK_US: Micros = 60_000;

/// After how long a question is asked again.
const AGAIN_US: Micros = 700_000;

const LOOK: u64 = 1;
/// A write that was on its way for long. The number of the write follows.
const LATE: u64 = 1 << 20;

/// The resources that the locks protect, and what their users may compare.
#[derive(Debug, Default)]
pub struct Books {
    /// The highest token that each resource has seen.
    seen: BTreeMap<Name, FencingToken>,
    /// Whether clocks differ by no more than a lease allows for.
    pub is_timely: bool,
    pub counts: BTreeMap<&'static str, u64>,
    pub violation: Option<String>,
}

pub type SharedBooks = Rc<RefCell<Books>>;

impl Books {
    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// The resource refuses a token below one that it has seen. `is_sure`: by its own clock, the writer holds the lock.
    fn write(&mut self, name: &Name, token: FencingToken, is_sure: bool) {
        let seen = self.seen.entry(name.clone()).or_default();
        if token >= *seen {
            *seen = token;
            return self.count("a resource changed");
        }
        if is_sure && self.is_timely {
            let text = format!(
                "by its own clock a holder had `{name}` under {token}, and another had it under {seen}"
            );
            self.violation.get_or_insert(text);
        }
        self.count("a stale token refused");
    }
}

#[derive(Debug)]
struct Held {
    id: LeaseId,
    ttl: Duration,
    clock: Option<LeaseClock>,
    /// When it was asked for first: from there its time counts.
    asked_at: Micros,
    claim: Option<Claim>,
    token: Option<FencingToken>,
    use_count: u64,
    /// The holder has ended the lease itself.
    is_ended: bool,
}

#[derive(Debug)]
pub struct Locker {
    link: Link,
    books: SharedBooks,
    names: Vec<Name>,
    /// A database in which it has branches prepared.
    resource: ResourceId,
    lineage: Option<Lineage>,
    work_count: u64,
    held: Option<Held>,
    claim_count: u64,
    /// What was asked, and when.
    asked: BTreeMap<RequestId, (Micros, Ask)>,
    late: BTreeMap<u64, (Name, FencingToken)>,
}

impl Locker {
    pub fn new(
        replicas: Vec<ReplicaId>,
        books: SharedBooks,
        names: Vec<Name>,
        resource: ResourceId,
        work_count: u64,
    ) -> Self {
        Self {
            link: Link::new(replicas, Vec::new()),
            books,
            names,
            resource,
            lineage: None,
            work_count,
            held: None,
            claim_count: 0,
            asked: BTreeMap::new(),
            late: BTreeMap::new(),
        }
    }

    /// Asks, unless the same was asked a moment ago.
    fn ask(&mut self, scene: &mut Scene<'_>, ask: Ask) {
        let (now, is_same) = (scene.now, |one: &Ask| *one == ask);
        self.asked.retain(|_, (at, _)| now.saturating_sub(*at) < AGAIN_US);
        if self.asked.values().any(|(_, one)| is_same(one)) {
            return;
        }
        if let Some(session) = self.link.ready() {
            let request = self.link.number(now);
            self.asked.insert(request, (now, ask.clone()));
            scene.ask(session, Request::Locks { request, ask });
        }
    }

    fn look(&mut self, scene: &mut Scene<'_>) {
        // A lock may take long. Meanwhile the session is silent: the service asks again on the same one.
        let waits = self
            .held
            .as_ref()
            .is_some_and(|held| held.claim.is_some() && held.token.is_none());
        if self.link.is_silent(scene.now) && !waits {
            self.link.move_on(scene, None);
        }
        let now = Timestamp(scene.now);
        let Some(held) = &mut self.held else {
            if self.work_count > 0 {
                // Answers that still come are about a lease that is over.
                self.asked.clear();
                let ttl = Duration::from_millis(scene.random.between(1_000, 5_000));
                self.held = Some(Held {
                    id: LeaseId(scene.random.bytes16()),
                    ttl,
                    clock: None,
                    asked_at: scene.now,
                    claim: None,
                    token: None,
                    use_count: 0,
                    is_ended: false,
                });
                self.ask_for_lease(scene);
            }
            return;
        };
        let Some(clock) = held.clock else {
            return self.ask_for_lease(scene);
        };
        if now >= clock.ends_at() {
            self.books
                .borrow_mut()
                .count("a lease lost by its holder's clock");
            self.held = None;
            return;
        }
        let id = held.id;
        if now >= clock.speaks_at() {
            self.ask(scene, Ask::KeepAlive(id));
        }
        self.work(scene);
    }

    fn ask_for_lease(&mut self, scene: &mut Scene<'_>) {
        let Some(held) = &self.held else { return };
        let grant = Grant {
            lease: held.id,
            ttl_ms: u32::try_from(held.ttl.as_millis()).unwrap_or(u32::MAX),
            lock_delay_ms: if held.id.0[0] % 4 == 0 { 800 } else { 0 },
            holder: "a locker".to_string(),
        };
        self.ask(scene, Ask::Change(Change::Grant(grant)));
    }

    /// Does one step of work under the lease.
    fn work(&mut self, scene: &mut Scene<'_>) {
        let Some(held) = &mut self.held else { return };
        let Some(claim) = held.claim.clone() else {
            if self.work_count == 0 {
                let end = Change::End(held.id);
                held.is_ended = true;
                return self.ask(scene, Ask::Change(end));
            }
            self.claim_count += 1;
            let mut names = vec![pick(scene.random, &self.names)];
            if scene.happens(200_000) {
                names.push(pick(scene.random, &self.names));
                names.sort();
                names.dedup();
            }
            let mode = match scene.random.between(0, 9) {
                0 => Mode::Shared,
                1 => Mode::Permit { of: 2 },
                _ => Mode::Exclusive,
            };
            held.claim = Some(Claim {
                lease: held.id,
                id: ClaimId(self.claim_count),
                names,
                mode,
                waits: !scene.happens(100_000),
                value: None,
            });
            return;
        };
        let Some(token) = held.token else {
            return self.ask(scene, Ask::Change(Change::Claim(claim)));
        };
        if held.use_count == 0 {
            self.work_count = self.work_count.saturating_sub(1);
            let release = Change::Release(claim.lease, claim.id);
            return self.ask(scene, Ask::Change(release));
        }
        held.use_count -= 1;
        if claim.mode != Mode::Exclusive {
            return;
        }
        for name in &claim.names {
            let is_sure = true;
            self.books.borrow_mut().write(name, token, is_sure);
            if scene.happens(50_000) {
                // The write is on its way for long: the lock may be lost before it arrives.
                let number = scene.random.between(0, 1 << 30);
                self.late.insert(number, (name.clone(), token));
                let delay = scene.random.next_u64() % 8_000_000;
                scene.wake_after(delay, LATE + number);
            }
        }
        if scene.happens(100_000) {
            self.commit(scene, &claim, token);
        }
    }

    /// A transaction that requires the lock. The participant that has the database learns the branch's outcome.
    fn commit(&mut self, scene: &mut Scene<'_>, claim: &Claim, token: FencingToken) {
        let known = scene.databases.lineage(self.resource);
        let (Some(lineage), Some(session)) = (self.lineage.filter(|_| known.is_some()), self.link.ready())
        else {
            return;
        };
        let mut random = [0; 10];
        random.copy_from_slice(&scene.random.bytes16()[..10]);
        let gtid = Gtid::new(scene.wall, random);
        let deadline = scene.wall.plus(3_000);
        let (call, execution) = (CallId(1), ExecutionId(scene.random.next_u64()));
        let branch = BranchId {
            gtid,
            call,
            execution,
        };
        scene.databases.prepare(self.resource, branch, lineage, deadline);
        let named = NamedBranch {
            call,
            execution,
            resource: self.resource,
            proof: proof_of(execution),
        };
        let guards = claim.names.iter().map(|name| Guard {
            name: name.clone(),
            token,
        });
        let decide = Decide {
            lineage,
            gtid,
            deadline,
            proposal: Proposal::Commit {
                branches: vec![named],
                read_only_count: 0,
            },
            guards: guards.collect(),
        };
        let request = self.link.number(scene.now);
        let command = decide.encode();
        scene.ask(session, Request::Decide { request, command });
        self.books.borrow_mut().count("a commit required a lock");
    }

    fn on_answer(&mut self, scene: &mut Scene<'_>, asked_at: Micros, ask: &Ask, answer: Answer) {
        let Some(held) = &mut self.held else { return };
        match (ask, answer) {
            (_, Answer::LeaseOver) => {
                let now = Timestamp(scene.now);
                let had_time = held.clock.is_some_and(|clock| now < clock.ends_at());
                let mut books = self.books.borrow_mut();
                if had_time && !held.is_ended && books.is_timely {
                    let text = format!("lease {} is over, and its holder's time is not", held.id);
                    books.violation.get_or_insert(text);
                }
                books.count("a lease over");
                drop(books);
                self.held = None;
            }
            (Ask::Change(Change::Grant(grant)), Answer::Done) if grant.lease == held.id => {
                let clock = LeaseClock::new(held.ttl, Timestamp(held.asked_at));
                held.clock.get_or_insert(clock);
            }
            (Ask::KeepAlive(id), Answer::Kept { .. }) if *id == held.id => {
                if let Some(clock) = &mut held.clock {
                    clock.confirm(Timestamp(asked_at));
                }
            }
            (Ask::Change(Change::Claim(claim)), answer) if held.claim.as_ref() == Some(claim) => match answer
            {
                Answer::Held(token) => {
                    held.token = Some(token);
                    held.use_count = scene.random.between(1, 12);
                    self.books.borrow_mut().count("a lock granted");
                }
                _ => held.claim = None,
            },
            (Ask::Change(Change::Release(_, id)), Answer::Done)
                if held.claim.as_ref().is_some_and(|claim| claim.id == *id) =>
            {
                (held.claim, held.token) = (None, None);
            }
            (Ask::Change(Change::End(id)), Answer::Done) if *id == held.id => self.held = None,
            _ => {}
        }
    }
}

impl Actor for Locker {
    fn on_start(&mut self, scene: &mut Scene<'_>) {
        self.held = None;
        self.asked.clear();
        self.late.clear();
        self.link.start(scene);
        scene.wake_after(LOOK_US, LOOK);
    }

    fn on_response(&mut self, scene: &mut Scene<'_>, session: SessionId, response: Response) {
        match self.link.on_response(scene, session, response) {
            Heard::Attached(lineage) => {
                self.lineage = Some(lineage);
                self.asked.clear();
            }
            Heard::Response(Response::Locks { request, answer }) => {
                if let Some((asked_at, ask)) = self.asked.remove(&request) {
                    self.on_answer(scene, asked_at, &ask, answer);
                }
            }
            Heard::Response(Response::Refused { request, .. }) => {
                self.asked.remove(&request);
            }
            Heard::Response(_) | Heard::Nothing => {}
        }
    }

    fn on_session_lost(&mut self, scene: &mut Scene<'_>, session: SessionId) {
        self.link.on_lost(scene, session);
    }

    fn on_wake(&mut self, scene: &mut Scene<'_>, token: u64) {
        match token {
            token if token >= Link::TOKEN_FLOOR => self.link.on_wake(scene, token),
            LOOK => {
                self.look(scene);
                scene.wake_after(LOOK_US, LOOK);
            }
            late => {
                if let Some((name, token)) = self.late.remove(&(late - LATE)) {
                    let is_sure = false;
                    self.books.borrow_mut().write(&name, token, is_sure);
                }
            }
        }
    }

    fn on_rest(&mut self) {
        self.work_count = self.work_count.min(1);
    }

    fn on_called_upon(&mut self, _: &mut Scene<'_>) {
        self.work_count += 1;
    }

    fn unfinished(&self) -> Option<&'static str> {
        (self.work_count > 0 || self.held.is_some()).then_some("locks")
    }
}
