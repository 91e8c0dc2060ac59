//! Transfers between accounts in several databases, over the library's real participant and the real redb store.
//!
//! The checker looks at the tables. Every leg of a transfer leaves a row in the journal of its database. So the checker
//! can compare what a transaction did with what it was asked to do (T4, T5), and count its effects (T2) and the money.

use super::{Workload, messages};
use crate::actors::ActorId;
use crate::actors::operator::Operator;
use crate::actors::service::{
    ACCOUNT_COUNT, ACCOUNTS, BALANCE, Books, HEALTHY_DISK_US_MAX, JOURNAL, Leg, LegKind, Service,
    ServiceFault, Setup, SharedBooks, SharedMessageBooks, StoreHabits, journal_row,
};
use crate::chance::small;
use crate::checkers::{Check, Violation, require};
use crate::faults::{self, Fault};
use crate::log_disk::CrashPoint;
use crate::schedule::Micros;
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use synod::resource::ResourceError;
use synod::stores::redb::{SCAN_ROWS_MAX, Snapshot};
use synod_coordinator_core::machine::outcomes::Verdict;
use synod_coordinator_core::random::Random;
use synod_proto::ids::{BranchId, Gtid, ResourceId};
use synod_proto::session::Decision;

/// The points that any thousand seeds must reach.
pub(super) const REQUIRED: &[&str] = &[
    "a branch rolled back by hand",
    "a branch unknown to its store",
    "a call after its open branch was asked for its vote",
    "a call executed again",
    "a call made again",
    "a call refused at its arrival",
    "a call refused by its open branch",
    "a call taken out by name",
    "a call that its user did not wait for",
    "a crash during the opening of a store",
    "a delivery awaited",
    "a disk of a service failed",
    "a disk of a service was full",
    "a disk slower than any healthy one",
    "a further call in an open branch",
    "a hazard noticed",
    "a prepare that failed",
    "a start with prepared branches",
    "a store opened again by its process",
    "a store that does not show a branch it holds",
    "a transaction after healing",
    "aborted by the log",
    "an open branch asked for its vote",
    "an open branch rolled back",
    "an open branch votes: abort",
    "an open branch votes: commit",
    "an open branch votes: read-only",
    "an outcome applied before",
    "an outcome that could not be applied at first",
    "committed",
    "forgotten",
    "given up: the caller has gone",
    "handed over and undone",
    "ignored: a branch that is known",
    "ignored: a branch that is not known",
    "ignored: a late or repeated answer",
    "ignored: a list that failed",
    "ignored: an outcome that is being applied",
    "ignored: an outcome that waits for its next attempt",
    "ignored: no outcome yet",
    "ignored: the end of a branch in doubt",
    "in doubt",
    "noticed: a session was refused",
    "noticed: a stream was lost",
    "noticed: an outcome could not be applied",
    "power lost in the middle of a write",
    "refused to commit",
    "vote: commit",
    "vote: read-only",
    "work cancelled by a decision",
    "work given up because of a call below it",
];

pub(super) fn draw_size(seed: u64) -> u32 {
    small(&mut stream(seed, 0), 2, 4)
}

#[derive(Debug)]
pub struct Bank {
    pub(super) seed: u64,
    pub(super) service_count: u32,
    books: SharedBooks,
    script: Option<Script>,
    /// What checkers know of its services' messages, if there are any.
    pub(super) messages: Option<SharedMessageBooks>,
}

/// What is not left to chance in a bank that is part of a script.
#[derive(Clone, Copy, Debug)]
struct Script {
    transactions: (u64, Micros),
    stop: Option<(u32, CrashPoint)>,
}

/// About how many operations of the disk the opening of a store takes.
const OPENING_OPERATION_COUNT: u64 = 8;

/// The longest time that an operation of a scripted bank's disks takes.
const SCRIPTED_DISK_US_MAX: Micros = 300;

impl Bank {
    /// A bank of so many services. The seed draws the rest.
    pub fn new(seed: u64, service_count: u32) -> Self {
        Self {
            seed,
            service_count,
            books: SharedBooks::default(),
            script: None,
            messages: None,
        }
    }

