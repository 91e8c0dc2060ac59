//! Healing that leaves a minority of the replicas faulty, so that the majority alone must provide the
//! protocol's guarantees.
//!
//! The protocol needs a majority of replicas that are running, are connected to each other and have intact
//! data directories. An intact directory has been admitted (one that never was needs a response from every
//! replica, L10), has lost nothing that it acknowledged or has been readmitted since (L10), and has only
//! readable slots (L3 requires a majority of readable reports). The replicas that stay faulty are chosen so
//! that such a majority remains.

use super::World;
use crate::checkers::CheckKind;
use crate::disk_model::UnsyncedWrite;
use crate::host::Host;
use crate::rng::{pick, random_index};
use std::collections::BTreeMap;
use synod_coordinator_core::random::Random;
use synod_coordinator_core::replica::{AdmissionState, MemberRole};
use synod_proto::ids::ReplicaId;

/// The fault that a replica keeps after healing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResidualFault {
    /// Its process is not running.
    Down,
    /// It can neither send to nor receive from any replica.
    Isolated,
    /// It can send but not receive.
    SendOnly,
    /// It can receive but not send.
    ReceiveOnly,
}

impl ResidualFault {
    fn point(self) -> &'static str {
        match self {
            Self::Down => "left down",
            Self::Isolated => "left isolated",
            Self::SendOnly => "left send-only",
            Self::ReceiveOnly => "left receive-only",
        }
    }

    fn can_receive(self) -> bool {
        self == Self::ReceiveOnly
    }

    fn can_send(self) -> bool {
        self == Self::SendOnly
    }
}

impl World {
    /// Heals all replicas except a minority that `seed` selects.
    pub fn heal_majority(&mut self, seed: u64) -> CheckKind {
        self.heal()?;
        let mut random = Random::new(seed);
        let voters: Vec<ReplicaId> = self.voters().map(Host::id).collect();
        let mut candidates = voters.clone();
        let decided_up_to = self.checkers.log.decided_up_to();
        let mut stores = self.hosts.values().map(|host| host.store.meta());
        if self.setup.spare_count > 0 && stores.any(|meta| meta.accepted_up_to > decided_up_to) {
            // An entry in flight may change the membership, and would then need other replicas' votes.
            candidates.clear();
        }
        let quorum_count = self.checkers.log.quorum_count();
        let count = 1 + random_index(&mut random, candidates.len().saturating_sub(quorum_count).max(1));
        let mut unhealed = BTreeMap::new();
        while unhealed.len() < count && !candidates.is_empty() {
            let id = candidates.remove(random_index(&mut random, candidates.len()));
            let kinds = [
                ResidualFault::Down,
                ResidualFault::Down,
                ResidualFault::Isolated,
                ResidualFault::SendOnly,
                ResidualFault::ReceiveOnly,
            ];
            let broken = pick(&mut random, &kinds);
            let rest = voters
                .iter()
                .filter(|one| **one != id && !unhealed.contains_key(*one));
            // Until one of them has learned of a change, they need a majority of the previous voters (L6).
            let is_informed = self.setup.spare_count == 0 || rest.clone().any(|one| self.knows_voters(*one));
            if is_informed && rest.filter(|one| self.is_intact(**one)).count() >= quorum_count {
                unhealed.insert(id, broken);
            }
        }
        if unhealed.is_empty() {
            self.checkers
                .coverage
                .hit("majority heal", "every replica needed for an intact majority");
        }
        for (id, broken) in &unhealed {
            self.checkers.coverage.hit("majority heal", broken.point());
            if *broken == ResidualFault::Down {
                self.crash(*id, UnsyncedWrite::Kept)?;
            }
        }
        self.set_topology(|from, to| {
            unhealed.get(&from).is_none_or(|broken| broken.can_send())
                && unhealed.get(&to).is_none_or(|broken| broken.can_receive())
        });
        self.unhealed = unhealed;
        Ok(())
    }

    /// Returns whether some replicas remain faulty until the next healing.
    pub fn has_unhealed(&self) -> bool {
        !self.unhealed.is_empty()
    }

    /// Returns the hosts of the voting members.
    pub fn voters(&self) -> impl Iterator<Item = &Host> {
        let voters = self.checkers.log.members().voters();
        self.hosts.values().filter(|host| voters.contains(&host.id()))
    }

    /// Returns the hosts of the members that were not left faulty.
    pub fn healed_members(&self) -> impl Iterator<Item = &Host> {
        let members = self.checkers.log.members();
        let is_left = |host: &&Host| !self.unhealed.contains_key(&host.id());
        let hosts = self.hosts.values().filter(is_left);
        hosts.filter(|host| members.contains(host.id()))
    }

    /// Returns the hosts of [`Self::healed_members`] whose data directories never lost data, and that the log has never
    /// removed. A replica that is re-added before it learns of its removal may stay out until the operator's
    /// next command.
    pub fn intact_members(&self) -> impl Iterator<Item = &Host> {
        let members = self.checkers.log.members();
        let hosts = self
            .healed_members()
            .filter(|host| !self.lossy_replicas.contains(&host.id()));
        hosts.filter(|host| members.admitted(host.id()).is_none())
    }

    /// Returns whether a machine may lose its disk: the others form a majority both before and after any
    /// pending membership change.
    pub(super) fn is_dispensable(&self, id: ReplicaId) -> bool {
        let others = || self.voters().map(Host::id).filter(|one| *one != id);
        others().count() >= 3 && others().all(|one| self.is_intact(one))
    }

    /// Returns whether a replica has applied the latest change of the voters.
    fn knows_voters(&self, id: ReplicaId) -> bool {
        let latest = self.checkers.log.members().voters();
        self.status(id).is_some_and(|status| {
            let mut voters = status
                .members
                .iter()
                .filter(|member| member.role == MemberRole::Voter);
            status.voter_count == latest.len() && voters.all(|member| latest.contains(&member.replica))
        })
    }

    fn is_intact(&self, id: ReplicaId) -> bool {
        let host = &self.hosts[&id];
        let is_admitted = match self.status(id).map(|status| status.admission) {
            Some(AdmissionState::Admitted) => true,
            Some(AdmissionState::Rejected { .. }) => false,
            Some(AdmissionState::Pending { .. }) | None => !self.lossy_replicas.contains(&id),
        };
        is_admitted
            && host
                .store
                .meta()
                .was_admitted(id, host.store.effective_incarnation())
            && host.store.unreadable().is_empty()
            && host.store.has_checkpoint()
    }
}
