//! L10: a data directory that has lost votes, or that replaces one that has voted, must not participate, and
//! must be notified of its rejection.
//!
//! Only the fault that causes a loss knows what was lost, so it informs this checker whether the directory
//! must be rejected; see the world's `survivable_loss` module. The checker then watches the directory for the
//! rest of the run, and therefore also detects one that is rejected after one start and votes after another.

use super::{CheckKind, Violation, require};
use crate::host::{Host, HostOutput};
use std::collections::BTreeMap;
use synod_coordinator_core::paxos::members::Membership;
use synod_coordinator_core::paxos::{PeerMessage, Slot};
use synod_coordinator_core::replica::{AdmissionState, CoreStatus};
use synod_proto::ids::{Incarnation, ReplicaId};

/// Checks which data directories participate in the protocol.
#[derive(Debug, Default)]
pub struct DirectoryChecker {
    /// The incarnation with which each replica may participate: the first that did, or the last that the log
    /// admitted.
    expected: BTreeMap<ReplicaId, Incarnation>,
    /// The slot at which each incarnation was first admitted. One that is re-added before it learns of its
    /// removal has lost nothing.
    admitted_at: BTreeMap<(ReplicaId, Incarnation), Slot>,
    members_at: Slot,
    /// The effective incarnation of each replica after its last turn.
    last_incarnation: BTreeMap<ReplicaId, Incarnation>,
    /// Data directories that hold less than they acknowledged, where enough peers can detect it, with the
    /// cause.
    lost: BTreeMap<(ReplicaId, Incarnation), &'static str>,
    /// Whether some data directory has lost more than L10 guarantees to survive.
    has_undetectable_loss: bool,
}

impl DirectoryChecker {
    /// Records that a data directory now holds less than it acknowledged, and that too few peers consider it
    /// intact. `what` describes the cause.
    pub fn on_lost(&mut self, id: ReplicaId, incarnation: Incarnation, what: &'static str) {
        self.lost.insert((id, incarnation), what);
    }

    /// Records that too few peers can still detect the directory's loss, so that it need not be rejected.
    pub fn on_undetectable_loss(&mut self, id: ReplicaId, incarnation: Incarnation) {
        self.lost.remove(&(id, incarnation));
        self.has_undetectable_loss = true;
    }

    /// Returns whether this run may contain double votes that no replica could detect.
    pub fn has_undetectable_loss(&self) -> bool {
        self.has_undetectable_loss
    }

    /// Returns the cause of the loss if this data directory must not participate.
    pub fn loss_cause(&self, id: ReplicaId, incarnation: Incarnation) -> Option<&'static str> {
        self.lost.get(&(id, incarnation)).copied()
    }

    /// Checks one turn of a replica.
    ///
    /// # Errors
    ///
    /// Fails if a replica runs for election, votes or confirms a leader with a data directory that must not
    /// participate, is admitted with such a directory, or is admitted before it has applied the slot that
    /// readmits it.
    pub fn after_turn(
        &mut self,
        host: &Host,
        status: Option<&CoreStatus>,
        output: &HostOutput,
        members: &Membership,
    ) -> CheckKind {
        // A rejected data directory takes a new incarnation, and can participate only under that one.
        let (id, incarnation) = (host.id(), host.store.effective_incarnation());
        if let (Some(what), Some(status)) = (self.loss_cause(id, incarnation), status) {
            let is_admitted = status.admission == AdmissionState::Admitted;
            require(!is_admitted, || {
                format!("replica {id} was admitted although its data directory {incarnation} was {what}")
            })?;
        }
        // Messages sent now may have been gated on the write that changed the incarnation.
        let last_incarnation = self
            .last_incarnation
            .insert(id, incarnation)
            .unwrap_or(incarnation);
        self.follow(members);
        let admitted_at = self.admitted_at.get(&(id, incarnation));
        if let (Some(admitted_at), Some(status)) = (admitted_at, status) {
            // Before that slot, the replica uses the old membership and accepts processes that the log has
            // replaced.
            let is_early =
                status.admission == AdmissionState::Admitted && status.applied_up_to < *admitted_at;
            require(!is_early, || {
                format!(
                    "replica {id} was admitted at slot {}, but is readmitted only by slot {admitted_at}",
                    status.applied_up_to
                )
            })?;
        }
        let Some(part) = output
            .envelopes
            .iter()
            .map(|one| &one.message)
            .find(|one| requires_admission(one))
        else {
            return Ok(());
        };
        let expected = *self.expected.entry(id).or_insert(incarnation);
        require([last_incarnation, incarnation].contains(&expected), || {
            format!("replica {id} participates with incarnation {incarnation}, expected {expected}: {part:?}")
        })?;
        self.loss_cause(id, incarnation).map_or(Ok(()), |what| {
            Err(Violation(format!(
                "replica {id} participates with incarnation {incarnation} although it was {what}: \
                 {part:?}"
            )))
        })
    }

    fn follow(&mut self, members: &Membership) {
        if std::mem::replace(&mut self.members_at, members.changed_at()) == members.changed_at() {
            return;
        }
        for id in members.voters().iter().chain(members.learners()) {
            if let Some(member) = members.admitted(*id) {
                let directory = (*id, member.incarnation);
                self.admitted_at.entry(directory).or_insert(member.since);
                // Update this now, since the replica's first vote may be for its own removal.
                self.expected.insert(*id, member.incarnation);
            }
        }
    }

    /// Checks that in a healed world every running data directory that must be rejected has been. Waiting
    /// forever is not enough, since the operator would never learn that the directory must be replaced.
    pub fn check_rejected<'a>(&self, hosts: impl IntoIterator<Item = &'a Host>) -> CheckKind {
        hosts.into_iter().try_for_each(|host| {
            let what = self.loss_cause(host.id(), host.store.effective_incarnation());
            let admission = host.replica().map(|replica| replica.status().admission);
            let is_missed = what.is_some()
                && matches!(
                    admission,
                    Some(AdmissionState::Admitted | AdmissionState::Pending { .. })
                );
            require(!is_missed, || {
                format!(
                    "replica {} was not rejected although its data directory was {what:?}; it is \
                     {admission:?}",
                    host.id()
                )
            })
        })
    }

    /// Checks that in a healed world no intact data directory is rejected. Its replica would keep following
    /// and learning, so it would go unnoticed that it never votes again.
    pub fn check_intact<'a>(whole: impl IntoIterator<Item = &'a Host>) -> CheckKind {
        whole.into_iter().try_for_each(|host| {
            let admission = host.replica().map(|replica| replica.status().admission);
            require(
                !matches!(admission, Some(AdmissionState::Rejected { .. })),
                || format!("replica {} lost no data, but is {admission:?}", host.id()),
            )
        })
    }
}

/// Returns whether only an admitted replica may send this message.
pub(crate) fn requires_admission(message: &PeerMessage) -> bool {
    matches!(
        message,
        PeerMessage::Prepare { .. }
            | PeerMessage::Promise { .. }
            | PeerMessage::Accept { .. }
            | PeerMessage::Accepted { .. }
            | PeerMessage::Heartbeat { .. }
            | PeerMessage::HeartbeatResponse { .. }
            | PeerMessage::RepairResponse { .. }
    )
}
