//! An operator who adds, readmits and removes replicas, and has them lead.

use super::World;
use crate::checkers::{Check, require};
use crate::faults::Fault;
use crate::schedule::Micros;
use crate::script::Desk;
use crate::store::UnsyncedWrite;
use synod_coordinator_core::replica::Admission;
use synod_proto::ids::ReplicaId;
use synod_proto::session::{Intervention, MemberVerb, Request};
use synod_proto::text::Signature;

/// How long a replica of a healed world may take until it has a vote: it has to learn the whole log.
const ADMISSION_US: Micros = 20_000_000;

/// How long an operator waits before the command is repeated.
const AGAIN_US: Micros = 500_000;

impl World {
    /// Sends the command to the leader, if there is one, and does not wait for the answer. `Lead` goes to the replica
    /// that is to lead: the leader would only send the asker on to it.
    pub fn change_members(&mut self, verb: MemberVerb, id: ReplicaId) {
        let Some(leader) = self.serving() else { return };
        let asked = if verb == MemberVerb::Lead { id } else { leader };
        let mut desk = Desk::open(self, asked);
        let request = desk.number();
        self.ask(desk.session, change(request, verb, id));
    }

    /// Does what `synod status` advises where a clock was set right by more than a minute: without the operator's word, the log's time would follow
    /// it only slowly.
    pub fn confirm_leapt_clocks(&mut self) -> Check {
        let has_leapt = |world: &Self, id| {
            world
                .status(id)
                .is_some_and(|status| status.clock_leap_ms > 60_000)
        };
        if let Some(leader) = self.serving()
            && self.replicas().into_iter().any(|id| has_leapt(self, id))
        {
            Desk::open(self, leader).ask(self, |request| Request::Intervene {
                request,
                intervention: Intervention::ConfirmClocks,
                signature: Signature::new("ada", "the clocks are right"),
            })?;
        }
        Ok(())
    }

    /// Gives every replica of a healed world a vote, also those that were refused, one after the other.
    pub fn admit_all(&mut self) -> Check {
        for id in self.replicas() {
            if self.names_nobody(id) {
                self.on_fault(Fault::Crash(id, UnsyncedWrite::Kept))?;
                let members = self.checkers.log.members();
                let all = members.voters().union(members.learners()).copied();
                let all = all.chain([id]).collect();
                self.host(id).config.founders = all;
                self.on_fault(Fault::Start(id))?;
            }
            let end = self.now() + ADMISSION_US;
            let mut answer = None;
            while !self.votes(id) {
                require(self.now() < end, || {
                    let status = self.status(id);
                    format!("replica {id} got no vote, the leader says {answer:?}: {status:?}")
                })?;
                if let Some(leader) = self.serving() {
                    let verb = self.next_verb(id);
                    let asked = Desk::open(self, leader).ask(self, |request| change(request, verb, id));
                    answer = Some((verb, asked?));
                }
                self.run_for(AGAIN_US)?;
            }
        }
        Ok(())
    }

    /// Whether a replica knows nothing yet, and its configuration names none of the present members. The coordinator
    /// tells an operator to start such a replica with the names of all.
    fn names_nobody(&self, id: ReplicaId) -> bool {
        let knows_nothing = self.status(id).is_some_and(|status| status.lineage.is_none());
        let members = self.checkers.log.members();
        let others = self.hosts[&id].config.founders.iter().filter(|one| **one != id);
        knows_nothing && !others.copied().any(|one| members.contains(one))
    }

    /// The next step on the way of a replica to a vote.
    pub(super) fn next_verb(&self, id: ReplicaId) -> MemberVerb {
        let members = self.checkers.log.members();
        match () {
            () if members.learners().contains(&id) && self.is_admitted(id) => MemberVerb::Promote,
            () if !members.voters().contains(&id) => MemberVerb::Add,
            () => MemberVerb::Readmit,
        }
    }

    fn votes(&self, id: ReplicaId) -> bool {
        self.checkers.log.members().voters().contains(&id) && self.is_admitted(id)
    }

    pub fn is_refused(&self, id: ReplicaId) -> bool {
        let status = self.status(id);
        status.is_some_and(|status| matches!(status.admission, Admission::Refused { .. }))
    }

    fn is_admitted(&self, id: ReplicaId) -> bool {
        self.status(id)
            .is_some_and(|status| status.admission == Admission::Admitted)
    }
}

fn change(request: synod_proto::ids::RequestId, verb: MemberVerb, replica: ReplicaId) -> Request {
    Request::Intervene {
        request,
        intervention: Intervention::ChangeMember(verb, replica),
        signature: Signature::new("an operator", "its machine is another one"),
    }
}
