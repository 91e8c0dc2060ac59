//! A copy of a replica's directory that somebody starts while the original runs, with an address of its own.
//!
//! The copy finds the addresses of its peers in the configuration, and connects to them. So the copy hears what the
//! peers send to the replica that it claims to be, and the peers hear the copy. Two copies do not hear each other. The
//! copy has a model of a disk, which writes at once.

use super::{Event, World};
use crate::checkers::directories::is_part;
use crate::checkers::{Check, require};
use crate::clocks::Clocks;
use crate::host::{Host, Output};
use crate::schedule::Micros;
use crate::store::UnsyncedWrite;
use synod_coordinator_core::paxos::Envelope;
use synod_coordinator_core::replica::{Input, Replica};
use synod_proto::ids::{ProcessNonce, ReplicaId};

/// How long it takes to connect a link, or to find it broken after a process has ended.
const LINK_US: Micros = 1_000;

/// How often a copy looks at its clock.
const TICK_US: Micros = 20_000;

/// What happens to a copy.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Moment {
    Links,
    Wakes,
    Ends,
}

impl World {
    /// Copies the directory of a running replica, and runs the copy for so long. Not if the replica is about to end,
    /// since the copy would take its place.
    pub(super) fn start_double(&mut self, id: ReplicaId, length: Micros) -> Check {
        let host = &self.hosts[&id];
        if host.process.is_none() || self.is_drained(id) || self.doubles.contains_key(&id) {
            return Ok(());
        }
        let mut store = host.store.clone();
        store.crash(UnsyncedWrite::Lost);
        let mut double = Host::new(host.config.clone(), store);
        let now = self.now();
        double.clocks = Clocks::new(now, 0, 0, host.clocks.wall_offset_ms);
        let seed = self.doubles_random.next_u64();
        let output = double.start(now, seed, 0)?;
        self.doubles.insert(id, double);
        self.checkers
            .points
            .pass("machine", "a copy ran beside its original");
        self.schedule.after(length, Event::Double(id, Moment::Ends));
        self.schedule.after(LINK_US, Event::Double(id, Moment::Links));
        self.schedule.after(TICK_US, Event::Double(id, Moment::Wakes));
        self.on_double_output(id, output)
    }

    pub(super) fn on_double(&mut self, id: ReplicaId, moment: Moment) -> Check {
        match moment {
            Moment::Links => self.link_double(id),
            Moment::Ends => {
                self.end_double(id);
                Ok(())
            }
            Moment::Wakes if self.doubles.contains_key(&id) => {
                self.schedule.after(TICK_US, Event::Double(id, Moment::Wakes));
                self.tell_double(id, Input::Tick)
            }
            Moment::Wakes => Ok(()),
        }
    }

    /// The copy is connected with every original but its own.
    fn link_double(&mut self, id: ReplicaId) -> Check {
        let Some(process) = self.process_of_double(id) else {
            return Ok(());
        };
        for peer in self.replicas().into_iter().filter(|peer| *peer != id) {
            let Some(other) = self.hosts[&peer].replica().map(Replica::process) else {
                continue;
            };
            let version = self.version_between(id, peer);
            let to_peer = Input::PeerConnected {
                peer: id,
                process,
                version,
            };
            self.post(peer, to_peer);
            let input = Input::PeerConnected {
                peer,
                process: other,
                version,
            };
            self.tell_double(id, input)?;
        }
        Ok(())
    }

    fn end_double(&mut self, id: ReplicaId) {
        let Some(process) = self.process_of_double(id) else {
            return;
        };
        self.doubles.remove(&id);
        for peer in self.replicas().into_iter().filter(|peer| *peer != id) {
            self.post(peer, Input::PeerDisconnected { peer: id, process });
        }
    }

    /// The copy of a replica hears what the replica hears, except from another copy.
    pub(super) fn overhear(&mut self, envelope: &Envelope) -> Check {
        let is_of_original = self.hosts[&envelope.from]
            .replica()
            .is_some_and(|replica| replica.process() == envelope.process);
        if !is_of_original || !self.doubles.contains_key(&envelope.to) {
            return Ok(());
        }
        self.tell_double(envelope.to, Input::Envelope(envelope.clone()))
    }

    fn process_of_double(&self, id: ReplicaId) -> Option<ProcessNonce> {
        Some(self.doubles.get(&id)?.replica()?.process())
    }

    fn tell_double(&mut self, id: ReplicaId, input: Input) -> Check {
        let now = self.now();
        let Some(double) = self.doubles.get_mut(&id) else {
            return Ok(());
        };
        double.post(input);
        let output = double.wake(now)?;
        self.on_double_output(id, output)
    }

    fn on_double_output(&mut self, id: ReplicaId, mut output: Output) -> Check {
        let now = self.now();
        loop {
            let Some(double) = self.doubles.get_mut(&id) else {
                return Ok(());
            };
            for fetch in std::mem::take(&mut output.fetches) {
                let values = double.fetch(fetch)?;
                double.post(Input::Fetched { fetch, values });
            }
            for envelope in std::mem::take(&mut output.envelopes) {
                require(!is_part(&envelope.message), || {
                    format!("a copy takes part beside the original of replica {id}: {envelope:?}")
                })
                .map_err(|violation| violation.by("directories"))?;
                for delay in self.network.carry(envelope.from, envelope.to) {
                    self.schedule.after(delay, Event::Envelope(envelope.clone()));
                }
            }
            if !std::mem::take(&mut output.write_began) {
                break;
            }
            output = double.on_synced(now)?;
        }
        Ok(())
    }
}
