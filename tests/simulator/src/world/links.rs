//! When replicas hear that a link stands, and that a link is gone. A peer's next process is let in only once the link
//! to the process before it was found broken (L10).

use super::{Event, World};
use crate::schedule::Micros;
use synod_coordinator_core::replica::{Input, Replica};
use synod_proto::ids::{ProcessNonce, ReplicaId};
use synod_proto::version::ProtocolVersion;

/// A process that ends closes its links: how soon the peers read that, at most.
const CLOSED_US_MAX: Micros = 20_000;

/// A vanished machine, or a cut, shows only by silence. A link is given up after so long without a word.
const SILENCE_US: (Micros, Micros) = (3_000_000, 4_000_000);

/// Of the processes that end, one in so many leaves its links open.
const SILENT_EVERY: u64 = 8;

impl World {
    /// Each of two replicas hears after a while that the other one is there.
    pub(super) fn connect(&mut self, one: ReplicaId, other: ReplicaId, delay: Micros) {
        for (replica, peer) in [(one, other), (other, one)] {
            self.schedule.after(delay, Event::Connected { replica, peer });
        }
    }

    pub(super) fn on_connected(&mut self, replica: ReplicaId, peer: ReplicaId) {
        let is_up = self.hosts[&replica].process.is_some();
        if let Some(process) = self.process_of(peer)
            && is_up
            && self.is_linked(replica, peer)
        {
            let version = self.version_between(replica, peer);
            self.post(
                replica,
                Input::PeerConnected {
                    peer,
                    process,
                    version,
                },
            );
        }
    }

    pub(super) fn on_disconnected(&mut self, replica: ReplicaId, peer: ReplicaId, process: ProcessNonce) {
        // The cut was mended before anybody gave up.
        if self.process_of(peer) == Some(process) && self.is_linked(replica, peer) {
            return;
        }
        self.post(replica, Input::PeerDisconnected { peer, process });
    }

    /// The process of a replica is about to end: its peers will find out.
    pub(super) fn break_links(&mut self, id: ReplicaId) {
        let Some(process) = self.process_of(id) else {
            return;
        };
        let is_scripted = self.setup.mail_us_max == 0;
        for peer in self.replicas().into_iter().filter(|peer| *peer != id) {
            let is_silent = !self.is_linked(id, peer) || self.links_random.between(1, SILENT_EVERY) == 1;
            let delay = match is_silent && !is_scripted {
                true => self.links_random.between(SILENCE_US.0, SILENCE_US.1),
                false => self.links_random.between(0, CLOSED_US_MAX),
            };
            let event = Event::Disconnected {
                replica: peer,
                peer: id,
                process,
            };
            self.schedule.after(if is_scripted { 0 } else { delay }, event);
        }
    }

    /// Two replicas do not hear each other any more, in one direction at least: if that lasts, both give the link up.
    pub(super) fn give_up_links(&mut self, one: ReplicaId, other: ReplicaId) {
        for (replica, peer) in [(one, other), (other, one)] {
            if let Some(process) = self.process_of(peer) {
                let delay = self.links_random.between(SILENCE_US.0, SILENCE_US.1);
                let event = Event::Disconnected {
                    replica,
                    peer,
                    process,
                };
                self.schedule.after(delay, event);
            }
        }
    }

    /// What two replicas speak: the newest version that both programs know.
    pub(super) fn version_between(&self, one: ReplicaId, other: ReplicaId) -> ProtocolVersion {
        let newest = |id| self.hosts[&id].config.newest_version;
        newest(one).min(newest(other))
    }

    fn is_linked(&self, one: ReplicaId, other: ReplicaId) -> bool {
        self.network.is_open(one, other) && self.network.is_open(other, one)
    }

    fn process_of(&self, id: ReplicaId) -> Option<ProcessNonce> {
        self.hosts[&id].replica().map(Replica::process)
    }
}
