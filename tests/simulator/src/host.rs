//! A simulated machine with one replica, driven through the four steps of the `synod_coordinator_core` driver
//! contract.

use crate::checkers::{CheckKind, Violation, require};
use crate::clocks::SimClocks;
use crate::disk_model::{DiskModel, UnsyncedWrite};
use crate::log_disk::{CheckpointTaskResult, LogDisk, Termination, WriteResult};
use crate::schedule::Micros;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::effects::{
    CheckpointTask, Effects, Fetch, GroupCommit, Notice, OutgoingResponse, Synced, Unsynced,
};
use synod_coordinator_core::paxos::{Envelope, Slot};
use synod_coordinator_core::replica::{Config, Replica, ReplicaInput, WriteFailure};
use synod_coordinator_core::time::Now;
use synod_proto::ids::{ProcessNonce, ReplicaId, SessionId};

/// Maximum rounds of self-addressed messages in one turn; a replica that exceeds it is livelocked.
const MAX_ROUNDS: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskHealth {
    /// Writes succeed, with this sync latency.
    Healthy(Micros),
    /// The next write fails in this way.
    Failing(WriteFailure),
}

#[derive(Debug)]
pub struct ReplicaProcess {
    pub replica: Replica,
    group: GroupCommit,
    inputs: Vec<ReplicaInput>,
    /// Sessions that have sent a request to this process.
    pub sessions: BTreeSet<SessionId>,
    /// The write in flight is waiting for disk space.
    is_full: bool,
    /// After a disk failure nothing is written, and no gated message is sent (L9).
    is_broken: bool,
    /// Time of the next scheduled wakeup, if any.
    pub wake_at: Option<Micros>,
    /// The process, or its machine, is paused until this time.
    pub paused_until: Micros,
    /// Maximum time that inputs wait before they are processed; inputs that arrive meanwhile are batched into
    /// one step.
    pub max_input_delay_us: Micros,
}

#[derive(Debug)]
pub struct Host {
    pub config: Config,
    /// Reference model of the data directory.
    pub store: DiskModel,
    /// The real log, if the run uses one. It is compared with the model on every turn.
    pub log: Option<LogDisk>,
    /// Synced values that faults destroyed. They still count towards the quorum that accepted them.
    pub lost: BTreeMap<Slot, BTreeSet<Bytes>>,
    pub disk: DiskHealth,
    pub clocks: SimClocks,
    /// Number of process starts. Events addressed to a previous run do not reach the next.
    pub start_count: u64,
    pub process: Option<ReplicaProcess>,
}

/// Effects that a process produced in one turn.
#[derive(Debug, Default)]
pub struct HostOutput {
    pub envelopes: Vec<Envelope>,
    pub responses: Vec<OutgoingResponse>,
    /// Sessions to close after those responses are sent.
    pub ended: Vec<SessionId>,
    pub fetches: Vec<Fetch>,
    pub checkpoint_tasks: Vec<CheckpointTask>,
    pub notices: Vec<Notice>,
    pub write_began: bool,
    /// The write in flight hit a full disk and must be retried.
    pub waits_for_space: bool,
    /// A write that had hit a full disk has completed.
    pub space_recovered: bool,
    /// Description of a disk failure that occurred in this turn.
    pub failed: Option<&'static str>,
    /// The disk failed permanently and the process has exited (L9).
    pub has_exited: bool,
    /// The machine crashed at a planned crash point.
    pub has_crashed: bool,
}

impl Host {
    /// Creates a machine whose replica is not running yet.
    pub fn new(config: Config, store: DiskModel) -> Self {
        let clocks = SimClocks::new(0, 0, 0, 0);
        Self {
            config,
            store,
            log: None,
            lost: BTreeMap::new(),
            disk: DiskHealth::Healthy(300),
            clocks,
            start_count: 0,
            process: None,
        }
    }

    pub fn id(&self) -> ReplicaId {
        self.config.replica
    }

    /// Returns the replica core if the process is running.
    pub fn replica(&self) -> Option<&Replica> {
        self.process.as_ref().map(|process| &process.replica)
    }

