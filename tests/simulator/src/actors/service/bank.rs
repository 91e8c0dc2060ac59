//! A user's code: accounts in several databases, and transfers between them by calls that may be nested, retried,
//! read-only, failing, given up and taken out of their transaction by name.

use super::desk::{Answered, Desk};
use super::process::Process;
use super::scope::{Patience, Scope, Worked};
use super::{Disks, Message, Service, tasks};
use crate::actors::ActorId;
use crate::chance::{pick, place};
use futures::future::{Either, join_all, select};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use synod::resource::{BranchState, ResourceManager};
use synod::stores::redb::{RedbResource, RedbTransaction};
use synod_coordinator_core::random::Random;
use synod_participant_core::arrival::CallContext;
use synod_participant_core::session::{Failure, Question, Reply};
use synod_proto::command::{Decide, Proposal};
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, ResourceId};
use synod_proto::session::{AbortCause, AbortKind, Decision, Refusal};

/// Accounts in each database. Few, so that transfers meet.
pub(crate) const ACCOUNT_COUNT: u32 = 6;
/// What each account holds at first.
pub(crate) const BALANCE: u64 = 1_000;

pub(crate) const ACCOUNTS: &str = "accounts";
/// One row for every leg that took effect.
pub(crate) const JOURNAL: &str = "journal";