    /// As [`new`](Self::new), but each service begins so many transactions, with at most this pause before each.
    /// `stop`: the service whose machine loses power, counted from 0, and at which point.
    pub fn scripted(
        seed: u64,
        service_count: u32,
        transactions: (u64, Micros),
        stop: Option<(u32, CrashPoint)>,
    ) -> Self {
        Self {
            script: Some(Script { transactions, stop }),
            ..Self::new(seed, service_count)
        }
    }

    /// The books that the services share with the checkers.
    pub fn books(&self) -> SharedBooks {
        self.books.clone()
    }
}

/// Each concern has a stream of its own.
fn stream(seed: u64, concern: u64) -> Random {
    Random::new(seed ^ 0x6261_6e6b ^ (concern << 40))
}

/// The id of the `number`-th database.
pub(super) fn resource(number: u32) -> ResourceId {
    ResourceId((0xba4c_0000_u128 + u128::from(number)).to_be_bytes())
}

impl Workload for Bank {
    fn actor_count(&self) -> u32 {
        // One service without a database, and the operator.
        self.service_count + 2
    }

    fn machine_count(&self) -> u32 {
        self.service_count + 1
    }

    fn database_count(&self) -> u32 {
        self.service_count
    }

    fn caller_count(&self) -> u32 {
        // The one without a database calls as well.
        self.service_count + 1
    }

    fn populate(&mut self, world: &mut World) {
        let mut random = stream(self.seed, 1);
        let replicas = world.replicas();
        let first = world.actor_count();
        let banks: Vec<(ActorId, ResourceId)> = (0..self.service_count)
            .map(|number| (ActorId(first + number), resource(number)))
            .collect();
        // Every fourth bank runs on a store that hides branches.
        let is_veiled = random.between(0, 3) == 0;
        let veil_ppm = if is_veiled { 150_000 } else { 0 };
        for number in 0..=self.service_count {
            let habits = StoreHabits {
                quick_repair: random.between(0, 1) == 0,
                veil_ppm,
                disk_us_max: random.between(50, HEALTHY_DISK_US_MAX),
            };
            let store = (number < self.service_count).then(|| (resource(number), habits));
            let count = match random.between(0, 2) {
                0 => 0,
                _ => random.between(4, 16),
            };
            let mut setup = Setup {
                replicas: replicas.clone(),
                store,
                transactions: (count, random.between(20_000, 3_000_000)),
                banks: banks.clone(),
                seed: random.next_u64(),
                books: self.books.clone(),
                stop: None,
                messages: self
                    .messages
                    .as_ref()
                    .filter(|_| number < self.service_count)
                    .map(|books| messages::setup_of(self.seed, number, &banks, books)),
            };
            if let Some(script) = self.script {
                script.apply(number, &mut setup);
            }
            world.add_actor(Service::new(setup));
        }
        world.add_actor(Operator::new(replicas));
    }

    fn check_final(&self, world: &World) -> Check {
        check_money(&self.books.borrow(), world)
    }

    fn counts(&self) -> (&'static str, BTreeMap<&'static str, u64>) {
        ("bank", self.books.borrow().counts.clone())
    }

