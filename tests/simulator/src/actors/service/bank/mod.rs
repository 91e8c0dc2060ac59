//! The application code of the bank workload: accounts in several databases, and transfers between them
//! through calls that can be nested, retried, read-only, failing, abandoned or explicitly discarded from
//! their transaction.

use super::branch::SimBranchGuard;
use super::process::SimServiceProcess;
use super::process_state::{CallResponse, ProcessState};
use super::scope::{CallAttempt, CallRetryPolicy, SimScope};
use super::steps::run_some_steps;
use super::{ServiceDisks, ServiceMessage, SimService, tasks};
use crate::actors::ActorId;
use crate::rng::{pick, random_index};
use futures::future::{Either, join_all, select};
use futures::lock::Mutex;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use synod::resource::{BranchState, ResourceManager};
use synod::stores::redb::{RedbDatabase, RedbTransaction};
use synod_coordinator_core::random::Random;
use synod_participant_core::call_context::CallContext;
use synod_participant_core::scope::{BranchMode, SavepointWork};
use synod_participant_core::session::{CallerReply, CallerRequest, RequestError};
use synod_participant_core::transaction::CommitSubmission;
use synod_proto::command::Proposal;
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, ResourceId};
use synod_proto::session::{AbortCause, AbortKind, Decision, Rejection};

/// Number of accounts per database; small, so that transfers conflict.
pub(crate) const ACCOUNT_COUNT: u32 = 6;
/// Initial balance of each account.
pub(crate) const BALANCE: u64 = 1_000;

pub(crate) const ACCOUNTS: &str = "accounts";
/// Table with one row per committed leg.
pub(crate) const JOURNAL: &str = "journal";

/// The operation that a branch performs on its database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LegKind {
    /// Changes an account's balance while holding its lock.
    Move { account: u32, delta: i64 },
    /// Records a deposit without touching an account, so no lock keeps two executions from both being
    /// prepared.
    Deposit { amount: i64 },
    /// Reads a balance without locking.
    Read { account: u32 },
    /// Locks an account without modifying it.
    Lock { account: u32 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leg {
    /// Index of the leg within its transaction.
    pub number: u32,
    pub kind: LegKind,
}

impl Leg {
    /// Returns the amount that the leg adds to its database, or `None` if it writes no row.
    pub fn delta(&self) -> Option<i64> {
        match self.kind {
            LegKind::Move { delta, .. } => Some(delta),
            LegKind::Deposit { amount } => Some(amount),
            LegKind::Read { .. } | LegKind::Lock { .. } => None,
        }
    }

    /// Replaces the amount if this leg changes a balance.
    fn set_amount(&mut self, amount: i64) {
        if let LegKind::Move { delta, .. } = &mut self.kind {
            *delta = amount;
        }
    }
}

/// How the application handles the guard of its local transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardUse {
    /// Does all work under one guard, and ends it.
    End,
    /// Changes the balance under one guard, and writes the journal under a second one.
    Continue,
    /// First makes a deposit in a branch that it discards.
    DiscardFirst,
    /// Drops the guard, but reports success.
    Drop,
    /// Reports success while another task holds the guard, which ends it after the scope has closed.
    Keep,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallWork {
    /// The operation of the call's own branch.
    pub leg: Leg,
    /// Nested calls: the callee, its work, and whether the call is discarded from the transaction regardless
    /// of its result.
    pub nested_calls: Vec<(ActorId, CallWork, bool)>,
    /// Whether the call returns an error after doing all of its work.
    pub fails: bool,
    /// Whether the call uses the transaction's shared branch in that database, which is prepared at commit.
    pub is_shared: bool,
    pub guard_use: GuardUse,
}

impl CallWork {
    fn legs(&self) -> Vec<Leg> {
        let kept = self
            .nested_calls
            .iter()
            .filter(|(_, _, is_discarded)| !is_discarded);
        let nested_calls = kept.flat_map(|(_, work, _)| work.legs());
        std::iter::once(self.leg).chain(nested_calls).collect()
    }
}

/// One call or local branch of a transaction, as its initiator sees it.
#[derive(Clone, Debug)]
struct TransferPart {
    /// The callee, or `None` for a branch on the initiator's own database.
    to: Option<ActorId>,
    work: CallWork,
    /// Whether the transaction discards this part if it fails, and sometimes if it succeeds. Its legs sum to
    /// zero.
    is_optional: bool,
}

#[derive(Clone, Debug)]
pub struct TransferPlan {
    parts: Vec<TransferPart>,
    is_parallel: bool,
}

/// History of the bank workload, which the checkers use in addition to the tables.
#[derive(Debug, Default)]
pub struct BankHistory {
    /// The disks of the resource managers.
    pub disks: ServiceDisks,
    pub stores: BTreeMap<ResourceId, RedbDatabase>,
    /// The legs that each transaction must have performed if it commits, recorded when it requests the
    /// commit.
    pub expected_legs: BTreeMap<Gtid, Vec<Leg>>,
    /// Transactions for which the library reported that nothing was done.
    pub undone: BTreeSet<Gtid>,
    pub outcomes: BTreeMap<Gtid, Decision>,
    pub executed: BTreeSet<(Gtid, CallId)>,
    /// Branches on which work has started.
    pub begun: BTreeSet<BranchId>,
    /// Indexes of the legs performed on each branch.
    pub legs: BTreeMap<BranchId, BTreeSet<u32>>,
    /// The first branch on which work started twice.
    pub begun_again: Option<BranchId>,
    /// The first branch that had not committed when its transaction was reported as delivered, or as
    /// visible in the branch's database.
    pub delivered_early: Option<BranchId>,
    /// Error of the first transaction that failed although it began after all faults had stopped.
    pub probe_failure: Option<String>,
    /// Coverage counters.
    pub counts: BTreeMap<&'static str, u64>,
}

/// History shared by the services of one world and the checker.
pub type SharedBankHistory = Rc<RefCell<BankHistory>>;

impl BankHistory {
    /// Records that work starts on a branch; for a shared branch, under the id of this call.
    pub(super) fn note_begun(&mut self, branch: BranchId) {
        if !self.begun.insert(branch) {
            self.begun_again.get_or_insert(branch);
        }
    }

    /// Checks a commit that was reported as applied in the selected databases.
    fn note_applied(&mut self, commit: &CommitSubmission, is_selected: impl Fn(ResourceId) -> bool) {
        for (resource, branch) in branches_of(commit) {
            let store = self.stores.get(&resource).filter(|_| is_selected(resource));
            let state = store.map(|store| tasks::poll_ready(store.status(&branch)));
            if let Some(Ok(BranchState::Working | BranchState::Prepared)) = state {
                self.delivered_early.get_or_insert(branch);
            }
        }
    }

    /// Returns whether two of a commit's branches have performed legs in the same database.
    fn has_overlap(&self, commit: &CommitSubmission) -> bool {
        let mut used = BTreeSet::new();
        branches_of(commit)
            .into_iter()
            .any(|(resource, branch)| self.legs.contains_key(&branch) && !used.insert(resource))
    }

    fn note_leg(&mut self, branch: BranchId, leg: Leg) {
        self.legs.entry(branch).or_default().insert(leg.number);
    }

    pub(super) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }
}