/// What one branch does to its database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LegKind {
    /// Changes an account's balance, under its lock.
    Move { account: u32, delta: i64 },
    /// Pays in without touching an account: no lock keeps two executions of it from both being prepared.
    Slip { amount: i64 },
    /// Reads a balance, without a lock.
    Read { account: u32 },
    /// Locks an account and leaves it as it is.
    Lock { account: u32 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leg {
    /// Its number within the transaction.
    pub number: u32,
    pub kind: LegKind,
}

impl Leg {
    /// What it adds to the money in its database; `None` if it leaves no row.
    pub fn delta(&self) -> Option<i64> {
        match self.kind {
            LegKind::Move { delta, .. } => Some(delta),
            LegKind::Slip { amount } => Some(amount),
            LegKind::Read { .. } | LegKind::Lock { .. } => None,
        }
    }

    /// The same leg with another amount, if it moves any.
    fn move_instead(&mut self, amount: i64) {
        if let LegKind::Move { delta, .. } = &mut self.kind {
            *delta = amount;
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Work {
    /// Its own branch.
    pub leg: Leg,
    /// Further calls that it makes: to whom, what, and whether it takes them out of the transaction by name, whatever
    /// they answer.
    pub below: Vec<(ActorId, Work, bool)>,
    /// Whether it ends with an error after all was done.
    pub fails: bool,
    /// Whether its branch is the transaction's open branch in that database, which is prepared with the commit.
    pub is_open: bool,
}

impl Work {
    fn legs(&self) -> Vec<Leg> {
        let kept = self.below.iter().filter(|(_, _, is_discarded)| !is_discarded);
        let below = kept.flat_map(|(_, work, _)| work.legs());
        std::iter::once(self.leg).chain(below).collect()
    }
}

/// One call or own branch of a transaction, at its initiator.
#[derive(Clone, Debug)]
struct Part {
    /// `None`: a branch on the initiator's own database.
    to: Option<ActorId>,
    work: Work,
    /// The transaction does without this part if it fails, and sometimes if not. Its legs add up to nothing.
    is_optional: bool,
}

#[derive(Clone, Debug)]
pub struct Shape {
    parts: Vec<Part>,
    is_parallel: bool,
}

/// What checkers know of the business, beside the tables.
#[derive(Debug, Default)]
pub struct Books {
    /// The disks under the stores.
    pub disks: Disks,
    pub stores: BTreeMap<ResourceId, RedbResource>,
    /// The legs that a transaction must have done if it commits, noted when it asks for the commit.
    pub asked: BTreeMap<Gtid, Vec<Leg>>,
    /// Transactions of which the library said that nothing was done.
    pub undone: BTreeSet<Gtid>,
    pub told: BTreeMap<Gtid, Decision>,
    pub executed: BTreeSet<(Gtid, CallId)>,
    /// Branches on which work was begun.
    pub begun: BTreeSet<BranchId>,
    /// The legs that were done on each branch, by their numbers.
    pub legs: BTreeMap<BranchId, BTreeSet<u32>>,
    /// The first branch on which work was begun twice.
    pub begun_again: Option<BranchId>,
    /// The first branch that had not taken effect when its transaction was called delivered.
    pub delivered_early: Option<BranchId>,
    /// Why the first transaction failed that was begun when nothing was wrong any more.
    pub failed_in_peace: Option<String>,
    /// How often things happened that a run should not be without.
    pub counts: BTreeMap<&'static str, u64>,
}

/// Shared by the services of one world and the checker.
pub type SharedBooks = Rc<RefCell<Books>>;

impl Books {
    /// Work begins on a branch; if calls share the branch, under the id of this call.
    pub(super) fn note_begun(&mut self, branch: BranchId) {
        if !self.begun.insert(branch) {
            self.begun_again.get_or_insert(branch);
        }
    }

    /// Somebody was told that a commit has taken effect everywhere.
    fn note_delivered(&mut self, commit: &Decide) {
        self.count("a delivery awaited");
        let Proposal::Commit { branches, .. } = &commit.proposal else {
            return;
        };
        for named in branches {
            let branch = named.id(commit.gtid);
            let state = self
                .stores
                .get(&named.resource)
                .map(|store| tasks::at_once(store.status(&branch)));
            if let Some(Ok(BranchState::Working | BranchState::Prepared)) = state {
                self.delivered_early.get_or_insert(branch);
            }
        }
    }

    fn note_leg(&mut self, branch: BranchId, leg: Leg) {
        self.legs.entry(branch).or_default().insert(leg.number);
    }

    pub(super) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }
}

// ---- tables ----

pub(super) fn open_accounts(redb: &RedbResource) {
    tasks::at_once(async {
        let mut tx = redb.begin_local().expect("a new store");
        for account in 0..ACCOUNT_COUNT {
            tx.put_u64(ACCOUNTS, account.to_be_bytes(), BALANCE)
                .await
                .expect("a new store");
        }
        tx.commit().await.expect("a new store");
    });
}

/// A branch that several calls share leaves a row for each of their legs.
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
        LegKind::Slip { .. } => u32::MAX,
    };
    let delta = leg.delta().unwrap_or_default();
    [
        &leg.number.to_be_bytes()[..],
        &account.to_be_bytes(),
        &delta.to_be_bytes(),
    ]
    .concat()
}

/// Which branch did what, from a row of the journal; `None` if it is none.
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
        u32::MAX => LegKind::Slip { amount: delta },
        account => LegKind::Move { account, delta },
    };
    let number = u32::from_be_bytes(*number);
    Some((branch, Leg { number, kind }))
}

async fn do_leg(tx: &mut RedbTransaction, branch: BranchId, leg: Leg) -> Result<(), String> {
    let text = |error: synod::resource::ResourceError| error.to_string();
    match leg.kind {
        LegKind::Move { account, delta } => {
            let key = account.to_be_bytes();
            let balance = tx
                .get_u64_for_update(ACCOUNTS, key)
                .await
                .map_err(text)?
                .unwrap_or_default();
            let balance = balance
                .checked_add_signed(delta)
                .ok_or("the account does not hold so much")?;
            tx.put_u64(ACCOUNTS, key, balance).await.map_err(text)?;
        }
        LegKind::Slip { .. } => {}
        LegKind::Read { account } => {
            return tx
                .get_u64(ACCOUNTS, account.to_be_bytes())
                .await
                .map(drop)
                .map_err(text);
        }
        LegKind::Lock { account } => {
            let locked = tx.get_u64_for_update(ACCOUNTS, account.to_be_bytes()).await;
            return locked.map(drop).map_err(text);
        }
    }
    tx.put(JOURNAL, row_key(branch, leg), row_value(leg))
        .await
        .map_err(text)
}

