//! One machine with one replica, driven by the contract of `synod_coordinator_core` in its four steps.

use crate::checkers::{Check, Violation, require};
use crate::clocks::Clocks;
use crate::log_disk::{Done, End, LogDisk, Written};
use crate::schedule::Micros;
use crate::store::{Store, UnsyncedWrite};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::effects::{
    CheckpointTask, Effects, Fetch, GroupCommit, Notice, Synced, Told, Unsynced,
};
use synod_coordinator_core::paxos::{Envelope, Slot};
use synod_coordinator_core::replica::{Config, Input, Replica, WriteFailure};
use synod_coordinator_core::time::Now;
use synod_proto::ids::{ProcessNonce, ReplicaId, SessionId};

/// A replica that answers itself in more rounds than this, within one turn, would never stop.
const ROUNDS_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    /// It writes; a sync takes this long.
    Healthy(Micros),
    /// The next write fails like this.
    Failing(WriteFailure),
}

#[derive(Debug)]
pub struct Process {
    pub replica: Replica,
    group: GroupCommit,
    inputs: Vec<Input>,
    /// The sessions that have reached it.
    pub sessions: BTreeSet<SessionId>,
    /// The write under way waits for room.
    is_full: bool,
    /// Nothing is written, and nothing that waits for a write leaves, after a failure (L9).
    is_broken: bool,
    /// When it is woken, if that is arranged.
    pub wake_at: Option<Micros>,
    /// Until then the process, or its machine, stands still.
    pub paused_until: Micros,
    /// How long inputs wait before the process looks at them, at most: what arrives meanwhile is taken in one step.
    pub mail_us_max: Micros,
}

#[derive(Debug)]
pub struct Host {
    pub config: Config,
    /// Its directory, as it must be.
    pub store: Store,
    /// The real log in it, where the run has one: compared with the model at every turn.
    pub log: Option<LogDisk>,
    /// Synced values that faults took from the disk. They still count for the quorum that held them.
    pub lost: BTreeMap<Slot, BTreeSet<Bytes>>,
    pub disk: Disk,
    pub clocks: Clocks,
    /// Counts its processes: what was meant for a former one does not reach the next.
    pub life: u64,
    pub process: Option<Process>,
}

/// What a process asked of the world in one turn.
#[derive(Debug, Default)]
pub struct Output {
    pub envelopes: Vec<Envelope>,
    pub told: Vec<Told>,
    /// Sessions to end after that.
    pub ended: Vec<SessionId>,
    pub fetches: Vec<Fetch>,
    pub checkpoint_tasks: Vec<CheckpointTask>,
    pub notices: Vec<Notice>,
    pub write_began: bool,
    /// The write under way found no room, and is to be tried again.
    pub waits_for_room: bool,
    /// A write that had found no room is done.
    pub has_room_again: bool,
    /// The disk has just failed, in this way.
    pub failed: Option<&'static str>,
    /// The disk failed for good: the process has ended (L9).
    pub is_over: bool,
    /// The machine has stopped, at an operation of its disk that was planned.
    pub is_stopped: bool,
}

impl Host {
    /// A machine whose replica does not run yet.
    pub fn new(config: Config, store: Store) -> Self {
        let clocks = Clocks::new(0, 0, 0, 0);
        Self {
            config,
            store,
            log: None,
            lost: BTreeMap::new(),
            disk: Disk::Healthy(300),
            clocks,
            life: 0,
            process: None,
        }
    }

    pub fn id(&self) -> ReplicaId {
        self.config.replica
    }

    /// The core, if the process runs.
    pub fn replica(&self) -> Option<&Replica> {
        self.process.as_ref().map(|process| &process.replica)
    }

