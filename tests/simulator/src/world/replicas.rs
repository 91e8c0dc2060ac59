//! Drives the replica processes: starts and wakes them, completes their writes and executes their effects.

use super::services::drift;
use super::{SimEvent, World};
use crate::checkers::{CheckKind, require};
use crate::clocks::SimClocks;
use crate::host::{DiskHealth, HostOutput};
use crate::log_disk::Termination;
use crate::schedule::Micros;
use synod_coordinator_core::effects::CheckpointTask;
use synod_coordinator_core::replica::ReplicaInput;
use synod_proto::ids::ReplicaId;

/// Retry interval for a write that hit a full disk.
const DISK_FULL_RETRY_US: Micros = 100_000;

/// Polling interval for a paused process.
const PAUSE_POLL_US: Micros = 20_000;

impl World {
    /// Starts a replica's process.
    pub fn start(&mut self, id: ReplicaId) -> CheckKind {
        self.excuse_unwritten(id);
        let now = self.now();
        let (seed, base) = (self.random.next_u64(), self.random.between(0, 1 << 40));
        let most = u64::from(self.setup.max_drift_ppm.0);
        let drift_ppm = drift(self.random.between(0, 2 * most), most);
        self.count_drift(drift_ppm, "replica clock drift above 10%");
        let max_input_delay_us = self.setup.max_input_delay_us;
        let host = self.hosts.get_mut(&id).expect("the replica exists");
        host.clocks = SimClocks::new(now, base, drift_ppm, host.clocks.wall_offset_ms);
        self.checkers.clocks.on_started(id, host.clocks.wall_offset_ms);
        if let DiskHealth::Failing(_) = host.disk {
            host.disk = DiskHealth::Healthy(self.setup.sync_us);
        }
        let output = host.start(now, seed, max_input_delay_us)?;
        for peer in self.replicas() {
            if peer != id {
                self.connect(id, peer, 1_000);
            }
        }
        self.on_output(id, output)
    }

    pub(super) fn enqueue_input(&mut self, id: ReplicaId, input: ReplicaInput) {
        let now = self.now();
        let host = self.hosts.get_mut(&id).expect("the replica exists");
        let Some(process) = &host.process else { return };
        let delay = self.random.between(0, process.max_input_delay_us);
        self.checkers.initiators.on_input(now, host, &input);
        if let Some(checker) = &mut self.checkers.authorization {
            checker.on_input(host, &input);
        }
        let input_count = host.enqueue_input(input);
        self.checkers.queues.on_input_queued(input_count);
        self.schedule_wake(id, now + delay);
    }

    pub(super) fn schedule_wake(&mut self, id: ReplicaId, at: Micros) {
        let host = self.hosts.get_mut(&id).expect("the replica exists");
        let start_count = host.start_count;
        let Some(process) = &mut host.process else { return };
        let at = at.max(process.paused_until);
        if process.wake_at.is_none_or(|arranged| at < arranged) {
            process.wake_at = Some(at);
            self.schedule.at(
                at,
                SimEvent::Wake {
                    replica: id,
                    start_count,
                    at,
                },
            );
        }
    }

    pub(super) fn on_wake(&mut self, id: ReplicaId, start_count: u64, at: Micros) -> CheckKind {
        let now = self.now();
        let host = self.hosts.get_mut(&id).expect("the replica exists");
        let Some(process) = &mut host.process else {
            return Ok(());
        };
        if host.start_count != start_count || process.wake_at != Some(at) {
            return Ok(());
        }
        process.wake_at = None;
        if process.paused_until > now {
            self.schedule_wake(id, now);
            return Ok(());
        }
        let output = host.wake(now)?;
        self.on_output(id, output)
    }

    pub(super) fn on_synced(&mut self, id: ReplicaId, start_count: u64) -> CheckKind {
        let now = self.now();
        let host = self.hosts.get_mut(&id).expect("the replica exists");
        let Some(process) = &host.process else {
            return Ok(());
        };
        if host.start_count != start_count {
            return Ok(());
        }
        if process.paused_until > now {
            // Poll again soon, because healing may resume the process early.
            let at = process.paused_until.min(now + PAUSE_POLL_US);
            self.schedule.at(
                at,
                SimEvent::Synced {
                    replica: id,
                    start_count,
                },
            );
            return Ok(());
        }
        let output = host.on_synced(now)?;
        if output.has_crashed {
            return self.on_planned_crash(id);
        }
        self.on_output(id, output)
    }