// ---- the server's side ----

pub(super) fn serve(process: &Process, from: ActorId, number: u64, context: &CallContext, work: Work) {
    let desk = process.desk.clone();
    let lineage = desk.lineage.get().filter(|_| process.is_open());
    let checked = match lineage {
        None => Err("the service is not up yet".to_string()),
        Some(lineage) => {
            let is_settled = desk.core.borrow().is_settled(context.gtid);
            context
                .check(lineage, desk.clock.wall(), is_settled)
                .map_err(|refused| refused.to_string())
        }
    };
    if let Err(text) = checked {
        let answered = Answered {
            result: Err(text),
            votes: None,
        };
        desk.count("a call refused at its arrival");
        return desk.say(from, Message::Answer { number, answered });
    }
    let is_first = desk
        .books
        .borrow_mut()
        .executed
        .insert((context.gtid, context.call));
    if !is_first {
        desk.count("a call executed again");
    }
    let caller_waits = desk.begin_serving(from, number);
    let scope = Scope::arrived(&desk, context, caller_waits);
    process.desk.spawn(async move {
        let (_, result) = do_work(&scope, &work).await;
        let votes = scope.hand_up();
        desk.end_serving(from, number);
        let answered = Answered { result, votes };
        desk.say(from, Message::Answer { number, answered });
    });
}

async fn do_work(scope: &Rc<Scope>, work: &Work) -> Worked {
    if work.is_open {
        return scope.open_branch(work).await;
    }
    let worked = scope.branch(async |tx, branch| do_in(scope, work, tx, branch).await);
    worked.await
}

/// A call's work in a local transaction.
pub(super) async fn do_in(
    scope: &Rc<Scope>,
    work: &Work,
    tx: &mut RedbTransaction,
    branch: BranchId,
) -> Result<(), String> {
    do_leg(tx, branch, work.leg).await?;
    scope.desk.books.borrow_mut().note_leg(branch, work.leg);
    if let Some(messages) = &scope.desk.messages {
        messages.publish_in_branch(&scope.desk, tx, branch).await?;
    }
    for (to, below, is_discarded) in &work.below {
        let (call, result) = scope.call(*to, below, draw_patience(&scope.desk)).await;
        match call {
            Some(call) if *is_discarded => {
                let _is_known = scope.part.borrow_mut().ledger.discard(call);
            }
            // Even so, the caller must not commit without that call (T4).
            _ if keeps_failures_to_itself(scope.gtid) => {}
            _ => result?,
        }
    }
    match work.fails {
        true => Err("the work fails, as it was told".to_string()),
        false => Ok(()),
    }
}

/// Whether this transaction's methods go on after a call of theirs has failed: in one of eight, by the gtid.
fn keeps_failures_to_itself(gtid: Gtid) -> bool {
    gtid.to_bytes()[13].is_multiple_of(8)
}

fn draw_patience(desk: &Desk) -> Patience {
    desk.random(|random| Patience {
        attempts: crate::chance::small(random, 1, 3),
        timeout_us: random.between(30_000, 900_000),
    })
}

// ---- the initiator's side ----

pub(super) fn begin(service: &Service) {
    let Some(process) = &service.process else { return };
    let (count, pause_us) = service.setup.transactions;
    if count == 0 {
        return;
    }
    let (desk, setup) = (process.desk.clone(), service.setup.clone());
    let (begun, is_resting) = (service.begun_count.clone(), service.is_resting.clone());
    process.desk.spawn(async move {
        loop {
            let pause = desk.random(|random| random.between(1_000, pause_us.max(1_000)));
            desk.clock.sleep(pause).await;
            if is_resting.get() || begun.get() >= count {
                break;
            }
            if desk.lineage.get().is_none() || (desk.store.is_some() && !desk.is_attached.get()) {
                continue;
            }
            begun.set(begun.get() + 1);
            desk.active_count.set(desk.active_count.get() + 1);
            let (one, setup) = (desk.clone(), setup.clone());
            desk.spawn(async move {
                transact(&one, &setup).await;
                one.active_count.set(one.active_count.get() - 1);
            });
        }
    });
}