fn branches_of(commit: &CommitSubmission) -> Vec<(ResourceId, BranchId)> {
    let Proposal::Commit { branches, .. } = &commit.decide.proposal else {
        return Vec::new();
    };
    let gtid = commit.decide.gtid;
    let dedicated = branches.iter().map(|named| (named.resource, named.id(gtid)));
    let shared = commit
        .shared
        .iter()
        .map(|named| (named.resource, gtid.branch(named.call, named.execution)));
    dedicated.chain(shared).collect()
}

// ---- tables ----

pub(super) fn open_accounts(redb: &RedbDatabase) {
    tasks::poll_ready(async {
        let mut tx = redb.begin_local().expect("a new database is writable");
        for account in 0..ACCOUNT_COUNT {
            tx.put_u64(ACCOUNTS, account.to_be_bytes(), BALANCE)
                .await
                .expect("a new database is writable");
        }
        tx.commit().await.expect("a new database is writable");
    });
}

/// Returns a journal key. A shared branch writes one row for each leg of its calls.
fn row_key(branch: BranchId, leg: Leg) -> Vec<u8> {
    let BranchId {
        gtid,
        call,
        execution,
    } = branch;
    [
        &gtid.to_bytes()[..],
        &call.0.to_be_bytes(),
        &execution.0.to_be_bytes(),
        &leg.number.to_be_bytes(),
    ]
    .concat()
}

fn row_value(leg: Leg) -> Vec<u8> {
    let account = match leg.kind {
        LegKind::Move { account, .. } | LegKind::Read { account } | LegKind::Lock { account } => account,
        LegKind::Deposit { .. } => u32::MAX,
    };
    let delta = leg.delta().unwrap_or_default();
    [
        &leg.number.to_be_bytes()[..],
        &account.to_be_bytes(),
        &delta.to_be_bytes(),
    ]
    .concat()
}

