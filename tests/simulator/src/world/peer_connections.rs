//! Notifies replicas when peer connections are established and lost. A peer's new process is accepted only
//! after the connection to its previous process has been detected as broken (L10). A replica whose connection has
//! closed dials again, and learns whether that is refused (L12).

use super::{SimEvent, World};
use crate::faults::closed_links::Redial;
use crate::identities::peer_address;
use crate::schedule::Micros;
use synod_coordinator_core::replica::{Replica, ReplicaInput};
use synod_proto::ids::{ProcessNonce, ReplicaId};
use synod_proto::version::ProtocolVersion;

/// Maximum time until peers notice that a terminating process has closed its connections.
const MAX_CLOSED_US: Micros = 20_000;

/// Time from a closed connection until the refusal of the next one.
const REDIAL_US: Micros = 500;

/// Range of the idle timeout of a connection, which is the only way to detect a vanished machine or a cut.
const IDLE_TIMEOUT_US: (Micros, Micros) = (3_000_000, 4_000_000);

/// One in this many terminating processes does not close its connections.
const SILENT_EVERY: u64 = 8;

impl World {
    /// Notifies both replicas of the connection after `delay`.
    pub(super) fn connect(&mut self, one: ReplicaId, other: ReplicaId, delay: Micros) {
        for (replica, peer) in [(one, other), (other, one)] {
            self.schedule.after(delay, SimEvent::Connected { replica, peer });
        }
    }

    pub(super) fn on_connected(&mut self, replica: ReplicaId, peer: ReplicaId) {
        let is_up = self.hosts[&replica].process.is_some();
        if let Some(process) = self.process_of(peer)
            && is_up
            && self.is_linked(replica, peer)
        {
            let version = self.version_between(replica, peer);
            self.enqueue_input(
                replica,
                ReplicaInput::PeerConnected {
                    peer,
                    process,
                    version,
                    address: peer_address(peer),
                },
            );
        }
    }

    pub(super) fn on_disconnected(&mut self, replica: ReplicaId, peer: ReplicaId, process: ProcessNonce) {
        // The cut was healed before the connection timed out.
        if self.process_of(peer) == Some(process) && self.is_linked(replica, peer) {
            return;
        }
        self.enqueue_input(replica, ReplicaInput::PeerDisconnected { peer, process });
    }

    /// Nothing listens at the address of a process that has exited. A cut drops the refusal.
    pub(super) fn on_redialed(&mut self, replica: ReplicaId, peer: ReplicaId) {
        if self.process_of(peer).is_none() && self.is_linked(replica, peer) {
            self.checkers
                .coverage
                .hit("network", "address of an exited peer refuses");
            self.enqueue_input(replica, ReplicaInput::PeerRefused(peer));
        }
    }

    /// Closes the connection of two replicas, which lose their messages until they connect again after `length`.
    pub(super) fn close_link(&mut self, one: ReplicaId, other: ReplicaId, redial: Redial, length: Micros) {
        let (Some(one_process), Some(other_process)) = (self.process_of(one), self.process_of(other)) else {
            return;
        };
        if !self.is_linked(one, other) {
            return;
        }
        self.checkers
            .coverage
            .hit("network", "connection of running peers closed");
        for (replica, peer, process) in [(one, other, other_process), (other, one, one_process)] {
            self.closed_until.insert((replica, peer), self.now() + length);
            self.enqueue_input(replica, ReplicaInput::PeerDisconnected { peer, process });
            if redial == Redial::Refused {
                self.enqueue_input(replica, ReplicaInput::PeerRefused(peer));
            }
        }
        self.connect(one, other, length);
    }

    pub(super) fn is_closed(&self, from: ReplicaId, to: ReplicaId) -> bool {
        self.closed_until
            .get(&(from, to))
            .is_some_and(|until| self.now() < *until)
    }

    /// Schedules the disconnect notifications for a replica whose process is about to terminate.
    pub(super) fn break_connections(&mut self, id: ReplicaId) {
        let Some(process) = self.process_of(id) else {
            return;
        };
        let is_scripted = self.setup.max_input_delay_us == 0;
        for peer in self.replicas().into_iter().filter(|peer| *peer != id) {
            let is_silent = !self.is_linked(id, peer) || self.links_random.between(1, SILENT_EVERY) == 1;
            let is_silent = is_silent && !is_scripted;
            let delay = match is_silent {
                true => self.links_random.between(IDLE_TIMEOUT_US.0, IDLE_TIMEOUT_US.1),
                false => self.links_random.between(0, MAX_CLOSED_US),
            };
            let event = SimEvent::Disconnected {
                replica: peer,
                peer: id,
                process,
            };
            let delay = if is_scripted { 0 } else { delay };
            self.schedule.after(delay, event);
            if !is_silent {
                let event = SimEvent::Redialed {
                    replica: peer,
                    peer: id,
                };
                self.schedule.after(delay + REDIAL_US, event);
            }
        }
    }

    /// Schedules connection timeouts for two replicas whose link is cut in at least one direction. They take
    /// effect if the cut lasts.
    pub(super) fn time_out_connections(&mut self, one: ReplicaId, other: ReplicaId) {
        for (replica, peer) in [(one, other), (other, one)] {
            if let Some(process) = self.process_of(peer) {
                let delay = self.links_random.between(IDLE_TIMEOUT_US.0, IDLE_TIMEOUT_US.1);
                let event = SimEvent::Disconnected {
                    replica,
                    peer,
                    process,
                };
                self.schedule.after(delay, event);
            }
        }
    }

    /// Returns the protocol version that two replicas use: the newest that both binaries support.
    pub(super) fn version_between(&self, one: ReplicaId, other: ReplicaId) -> ProtocolVersion {
        let newest = |id| self.hosts[&id].config.newest_version;
        newest(one).min(newest(other))
    }

    fn is_linked(&self, one: ReplicaId, other: ReplicaId) -> bool {
        self.network.is_open(one, other) && self.network.is_open(other, one) && !self.is_closed(one, other)
    }

    fn process_of(&self, id: ReplicaId) -> Option<ProcessNonce> {
        self.hosts[&id].replica().map(Replica::process)
    }
}
