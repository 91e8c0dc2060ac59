//! The bank workload: transfers between accounts in several databases, through the real participant library
//! and the real redb resource manager.
//!
//! The checker inspects the tables. Every leg of a transfer writes a row to its database's journal, so the
//! checker can compare what a transaction did with what it was asked to do (T4, T5), count its effects (T2)
//! and verify that money is conserved.

use super::{Workload, messages, steps};
use crate::actors::ActorId;
use crate::actors::operator::OperatorActor;
use crate::actors::service::{
    ACCOUNT_COUNT, ACCOUNTS, BALANCE, BankHistory, JOURNAL, Leg, LegKind, MAX_HEALTHY_DISK_US, ServiceFault,
    ServiceSetup, SharedBankHistory, SharedMessageHistory, SharedStepHistory, SimService, StoreProfile,
    journal_row,
};
use crate::checkers::{CheckKind, Violation, require};
use crate::faults::{self, Fault};
use crate::log_disk::CrashPoint;
use crate::rng::random_u32;
use crate::schedule::Micros;
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use synod::resource::ResourceError;
use synod::stores::redb::{MAX_SCAN_ROWS, Snapshot};
use synod_coordinator_core::random::Random;
use synod_coordinator_core::state_machine::outcomes::RecordedOutcome;
use synod_proto::ids::{BranchId, Gtid, ResourceId};
use synod_proto::session::Decision;

/// The coverage points that any thousand seeds must reach.
pub(super) const REQUIRED: &[&str] = &[
    "branch rolled back manually",
    "branch unknown to its database",
    "call on a shared branch after prepare",
    "duplicate execution",
    "call retried",
    "call rejected on arrival",
    "call rejected by its shared branch",
    "call discarded",
    "savepoint rolled back",
    "call not awaited",
    "crash while opening a database",
    "delivery awaited",
    "service disk failed",
    "service disk full",
    "slow disk operation",
    "further call on a shared branch",
    "notice: heuristic hazard",
    "prepare failed",
    "restart with prepared branches",
    "database reopened without a restart",
    "prepared branch reported as unknown",
    "transaction after healing",
    "aborted by the log",
    "shared branch asked to prepare",
    "shared branch rolled back",
    "shared branch vote: abort",
    "shared branch vote: commit",
    "shared branch vote: read-only",
    "outcome already applied",
    "phase 2 attempt failed",
    "committed",
    "forgotten",
    "abandoned: caller disconnected",
    "commit request not accepted",
    "ignored: duplicate branch",
    "ignored: unknown branch",
    "ignored: late or duplicate response",
    "ignored: listing failed",
    "listing left to another process",
    "ignored: phase 2 in flight",
    "ignored: phase 2 retry scheduled",
    "ignored: undecided",
    "ignored: end of an in-doubt branch",
    "in doubt",
    "notice: session rejected",
    "notice: stream lost",
    "notice: phase 2 failed",
    "power lost during a write",
    "commit rejected locally",
    "vote: commit",
    "vote: read-only",
    "work cancelled by a decision",
    "work interrupted while holding a guard",
    "failed nested call ignored",
    "branch continued",
    "branch discarded",
    "idle branch expired",
    "lock wait not reported",
    "lock wait reported late",
    "false lock wait reported",
    "deadlock between transactions resolved",
    "victim ignores its error",
    "guard dropped",
    "guard alive at close",
    "trivial transaction",
    "commit visible after a wait",
    "commit not visible in time",
];

pub(super) fn draw_size(seed: u64) -> u32 {
    random_u32(&mut stream(seed, 0), 2, 4)
}

#[derive(Debug)]
pub struct BankWorkload {
    pub(super) seed: u64,
    pub(super) service_count: u32,
    history: SharedBankHistory,
    script: Option<BankScript>,
    /// History of the services' messages, if they send any.
    pub(super) messages: Option<SharedMessageHistory>,
    /// The provider and the history of the services' steps, if they run any.
    pub(super) steps: Option<(ActorId, SharedStepHistory)>,
}

/// Fixed parameters of a bank in a scripted run.
#[derive(Clone, Copy, Debug)]
struct BankScript {
    transactions: (u64, Micros),
    stop: Option<(u32, CrashPoint)>,
}