    /// Whether the process waits for room on its disk, and will go on by itself.
    pub fn is_full(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.is_full)
    }

    /// Whether everything that the replica has asked to be written is on disk. After a failed write it is not, for the
    /// rest of the process.
    pub fn is_synced(&self) -> bool {
        self.process
            .as_ref()
            .is_none_or(|process| !process.is_broken && process.group.is_idle())
    }

    /// Starts a process on the directory.
    pub fn start(&mut self, now: Micros, seed: u64, mail_us_max: Micros) -> Result<Output, Violation> {
        assert!(self.process.is_none(), "one process at a time");
        self.life += 1;
        self.config.incarnation = self.store.incarnation;
        self.store.read_states();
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
        self.process = Some(Process {
            replica,
            group: GroupCommit::default(),
            inputs: Vec::new(),
            sessions: BTreeSet::new(),
            is_full: false,
            is_broken: false,
            wake_at: None,
            paused_until: 0,
            mail_us_max,
        });
        let mut output = Output::default();
        self.route(effects, &mut output);
        self.turn(now, &mut output)?;
        Ok(output)
    }

    /// The process ends, with its machine or alone.
    pub fn crash(&mut self, end: End) -> Check {
        self.process = None;
        match (&mut self.log, end) {
            (Some(log), _) => log.crash(&mut self.store, end),
            (None, End::Stop(unsynced)) => {
                self.store.crash(unsynced);
                Ok(())
            }
            (None, End::Planned | End::Exit) => {
                self.store.crash(UnsyncedWrite::Lost);
                Ok(())
            }
        }
    }

    /// The directory is another one, or holds less, from now on. While no process runs.
    pub fn replace(&mut self, store: Store, log: Option<LogDisk>) {
        for (slot, (_, value)) in self.store.records() {
            if store.record(*slot).is_none_or(|(_, left)| left != value) {
                self.lost.entry(*slot).or_default().insert(value.clone());
            }
        }
        (self.store, self.log) = (store, log);
    }

    /// Whether this value of a slot is on its disk, or was until a fault took it.
    pub fn has_synced(&self, slot: Slot, value: &Bytes) -> bool {
        let is_on_disk = self
            .store
            .records()
            .get(&slot)
            .is_some_and(|(_, held)| held == value);
        is_on_disk
            || self.store.gave_up(slot, value)
            || self.lost.get(&slot).is_some_and(|lost| lost.contains(value))
    }

    /// Reads slots for a lagging peer.
    pub fn fetch(&self, fetch: Fetch) -> Result<Option<Vec<bytes::Bytes>>, Violation> {
        match &self.log {
            Some(log) => log.fetch(fetch, &self.store),
            None => Ok(self.store.fetch(fetch)),
        }
    }

    /// Runs a checkpoint task, and posts its result to the replica. Returns whether the machine has stopped meanwhile.
    pub fn run_checkpoint_task(&mut self, task: CheckpointTask) -> Result<bool, Violation> {
        // The model alone has no checkpoints, and none is due.
        let Some(log) = &mut self.log else {
            return Ok(false);
        };
        match log.run_checkpoint_task(task, &mut self.store)? {
            Done::Stopped => return Ok(true),
            Done::Told(input) => {
                self.post(input);
            }
            Done::Nothing => {}
        }
        Ok(false)
    }

    /// Puts an input where the process finds it at its next turn. Returns how many wait there now.
    pub fn post(&mut self, input: Input) -> usize {
        let Some(process) = &mut self.process else {
            return 0;
        };
        if let Input::Request { session, .. } = &input {
            process.sessions.insert(*session);
        }
        process.inputs.push(input);
        process.inputs.len()
    }

    /// The process takes its mail.
    pub fn wake(&mut self, now: Micros) -> Result<Output, Violation> {
        let mut output = Output::default();
        self.turn(now, &mut output)?;
        Ok(output)
    }

    /// The write under way has ended.
    pub fn on_synced(&mut self, now: Micros) -> Result<Output, Violation> {
        let mut output = Output::default();
        let Some(process) = &mut self.process else {
            return Ok(output);
        };
        let batch = self.store.under_way().expect("a write is under way");
        let written = match (self.disk, &mut self.log) {
            (Disk::Healthy(_), Some(log)) => log.append(batch, &self.store)?,
            (Disk::Healthy(_), None) => Written::Synced,
            (Disk::Failing(WriteFailure::Full), _) => {
                Written::Failed(WriteFailure::Full, "no write fits any more")
            }
            (Disk::Failing(WriteFailure::Broken), log) => {
                log.iter_mut().for_each(|log| log.fail(batch));
                Written::Failed(WriteFailure::Broken, "no write succeeds any more")
            }
        };
        match written {
            Written::Synced => {
                self.store.complete();
                if std::mem::take(&mut process.is_full) {
                    process.inputs.push(Input::RoomAgain);
                    output.has_room_again = true;
                }
                for synced in process.group.on_synced() {
                    self.send_gated(synced, &mut output);
                }
            }
            Written::Stopped => {
                output.is_stopped = true;
                return Ok(output);
            }
            Written::Failed(kind, how) => self.on_write_failed(kind, how, &mut output),
        }
        self.turn(now, &mut output)?;
        Ok(output)
    }

    fn on_write_failed(&mut self, kind: WriteFailure, how: &'static str, output: &mut Output) {
        let Some(process) = &mut self.process else { return };
        output.waits_for_room = kind == WriteFailure::Full;
        output.is_over = kind == WriteFailure::Broken;
        if output.waits_for_room && std::mem::replace(&mut process.is_full, true) {
            return;
        }
        if output.is_over {
            process.is_broken = true;
            process.group = GroupCommit::default();
        }
        process.inputs.push(Input::WriteFailed {
            text: "the disk failed".to_string(),
            kind,
        });
        output.failed = Some(how);
    }

    /// Steps until nothing is left to do but to wait, and starts a write if there is one to do and the disk is free.
    fn turn(&mut self, now: Micros, output: &mut Output) -> Check {
        let now = self.clocks.read(now);
        loop {
            self.step_through(now, output)?;
            self.begin_write(output);
            // What the replica has postponed comes after the write that it must not hold up, as in the real driver.
            if !self.replica().is_some_and(Replica::has_postponed) {
                return Ok(());
            }
        }
    }

    /// What the replica sends to itself, it hears at once.
    fn step_through(&mut self, now: Now, output: &mut Output) -> Check {
        for round in 1.. {
            require(round <= ROUNDS_MAX, || {
                format!("replica {} answers itself without end", self.id())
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

    fn begin_write(&mut self, output: &mut Output) {
        if let Some(process) = &mut self.process
            && !process.is_broken
            && let Some(batch) = process.group.next_write()
        {
            self.store.begin(batch);
            output.write_began = true;
        }
    }

    fn route(&mut self, mut effects: Effects<Unsynced>, output: &mut Output) {
        for envelope in effects.take_early() {
            self.send(envelope, output);
        }
        output.told.extend(effects.take_told());
        output.ended.extend(effects.take_ended());
        output.notices.extend(effects.take_notices());
        output.checkpoint_tasks.extend(effects.take_giving_up());
        let Some(process) = &mut self.process else { return };
        if !process.is_broken
            && let Some(synced) = process.group.push(effects)
        {
            self.send_gated(synced, output);
        }
    }

    fn send_gated(&mut self, mut synced: Effects<Synced>, output: &mut Output) {
        output.fetches.extend(synced.take_fetches());
        output.checkpoint_tasks.extend(synced.take_checkpoint_tasks());
        for envelope in synced.into_gated() {
            self.send(envelope, output);
        }
    }

    fn send(&mut self, envelope: Envelope, output: &mut Output) {
        if envelope.to == self.id() {
            self.post(Input::Envelope(envelope));
        } else {
            output.envelopes.push(envelope);
        }
    }
}