/// Decodes a journal row into its branch and leg, or returns `None` if it is malformed.
pub fn journal_row(key: &[u8], value: &[u8]) -> Option<(BranchId, Leg)> {
    let (gtid, rest) = key.split_first_chunk::<16>()?;
    let (call, rest) = rest.split_first_chunk::<8>()?;
    let (execution, _) = rest.split_first_chunk::<8>()?;
    let branch = BranchId {
        gtid: Gtid::from_bytes(*gtid).ok()?,
        call: CallId(u64::from_be_bytes(*call)),
        execution: ExecutionId(u64::from_be_bytes(*execution)),
    };
    let (number, rest) = value.split_first_chunk::<4>()?;
    let (account, rest) = rest.split_first_chunk::<4>()?;
    let (delta, _) = rest.split_first_chunk::<8>()?;
    let (account, delta) = (u32::from_be_bytes(*account), i64::from_be_bytes(*delta));
    let kind = match account {
        u32::MAX => LegKind::Deposit { amount: delta },
        account => LegKind::Move { account, delta },
    };
    let number = u32::from_be_bytes(*number);
    Some((branch, Leg { number, kind }))
}

async fn access_account(tx: &mut RedbTransaction, leg: Leg) -> Result<(), String> {
    let text = |error: synod::resource::ResourceError| error.to_string();
    match leg.kind {
        LegKind::Move { account, delta } => {
            let key = account.to_be_bytes();
            let balance = tx
                .get_u64_for_update(ACCOUNTS, key)
                .await
                .map_err(text)?
                .unwrap_or_default();
            let balance = balance.checked_add_signed(delta).ok_or("insufficient funds")?;
            tx.put_u64(ACCOUNTS, key, balance).await
        }
        LegKind::Deposit { .. } => Ok(()),
        LegKind::Read { account } => tx.get_u64(ACCOUNTS, account.to_be_bytes()).await.map(drop),
        LegKind::Lock { account } => tx
            .get_u64_for_update(ACCOUNTS, account.to_be_bytes())
            .await
            .map(drop),
    }
    .map_err(text)
}

async fn write_journal(guard: &mut SimBranchGuard, leg: Leg) -> Result<(), String> {
    if leg.delta().is_none() {
        return Ok(());
    }
    let key = row_key(guard.branch(), leg);
    let written = guard.tx.put(JOURNAL, key, row_value(leg)).await;
    written.map_err(|error| error.to_string())
}

// ---- server side ----

pub(super) fn serve(
    process: &SimServiceProcess,
    from: ActorId,
    number: u64,
    context: &CallContext,
    work: CallWork,
) {
    let state = process.state.clone();
    let cluster_id = state.cluster_id.get().filter(|_| process.is_serving());
    let checked = match cluster_id {
        None => Err("the service is not ready yet".to_string()),
        Some(cluster_id) => {
            let is_decided = state.core.borrow().is_decided(context.gtid);
            context
                .check(cluster_id, state.clock.wall(), is_decided)
                .map_err(|rejected| rejected.to_string())
                .and_then(|()| state.check_available())
        }
    };
    if let Err(text) = checked {
        let response = CallResponse {
            result: Err(text),
            votes: None,
        };
        state.count("call rejected on arrival");
        return state.send(from, ServiceMessage::Response { number, response });
    }
    let is_first = state
        .history
        .borrow_mut()
        .executed
        .insert((context.gtid, context.call));
    if !is_first {
        state.count("duplicate execution");
    }
    let disconnected = state.begin_serving(from, number);
    let scope = SimScope::arrived(&state, context);
    process.state.spawn(async move {
        let response = scope.serve(do_work(&scope, &work), disconnected).await;
        state.end_serving(from, number);
        if let Some(response) = response {
            state.send(from, ServiceMessage::Response { number, response });
        }
    });
}

/// Maximum time that a guard is kept after its scope has closed.
const KEPT_GUARD_US: u64 = 20_000;

/// Performs a call's work, or the initiator's own, on this process's database.
async fn do_work(scope: &Rc<SimScope>, work: &CallWork) -> Result<(), String> {
    let state = &scope.state;
    let mode = match work.is_shared {
        true => BranchMode::Shared(state.core.borrow().instance()),
        false => BranchMode::Dedicated,
    };
    if has_keys(scope.gtid) {
        // The calls of a shared branch need one key.
        let key = match mode {
            BranchMode::Shared(instance) => instance.to_string(),
            BranchMode::Dedicated => work.leg.number.to_string(),
        };
        let _initiator_keeps_its_first = scope.part.borrow_mut().set_key(&key);
    }
    run_some_steps(scope).await?;
    if work.guard_use == GuardUse::DiscardFirst {
        deposit_and_discard(scope, work.leg).await?;
    }
    let mut guard = SimBranchGuard::begin(scope, mode).await?;
    access_account(&mut guard.tx, work.leg).await?;
    if work.guard_use == GuardUse::Continue {
        guard.end();
        state.disk_latency().await;
        guard = SimBranchGuard::begin(scope, mode).await?;
    }
    write_journal(&mut guard, work.leg).await?;
    let branch = guard.branch();
    state.history.borrow_mut().note_leg(branch, work.leg);
    if let Some(messages) = &state.messages {
        messages.publish_in_branch(state, &mut guard.tx, branch).await?;
    }
    // Half of the legs hold their guard during the nested calls; the others leave the branch idle.
    if work.leg.number.is_multiple_of(2) {
        release(scope, guard, work.guard_use);
        call_nested(scope, work).await
    } else {
        call_nested(scope, work).await?;
        release(scope, guard, work.guard_use);
        Ok(())
    }
}