/// Approximate number of disk operations needed to open a database.
const OPENING_OPERATION_COUNT: u64 = 8;

/// Maximum latency of a disk operation in a scripted bank.
const MAX_SCRIPTED_DISK_US: Micros = 300;

impl BankWorkload {
    /// Creates a bank with this many services. Everything else derives from the seed.
    pub fn new(seed: u64, service_count: u32) -> Self {
        Self {
            seed,
            service_count,
            history: SharedBankHistory::default(),
            script: None,
            messages: None,
            steps: None,
        }
    }

    /// Like [`new`](Self::new), but `transactions` fixes each service's number of transactions and the
    /// maximum delay before each. `stop` names the service (counted from 0) whose machine loses power, and
    /// the crash point.
    pub fn scripted(
        seed: u64,
        service_count: u32,
        transactions: (u64, Micros),
        stop: Option<(u32, CrashPoint)>,
    ) -> Self {
        Self {
            script: Some(BankScript { transactions, stop }),
            ..Self::new(seed, service_count)
        }
    }

    /// Returns the history that the services share with the checkers.
    pub fn history(&self) -> SharedBankHistory {
        self.history.clone()
    }
}

/// Returns an independent random stream per concern.
fn stream(seed: u64, concern: u64) -> Random {
    Random::new(seed ^ 0x6261_6e6b ^ (concern << 40))
}

/// Returns the id of the `number`-th database.
pub(super) fn resource(number: u32) -> ResourceId {
    ResourceId((0xba4c_0000_u128 + u128::from(number)).to_be_bytes())
}

impl Workload for BankWorkload {
    fn actor_count(&self) -> u32 {
        // Plus one service without a database, and the operator.
        self.service_count + 2
    }

    fn machine_count(&self) -> u32 {
        self.service_count + 1
    }

    fn database_count(&self) -> u32 {
        self.service_count
    }

    fn caller_count(&self) -> u32 {
        // The service without a database makes calls too.
        self.service_count + 1
    }

    fn populate(&mut self, world: &mut World) {
        let mut random = stream(self.seed, 1);
        let replicas = world.replicas();
        let first = world.actor_count();
        let banks: Vec<(ActorId, ResourceId)> = (0..self.service_count)
            .map(|number| (ActorId(first + number), resource(number)))
            .collect();
        // One bank in four uses databases that temporarily hide prepared branches.
        let hides_branches = random.between(0, 3) == 0;
        let hide_ppm = if hides_branches { 150_000 } else { 0 };
        for number in 0..=self.service_count {
            let profile = StoreProfile {
                quick_repair: random.between(0, 1) == 0,
                hide_ppm,
                max_disk_us: random.between(50, MAX_HEALTHY_DISK_US),
            };
            let store = (number < self.service_count).then(|| (resource(number), profile));
            let count = match random.between(0, 2) {
                0 => 0,
                _ => random.between(4, 16),
            };
            let mut setup = ServiceSetup {
                replicas: replicas.clone(),
                store,
                transactions: (count, random.between(20_000, 3_000_000)),
                banks: banks.clone(),
                seed: random.next_u64(),
                history: self.history.clone(),
                crash_point: None,
                messages: self
                    .messages
                    .as_ref()
                    .map(|history| messages::setup_of(self.seed, number, &banks, history)),
                steps: None,
            };
            if let Some((provider, history)) = &self.steps {
                steps::enable(&mut setup, *provider, history);
            }
            if let Some(script) = self.script {
                script.apply(number, &mut setup);
            }
            world.add_actor(SimService::new(setup));
        }
        world.add_actor(OperatorActor::new(replicas));
    }

    fn check_final(&self, world: &World) -> CheckKind {
        check_money(&self.history.borrow(), world)
    }

    fn counts(&self) -> (&'static str, BTreeMap<&'static str, u64>) {
        ("bank", self.history.borrow().counts.clone())
    }

