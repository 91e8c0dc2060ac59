//! A simulated service built from the library's own parts: the real session core, the real transaction and
//! branch logic, and the real redb resource manager on a faulty disk. Only the library's I/O drivers are
//! replaced.
//!
//! | file | simulates |
//! |---|---|
//! | `process` | `session/driver.rs`: one run of the process |
//! | `process_state` | `session/handle.rs`: requests from tasks |
//! | `shared_branch` | `session/shared_branch.rs`, `transaction/shared_branch.rs`: branches that stay open between calls |
//! | `scope` | `transaction/`, `call/incoming.rs` |
//! | `branch` | `transaction/branch.rs`: the guard of a local transaction |
//! | `store` | opening a resource manager and inspecting its tables |
//! | `rollback` | backups, restores and failovers of a database that holds only an outbox |
//! | `disks` | nothing: it counts disk operations |
//! | `tasks` | tokio, in virtual time |
//! | `messages` | `outbox`, `inbox`: the process's relays and inbox |
//! | `steps` | `steps`: tries, step branches and the canceller |
//! | `bank` | application code |

mod bank;
mod branch;
mod deadlock;
mod disks;
mod ignored;
mod message;
mod messages;
mod process;
mod process_state;
mod rollback;
mod scope;
mod shared_branch;
mod steps;
mod store;
mod tasks;

pub(crate) use bank::{ACCOUNT_COUNT, ACCOUNTS, BALANCE, JOURNAL};
pub use bank::{BankHistory, CallWork, GuardUse, Leg, LegKind, SharedBankHistory, TransferPlan, journal_row};
pub use disks::ServiceDisks;
pub use message::ServiceMessage;
pub(crate) use messages::{APPLIED, DISCARD_REASON, TOPICS, committed_messages};
pub use messages::{ConsumerSetup, MessageHistory, MessageSetup, PublishedMessage, SharedMessageHistory};
pub use process_state::CallResponse;
pub(crate) use steps::STEP_TOPICS;
pub use steps::{ReceivedPhase, SharedStepHistory, StepHistory, StepRecord, StepSetup};
pub use store::{MAX_HEALTHY_DISK_US, StoreProfile};

use super::{Actor, ActorContext, ActorId, ActorMessage};
use crate::log_disk::CrashPoint;
use crate::schedule::Micros;
use messages::Messaging;
use process::SimServiceProcess;
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use store::SimStore;
use synod::resource::{ResourceError, ResourceManager};
use synod::stores::redb::RedbDatabase;
use synod_conformance::{MemoryDisk, PowerLoss};
use synod_coordinator::log::CrashImage;
use synod_coordinator_core::random::Random;
use synod_participant_core::session::SessionQueueSizes;
use synod_proto::ids::{BranchId, ReplicaId, ResourceId, SessionId};
use synod_proto::session::SessionResponse;
use tasks::VirtualClock;

/// A fault on a service's machine, other than a process crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceFault {
    /// Power is lost at this disk operation, counted from now.
    CrashAtOperation(u64),
    /// Every disk operation fails from this one on; the process restarts or reopens its database.
    FailAtOperation(u64),
    /// The disk is temporarily full.
    Full,
    /// Disk operations take up to this many microseconds.
    Slow(Micros),
    /// A prepared branch, selected by the number, is rolled back manually.
    ManualRollback(u64),
    /// The wall clock is skewed.
    WallClock(i64),
    /// The database is copied, as by a dump or a standby that stops replicating. The service then publishes more
    /// messages. Only a database without branches supports this.
    Backup,
    /// The service restarts on the last backup.
    Restore,
    /// The last backup replaces the database under the running service, as soon as a run is in flight. The service
    /// then publishes more messages, which reuse sequence numbers.
    Failover,
}