/// Makes a deposit that must not commit, because its branch is discarded, either idle or rolled back.
async fn deposit_and_discard(scope: &Rc<SimScope>, leg: Leg) -> Result<(), String> {
    let mut guard = SimBranchGuard::begin(scope, BranchMode::Dedicated).await?;
    let kind = LegKind::Deposit { amount: 1 };
    write_journal(&mut guard, Leg { kind, ..leg }).await?;
    match scope.state.happens(500_000) {
        true => guard.end(),
        false => drop(guard),
    }
    scope.state.count("branch discarded");
    scope.discard_branch()
}

/// Gives up the guard after successful work. Unless it is ended in time, the transaction must not commit (T4).
fn release(scope: &Rc<SimScope>, guard: SimBranchGuard, guard_use: GuardUse) {
    match guard_use {
        GuardUse::End | GuardUse::Continue | GuardUse::DiscardFirst => guard.end(),
        GuardUse::Drop => scope.state.count("guard dropped"),
        GuardUse::Keep => {
            let kept = scope.clone();
            scope.state.spawn(async move {
                while !kept.part.borrow().is_closed() {
                    kept.state.clock.sleep(KEPT_GUARD_US).await;
                }
                guard.end();
            });
        }
    }
}

/// Runs a call's remaining steps and its nested calls, and returns its result.
async fn call_nested(scope: &Rc<SimScope>, work: &CallWork) -> Result<(), String> {
    run_some_steps(scope).await?;
    for (to, nested_calls, is_discarded) in &work.nested_calls {
        let (call, result) = scope
            .call(*to, nested_calls, draw_retry_policy(&scope.state))
            .await;
        match call {
            Some(call) if *is_discarded => {
                let _is_known = scope.part.borrow_mut().discard(call);
            }
            // Although the error is swallowed, the caller must not commit without that call (T4).
            _ if result.is_err() && swallows_errors(scope.gtid) => {
                scope.state.count("failed nested call ignored");
            }
            _ => result?,
        }
    }
    match work.fails {
        true => Err("injected failure".to_string()),
        false => Ok(()),
    }
}

/// Returns whether this transaction's handlers ignore failed nested calls; true for one gtid in eight.
fn swallows_errors(gtid: Gtid) -> bool {
    gtid.to_bytes()[13].is_multiple_of(8)
}

/// Returns whether this transaction's optional calls are in savepoints that it rolls back; true for one gtid in four.
fn rolls_back_savepoints(gtid: Gtid) -> bool {
    gtid.to_bytes()[10].is_multiple_of(4)
}

/// Returns whether this transaction's branches are independent by keys; false for one gtid in sixteen.
fn has_keys(gtid: Gtid) -> bool {
    !gtid.to_bytes()[11].is_multiple_of(16)
}

fn draw_retry_policy(state: &ProcessState) -> CallRetryPolicy {
    state.random(|random| CallRetryPolicy {
        attempts: crate::rng::random_u32(random, 1, 3),
        timeout_us: random.between(30_000, 900_000),
    })
}

// ---- initiator side ----

pub(super) fn begin(service: &SimService) {
    let Some(process) = &service.process else { return };
    let (count, pause_us) = service.setup.transactions;
    if count == 0 {
        return;
    }
    let (state, setup) = (process.state.clone(), service.setup.clone());
    let (begun, is_quiescing) = (service.begun_count.clone(), service.is_quiescing.clone());
    process.state.spawn(async move {
        loop {
            let pause = state.random(|random| random.between(1_000, pause_us.max(1_000)));
            state.clock.sleep(pause).await;
            if is_quiescing.get() || begun.get() >= count {
                break;
            }
            if state.cluster_id.get().is_none() || (state.store.is_some() && !state.is_attached.get()) {
                continue;
            }
            begun.set(begun.get() + 1);
            state.active_count.set(state.active_count.get() + 1);
            let (one, setup) = (state.clone(), setup.clone());
            state.spawn(async move {
                transact(&one, &setup).await;
                one.active_count.set(one.active_count.get() - 1);
            });
        }
    });
}