    fn faults(&self, first: u32, length: Micros) -> faults::FaultSchedule {
        let mut random = stream(self.seed, 2);
        let enabled: Vec<bool> = (0..7).map(|_| random.between(0, 2) > 0).collect();
        let has_manual_rollbacks = random.between(0, 3) == 0;
        // Faults are rarer in a long run, because every service start reads the whole database.
        let max_gap_us = if length > 60_000_000 {
            30_000_000
        } else {
            4_000_000
        };
        let mut plan = Vec::new();
        let mut at = 0;
        loop {
            at += random.between(50_000, max_gap_us);
            if at >= length {
                return plan;
            }
            let service = ActorId(first + random_u32(&mut random, 0, self.service_count));
            let kind = crate::rng::random_index(&mut random, 7);
            if !enabled[kind] {
                continue;
            }
            let fault = match kind {
                0 => Fault::CrashActor(service),
                1 => {
                    let operation = random.between(1, 25);
                    if operation <= OPENING_OPERATION_COUNT {
                        // Restart the process, so that power fails again while it opens its database.
                        plan.push((at, Fault::CrashActor(service)));
                    }
                    Fault::Service(service, ServiceFault::CrashAtOperation(operation))
                }
                2 => Fault::Service(service, ServiceFault::FailAtOperation(random.between(1, 25))),
                3 => Fault::Service(service, ServiceFault::Full),
                4 => Fault::Service(service, ServiceFault::Slow(random.between(50, 400_000))),
                5 if has_manual_rollbacks => {
                    Fault::Service(service, ServiceFault::ManualRollback(random.next_u64()))
                }
                5 => Fault::CrashActor(service),
                _ => Fault::Service(service, ServiceFault::WallClock(draw_offset(&mut random))),
            };
            plan.push((at, fault));
        }
    }
}

impl BankScript {
    fn apply(&self, number: u32, setup: &mut ServiceSetup) {
        setup.transactions = self.transactions;
        if let Some((_, profile)) = &mut setup.store {
            *profile = StoreProfile {
                quick_repair: number.is_multiple_of(2),
                hide_ppm: 0,
                max_disk_us: MAX_SCRIPTED_DISK_US,
            };
        }
        setup.crash_point = self.stop.filter(|(own, _)| *own == number).map(|(_, stop)| stop);
    }
}

const HOUR_MS: u64 = 3_600_000;

fn draw_offset(random: &mut Random) -> i64 {
    let small_ms = i64::try_from(random.between(0, 6_000)).expect("small") - 3_000;
    // If the clock is far ahead, only an operator can end the service's transactions before that time (T14).
    match random.between(0, 9) {
        0 => small_ms * 20,
        3 => i64::try_from(random.between(HOUR_MS, 48 * HOUR_MS)).expect("small"),
        4 => 20 * 365 * 24 * i64::try_from(HOUR_MS).expect("small"),
        1 => -i64::try_from(random.between(HOUR_MS, 48 * HOUR_MS)).expect("small"),
        2 => -20 * 365 * 24 * i64::try_from(HOUR_MS).expect("small"),
        _ => small_ms,
    }
}