    fn faults(&self, first: u32, length: Micros) -> faults::Plan {
        let mut random = stream(self.seed, 2);
        let enabled: Vec<bool> = (0..7).map(|_| random.between(0, 2) > 0).collect();
        let uses_hand = random.between(0, 3) == 0;
        // In a long run the faults are rarer: each start of a service reads its whole store.
        let gap_us_max = if length > 60_000_000 {
            30_000_000
        } else {
            4_000_000
        };
        let mut plan = Vec::new();
        let mut at = 0;
        loop {
            at += random.between(50_000, gap_us_max);
            if at >= length {
                return plan;
            }
            let service = ActorId(first + small(&mut random, 0, self.service_count));
            let kind = crate::chance::place(&mut random, 7);
            if !enabled[kind] {
                continue;
            }
            let fault = match kind {
                0 => Fault::CrashActor(service),
                1 => {
                    let operation = random.between(1, 25);
                    if operation <= OPENING_OPERATION_COUNT {
                        // The process is about to start: the power goes again while it opens its store.
                        plan.push((at, Fault::CrashActor(service)));
                    }
                    Fault::Service(service, ServiceFault::CrashAtOperation(operation))
                }
                2 => Fault::Service(service, ServiceFault::FailAtOperation(random.between(1, 25))),
                3 => Fault::Service(service, ServiceFault::Full),
                4 => Fault::Service(service, ServiceFault::Slow(random.between(50, 400_000))),
                5 if uses_hand => Fault::Service(service, ServiceFault::RollBackByHand(random.next_u64())),
                5 => Fault::CrashActor(service),
                _ => Fault::Service(service, ServiceFault::WallClock(draw_offset(&mut random))),
            };
            plan.push((at, fault));
        }
    }
}

impl Script {
    fn apply(&self, number: u32, setup: &mut Setup) {
        setup.transactions = self.transactions;
        if let Some((_, habits)) = &mut setup.store {
            *habits = StoreHabits {
                quick_repair: number.is_multiple_of(2),
                veil_ppm: 0,
                disk_us_max: SCRIPTED_DISK_US_MAX,
            };
        }
        setup.stop = self.stop.filter(|(own, _)| *own == number).map(|(_, stop)| stop);
    }
}

const HOUR_MS: u64 = 3_600_000;

fn draw_offset(random: &mut Random) -> i64 {
    let small_ms = i64::try_from(random.between(0, 6_000)).expect("small") - 3_000;
    // If the clock is far ahead, only an operator ends the service's transactions before that time has come (T14).
    match random.between(0, 9) {
        0 => small_ms * 20,
        3 => i64::try_from(random.between(HOUR_MS, 48 * HOUR_MS)).expect("small"),
        4 => 20 * 365 * 24 * i64::try_from(HOUR_MS).expect("small"),
        1 => -i64::try_from(random.between(HOUR_MS, 48 * HOUR_MS)).expect("small"),
        2 => -20 * 365 * 24 * i64::try_from(HOUR_MS).expect("small"),
        _ => small_ms,
    }
}