/// Begins a transaction that must commit, since all faults have stopped. It locks every account of its own
/// database and calls every other service.
pub(super) fn begin_probe(service: &SimService) {
    let Some(process) = &service.process else { return };
    let (state, setup) = (process.state.clone(), service.setup.clone());
    state.active_count.set(state.active_count.get() + 1);
    process.state.spawn(async move {
        // A duplicated request can still fail its call, because two executions compete for the same lock.
        let mut failure = None;
        for _ in 0..PROBE_ATTEMPTS {
            failure = run_probe(&state, &setup).await.err();
            if failure.is_none() {
                break;
            }
            if failure
                .as_ref()
                .is_some_and(|text| text.contains("no leader has been reachable"))
            {
                state.clock.sleep(RECONNECT_US).await;
            }
        }
        if let Some(text) = failure {
            let first = &mut setup.history.borrow_mut().probe_failure;
            first.get_or_insert(text);
        }
        state.count("transaction after healing");
        state.active_count.set(state.active_count.get() - 1);
    });
}

/// Deadline of a probe transaction; longer than an election and than opening a database.
const PROBE_DEADLINE_MS: u64 = 60_000;

const PROBE_ATTEMPTS: u32 = 3;

/// Time in which a service notices the end of an outage: a connection attempt may first have to time out.
const RECONNECT_US: u64 = 3_000_000;

async fn run_probe(state: &Rc<ProcessState>, setup: &super::ServiceSetup) -> Result<(), String> {
    let cluster_id = loop {
        match state.cluster_id.get() {
            Some(cluster_id) if state.store.is_none() || state.is_attached.get() => break cluster_id,
            _ => state.clock.sleep(20_000).await,
        }
    };
    let gtid = new_gtid(state);
    let deadline = gtid.began_at().plus(PROBE_DEADLINE_MS);
    let scope = SimScope::begun(state, cluster_id, gtid, deadline);
    let worked = probe_work(state, setup, &scope).await;
    if worked.is_err() {
        scope.abort_in_background();
    }
    worked
}

async fn probe_work(
    state: &ProcessState,
    setup: &super::ServiceSetup,
    scope: &Rc<SimScope>,
) -> Result<(), String> {
    let leg = |number, account| Leg {
        number,
        kind: LegKind::Move { account, delta: 0 },
    };
    let own_legs: Vec<Leg> = match &setup.store {
        Some(_) => (0..ACCOUNT_COUNT).map(|account| leg(account, account)).collect(),
        None => Vec::new(),
    };
    for one in &own_legs {
        let mut guard = SimBranchGuard::begin(scope, BranchMode::Dedicated).await?;
        access_account(&mut guard.tx, *one).await?;
        write_journal(&mut guard, *one).await?;
        guard.end();
    }
    let own = setup.store.map(|(resource, _)| resource);
    let others = setup.banks.iter().filter(|(_, resource)| Some(*resource) != own);
    let mut legs = own_legs;
    for (number, (to, _)) in (ACCOUNT_COUNT..).zip(others) {
        let work = CallWork {
            leg: leg(number, number % ACCOUNT_COUNT),
            nested_calls: Vec::new(),
            fails: false,
            is_shared: false,
            guard_use: GuardUse::End,
        };
        let retry_policy = CallRetryPolicy {
            attempts: 3,
            timeout_us: 10_000_000,
        };
        scope.call(*to, &work, retry_policy).await.1?;
        legs.push(work.leg);
    }
    let request = scope.commit_request().await?.ok_or("the probe did no work")?;
    let gtid = scope.gtid;
    setup.history.borrow_mut().expected_legs.insert(gtid, legs);
    loop {
        let Ok(decision) = scope.commit(&request).await else {
            state.clock.sleep(50_000).await;
            continue;
        };
        let _is_first = scope.part.borrow_mut().votes.on_decision(decision.clone());
        setup.history.borrow_mut().outcomes.insert(gtid, decision.clone());
        return match decision {
            Decision::Committed => Ok(()),
            other => Err(format!("{gtid}: {other:?}")),
        };
    }
}

pub(super) fn new_gtid(state: &ProcessState) -> Gtid {
    let [a, b, c, d, e, f, ..] = state.random(Random::bytes16);
    let (sequence, random) = (u16::from_be_bytes([a, b]), u32::from_be_bytes([c, d, e, f]));
    let initiator = state.core.borrow().instance().tag();
    Gtid::for_initiator(state.clock.wall(), initiator, sequence, random)
}