/// Configuration of a service.
#[derive(Clone, Debug)]
pub struct ServiceSetup {
    pub replicas: Vec<ReplicaId>,
    pub store: Option<(ResourceId, StoreProfile)>,
    /// Number of transactions that the service begins, and the maximum delay before each.
    pub transactions: (u64, Micros),
    /// The services that can be called, with their databases.
    pub banks: Vec<(ActorId, ResourceId)>,
    /// Seed for all other randomness.
    pub seed: u64,
    /// Workload history for the checkers.
    pub history: SharedBankHistory,
    /// The planned power loss of the machine, if any.
    pub crash_point: Option<CrashPoint>,
    /// Messaging configuration, if any. A service without a `store` then has a database for its outbox alone.
    pub messages: Option<MessageSetup>,
    /// Step configuration, if any. Steps need a `store` and `messages`.
    pub steps: Option<StepSetup>,
}

/// Timer tokens of the service itself; higher than that of its process.
const START: u64 = 2;
const RECOVER: u64 = 3;

/// Downtime after a planned power loss, or after one that occurs while the database is being opened.
const PLANNED_DOWN_US: Micros = 100_000;

/// A simulated service: a machine with a disk and at most one process.
pub struct SimService {
    setup: ServiceSetup,
    random: Random,
    disk: MemoryDisk,
    backup: Option<MemoryDisk>,
    is_failover_pending: bool,
    process: Option<SimServiceProcess>,
    begun_count: Rc<Cell<u64>>,
    /// Number of local transactions that have published.
    published_count: Rc<Cell<u64>>,
    is_quiescing: Rc<Cell<bool>>,
    /// Whether the disk's next failure crashes the machine.
    crashes_on_disk_failure: bool,
    /// Coverage label of the most recently injected disk fault.
    disk_fault_label: &'static str,
    /// The next planned power loss.
    crash_point: Option<CrashPoint>,
    is_recovering: bool,
    max_disk_us: Micros,
}

impl fmt::Debug for SimService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimService")
            .field("process", &self.process)
            .finish_non_exhaustive()
    }
}

impl SimService {
    /// Creates a service whose database, if any, is initialized with the bank's accounts.
    pub fn new(setup: ServiceSetup) -> Self {
        let mut random = Random::new(setup.seed);
        let disk = MemoryDisk::default();
        if let Some((resource, profile)) = setup.store {
            let redb = store::open(&disk, &VirtualClock::default(), resource, profile.quick_repair)
                .expect("the disk is healthy");
            bank::open_accounts(&redb);
            drop(redb);
            setup.history.borrow_mut().disks.note(resource, &disk);
        }
        if let (None, Some(messages)) = (setup.store, &setup.messages) {
            let created = store::open(&disk, &VirtualClock::default(), messages.resource, true);
            drop(created.expect("the disk is healthy"));
        }
        let max_disk_us = setup.store.map_or(1, |(_, profile)| profile.max_disk_us);
        let mut own = Self {
            begun_count: Rc::default(),
            published_count: Rc::default(),
            disk,
            backup: None,
            is_failover_pending: false,
            process: None,
            is_quiescing: Rc::default(),
            crashes_on_disk_failure: false,
            disk_fault_label: "service disk failed",
            crash_point: setup.crash_point,
            is_recovering: false,
            max_disk_us,
            random: Random::new(random.next_u64()),
            setup,
        };
        own.arm();
        own
    }

    fn arm(&mut self) {
        if let Some(stop) = self.crash_point {
            self.crashes_on_disk_failure = true;
            self.disk.fail_from(self.disk.operation_count() + stop.after + 1);
        }
    }

    /// Loses power, with the planned crash image or else `drawn`. Returns whether the loss was planned.
    fn lose_power(&mut self, drawn: PowerLoss) -> bool {
        (self.crashes_on_disk_failure, self.is_recovering) = (false, false);
        let planned = self.crash_point.take_if(|_| self.disk.has_failed());
        self.disk
            .lose_power(planned.map_or(drawn, |stop| power_loss(stop.image)));
        if let (Some(stop), Some((resource, _))) = (planned, self.setup.store) {
            self.setup
                .history
                .borrow_mut()
                .disks
                .note_crash(resource, &self.disk);
            self.crash_point = stop.again.map(|(after, image)| CrashPoint {
                after,
                image,
                again: None,
            });
            self.arm();
        }
        planned.is_some()
    }