/// Compares the final contents of the tables with the requested transfers and with the log.
fn check_money(history: &BankHistory, world: &World) -> CheckKind {
    let failed = &history.probe_failure;
    require(failed.is_none(), || {
        format!("a transaction of a healed service failed: {failed:?}")
    })?;
    let again = history.begun_again;
    require(again.is_none(), || {
        format!("T2: work started twice on branch {again:?}")
    })?;
    let early = history.delivered_early;
    require(early.is_none(), || {
        format!("T16: branch {early:?} was reported as delivered or visible before it committed")
    })?;
    let mut done: BTreeMap<Gtid, Vec<Leg>> = BTreeMap::new();
    let mut executions: BTreeMap<(Gtid, u64), u64> = BTreeMap::new();
    let mut numbers: BTreeSet<(Gtid, u32)> = BTreeSet::new();
    for (resource, redb) in &history.stores {
        let readable = |error: ResourceError| Violation(format!("cannot read {resource}: {error}"));
        let snapshot = redb.snapshot().map_err(readable)?;
        let rows = journal(&snapshot).map_err(readable)?;
        check_balances(*resource, &snapshot, &rows)?;
        for (branch, leg) in rows {
            // T2: a branch id runs once, and only one execution of a call commits.
            let key = (branch.gtid, branch.call.0);
            let first = *executions.entry(key).or_insert(branch.execution.0);
            let is_once = first == branch.execution.0 && numbers.insert((branch.gtid, leg.number));
            require(is_once, || {
                format!("call {} of {} committed twice", branch.call.0, branch.gtid)
            })?;
            done.entry(branch.gtid).or_default().push(leg);
        }
        let open = snapshot.in_doubt().map_err(readable)?;
        require(open.is_empty(), || {
            format!("{resource} still has prepared branches: {open:?}")
        })?;
    }
    let records = world.checkers.outcomes.records();
    // Manually rolling back a prepared branch removes its legs from the transaction, and nothing else.
    let by_hand: BTreeSet<(Gtid, u32)> = world
        .databases
        .manual_rollbacks()
        .filter_map(|branch| Some((branch.gtid, history.legs.get(&branch)?)))
        .flat_map(|(gtid, legs)| legs.iter().map(move |number| (gtid, *number)))
        .collect();
    for (gtid, legs) in &mut done {
        legs.sort_by_key(|leg| leg.number);
        let is_committed = matches!(
            records.get(gtid).map(|record| &record.verdict),
            Some(RecordedOutcome::Committed { .. })
        );
        require(is_committed, || {
            format!("{gtid} wrote {legs:?}, but is not committed in the log")
        })?;
    }
    for (gtid, requested) in &history.expected_legs {
        let is_committed = matches!(
            records.get(gtid).map(|record| &record.verdict),
            Some(RecordedOutcome::Committed { .. })
        );
        let found = done.get(gtid).map_or(&[][..], Vec::as_slice);
        if is_committed {
            let is_expected = |leg: &&Leg| found.contains(leg) || !by_hand.contains(&(*gtid, leg.number));
            let expected: Vec<Leg> = requested.iter().filter(is_expected).copied().collect();
            require(found == expected, || {
                format!(
                    "{gtid} requested {requested:?}, of which {expected:?} were expected, but performed {found:?}"
                )
            })?;
            let sum: i64 = found.iter().filter_map(Leg::delta).sum();
            require(sum == 0 || expected != *requested, || {
                format!("{gtid} changed the total by {sum} with {found:?}")
            })?;
        }
        require(!is_committed || !history.undone.contains(gtid), || {
            format!("{gtid} is committed, but its initiator was notified that nothing was done")
        })?;
        if let Some(reported) = history.outcomes.get(gtid) {
            let is_valid = match reported {
                Decision::Committed => is_committed,
                Decision::Aborted(_) => !is_committed,
                // The watermark has passed the transaction; the clock checker verifies that this was allowed.
                Decision::Expired => true,
                Decision::Mismatch | Decision::Done => false,
            };
            require(is_valid, || {
                format!("{gtid}: its initiator received the wrong outcome {reported:?}")
            })?;
        }
    }
    let unrequested = done.keys().find(|gtid| !history.expected_legs.contains_key(gtid));
    require(unrequested.is_none(), || {
        format!("{unrequested:?} committed without a commit request")
    })
}

fn journal(snapshot: &Snapshot) -> Result<Vec<(BranchId, Leg)>, ResourceError> {
    let mut rows = Vec::new();
    let mut after = None;
    loop {
        let page = snapshot.scan_page(JOURNAL, [], after.as_deref(), MAX_SCAN_ROWS)?;
        let Some((last, _)) = page.last() else {
            return Ok(rows);
        };
        after = Some(last.to_vec());
        rows.extend(page.iter().filter_map(|(key, value)| journal_row(key, value)));
    }
}

/// Checks that each balance matches the journal, so that nothing was applied twice or partially.
fn check_balances(resource: ResourceId, snapshot: &Snapshot, rows: &[(BranchId, Leg)]) -> CheckKind {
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
        let is_valid = found.is_some_and(|found| i64::try_from(found) == Ok(expected));
        require(is_valid, || {
            format!("account {account} of {resource} holds {found:?}; its journal implies {expected}")
        })?;
    }
    Ok(())
}