/// The process begins a transaction that nothing can keep from committing: it locks every account of its own database,
/// and has every other service do something.
pub(super) fn begin_in_peace(service: &Service) {
    let Some(process) = &service.process else { return };
    let (desk, setup) = (process.desk.clone(), service.setup.clone());
    desk.active_count.set(desk.active_count.get() + 1);
    process.desk.spawn(async move {
        // A request that came twice may still fail its call: two executions want the same lock.
        let mut failure = None;
        for _ in 0..PEACE_ATTEMPT_COUNT {
            failure = transact_in_peace(&desk, &setup).await.err();
            if failure.is_none() {
                break;
            }
        }
        if let Some(text) = failure {
            let first = &mut setup.books.borrow_mut().failed_in_peace;
            first.get_or_insert(text);
        }
        desk.count("a transaction after healing");
        desk.active_count.set(desk.active_count.get() - 1);
    });
}

/// Longer than an election, and than a store takes to open.
const PEACE_MS: u64 = 60_000;

const PEACE_ATTEMPT_COUNT: u32 = 3;

async fn transact_in_peace(desk: &Rc<Desk>, setup: &super::Setup) -> Result<(), String> {
    let lineage = loop {
        match desk.lineage.get() {
            Some(lineage) if desk.store.is_none() || desk.is_attached.get() => break lineage,
            _ => desk.clock.sleep(20_000).await,
        }
    };
    let gtid = new_gtid(desk);
    let deadline = gtid.began_at().plus(PEACE_MS);
    let scope = Scope::begun(desk, lineage, gtid, deadline);
    let worked = work_in_peace(desk, setup, &scope).await;
    if worked.is_err() {
        let abort = scope.part.borrow_mut().ledger.on_drop();
        scope.decide_in_background(abort);
    }
    worked
}

async fn work_in_peace(desk: &Desk, setup: &super::Setup, scope: &Rc<Scope>) -> Result<(), String> {
    let leg = |number, account| Leg {
        number,
        kind: LegKind::Move { account, delta: 0 },
    };
    let own_legs: Vec<Leg> = match &setup.store {
        Some(_) => (0..ACCOUNT_COUNT).map(|account| leg(account, account)).collect(),
        None => Vec::new(),
    };
    if !own_legs.is_empty() {
        let worked = scope.branch(async |tx, branch| {
            for one in &own_legs {
                do_leg(tx, branch, *one).await?;
            }
            Ok(())
        });
        worked.await.1?;
    }
    let own = setup.store.map(|(resource, _)| resource);
    let others = setup.banks.iter().filter(|(_, resource)| Some(*resource) != own);
    let mut legs = own_legs;
    for (number, (to, _)) in (ACCOUNT_COUNT..).zip(others) {
        let work = Work {
            leg: leg(number, number % ACCOUNT_COUNT),
            below: Vec::new(),
            fails: false,
            is_open: false,
        };
        let patience = Patience {
            attempts: 3,
            timeout_us: 10_000_000,
        };
        scope.call(*to, &work, patience).await.1?;
        legs.push(work.leg);
    }
    let handed_over = scope.part.borrow_mut().ledger.hand_over();
    let request = handed_over.map_err(|refused| refused.to_string())?;
    let gtid = scope.gtid;
    setup.books.borrow_mut().asked.insert(gtid, legs);
    loop {
        let Ok(decision) = scope.commit(&request).await else {
            desk.clock.sleep(50_000).await;
            continue;
        };
        let _is_first = scope.part.borrow_mut().ledger.on_decision(decision.clone());
        setup.books.borrow_mut().told.insert(gtid, decision.clone());
        return match decision {
            Decision::Committed => Ok(()),
            other => Err(format!("{gtid}: {other:?}")),
        };
    }
}