async fn transact(state: &Rc<ProcessState>, setup: &super::ServiceSetup) {
    let Some(cluster_id) = state.cluster_id.get() else {
        return;
    };
    let gtid = new_gtid(state);
    let began_at = gtid.began_at();
    let deadline = began_at.plus(state.random(|random| random.between(800, 6_000)));
    let shape = state.random(|random| TransferPlan::draw(random, setup, state.store.is_some()));
    let scope = SimScope::begun(state, cluster_id, gtid, deadline);
    let mut legs = Vec::new();
    let mut has_failed = false;
    let Ok(responses) = scope.run(do_parts(&scope, &shape)).await else {
        return scope.abort_in_background();
    };
    for (part, (call, result)) in shape.parts.iter().zip(responses) {
        let discards = part.is_optional && (result.is_err() || state.happens(300_000));
        let is_discarded = match (part.to, call) {
            (None, _) => discards && scope.discard_branch().is_ok(),
            (Some(_), Some(call)) => discards && scope.part.borrow_mut().discard(call).is_ok(),
            (Some(_), None) => false,
        };
        if is_discarded {
            state.count("call discarded");
        } else {
            has_failed |= result.is_err();
            match call.filter(|_| part.is_optional && rolls_back_savepoints(gtid)) {
                // The application believes that the part is undone, so a commit with its writes is wrong (T29).
                Some(call) => {
                    let work = SavepointWork::Call(call);
                    scope.part.borrow_mut().on_savepoint_rollback(work);
                    state.count("savepoint rolled back");
                }
                None => legs.extend(part.work.legs()),
            }
        }
    }
    legs.retain(|leg| leg.delta().is_some());
    legs.sort_by_key(|leg| leg.number);
    let history = &setup.history;
    match state.random(|random| random.between(0, 99)) {
        // Abandon the transaction as if the process had crashed; the branches inquire about the outcome (T8).
        0..=3 => {
            let _is_prepared = scope.close_and_prepare().await;
            state.count("forgotten");
        }
        4..=6 => scope.abort_in_background(),
        7..=11 => {
            let cause = AbortCause::new(AbortKind::Requested, "requested by the application");
            if let Some(abort) = scope.abort(Some(cause))
                && let Ok(decision) = scope.decide(&abort).await
            {
                let _is_first = scope.part.borrow_mut().votes.on_decision(decision.clone());
                history.borrow_mut().outcomes.insert(gtid, decision);
            }
        }
        _ => commit(state, setup, &scope, legs, has_failed).await,
    }
}

async fn do_parts(scope: &Rc<SimScope>, plan: &TransferPlan) -> Vec<CallAttempt> {
    if plan.is_parallel {
        // A database has one guard at a time, so the initiator's own parts take turns.
        let own_turn = &Mutex::new(());
        let parts = plan.parts.iter().map(async |part| {
            let _turn = match part.to {
                None => Some(own_turn.lock().await),
                Some(_) => None,
            };
            do_part(scope, part).await
        });
        return join_all(parts).await;
    }
    let mut responses = Vec::new();
    for part in &plan.parts {
        responses.push(match part.to.is_some() && skips_waiting(scope.gtid) {
            true => do_part_without_waiting(scope, part).await,
            false => do_part(scope, part).await,
        });
    }
    responses
}

/// Returns whether the application does not wait for all calls of this transaction; true for one gtid in
/// sixteen.
fn skips_waiting(gtid: Gtid) -> bool {
    gtid.to_bytes()[15].is_multiple_of(16)
}

/// Starts a part and continues after a short delay, whether or not the part has finished. The application
/// assumes that it is done and expects its work in the commit; the library must not make that assumption
/// (T4).
async fn do_part_without_waiting(scope: &Rc<SimScope>, part: &TransferPart) -> CallAttempt {
    let wait_us = 500 * (1 + u64::from(scope.gtid.to_bytes()[14]));
    let (done, wait) = (do_part(scope, part), scope.state.clock.sleep(wait_us));
    match select(pin!(done), pin!(wait)).await {
        Either::Left((response, _)) => response,
        Either::Right(((), _)) => {
            scope.state.count("call not awaited");
            (None, Ok(()))
        }
    }
}

async fn do_part(scope: &Rc<SimScope>, part: &TransferPart) -> CallAttempt {
    match part.to {
        None => (None, do_work(scope, &part.work).await),
        Some(to) => scope.call(to, &part.work, draw_retry_policy(&scope.state)).await,
    }
}