    fn on_fault(&mut self, ctx: &mut ActorContext<'_>, fault: ServiceFault) {
        match fault {
            ServiceFault::CrashAtOperation(count) => {
                self.crashes_on_disk_failure = true;
                self.disk.fail_from(self.disk.operation_count() + count);
            }
            ServiceFault::FailAtOperation(count) => {
                self.disk_fault_label = "service disk failed";
                self.disk.fail_from(self.disk.operation_count() + count);
            }
            ServiceFault::Full => {
                self.disk_fault_label = "service disk full";
                self.disk.set_capacity(Some(0));
            }
            ServiceFault::Slow(max_disk_us) => {
                self.max_disk_us = max_disk_us.max(1);
                if let Some(process) = &self.process {
                    process.state.max_disk_us.set(self.max_disk_us);
                }
            }
            ServiceFault::ManualRollback(pick) => self.roll_back_manually(ctx, pick),
            ServiceFault::Backup => self.back_up(ctx),
            ServiceFault::Restore => self.restore(ctx),
            ServiceFault::Failover => self.is_failover_pending = true,
            // The world handles this, since it owns the clocks.
            ServiceFault::WallClock(_) => {}
        }
        self.after_turn(ctx);
    }

    /// Aborts a prepared branch directly in the database, as an operator bypassing the library would.
    fn roll_back_manually(&self, ctx: &mut ActorContext<'_>, pick: u64) {
        let Some(store) = self
            .process
            .as_ref()
            .and_then(|process| process.state.store.as_ref())
        else {
            return;
        };
        let prepared: Vec<BranchId> = ctx
            .databases
            .in_doubt(store.resource)
            .into_iter()
            .map(|(branch, _)| branch)
            .filter(|branch| !self.is_of_handler(branch.gtid))
            .collect();
        if prepared.is_empty() {
            return;
        }
        self.count("branch rolled back manually");
        let branch = prepared[crate::rng::index_of(pick, prepared.len())];
        ctx.databases.note_manual_rollback(branch);
        let _is_done = tasks::poll_ready(store.redb.abort(&branch));
        store.touch(branch, None);
    }

    /// A rollback of one of these branches would leave a message with its row or its effect only.
    fn is_of_handler(&self, gtid: synod_proto::ids::Gtid) -> bool {
        let messages = self.setup.messages.as_ref();
        messages.is_some_and(|messages| messages.history.borrow().handler_transactions.contains_key(&gtid))
    }

    fn count(&self, what: &'static str) {
        self.setup.history.borrow_mut().count(what);
    }

    fn crash(&mut self, ctx: &mut ActorContext<'_>) {
        let Some(process) = self.process.take() else {
            return;
        };
        if let Some((resource, _)) = self.setup.store {
            self.setup.history.borrow_mut().stores.remove(&resource);
        }
        let seed = self.random.next_u64();
        let power_loss = match seed % 4 {
            0 => PowerLoss::Lost,
            1 => PowerLoss::Kept,
            2 => PowerLoss::Subset(seed),
            _ => PowerLoss::Torn(seed),
        };
        if let Some(messages) = &process.state.messages {
            messages.count_interrupted();
        }
        // Cut the power before dropping the process, so that its shutdown writes are lost.
        let is_planned = self.lose_power(power_loss);
        drop(process);
        let pause = match self.random.between(0, 3) {
            _ if is_planned => PLANNED_DOWN_US,
            0 => 1,
            _ => self.random.between(1_000, 2_000_000),
        };
        ctx.wake_after(pause, START);
    }