fn new_gtid(desk: &Desk) -> Gtid {
    let mut entropy = [0; 10];
    entropy.copy_from_slice(&desk.random(Random::bytes16)[..10]);
    Gtid::new(desk.clock.wall(), entropy)
}

async fn transact(desk: &Rc<Desk>, setup: &super::Setup) {
    let Some(lineage) = desk.lineage.get() else { return };
    let gtid = new_gtid(desk);
    let began_at = gtid.began_at();
    let deadline = began_at.plus(desk.random(|random| random.between(800, 6_000)));
    let shape = desk.random(|random| Shape::draw(random, setup, desk.store.is_some()));
    let scope = Scope::begun(desk, lineage, gtid, deadline);
    let mut legs = Vec::new();
    let mut has_failed = false;
    let answers = if shape.is_parallel {
        join_all(shape.parts.iter().map(|part| do_part(&scope, part))).await
    } else {
        let mut answers = Vec::new();
        for part in &shape.parts {
            answers.push(match part.to.is_some() && is_hasty(gtid) {
                true => do_part_in_haste(&scope, part).await,
                false => do_part(&scope, part).await,
            });
        }
        answers
    };
    for (part, (call, result)) in shape.parts.iter().zip(answers) {
        let does_without = part.is_optional && (result.is_err() || desk.happens(300_000));
        match call {
            Some(call) if does_without => {
                let _is_known = scope.part.borrow_mut().ledger.discard(call);
                setup.books.borrow_mut().count("a call taken out by name");
            }
            _ => {
                has_failed |= result.is_err();
                legs.extend(part.work.legs());
            }
        }
    }
    legs.retain(|leg| leg.delta().is_some());
    legs.sort_by_key(|leg| leg.number);
    let books = &setup.books;
    match desk.random(|random| random.between(0, 99)) {
        // The process forgets the transaction, as if it had died: the branches ask for the outcome (T8).
        0..=3 => books.borrow_mut().count("forgotten"),
        4..=6 => {
            let abort = scope.part.borrow_mut().ledger.on_drop();
            scope.decide_in_background(abort);
        }
        7..=11 => {
            let cause = AbortCause::new(AbortKind::Requested, "changed its mind");
            let abort = scope.part.borrow_mut().ledger.propose_abort(cause);
            if let Ok(decision) = scope.decide(&abort).await {
                let _is_first = scope.part.borrow_mut().ledger.on_decision(decision.clone());
                books.borrow_mut().told.insert(gtid, decision);
            }
        }
        _ => commit(desk, setup, &scope, legs, has_failed).await,
    }
}

/// Whether the user of this transaction does not wait for all of its calls: one in sixteen, by the gtid.
fn is_hasty(gtid: Gtid) -> bool {
    gtid.to_bytes()[15].is_multiple_of(16)
}

/// Begins a part, and goes on after a moment, whether the part has ended or not. The user takes the part for done, and
/// so expects its work in the commit; the library must not take it for done (T4).
async fn do_part_in_haste(scope: &Rc<Scope>, part: &Part) -> Worked {
    let wait_us = 500 * (1 + u64::from(scope.gtid.to_bytes()[14]));
    let (done, wait) = (do_part(scope, part), scope.desk.clock.sleep(wait_us));
    match select(pin!(done), pin!(wait)).await {
        Either::Left((answer, _)) => answer,
        Either::Right(((), _)) => {
            scope.desk.count("a call that its user did not wait for");
            (None, Ok(()))
        }
    }
}

async fn do_part(scope: &Rc<Scope>, part: &Part) -> Worked {
    match part.to {
        None => do_work(scope, &part.work).await,
        Some(to) => scope.call(to, &part.work, draw_patience(&scope.desk)).await,
    }
}