async fn commit(
    state: &Rc<ProcessState>,
    setup: &super::ServiceSetup,
    scope: &Rc<SimScope>,
    legs: Vec<Leg>,
    has_failed: bool,
) {
    let (gtid, history) = (scope.gtid, &setup.history);
    let request = match scope.commit_request().await {
        Ok(Some(request)) => request,
        Ok(None) => {
            assert_eq!(legs, [], "T5: {gtid} succeeded without a log entry");
            return state.count("trivial transaction");
        }
        Err(_) => {
            state.count("commit rejected locally");
            if scope.part.borrow().votes.overlap().is_some() {
                state.count("overlapping branches rejected");
            }
            return scope.abort_in_background();
        }
    };
    assert!(
        has_keys(gtid) || !history.borrow().has_overlap(&request),
        "T26: {gtid} requests the commit of two branches in one database"
    );
    // T4: a transaction that keeps a failed call must not get here. The checker compares the commit with the
    // requested legs.
    history.borrow_mut().expected_legs.insert(gtid, legs);
    if has_failed {
        history
            .borrow_mut()
            .count("commit requested despite a failed call");
    }
    let mut was_in_doubt = false;
    let decision = loop {
        match scope.commit(&request).await {
            Ok(decision) => break decision,
            Err(failure) if !was_in_doubt && !matches!(failure, RequestError::NoResponse { .. }) => {
                history.borrow_mut().count("commit request not accepted");
                history.borrow_mut().undone.insert(gtid);
                scope.part.borrow_mut().votes.retract_commit();
                return scope.abort_in_background();
            }
            // T14: only an operator can end the transaction before that time, and sees it once a branch
            // inquires.
            Err(RequestError::Rejected(
                Rejection::FromFuture { .. } | Rejection::ClocksUnconfirmed { .. },
            )) => {
                return history.borrow_mut().count("left in doubt: clock far ahead");
            }
            Err(_) => was_in_doubt = true,
        }
        history.borrow_mut().count("in doubt");
        if state.happens(300_000) {
            // T7: the initiator may propose an abort, and receives the log's outcome.
            let cause = AbortCause::new(AbortKind::Requested, "timed out");
            let abort = scope.part.borrow_mut().votes.propose_abort(cause);
            if let Ok(decision) = scope.decide(&abort).await {
                break decision;
            }
        }
        let pause = state.random(|random| random.between(50_000, 1_500_000));
        state.clock.sleep(pause).await;
    };
    let _is_first = scope.part.borrow_mut().votes.on_decision(decision.clone());
    let is_committed = decision == Decision::Committed;
    history.borrow_mut().count(match is_committed {
        true => "committed",
        false => "aborted by the log",
    });
    history.borrow_mut().outcomes.insert(gtid, decision);
    if is_committed {
        wait_until_applied(state, &request).await;
    }
    // T16: the wait for all databases.
    if is_committed && state.happens(300_000) {
        let query = match state.happens(700_000) {
            true => CallerRequest::AwaitDelivery {
                gtid,
                branch_count: request.branch_count(),
            },
            false => CallerRequest::Outcome(gtid),
        };
        if let Ok(CallerReply::Delivered) = state.request_coordinator(query, Duration::from_secs(10)).await {
            state.count("delivery awaited");
            history.borrow_mut().note_applied(&request, |_| true);
        }
    }
}

/// How long the library waits for a commit to become visible.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until the initiator's own database shows a commit, as after-commit hooks do, and checks that it does.
async fn wait_until_applied(state: &ProcessState, commit: &CommitSubmission) {
    let Some(store) = &state.store else { return };
    let query = CallerRequest::AwaitApplied(commit.decide.gtid);
    let began_at = state.clock.now();
    match state.request_coordinator(query, VISIBILITY_TIMEOUT).await {
        Ok(CallerReply::Delivered) => {
            if state.clock.now() > began_at {
                state.count("commit visible after a wait");
            }
            state
                .history
                .borrow_mut()
                .note_applied(commit, |resource| resource == store.resource);
        }
        _ => state.count("commit not visible in time"),
    }
}

impl TransferPlan {
    fn draw(random: &mut Random, setup: &super::ServiceSetup, has_own: bool) -> Self {
        let mut generator = TransferGenerator {
            random,
            setup,
            next: 0,
        };
        let amount = i64::try_from(generator.random.between(2, 120)).expect("small");
        let mut parts = match generator.random.between(0, 15) {
            0 | 1 => vec![generator.part(-amount), generator.part(amount)],
            2 | 3 => vec![generator.nested(amount)],
            4 => {
                let mut outer = generator.nested(amount);
                let (to, _) = generator.bank();
                let extra = generator.work(amount);
                outer.work.nested_calls.push((to, extra, true));
                vec![outer]
            }
            5 => {
                let half = amount / 2;
                let mut outer = generator.part(-amount);
                let mut middle = generator.work(half);
                let (inner, (to, _)) = (generator.work(amount - half), generator.bank());
                middle.nested_calls.push((to, inner, false));
                let (to, _) = generator.bank();
                outer.work.nested_calls.push((to, middle, false));
                vec![outer]
            }
            6 | 14 if has_own => {
                let mut own = generator.part(-amount);
                own.to = None;
                vec![own, generator.part(amount)]
            }
            6 | 7 => {
                let account = generator.account();
                let kinds = [LegKind::Read { account }, LegKind::Lock { account }];
                let mut read_part = generator.part(0);
                read_part.work.leg.kind = pick(generator.random, &kinds);
                match generator.random.between(0, 2) {
                    0 => vec![read_part],
                    _ => vec![generator.part(-amount), read_part, generator.part(amount)],
                }
            }
            8 => {
                let mut failing = generator.nested(amount);
                failing.work.fails = true;
                failing.is_optional = generator.random.between(0, 2) > 0;
                vec![generator.part(-amount), generator.part(amount), failing]
            }
            15 if generator.random.between(0, 2) == 0 => Vec::new(),
            9..=12 => generator.shared_parts(amount, has_own),
            _ => (0..generator.random.between(2, 4))
                .flat_map(|_| [generator.part(-amount), generator.part(amount)])
                .collect(),
        };
        if generator.random.between(0, 4) == 0 {
            let mut fee = generator.nested(1);
            fee.is_optional = true;
            parts.push(fee);
        }
        let is_parallel = generator.random.between(0, 1) == 0;
        Self { parts, is_parallel }
    }
}