    fn start(&mut self, ctx: &mut ActorContext<'_>) {
        if self.process.is_some() {
            return;
        }
        let clock = VirtualClock::default();
        clock.set(ctx);
        let redb = match self.open_database(&clock).transpose() {
            Ok(redb) => redb,
            Err(_) if self.disk.has_failed() => {
                // A second crash, during recovery from the first.
                self.count("crash while opening a database");
                let drawn = PowerLoss::Torn(self.random.next_u64());
                self.lose_power(drawn);
                return ctx.wake_after(PLANNED_DOWN_US, START);
            }
            Err(error) => {
                let text = format!("service {}: cannot open its database: {error}", ctx.own.0);
                return ctx.databases.note_violation(text);
            }
        };
        let store = self.setup.store.zip(redb.clone());
        let store = store.map(|((resource, profile), redb)| {
            let mut history = self.setup.history.borrow_mut();
            history.disks.note_opened(resource, &self.disk);
            history.stores.insert(resource, redb.clone());
            if !ctx.databases.in_doubt(resource).is_empty() {
                history.count("restart with prepared branches");
            }
            let store = SimStore::new(redb, resource, profile, &self.is_quiescing);
            store.inspect_all(ctx.databases);
            store
        });
        let messages = self.setup.messages.as_ref().zip(redb).map(|(setup, redb)| {
            Messaging::new(setup, redb, &self.disk, &self.published_count, &self.is_quiescing)
        });
        let process = SimServiceProcess::new(ctx, &self.setup, clock, store, messages);
        process.state.max_disk_us.set(self.max_disk_us);
        if let Some(messages) = &process.state.messages {
            messages.begin(&process.state);
        }
        self.process = Some(process);
        bank::begin(self);
        self.turn(ctx);
    }

    /// Opens the bank's database or, for a service that only publishes messages, one without branches.
    fn open_database(&self, clock: &VirtualClock) -> Option<Result<RedbDatabase, ResourceError>> {
        let (resource, quick_repair) = match self.setup.store {
            Some((resource, profile)) => (resource, profile.quick_repair),
            None => (self.setup.messages.as_ref()?.resource, true),
        };
        Some(store::open(&self.disk, clock, resource, quick_repair))
    }

    fn turn(&mut self, ctx: &mut ActorContext<'_>) {
        if let Some(process) = &mut self.process {
            process.turn(ctx);
        }
        self.after_turn(ctx);
    }

    fn after_turn(&mut self, ctx: &mut ActorContext<'_>) {
        let Some(process) = &mut self.process else { return };
        process
            .violations
            .drain(..)
            .for_each(|text| ctx.databases.note_violation(text));
        if let Some(store) = &process.state.store {
            store.inspect_touched(ctx.databases);
        }
        if let Some(messages) = &process.state.messages {
            messages.check(ctx.databases);
        }
        if self.disk.has_failed() && !self.is_recovering {
            if self.crashes_on_disk_failure {
                self.count("power lost during a write");
                return self.crash(ctx);
            }
            self.is_recovering = true;
            self.count(self.disk_fault_label);
            let pause = self.random.between(1_000, 1_000_000);
            ctx.wake_after(pause, RECOVER);
        }
        self.fail_over_if_due(ctx);
    }

    /// Reopens the database after a disk failure, either in the same process (F4) or after a restart.
    fn recover(&mut self, ctx: &mut ActorContext<'_>) {
        let Some(process) = self.process.as_ref().filter(|_| self.is_recovering) else {
            return;
        };
        if self.random.between(0, 1) == 0 {
            return self.crash(ctx);
        }
        self.disk.repair();
        self.is_recovering = false;
        if let Some(store) = &process.state.store {
            self.count("database reopened without a restart");
            match tasks::poll_ready(store.redb.reopen()) {
                Ok(()) => store.inspect_all(ctx.databases),
                Err(error) => ctx
                    .databases
                    .note_violation(format!("cannot reopen a database: {error}")),
            }
        } else if let Some(messages) = &process.state.messages
            && let Err(error) = tasks::poll_ready(messages.store().reopen())
        {
            let text = format!("cannot reopen a database: {error}");
            ctx.databases.note_violation(text);
        }
        self.turn(ctx);
    }
}