/// Compares what the tables hold in the end with what was asked for, and with the log.
fn check_money(books: &Books, world: &World) -> Check {
    let failed = &books.failed_in_peace;
    require(failed.is_none(), || {
        format!("a transaction of a healed service failed: {failed:?}")
    })?;
    let again = books.begun_again;
    require(again.is_none(), || {
        format!("T2: work was begun on branch {again:?} twice")
    })?;
    let early = books.delivered_early;
    require(early.is_none(), || {
        format!("T16: branch {early:?} was called delivered before it had taken effect")
    })?;
    let mut done: BTreeMap<Gtid, Vec<Leg>> = BTreeMap::new();
    let mut executions: BTreeMap<(Gtid, u64), u64> = BTreeMap::new();
    let mut numbers: BTreeSet<(Gtid, u32)> = BTreeSet::new();
    for (resource, redb) in &books.stores {
        let readable = |error: ResourceError| Violation(format!("{resource} cannot be read: {error}"));
        let snapshot = redb.snapshot().map_err(readable)?;
        let rows = journal(&snapshot).map_err(readable)?;
        check_balances(*resource, &snapshot, &rows)?;
        for (branch, leg) in rows {
            // T2: an id runs once, and of a call's executions one takes effect.
            let key = (branch.gtid, branch.call.0);
            let first = *executions.entry(key).or_insert(branch.execution.0);
            let is_once = first == branch.execution.0 && numbers.insert((branch.gtid, leg.number));
            require(is_once, || {
                format!("call {} of {} took effect twice", branch.call.0, branch.gtid)
            })?;
            done.entry(branch.gtid).or_default().push(leg);
        }
        let open = snapshot.in_doubt().map_err(readable)?;
        require(open.is_empty(), || {
            format!("{resource} still holds {open:?} prepared")
        })?;
    }
    let records = world.checkers.outcomes.records();
    // A prepared branch that was rolled back by hand takes its legs out of the transaction, and nothing else.
    let by_hand: BTreeSet<(Gtid, u32)> = world
        .databases
        .by_hand()
        .filter_map(|branch| Some((branch.gtid, books.legs.get(&branch)?)))
        .flat_map(|(gtid, legs)| legs.iter().map(move |number| (gtid, *number)))
        .collect();
    for (gtid, legs) in &mut done {
        legs.sort_by_key(|leg| leg.number);
        let is_committed = matches!(
            records.get(gtid).map(|record| &record.verdict),
            Some(Verdict::Committed { .. })
        );
        require(is_committed, || {
            format!("{gtid} left {legs:?}, and the log does not say committed")
        })?;
    }
    for (gtid, asked) in &books.asked {
        let is_committed = matches!(
            records.get(gtid).map(|record| &record.verdict),
            Some(Verdict::Committed { .. })
        );
        let found = done.get(gtid).map_or(&[][..], Vec::as_slice);
        if is_committed {
            let is_owed = |leg: &&Leg| found.contains(leg) || !by_hand.contains(&(*gtid, leg.number));
            let owed: Vec<Leg> = asked.iter().filter(is_owed).copied().collect();
            require(found == owed, || {
                format!("{gtid} asked for {asked:?}, of which {owed:?} were to be done, and did {found:?}")
            })?;
            let sum: i64 = found.iter().filter_map(Leg::delta).sum();
            require(sum == 0 || owed != *asked, || {
                format!("{gtid} made {sum} of money with {found:?}")
            })?;
        }
        require(!is_committed || !books.undone.contains(gtid), || {
            format!("{gtid} is committed, and its initiator was told that nothing was done")
        })?;
        if let Some(told) = books.told.get(gtid) {
            let is_so = match told {
                Decision::Committed => is_committed,
                Decision::Aborted(_) => !is_committed,
                // The watermark has passed it; whether it may is for the checker of the log's time.
                Decision::Expired => true,
                Decision::Mismatch | Decision::Done => false,
            };
            require(is_so, || format!("{gtid}: its initiator was told {told:?}"))?;
        }
    }
    let unasked = done.keys().find(|gtid| !books.asked.contains_key(gtid));
    require(unasked.is_none(), || {
        format!("{unasked:?} took effect, and nobody asked for its commit")
    })
}

fn journal(snapshot: &Snapshot) -> Result<Vec<(BranchId, Leg)>, ResourceError> {
    let mut rows = Vec::new();
    let mut after = None;
    loop {
        let page = snapshot.scan_page(JOURNAL, [], after.as_deref(), SCAN_ROWS_MAX)?;
        let Some((last, _)) = page.last() else {
            return Ok(rows);
        };
        after = Some(last.to_vec());
        rows.extend(page.iter().filter_map(|(key, value)| journal_row(key, value)));
    }
}

/// Each balance is what the journal says: nothing was applied twice, and nothing by half.
fn check_balances(resource: ResourceId, snapshot: &Snapshot, rows: &[(BranchId, Leg)]) -> Check {
    let mut balances: BTreeMap<u32, i64> = (0..ACCOUNT_COUNT)
        .map(|account| (account, i64::try_from(BALANCE).expect("small")))
        .collect();
    for (_, leg) in rows {
        if let LegKind::Move { account, delta } = leg.kind {
            *balances.entry(account).or_default() += delta;
        }
    }
    for (account, expected) in balances {
        let found = snapshot
            .get(ACCOUNTS, account.to_be_bytes())
            .map_err(|error| Violation(error.to_string()))?
            .and_then(|value| value[..].try_into().ok())
            .map(u64::from_be_bytes);
        let is_so = found.is_some_and(|found| i64::try_from(found) == Ok(expected));
        require(is_so, || {
            format!("account {account} of {resource} holds {found:?}; its journal says {expected}")
        })?;
    }
    Ok(())
}
