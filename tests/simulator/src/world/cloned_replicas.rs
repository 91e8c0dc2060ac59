//! Cloned replicas: a copy of a data directory that is started at its own address while the original is
//! running.
//!
//! The clone finds its peers' addresses in the configuration and connects to them. It therefore receives what
//! the peers send to the replica that it impersonates, and the peers receive its messages. Two clones do not
//! reach each other. A clone uses the disk model, whose writes complete immediately.

use super::{SimEvent, World};
use crate::checkers::directories::requires_admission;
use crate::checkers::{CheckKind, require};
use crate::clocks::SimClocks;
use crate::disk_model::UnsyncedWrite;
use crate::host::{Host, HostOutput};
use crate::identities::peer_address;
use crate::schedule::Micros;
use synod_coordinator_core::paxos::Envelope;
use synod_coordinator_core::replica::{Replica, ReplicaInput};
use synod_proto::ids::{ProcessNonce, ReplicaId};

/// Time to establish a connection, or to detect that it is broken after a process has exited.
const LINK_US: Micros = 1_000;

/// Interval between a clone's timer ticks.
const TICK_US: Micros = 20_000;

/// An event in the lifecycle of a clone.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CloneEvent {
    Connect,
    Tick,
    Exit,
}

impl World {
    /// Copies a running replica's data directory and runs the clone for `length`. Does nothing if the replica
    /// is about to exit, since the clone would replace it.
    pub(super) fn start_clone(&mut self, id: ReplicaId, length: Micros) -> CheckKind {
        let host = &self.hosts[&id];
        if host.process.is_none() || self.is_drained(id) || self.clones.contains_key(&id) {
            return Ok(());
        }
        let mut store = host.store.clone();
        store.crash(UnsyncedWrite::Lost);
        let mut clone = Host::new(host.config.clone(), store);
        let now = self.now();
        clone.clocks = SimClocks::new(now, 0, 0, host.clocks.wall_offset_ms);
        let seed = self.clones_random.next_u64();
        let output = clone.start(now, seed, 0)?;
        self.clones.insert(id, clone);
        self.checkers
            .coverage
            .hit("machine", "clone ran alongside its original");
        self.schedule.after(length, SimEvent::Clone(id, CloneEvent::Exit));
        self.schedule
            .after(LINK_US, SimEvent::Clone(id, CloneEvent::Connect));
        self.schedule
            .after(TICK_US, SimEvent::Clone(id, CloneEvent::Tick));
        self.on_clone_output(id, output)
    }

    /// Runs until all clones have exited, and their messages have arrived. Healing restarts and cuts off replicas, which
    /// would let a clone replace its original (L10).
    pub(super) fn await_clones(&mut self) -> CheckKind {
        if self.clones.is_empty() {
            return Ok(());
        }
        while !self.clones.is_empty() {
            self.run_for(TICK_US)?;
        }
        self.run_for(TICK_US)
    }

    pub(super) fn on_clone_event(&mut self, id: ReplicaId, event: CloneEvent) -> CheckKind {
        match event {
            CloneEvent::Connect => self.connect_clone(id),
            CloneEvent::Exit => {
                self.stop_clone(id);
                Ok(())
            }
            CloneEvent::Tick if self.clones.contains_key(&id) => {
                self.schedule
                    .after(TICK_US, SimEvent::Clone(id, CloneEvent::Tick));
                self.step_clone(id, ReplicaInput::Tick)
            }
            CloneEvent::Tick => Ok(()),
        }
    }

    /// Connects the clone to every original replica except its own.
    fn connect_clone(&mut self, id: ReplicaId) -> CheckKind {
        let Some(process) = self.clone_process(id) else {
            return Ok(());
        };
        for peer in self.replicas().into_iter().filter(|peer| *peer != id) {
            let Some(other) = self.hosts[&peer].replica().map(Replica::process) else {
                continue;
            };
            let version = self.version_between(id, peer);
            let to_peer = ReplicaInput::PeerConnected {
                peer: id,
                process,
                version,
                address: peer_address(id),
            };
            self.enqueue_input(peer, to_peer);
            let input = ReplicaInput::PeerConnected {
                peer,
                process: other,
                version,
                address: peer_address(peer),
            };
            self.step_clone(id, input)?;
        }
        Ok(())
    }

    fn stop_clone(&mut self, id: ReplicaId) {
        let Some(process) = self.clone_process(id) else {
            return;
        };
        self.clones.remove(&id);
        for peer in self.replicas().into_iter().filter(|peer| *peer != id) {
            self.enqueue_input(peer, ReplicaInput::PeerDisconnected { peer: id, process });
        }
    }

    /// Delivers a message to the recipient's clone as well, unless another clone sent it.
    pub(super) fn deliver_to_clone(&mut self, envelope: &Envelope) -> CheckKind {
        let is_of_original = self.hosts[&envelope.from]
            .replica()
            .is_some_and(|replica| replica.process() == envelope.process);
        if !is_of_original || !self.clones.contains_key(&envelope.to) {
            return Ok(());
        }
        self.step_clone(envelope.to, ReplicaInput::Envelope(envelope.clone()))
    }

    fn clone_process(&self, id: ReplicaId) -> Option<ProcessNonce> {
        Some(self.clones.get(&id)?.replica()?.process())
    }

    fn step_clone(&mut self, id: ReplicaId, input: ReplicaInput) -> CheckKind {
        let now = self.now();
        let Some(clone) = self.clones.get_mut(&id) else {
            return Ok(());
        };
        clone.enqueue_input(input);
        let output = clone.wake(now)?;
        self.on_clone_output(id, output)
    }

    fn on_clone_output(&mut self, id: ReplicaId, mut output: HostOutput) -> CheckKind {
        let now = self.now();
        loop {
            let Some(clone) = self.clones.get_mut(&id) else {
                return Ok(());
            };
            for fetch in std::mem::take(&mut output.fetches) {
                let values = clone.fetch(fetch)?;
                clone.enqueue_input(ReplicaInput::Fetched { fetch, values });
            }
            for envelope in std::mem::take(&mut output.envelopes) {
                require(!requires_admission(&envelope.message), || {
                    format!("a clone participates alongside the original of replica {id}: {envelope:?}")
                })
                .map_err(|violation| violation.by("directories"))?;
                for delay in self.network.send(envelope.from, envelope.to) {
                    self.schedule.after(delay, SimEvent::Envelope(envelope.clone()));
                }
            }
            if !std::mem::take(&mut output.write_began) {
                break;
            }
            output = clone.on_synced(now)?;
        }
        Ok(())
    }
}