fn power_loss(image: CrashImage) -> PowerLoss {
    match image {
        CrashImage::Nothing => PowerLoss::Lost,
        CrashImage::Everything => PowerLoss::Kept,
        CrashImage::Subset(seed) => PowerLoss::Subset(seed),
        CrashImage::Torn(seed) => PowerLoss::Torn(seed),
    }
}

impl Actor for SimService {
    fn on_start(&mut self, ctx: &mut ActorContext<'_>) {
        if self.process.is_some() {
            self.crash(ctx);
        } else {
            ctx.wake_after(1, START);
        }
    }

    fn on_response(&mut self, ctx: &mut ActorContext<'_>, session: SessionId, response: SessionResponse) {
        if let Some(process) = &mut self.process {
            process.on_response(session, response);
        }
        self.turn(ctx);
    }

    fn on_session_lost(&mut self, ctx: &mut ActorContext<'_>, session: SessionId) {
        if let Some(process) = &mut self.process {
            process.on_session_lost(session);
        }
        self.turn(ctx);
    }

    fn on_message(&mut self, ctx: &mut ActorContext<'_>, from: ActorId, actor_message: ActorMessage) {
        let (ActorMessage::Service(message), Some(process)) = (actor_message, &mut self.process) else {
            return;
        };
        match *message {
            ServiceMessage::Request {
                number,
                context,
                work,
            } => bank::serve(process, from, number, &context, work),
            ServiceMessage::Response { number, response } => process.on_call_response(number, response),
            ServiceMessage::CallerGone { number } => process.state.on_caller_gone(from, number),
            ServiceMessage::Tried { id, is_accepted } => process.state.own_steps().on_tried(id, is_accepted),
            message => {
                if let Some(messages) = &process.state.messages {
                    messages.on_message(&process.state, from, message);
                }
            }
        }
        self.turn(ctx);
    }

    fn on_wake(&mut self, ctx: &mut ActorContext<'_>, token: u64) {
        match token {
            START => return self.start(ctx),
            RECOVER => return self.recover(ctx),
            _ => {}
        }
        if let Some(process) = &mut self.process {
            process.on_wake(ctx, token);
        }
        self.turn(ctx);
    }

    fn on_service_fault(&mut self, ctx: &mut ActorContext<'_>, fault: ServiceFault) {
        self.on_fault(ctx, fault);
    }

    fn on_quiesce(&mut self) {
        self.is_quiescing.set(true);
        self.is_failover_pending = false;
        self.crashes_on_disk_failure = false;
        self.max_disk_us = self.setup.store.map_or(1, |(_, profile)| profile.max_disk_us);
        if let Some(process) = &self.process {
            process.state.max_disk_us.set(self.max_disk_us);
        }
        // A failed disk is repaired later, in `recover`, where the process is notified.
        if !self.disk.has_failed() {
            self.disk.repair();
        }
    }

    fn on_probe(&mut self, ctx: &mut ActorContext<'_>) {
        bank::begin_probe(self);
        self.turn(ctx);
    }

    fn session_queues(&self) -> Option<(SessionQueueSizes, SessionQueueSizes)> {
        let core = self.process.as_ref()?.state.core.borrow();
        Some((core.queue_sizes(), core.queue_limits()))
    }

    fn unfinished(&self) -> Option<&'static str> {
        let Some(process) = &self.process else {
            return Some("to start");
        };
        if !process.state.is_quiescent() {
            return Some("transactions or branches");
        }
        if !self.is_quiescing.get() && self.begun_count.get() < self.setup.transactions.0 {
            return Some("transactions to begin");
        }
        let (messages, steps) = (process.state.messages.as_ref(), process.state.steps.as_ref());
        let unfinished = messages.and_then(|messages| messages.unfinished());
        unfinished.or_else(|| steps?.unfinished())
    }
}