struct TransferGenerator<'a> {
    random: &'a mut Random,
    setup: &'a super::ServiceSetup,
    next: u32,
}

impl TransferGenerator<'_> {
    fn bank(&mut self) -> (ActorId, ResourceId) {
        pick(self.random, &self.setup.banks)
    }

    fn account(&mut self) -> u32 {
        u32::try_from(random_index(self.random, ACCOUNT_COUNT as usize))
            .expect("an account index fits in u32")
    }

    fn work(&mut self, delta: i64) -> CallWork {
        self.next += 1;
        let account = self.account();
        let kind = match self.random.between(0, 2) {
            0 if delta > 0 => LegKind::Deposit { amount: delta },
            _ => LegKind::Move { account, delta },
        };
        CallWork {
            leg: Leg {
                number: self.next,
                kind,
            },
            nested_calls: Vec::new(),
            fails: false,
            is_shared: false,
            guard_use: match self.random.between(0, 79) {
                0 => GuardUse::Drop,
                1 => GuardUse::Keep,
                2..=7 => GuardUse::DiscardFirst,
                8..=19 => GuardUse::Continue,
                _ => GuardUse::End,
            },
        }
    }

    fn part(&mut self, delta: i64) -> TransferPart {
        let (to, _) = self.bank();
        TransferPart {
            to: Some(to),
            work: self.work(delta),
            is_optional: false,
        }
    }

    /// Returns one or both sides of a transfer as two calls on a shared branch. Sometimes adds a read, or a
    /// call that the transaction tries to discard, which a shared branch does not allow (T4).
    fn shared_parts(&mut self, amount: i64, has_own: bool) -> Vec<TransferPart> {
        let (from, to) = (self.bank().0, self.bank().0);
        let from = (!has_own || self.random.between(0, 2) > 0).then_some(from);
        let third = amount / 3;
        let mut parts: Vec<TransferPart> = [-third, third - amount]
            .into_iter()
            .map(|delta| self.shared_part(from, delta))
            .collect();
        if self.random.between(0, 1) == 0 {
            parts.push(self.part(amount));
        } else {
            for delta in [third, amount - third] {
                parts.push(self.shared_part(Some(to), delta));
            }
        }
        match self.random.between(0, 7) {
            0 | 1 => {
                let (read_service, account) = (self.bank().0, self.account());
                let mut read_part = self.shared_part(Some(read_service), 0);
                read_part.work.leg.kind = LegKind::Read { account };
                parts.push(read_part);
            }
            2 => {
                // A call that fails before it reaches the branch leaves no trace there, so discarding it must
                // not change the total.
                parts[0].work.leg.set_amount(0);
                parts[1].work.leg.set_amount(-amount);
                parts[0].is_optional = true;
            }
            _ => {}
        }
        parts
    }

    fn shared_part(&mut self, to: Option<ActorId>, delta: i64) -> TransferPart {
        let mut work = self.work(delta);
        work.is_shared = true;
        // A shared branch cannot be discarded.
        if work.guard_use == GuardUse::DiscardFirst {
            work.guard_use = GuardUse::End;
        }
        TransferPart {
            to,
            work,
            is_optional: false,
        }
    }

    /// Returns a call that withdraws from its own database and makes a nested call that deposits the amount.
    fn nested(&mut self, amount: i64) -> TransferPart {
        let mut outer = self.part(-amount);
        let ((to, _), nested_calls) = (self.bank(), self.work(amount));
        outer.work.nested_calls.push((to, nested_calls, false));
        outer
    }
}

#[cfg(test)]
mod tests;
