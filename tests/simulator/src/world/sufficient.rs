//! A healing that leaves a minority of the replicas broken: the majority must do alone what the protocol promises.
//!
//! The protocol needs a majority of replicas that run, hear each other, and have whole directories. A whole directory
//! was admitted (a directory that never was needs the word of every replica, L10), has lost nothing that it had
//! acknowledged or was admitted anew since (L10), and has only readable slots (L3 asks for a majority of readable
//! reports). The replicas that stay broken are drawn so that such a majority remains.

use super::World;
use crate::chance::{pick, place};
use crate::checkers::Check;
use crate::host::Host;
use crate::store::UnsyncedWrite;
use std::collections::BTreeMap;
use synod_coordinator_core::random::Random;
use synod_coordinator_core::replica::Admission;
use synod_proto::ids::ReplicaId;

/// How a replica stays broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Broken {
    /// Its process does not run.
    Down,
    /// No replica hears it, and it hears none.
    CutOff,
    /// It hears no replica, and is heard.
    Deaf,
    /// It hears every replica, and none hears it.
    Mute,
}

impl Broken {
    fn point(self) -> &'static str {
        match self {
            Self::Down => "left down",
            Self::CutOff => "left cut off",
            Self::Deaf => "left deaf",
            Self::Mute => "left mute",
        }
    }

    fn hears(self) -> bool {
        self == Self::Mute
    }

    fn is_heard(self) -> bool {
        self == Self::Deaf
    }
}

impl World {
    /// Heals all but a minority of the replicas, which `seed` draws.
    pub fn heal_core(&mut self, seed: u64) -> Check {
        self.heal()?;
        let mut random = Random::new(seed);
        let voters: Vec<ReplicaId> = self.voters().map(Host::id).collect();
        let mut candidates = voters.clone();
        let decided_up_to = self.checkers.log.decided_up_to();
        let mut stores = self.hosts.values().map(|host| host.store.meta());
        if self.setup.spare_count > 0 && stores.any(|meta| meta.accepted_up_to > decided_up_to) {
            // An entry that is on its way may change the members, and then needs the votes of others.
            candidates.clear();
        }
        let quorum_count = self.checkers.log.quorum_count();
        let count = 1 + place(&mut random, candidates.len().saturating_sub(quorum_count).max(1));
        let mut left_out = BTreeMap::new();
        while left_out.len() < count && !candidates.is_empty() {
            let id = candidates.remove(place(&mut random, candidates.len()));
            let kinds = [
                Broken::Down,
                Broken::Down,
                Broken::CutOff,
                Broken::Deaf,
                Broken::Mute,
            ];
            let broken = pick(&mut random, &kinds);
            let rest = voters
                .iter()
                .filter(|one| **one != id && !left_out.contains_key(*one));
            if rest.filter(|one| self.is_whole(**one)).count() >= quorum_count {
                left_out.insert(id, broken);
            }
        }
        if left_out.is_empty() {
            self.checkers
                .points
                .pass("core", "no majority of whole directories without one");
        }
        for (id, broken) in &left_out {
            self.checkers.points.pass("core", broken.point());
            if *broken == Broken::Down {
                self.crash(*id, UnsyncedWrite::Kept)?;
            }
        }
        self.set_topology(|from, to| {
            left_out.get(&from).is_none_or(|broken| broken.is_heard())
                && left_out.get(&to).is_none_or(|broken| broken.hears())
        });
        self.left_out = left_out;
        Ok(())
    }

    /// Whether some replicas were left broken, until the next healing.
    pub fn has_left_out(&self) -> bool {
        !self.left_out.is_empty()
    }

    /// The machines of those replicas that vote.
    pub fn voters(&self) -> impl Iterator<Item = &Host> {
        let voters = self.checkers.log.members().voters();
        self.hosts.values().filter(|host| voters.contains(&host.id()))
    }

    /// The machines of the members that were not left broken.
    pub fn core(&self) -> impl Iterator<Item = &Host> {
        let members = self.checkers.log.members();
        let is_left = |host: &&Host| !self.left_out.contains_key(&host.id());
        let hosts = self.hosts.values().filter(is_left);
        hosts.filter(|host| members.contains(host.id()))
    }

    /// The machines of [`Self::core`] whose directories never lost anything, and which the log has never removed. A
    /// replica that is added again before it knows of its removal may stay out until the operator's next command.
    pub fn whole(&self) -> impl Iterator<Item = &Host> {
        let members = self.checkers.log.members();
        let hosts = self.core().filter(|host| !self.doubtful.contains(&host.id()));
        hosts.filter(|host| members.admitted(host.id()).is_none())
    }

    /// Whether a machine may lose its disk: the others have a majority before and after any pending change of members.
    pub(super) fn is_dispensable(&self, id: ReplicaId) -> bool {
        let others = || self.voters().map(Host::id).filter(|one| *one != id);
        others().count() >= 3 && others().all(|one| self.is_whole(one))
    }

    fn is_whole(&self, id: ReplicaId) -> bool {
        let host = &self.hosts[&id];
        let is_admitted = match self.status(id).map(|status| status.admission) {
            Some(Admission::Admitted) => true,
            Some(Admission::Refused { .. }) => false,
            Some(Admission::Pending { .. }) | None => !self.doubtful.contains(&id),
        };
        is_admitted
            && host.store.meta().was_admitted(id, host.store.goes_by())
            && host.store.unreadable().is_empty()
            && host.store.has_state()
    }
}
