//! A simulated operator that adds, readmits and removes replicas and transfers leadership.

use super::World;
use crate::checkers::{CheckKind, require};
use crate::disk_model::UnsyncedWrite;
use crate::faults::Fault;
use crate::schedule::Micros;
use crate::script::TestSession;
use synod_coordinator_core::replica::AdmissionState;
use synod_proto::ids::{ReplicaId, RequestId};
use synod_proto::session::{MemberAction, OperatorAction, SessionRequest};
use synod_proto::text::AuditInfo;

/// Time limit for a replica in a healed world to become a voter, which requires learning the whole log.
const ADMISSION_US: Micros = 20_000_000;

/// Delay before the operator retries a command.
const RETRY_INTERVAL_US: Micros = 500_000;

const CHANGE_REASON: &str = "the machine was replaced";

impl World {
    /// Sends the command to the leader, if there is one, without waiting for the response. `Lead` goes to the
    /// intended leader, since the current one would only redirect the request there.
    pub fn change_members(&mut self, action: MemberAction, id: ReplicaId) {
        let Some(leader) = self.serving() else { return };
        let target = if action == MemberAction::Lead { id } else { leader };
        self.intervene(target, OperatorAction::ChangeMember(action, id), CHANGE_REASON);
    }

    /// Sends an operator's action to a replica, without waiting for the response.
    pub(super) fn intervene(&mut self, replica: ReplicaId, action: OperatorAction, reason: &str) {
        let mut client = TestSession::of_operator(self, replica);
        let request = client.next_request_id();
        self.send_request(client.session, intervention(request, action, reason));
    }

    /// Confirms the clocks if one was corrected by more than a minute, as `synod status` advises. Otherwise
    /// log time would follow the correction only slowly.
    pub fn confirm_clock_jumps(&mut self) -> CheckKind {
        let has_jumped = |world: &Self, id| {
            world
                .status(id)
                .is_some_and(|status| status.clock_jump_ms > 60_000)
        };
        if let Some(leader) = self.serving()
            && self.replicas().into_iter().any(|id| has_jumped(self, id))
        {
            TestSession::of_operator(self, leader).call(self, |request| SessionRequest::Intervene {
                request,
                action: OperatorAction::ConfirmClocks,
                audit_info: AuditInfo::new("ada", "the clocks are correct"),
            })?;
        }
        Ok(())
    }

    /// Makes every replica of a healed world a voter, one at a time, including rejected ones.
    pub fn admit_all(&mut self) -> CheckKind {
        for id in self.replicas() {
            if self.knows_no_member(id) {
                self.on_fault(Fault::Crash(id, UnsyncedWrite::Kept))?;
                let members = self.checkers.log.members();
                let all = members.voters().union(members.learners()).copied();
                let all = all.chain([id]).collect();
                self.host(id).config.initial_members = all;
                self.on_fault(Fault::Start(id))?;
            }
            let end = self.now() + ADMISSION_US;
            let mut last_response = None;
            while !self.is_voter(id) {
                require(self.now() < end, || {
                    let status = self.status(id);
                    format!(
                        "replica {id} did not become a voter; the leader responded {last_response:?}: {status:?}"
                    )
                })?;
                if let Some(leader) = self.serving() {
                    let action = self.next_member_action(id);
                    let change = OperatorAction::ChangeMember(action, id);
                    let result = TestSession::of_operator(self, leader)
                        .call(self, |request| intervention(request, change, CHANGE_REASON));
                    last_response = Some((action, result?));
                }
                self.run_for(RETRY_INTERVAL_US)?;
            }
        }
        Ok(())
    }

    /// Returns whether a replica has no state yet and its configuration lists none of the current members.
    /// The coordinator advises the operator to restart such a replica with the full member list.
    fn knows_no_member(&self, id: ReplicaId) -> bool {
        let knows_nothing = self.status(id).is_some_and(|status| status.cluster_id.is_none());
        let members = self.checkers.log.members();
        let others = self.hosts[&id]
            .config
            .initial_members
            .iter()
            .filter(|one| **one != id);
        knows_nothing && !others.copied().any(|one| members.contains(one))
    }

    /// Returns the next command needed to make a replica a voter.
    pub(super) fn next_member_action(&self, id: ReplicaId) -> MemberAction {
        let members = self.checkers.log.members();
        match () {
            () if members.learners().contains(&id) && self.is_admitted(id) => MemberAction::Promote,
            () if !members.voters().contains(&id) => MemberAction::Add,
            () => MemberAction::Readmit,
        }
    }

    fn is_voter(&self, id: ReplicaId) -> bool {
        self.checkers.log.members().voters().contains(&id) && self.is_admitted(id)
    }

    pub fn is_rejected(&self, id: ReplicaId) -> bool {
        let status = self.status(id);
        status.is_some_and(|status| matches!(status.admission, AdmissionState::Rejected { .. }))
    }

    fn is_admitted(&self, id: ReplicaId) -> bool {
        self.status(id)
            .is_some_and(|status| status.admission == AdmissionState::Admitted)
    }
}

fn intervention(request: RequestId, action: OperatorAction, reason: &str) -> SessionRequest {
    SessionRequest::Intervene {
        request,
        action,
        audit_info: AuditInfo::new("an operator", reason),
    }
}