    /// Runs a checkpoint task, concurrently with the log's writes.
    pub(super) fn on_checkpoint_task(
        &mut self,
        id: ReplicaId,
        start_count: u64,
        task: CheckpointTask,
    ) -> CheckKind {
        let host = self.hosts.get_mut(&id).expect("the replica exists");
        if host.start_count != start_count || host.process.is_none() {
            return Ok(());
        }
        let name = match &task {
            CheckpointTask::Checkpoint(_) => "written",
            CheckpointTask::Compact => "log compacted",
            CheckpointTask::Verify => "verified",
            CheckpointTask::Read { .. } => "read for a peer",
            CheckpointTask::Store(_) => "chunk from a peer stored",
        };
        let has_stopped = host.run_checkpoint_task(task)?;
        self.checkers.coverage.hit("checkpoint", name);
        if has_stopped {
            let point = "crash during a task";
            self.checkers.coverage.hit("checkpoint", point);
            return self.on_planned_crash(id);
        }
        self.schedule_wake(id, self.now());
        Ok(())
    }

    fn on_output(&mut self, id: ReplicaId, output: HostOutput) -> CheckKind {
        let now = self.now();
        self.checkers
            .after_turn(now, &self.hosts, id, &output, &self.databases)?;
        let host = &self.hosts[&id];
        let start_count = host.start_count;
        if let Some(fault_name) = output.failed {
            self.checkers.coverage.on_disk_fault(fault_name);
        }
        if output.write_began {
            let sync_us = match host.disk {
                DiskHealth::Healthy(sync_us) => sync_us,
                DiskHealth::Failing(_) => self.setup.sync_us,
            };
            let jitter = if self.setup.max_input_delay_us == 0 {
                0
            } else {
                self.random.between(0, sync_us)
            };
            self.schedule.after(
                sync_us + jitter,
                SimEvent::Synced {
                    replica: id,
                    start_count,
                },
            );
        }
        if output.waits_for_space {
            self.schedule.after(
                DISK_FULL_RETRY_US,
                SimEvent::Synced {
                    replica: id,
                    start_count,
                },
            );
        }
        for notice in &output.notices {
            self.trace
                .record(now, 100, format_args!("replica {id}: {notice:?}"));
        }
        for envelope in output.envelopes {
            if envelope.message.since() > self.version_between(envelope.from, envelope.to) {
                continue;
            }
            for delay in self.network.send(envelope.from, envelope.to) {
                self.schedule.after(delay, SimEvent::Envelope(envelope.clone()));
            }
        }
        for fetch in output.fetches {
            self.fetch_count += 1;
            self.schedule.after(
                self.setup.sync_us,
                SimEvent::Fetched {
                    replica: id,
                    start_count,
                    fetch,
                },
            );
        }
        for task in output.checkpoint_tasks {
            // Tasks run in request order. A checkpoint takes longer to write than a record.
            let after = 3 * self.setup.sync_us;
            let event = SimEvent::CheckpointTask {
                replica: id,
                start_count,
                task,
            };
            self.schedule.after(after, event);
        }
        for response in output.responses {
            self.transmit(SimEvent::Response {
                session: response.session,
                response: response.response,
            });
        }
        for session in output.ended {
            self.ended_sessions.insert(session);
            self.transmit(SimEvent::SessionLost { session });
        }
        if output.has_exited {
            return self.crash_by(id, Termination::Exit);
        }
        let timeout = self.hosts[&id]
            .replica()
            .and_then(|replica| replica.next_timeout());
        if let Some(timeout) = timeout {
            let clocks = self.hosts[&id].clocks;
            require(timeout > clocks.read(now).monotonic, || {
                format!("replica {id}: its next timeout is not in the future")
            })?;
            self.schedule_wake(id, clocks.simulation_time_of(timeout));
        }
        Ok(())
    }
}
