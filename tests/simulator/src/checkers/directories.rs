//! L10: a directory that has lost votes, or replaces another one that has voted, takes no part, and is told so.
//!
//! The fault that makes a directory lose something tells this checker whether the directory must be refused, since only
//! the fault knows what was lost: see the module `known` of the world. The checker then watches the directory for the
//! rest of the run, and so also finds one that is refused in one start and votes in another.

use super::{Check, Violation, require};
use crate::host::{Host, Output};
use std::collections::BTreeMap;
use synod_coordinator_core::paxos::members::Members;
use synod_coordinator_core::paxos::{Message, Slot};
use synod_coordinator_core::replica::Admission;
use synod_proto::ids::{Incarnation, ReplicaId};

/// Watches which directories take part.
#[derive(Debug, Default)]
pub struct DirectoryChecker {
    /// The directory on which each replica takes part: the first that did, or the last that the log admitted.
    expected: BTreeMap<ReplicaId, Incarnation>,
    /// Where each directory was first admitted: one that is added again before it knows of its removal forgot nothing.
    admitted_at: BTreeMap<(ReplicaId, Incarnation), Slot>,
    members_at: Slot,
    /// What each directory went by after its replica's last turn.
    went_by: BTreeMap<ReplicaId, Incarnation>,
    /// Directories that hold less than they acknowledged, if enough peers know it, and what happened to them.
    lost: BTreeMap<(ReplicaId, Incarnation), &'static str>,
    /// Some directory has lost more than L10 promises to survive.
    has_forgotten: bool,
}

impl DirectoryChecker {
    /// The directory holds less from now on than was acknowledged for it, and too few peers take it for whole. `what`
    /// happened to it.
    pub fn on_lost(&mut self, id: ReplicaId, incarnation: Incarnation, what: &'static str) {
        self.lost.insert((id, incarnation), what);
    }

    /// Too few peers know any more that the directory lost something: it need not be refused.
    pub fn on_forgotten(&mut self, id: ReplicaId, incarnation: Incarnation) {
        self.lost.remove(&(id, incarnation));
        self.has_forgotten = true;
    }

    /// Whether votes may have been given twice in this run, and nobody could know.
    pub fn has_forgotten(&self) -> bool {
        self.has_forgotten
    }

    /// What happened to a directory that must not take part.
    pub fn what(&self, id: ReplicaId, incarnation: Incarnation) -> Option<&'static str> {
        self.lost.get(&(id, incarnation)).copied()
    }

    /// Looks at a turn.
    ///
    /// # Errors
    /// A replica stands, votes or confirms a leader on a directory on which it must not, or was admitted with it; or
    /// before it has applied the slot that readmits it.
    pub fn after_turn(&mut self, host: &Host, output: &Output, members: &Members) -> Check {
        // Once it was refused, a directory goes by another incarnation: it may take part under that one, if at all.
        let (id, incarnation) = (host.id(), host.store.goes_by());
        if let (Some(what), Some(replica)) = (self.what(id, incarnation), host.replica()) {
            let is_admitted = replica.status().admission == Admission::Admitted;
            require(!is_admitted, || {
                format!("replica {id} was admitted, though its directory {incarnation} was {what}")
            })?;
        }
        // What the replica sends now may have waited for the write that gave the directory another incarnation.
        let went_by = self.went_by.insert(id, incarnation).unwrap_or(incarnation);
        self.follow(members);
        let admitted_at = self.admitted_at.get(&(id, incarnation));
        if let (Some(admitted_at), Some(replica)) = (admitted_at, host.replica()) {
            // Before that slot the replica counts by the old members, and hears processes that the log has replaced.
            let status = replica.status();
            let is_early = status.admission == Admission::Admitted && status.applied_up_to < *admitted_at;
            require(!is_early, || {
                format!(
                    "replica {id} was admitted at slot {}, and slot {admitted_at} readmits it",
                    status.applied_up_to
                )
            })?;
        }
        let Some(part) = output
            .envelopes
            .iter()
            .map(|one| &one.message)
            .find(|one| is_part(one))
        else {
            return Ok(());
        };
        let expected = *self.expected.entry(id).or_insert(incarnation);
        require([went_by, incarnation].contains(&expected), || {
            format!("replica {id} takes part on directory {incarnation}, and not on {expected}: {part:?}")
        })?;
        self.what(id, incarnation).map_or(Ok(()), |what| {
            Err(Violation(format!(
                "replica {id} takes part on directory {incarnation}, though it was {what}: {part:?}"
            )))
        })
    }

    fn follow(&mut self, members: &Members) {
        if std::mem::replace(&mut self.members_at, members.changed_at()) == members.changed_at() {
            return;
        }
        for id in members.voters().iter().chain(members.learners()) {
            if let Some(member) = members.admitted(*id) {
                let directory = (*id, member.incarnation);
                self.admitted_at.entry(directory).or_insert(member.since);
                // Already now, since the replica's first vote may be for its own removal.
                self.expected.insert(*id, member.incarnation);
            }
        }
    }

    /// In a healed world, every directory that must be refused was refused, if its process runs. It is not enough that
    /// the replica waits for ever: nobody would learn that the directory must be given up.
    pub fn check_refused<'a>(&self, hosts: impl IntoIterator<Item = &'a Host>) -> Check {
        hosts.into_iter().try_for_each(|host| {
            let what = self.what(host.id(), host.store.goes_by());
            let admission = host.replica().map(|replica| replica.status().admission);
            let is_missed =
                what.is_some() && matches!(admission, Some(Admission::Admitted | Admission::Pending { .. }));
            require(!is_missed, || {
                format!(
                    "replica {} was not refused, though its directory was {what:?}; it is {admission:?}",
                    host.id()
                )
            })
        })
    }

    /// In a healed world: no directory that lost nothing was refused. Its replica would follow and learn, and nobody
    /// would notice that it never votes again.
    pub fn check_whole<'a>(whole: impl IntoIterator<Item = &'a Host>) -> Check {
        whole.into_iter().try_for_each(|host| {
            let admission = host.replica().map(|replica| replica.status().admission);
            require(!matches!(admission, Some(Admission::Refused { .. })), || {
                format!("replica {} lost nothing, and is {admission:?}", host.id())
            })
        })
    }
}

/// Whether only an admitted replica may say this.
pub(crate) fn is_part(message: &Message) -> bool {
    matches!(
        message,
        Message::Prepare { .. }
            | Message::Promise { .. }
            | Message::Accept { .. }
            | Message::Accepted { .. }
            | Message::Heartbeat { .. }
            | Message::HeartbeatAnswer { .. }
            | Message::Recalled { .. }
    )
}