async fn commit(desk: &Rc<Desk>, setup: &super::Setup, scope: &Rc<Scope>, legs: Vec<Leg>, has_failed: bool) {
    let (gtid, books) = (scope.gtid, &setup.books);
    let handed_over = scope.part.borrow_mut().ledger.hand_over();
    let Ok(request) = handed_over else {
        books.borrow_mut().count("refused to commit");
        let abort = scope.part.borrow_mut().ledger.on_drop();
        return scope.decide_in_background(abort);
    };
    // T4: a transaction that keeps a failed call must not get here. The checker compares what it asked for.
    books.borrow_mut().asked.insert(gtid, legs);
    if has_failed {
        books.borrow_mut().count("handed over in spite of a failed call");
    }
    let mut was_in_doubt = false;
    let decision = loop {
        match scope.commit(&request).await {
            Ok(decision) => break decision,
            Err(failure) if !was_in_doubt && !matches!(failure, Failure::Unanswered { .. }) => {
                books.borrow_mut().count("handed over and undone");
                books.borrow_mut().undone.insert(gtid);
                let abort = scope.part.borrow_mut().ledger.on_undone();
                return scope.decide_in_background(abort);
            }
            // T14: only an operator can end the transaction before that time has come, and sees it if a branch asks.
            Err(Failure::Refused(Refusal::FromFuture { .. } | Refusal::ClocksUnconfirmed { .. })) => {
                return books
                    .borrow_mut()
                    .count("left in doubt: begun under a clock far ahead");
            }
            Err(_) => was_in_doubt = true,
        }
        books.borrow_mut().count("in doubt");
        if desk.happens(300_000) {
            // T7: the initiator may propose Abort, and is told what the log says.
            let cause = AbortCause::new(AbortKind::Requested, "waited too long");
            let abort = scope.part.borrow_mut().ledger.propose_abort(cause);
            if let Ok(decision) = scope.decide(&abort).await {
                break decision;
            }
        }
        let pause = desk.random(|random| random.between(50_000, 1_500_000));
        desk.clock.sleep(pause).await;
    };
    let _is_first = scope.part.borrow_mut().ledger.on_decision(decision.clone());
    let is_committed = decision == Decision::Committed;
    books.borrow_mut().count(match is_committed {
        true => "committed",
        false => "aborted by the log",
    });
    books.borrow_mut().told.insert(gtid, decision);
    if is_committed && desk.happens(300_000) {
        let question = match desk.happens(700_000) {
            true => Question::AwaitDelivery {
                gtid,
                branch_count: request.branch_count(),
            },
            false => Question::Outcome(gtid),
        };
        if let Ok(Reply::Delivered) = desk.ask(question, Duration::from_secs(10)).await {
            books.borrow_mut().note_delivered(&request.decide);
        }
    }
}

impl Shape {
    fn draw(random: &mut Random, setup: &super::Setup, has_own: bool) -> Self {
        let mut draft = Draft {
            random,
            setup,
            next: 0,
        };
        let amount = i64::try_from(draft.random.between(2, 120)).expect("small");
        let mut parts = match draft.random.between(0, 13) {
            0 | 1 => vec![draft.part(-amount), draft.part(amount)],
            2 | 3 => vec![draft.nested(amount)],
            4 => {
                let mut outer = draft.nested(amount);
                let (to, _) = draft.bank();
                let extra = draft.work(amount);
                outer.work.below.push((to, extra, true));
                vec![outer]
            }
            5 => {
                let half = amount / 2;
                let mut outer = draft.part(-amount);
                let mut middle = draft.work(half);
                let (inner, (to, _)) = (draft.work(amount - half), draft.bank());
                middle.below.push((to, inner, false));
                let (to, _) = draft.bank();
                outer.work.below.push((to, middle, false));
                vec![outer]
            }
            6 if has_own => {
                let mut own = draft.part(-amount);
                own.to = None;
                vec![own, draft.part(amount)]
            }
            6 | 7 => {
                let account = draft.account();
                let kinds = [LegKind::Read { account }, LegKind::Lock { account }];
                let mut look = draft.part(0);
                look.work.leg.kind = pick(draft.random, &kinds);
                match draft.random.between(0, 2) {
                    0 => vec![look],
                    _ => vec![draft.part(-amount), look, draft.part(amount)],
                }
            }
            8 => {
                let mut failing = draft.nested(amount);
                failing.work.fails = true;
                failing.is_optional = draft.random.between(0, 2) > 0;
                vec![draft.part(-amount), draft.part(amount), failing]
            }
            9..=12 => draft.open_parts(amount, has_own),
            _ => (0..draft.random.between(2, 4))
                .flat_map(|_| [draft.part(-amount), draft.part(amount)])
                .collect(),
        };
        if draft.random.between(0, 4) == 0 {
            let mut fee = draft.nested(1);
            fee.is_optional = true;
            parts.push(fee);
        }
        let is_parallel = draft.random.between(0, 1) == 0;
        Self { parts, is_parallel }
    }
}