    /// Returns whether the process is waiting for disk space, after which it resumes automatically.
    pub fn is_full(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.is_full)
    }

    /// Returns whether every write that the replica requested is on disk. After a failed write this stays
    /// `false` until the process exits.
    pub fn is_synced(&self) -> bool {
        self.process
            .as_ref()
            .is_none_or(|process| !process.is_broken && process.group.is_idle())
    }

    /// Starts a process on the data directory.
    pub fn start(
        &mut self,
        now: Micros,
        seed: u64,
        max_input_delay_us: Micros,
    ) -> Result<HostOutput, Violation> {
        assert!(self.process.is_none(), "the process is already running");
        self.start_count += 1;
        self.config.incarnation = self.store.incarnation;
        self.store.read_checkpoints();
        let (recovered, values) = match &mut self.log {
            Some(log) => log.start(&self.store)?,
            None => self.store.recover(),
        };
        let mut replica = Replica::new(self.config.clone(), recovered, ProcessNonce(seed), seed);
        if let Some(machine) = self.store.machine() {
            replica.resume(machine.clone());
        }
        for value in values {
            replica.load(value);
        }
        let effects = replica.start(self.clocks.read(now));
        self.process = Some(ReplicaProcess {
            replica,
            group: GroupCommit::default(),
            inputs: Vec::new(),
            sessions: BTreeSet::new(),
            is_full: false,
            is_broken: false,
            wake_at: None,
            paused_until: 0,
            max_input_delay_us,
        });
        let mut output = HostOutput::default();
        self.route(effects, &mut output);
        self.turn(now, &mut output)?;
        Ok(output)
    }

    /// Terminates the process, or crashes its whole machine.
    pub fn crash(&mut self, end: Termination) -> CheckKind {
        self.process = None;
        match (&mut self.log, end) {
            (Some(log), _) => log.crash(&mut self.store, end),
            (None, Termination::Crash(unsynced)) => {
                self.store.crash(unsynced);
                Ok(())
            }
            (None, Termination::Planned | Termination::Exit) => {
                self.store.crash(UnsyncedWrite::Lost);
                Ok(())
            }
        }
    }

    /// Replaces the data directory with a different or degraded one. No process may be running.
    pub fn replace(&mut self, store: DiskModel, log: Option<LogDisk>) {
        for (slot, (_, value)) in self.store.records() {
            if store.record(*slot).is_none_or(|(_, left)| left != value) {
                self.lost.entry(*slot).or_default().insert(value.clone());
            }
        }
        (self.store, self.log) = (store, log);
    }

    /// Returns whether this value of a slot is on disk, or was until a fault destroyed it.
    pub fn has_synced(&self, slot: Slot, value: &Bytes) -> bool {
        let is_on_disk = self
            .store
            .records()
            .get(&slot)
            .is_some_and(|(_, held)| held == value);
        is_on_disk
            || self.store.was_compacted(slot, value)
            || self.lost.get(&slot).is_some_and(|lost| lost.contains(value))
    }

    /// Reads slots for a lagging peer.
    pub fn fetch(&self, fetch: Fetch) -> Result<Option<Vec<bytes::Bytes>>, Violation> {
        match &self.log {
            Some(log) => log.fetch(fetch, &self.store),
            None => Ok(self.store.fetch(fetch)),
        }
    }

    /// Runs a checkpoint task and posts its result to the replica. Returns whether the machine crashed during
    /// the task.
    pub fn run_checkpoint_task(&mut self, task: CheckpointTask) -> Result<bool, Violation> {
        // Without a real log there are no checkpoints, and none becomes due.
        let Some(log) = &mut self.log else {
            return Ok(false);
        };
        match log.run_checkpoint_task(task, &mut self.store)? {
            CheckpointTaskResult::Crashed => return Ok(true),
            CheckpointTaskResult::Input(input) => {
                self.enqueue_input(input);
            }
            CheckpointTaskResult::Nothing => {}
        }
        Ok(false)
    }

    /// Queues an input for the process's next turn. Returns the number of queued inputs.
    pub fn enqueue_input(&mut self, input: ReplicaInput) -> usize {
        let Some(process) = &mut self.process else {
            return 0;
        };
        if let ReplicaInput::Request { session, .. } = &input {
            process.sessions.insert(*session);
        }
        process.inputs.push(input);
        process.inputs.len()
    }

    /// Processes the queued inputs.
    pub fn wake(&mut self, now: Micros) -> Result<HostOutput, Violation> {
        let mut output = HostOutput::default();
        self.turn(now, &mut output)?;
        Ok(output)
    }

    /// Completes the write in flight.
    pub fn on_synced(&mut self, now: Micros) -> Result<HostOutput, Violation> {
        let mut output = HostOutput::default();
        let Some(process) = &mut self.process else {
            return Ok(output);
        };
        let batch = self.store.in_flight().expect("a write is in flight");
        let written = match (self.disk, &mut self.log) {
            (DiskHealth::Healthy(_), Some(log)) => log.append(batch, &self.store)?,
            (DiskHealth::Healthy(_), None) => WriteResult::Synced,
            (DiskHealth::Failing(WriteFailure::Full), _) => {
                WriteResult::Failed(WriteFailure::Full, "every write hits a full disk")
            }
            (DiskHealth::Failing(WriteFailure::Broken), log) => {
                log.iter_mut().for_each(|log| log.fail(batch));
                WriteResult::Failed(WriteFailure::Broken, "every write fails")
            }
        };
        match written {
            WriteResult::Synced => {
                self.store.complete();
                if std::mem::take(&mut process.is_full) {
                    process.inputs.push(ReplicaInput::WritesResumed);
                    output.space_recovered = true;
                }
                for synced in process.group.on_synced() {
                    self.send_gated(synced, &mut output);
                }
            }
            WriteResult::Crashed => {
                output.has_crashed = true;
                return Ok(output);
            }
            WriteResult::Failed(kind, fault_name) => self.on_write_failed(kind, fault_name, &mut output),
        }
        self.turn(now, &mut output)?;
        Ok(output)
    }

    fn on_write_failed(&mut self, kind: WriteFailure, fault_name: &'static str, output: &mut HostOutput) {
        let Some(process) = &mut self.process else { return };
        output.waits_for_space = kind == WriteFailure::Full;
        output.has_exited = kind == WriteFailure::Broken;
        if output.waits_for_space && std::mem::replace(&mut process.is_full, true) {
            return;
        }
        if output.has_exited {
            process.is_broken = true;
            process.group = GroupCommit::default();
        }
        process.inputs.push(ReplicaInput::WriteFailed {
            text: "the disk failed".to_string(),
            kind,
        });
        output.failed = Some(fault_name);
    }

    /// Steps the replica until it is idle, and starts a pending write if the disk is not busy.
    fn turn(&mut self, now: Micros, output: &mut HostOutput) -> CheckKind {
        let now = self.clocks.read(now);
        loop {
            self.step_through(now, output)?;
            self.begin_write(output);
            // As in the real driver, postponed work runs after the write that it must not delay.
            if !self.replica().is_some_and(Replica::has_deferred_work) {
                return Ok(());
            }
        }
    }

    /// Steps the replica, delivering its messages to itself immediately.
    fn step_through(&mut self, now: Now, output: &mut HostOutput) -> CheckKind {
        for round in 1.. {
            require(round <= MAX_ROUNDS, || {
                format!("replica {} sends messages to itself endlessly", self.id())
            })?;
            let Some(process) = &mut self.process else {
                return Ok(());
            };
            let inputs = std::mem::take(&mut process.inputs);
            let effects = process.replica.step_many(now, inputs);
            self.route(effects, output);
            if self
                .process
                .as_ref()
                .is_none_or(|process| process.inputs.is_empty())
            {
                break;
            }
        }
        Ok(())
    }

    fn begin_write(&mut self, output: &mut HostOutput) {
        if let Some(process) = &mut self.process
            && !process.is_broken
            && let Some(batch) = process.group.next_write()
        {
            self.store.begin(batch);
            output.write_began = true;
        }
    }

    fn route(&mut self, mut effects: Effects<Unsynced>, output: &mut HostOutput) {
        for envelope in effects.take_early() {
            self.send(envelope, output);
        }
        output.responses.extend(effects.take_responses());
        output.ended.extend(effects.take_closed_sessions());
        output.notices.extend(effects.take_notices());
        output.checkpoint_tasks.extend(effects.take_compaction());
        let Some(process) = &mut self.process else { return };
        if !process.is_broken
            && let Some(synced) = process.group.push(effects)
        {
            self.send_gated(synced, output);
        }
    }

    fn send_gated(&mut self, mut synced: Effects<Synced>, output: &mut HostOutput) {
        output.fetches.extend(synced.take_fetches());
        output.checkpoint_tasks.extend(synced.take_checkpoint_tasks());
        for envelope in synced.into_gated() {
            self.send(envelope, output);
        }
    }

    fn send(&mut self, envelope: Envelope, output: &mut HostOutput) {
        if envelope.to == self.id() {
            self.enqueue_input(ReplicaInput::Envelope(envelope));
        } else {
            output.envelopes.push(envelope);
        }
    }
}