struct Draft<'a> {
    random: &'a mut Random,
    setup: &'a super::Setup,
    next: u32,
}

impl Draft<'_> {
    fn bank(&mut self) -> (ActorId, ResourceId) {
        pick(self.random, &self.setup.banks)
    }

    fn account(&mut self) -> u32 {
        u32::try_from(place(self.random, ACCOUNT_COUNT as usize)).expect("few accounts")
    }

    fn work(&mut self, delta: i64) -> Work {
        self.next += 1;
        let account = self.account();
        let kind = match self.random.between(0, 2) {
            0 if delta > 0 => LegKind::Slip { amount: delta },
            _ => LegKind::Move { account, delta },
        };
        Work {
            leg: Leg {
                number: self.next,
                kind,
            },
            below: Vec::new(),
            fails: false,
            is_open: false,
        }
    }

    fn part(&mut self, delta: i64) -> Part {
        let (to, _) = self.bank();
        Part {
            to: Some(to),
            work: self.work(delta),
            is_optional: false,
        }
    }

    /// One side of the transfer, or both, in two calls that share an open branch. Sometimes a read as well, or a call
    /// that the transaction tries to do without, which an open branch does not allow (T4).
    fn open_parts(&mut self, amount: i64, has_own: bool) -> Vec<Part> {
        let (from, to) = (self.bank().0, self.bank().0);
        let from = (!has_own || self.random.between(0, 2) > 0).then_some(from);
        let third = amount / 3;
        let mut parts: Vec<Part> = [-third, third - amount]
            .into_iter()
            .map(|delta| self.open_part(from, delta))
            .collect();
        if self.random.between(0, 1) == 0 {
            parts.push(self.part(amount));
        } else {
            for delta in [third, amount - third] {
                parts.push(self.open_part(Some(to), delta));
            }
        }
        match self.random.between(0, 7) {
            0 | 1 => {
                let (looked_at, account) = (self.bank().0, self.account());
                let mut look = self.open_part(Some(looked_at), 0);
                look.work.leg.kind = LegKind::Read { account };
                parts.push(look);
            }
            2 => {
                // A call that failed before it reached the branch leaves no trace there. Then no money may be missing.
                parts[0].work.leg.move_instead(0);
                parts[1].work.leg.move_instead(-amount);
                parts[0].is_optional = true;
            }
            _ => {}
        }
        parts
    }

    fn open_part(&mut self, to: Option<ActorId>, delta: i64) -> Part {
        let mut work = self.work(delta);
        work.is_open = true;
        Part {
            to,
            work,
            is_optional: false,
        }
    }

    /// One call that takes money from its own database, and makes a further call that pays the money in.
    fn nested(&mut self, amount: i64) -> Part {
        let mut outer = self.part(-amount);
        let ((to, _), below) = (self.bank(), self.work(amount));
        outer.work.below.push((to, below, false));
        outer
    }
}

#[cfg(test)]
mod tests;
