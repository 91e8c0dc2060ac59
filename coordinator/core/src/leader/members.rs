//! Validates membership changes requested by operators. Rejects a change that has no effect, could not be
//! decided, or would leave the cluster without a quorum.

use super::queue::CommandOrigin;
use super::reads::Requester;
use super::rejections::{invalid, overloaded};
use super::{LeaderContext, LeaderState};
use crate::paxos::Slot;
use crate::paxos::members::{Membership, list};
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use synod_proto::command::{Command, MembershipChange};
use synod_proto::ids::{Incarnation, ReplicaId};
use synod_proto::limits::{MAX_REPLICAS, MAX_TEXT_BYTES};
use synod_proto::session::{MemberAction, Rejection, SessionResponse};
use synod_proto::text::AuditInfo;

/// Maximum lag, in slots, of a replica that will be needed for a quorum. A leader under load decides this
/// many in a second.
const MAX_LAG_SLOTS: u64 = 1_024;

impl LeaderState {
    pub(super) fn on_change_member(
        &mut self,
        cx: &mut LeaderContext<'_>,
        (session, request): Requester,
        action: MemberAction,
        replica: ReplicaId,
        audit_info: AuditInfo,
    ) -> Result<(), Rejection> {
        // The new leader records the transfer: an entry proposed by the previous leader could be lost during
        // it.
        if action == MemberAction::Lead && replica == cx.config.replica {
            return self.push(cx, &Command::Lead(replica, audit_info), (session, request));
        }
        if let Some(slot) = already_applied(cx, action, replica) {
            cx.effects
                .respond(session, SessionResponse::MembersChanged { request, slot });
            return Ok(());
        }
        let needed = cx.machine.version();
        if action != MemberAction::Remove && cx.peers.version(replica).is_some_and(|known| known < needed) {
            return Err(invalid(format!(
                "replica {replica} runs an older binary that cannot read the log; upgrade it to the \
                 version of the other replicas first"
            )));
        }
        let reachable = self.reachable(cx);
        // Count only the voters that are caught up: if a quorum needs one that is still catching up, nothing
        // is decided.
        let counted = match action {
            MemberAction::Remove | MemberAction::Promote => {
                let is_caught_up = |one: &ReplicaId| {
                    let progress = self.paxos.followers.get(one);
                    !lags(
                        cx,
                        progress.map_or(cx.decided_up_to, |progress| progress.decided_up_to),
                    )
                };
                reachable.iter().copied().filter(is_caught_up).collect()
            }
            _ => reachable.clone(),
        };
        let (mut voters, mut learners) = (cx.members.voters().clone(), cx.members.learners().clone());
        let mut incarnation = None;
        match action {
            MemberAction::Readmit if reachable.contains(&replica) => {
                return Err(invalid(format!(
                    "replica {replica} is already admitted and reachable; if a second process claims \
                     to be this replica, stop that process"
                )));
            }
            MemberAction::Readmit => {
                if !cx.members.contains(replica) {
                    return Err(invalid(format!(
                        "replica {replica} is not a member; add it with `synod member add {replica} \
                         --reason WHY`"
                    )));
                }
                incarnation = Some(applicant(cx, replica)?);
            }
            MemberAction::Add => {
                if voters.contains(&replica) {
                    return Err(invalid(format!(
                        "replica {replica} is already a voter; start it if it is down, or run `synod \
                         member readmit {replica} --reason WHY` if its data directory was \
                         lost or rejected"
                    )));
                }
                if voters.len() + learners.len() >= MAX_REPLICAS {
                    return Err(invalid(format!(
                        "a cluster has at most {MAX_REPLICAS} replicas; remove one first"
                    )));
                }
                incarnation = Some(applicant(cx, replica)?);
                learners.insert(replica);
            }
            MemberAction::Promote => {
                self.check_caught_up(cx, replica, &reachable)?;
                learners.remove(&replica);
                voters.insert(replica);
            }
            MemberAction::Lead | MemberAction::Remove if !cx.members.contains(replica) => {
                return Err(invalid(format!("replica {replica} is not a member")));
            }
            MemberAction::Lead if !reachable.contains(&replica) => {
                return Err(invalid(format!(
                    "replica {replica} is unreachable; start it first"
                )));
            }
            // Redirect the client to that replica, which knows whether it can lead and responds once it does.
            MemberAction::Lead => {
                return Err(Rejection::NotLeader {
                    leader: Some(replica),
                });
            }
            MemberAction::Remove => {
                voters.remove(&replica);
                learners.remove(&replica);
            }
        }
        if !Membership::new(voters.clone()).is_quorum(&counted) {
            return Err(invalid(format!(
                "with voters {}, the leader could not reach an up-to-date majority; start the replicas \
                 that are down and let them catch up, or add and promote others",
                list(&voters)
            )));
        }
        if action == MemberAction::Remove && replica == self.paxos.ballot.replica {
            self.should_step_down = true;
            return Err(Rejection::NotLeader { leader: None });
        }
        if self.has_barrier() {
            return Err(overloaded("membership changes: only one is allowed at a time"));
        }
        let admitted = incarnation.map(|_| replica);
        let addresses = voters
            .union(&learners)
            .filter_map(|one| Some((*one, address_to_record(cx, *one, admitted)?)));
        let change = MembershipChange {
            addresses: addresses.collect(),
            replica,
            incarnation,
            voters,
            learners,
        };
        let origin = CommandOrigin::Session(session, request);
        self.queue.push_member_change(change, audit_info, origin);
        Ok(())
    }

    /// Returns this leader and the replicas that responded recently.
    fn reachable(&self, cx: &LeaderContext<'_>) -> BTreeSet<ReplicaId> {
        let timeout_us = cx.timing.max_election_timeout_us;
        let reachable = self.paxos.responsive_within(cx.now.monotonic, timeout_us);
        reachable.copied().chain([self.paxos.ballot.replica]).collect()
    }

    /// Checks that a replica has caught up: once promoted, it is needed for quorums immediately.
    fn check_caught_up(
        &self,
        cx: &LeaderContext<'_>,
        replica: ReplicaId,
        reachable: &BTreeSet<ReplicaId>,
    ) -> Result<(), Rejection> {
        if !cx.members.contains(replica) {
            return Err(invalid(format!(
                "replica {replica} is not a member; run `synod member add {replica} \
                 --reason WHY` first"
            )));
        }
        let known = self
            .paxos
            .followers
            .get(&replica)
            .filter(|_| reachable.contains(&replica));
        let known = known.map_or(Slot::ZERO, |progress| progress.decided_up_to);
        if lags(cx, known) || known == Slot::ZERO {
            return Err(invalid(format!(
                "replica {replica} has learned the log only up to slot {known} of {}; promote it once \
                 it has caught up",
                cx.decided_up_to
            )));
        }
        Ok(())
    }
}

/// Returns whether a replica with this decided prefix lags too far to count toward a majority.
fn lags(cx: &LeaderContext<'_>, known_up_to: Slot) -> bool {
    known_up_to.0 + MAX_LAG_SLOTS < cx.decided_up_to.0
}

/// Returns the incarnation of the process that is waiting to be admitted as this replica.
fn applicant(cx: &LeaderContext<'_>, replica: ReplicaId) -> Result<Incarnation, Rejection> {
    let applicant = cx.peers.applicant(replica).ok_or_else(|| {
        invalid(format!(
            "replica {replica} has not requested admission; start it (on an empty data directory if it \
             has none) with all replicas in `peers`, and wait until `synod member list` shows it"
        ))
    })?;
    Ok(applicant.incarnation)
}

/// Returns a member's address for the log: the configured one, or else the recorded one. A replica's own claim counts
/// only when the operator admits it.
fn address_to_record(
    cx: &LeaderContext<'_>,
    member: ReplicaId,
    admitted: Option<ReplicaId>,
) -> Option<String> {
    let configured = cx.config.addresses.get(&member).map(String::as_str);
    let claimed = cx
        .peers
        .applicant_address(member)
        .filter(|_| admitted == Some(member));
    let known = [configured, claimed, cx.members.address(member)]
        .into_iter()
        .flatten();
    known
        .map(String::from)
        .find(|address| (1..=MAX_TEXT_BYTES).contains(&address.len()))
}

/// Returns the slot that already made this change, if any, so that client retries are idempotent.
fn already_applied(cx: &LeaderContext<'_>, action: MemberAction, replica: ReplicaId) -> Option<u64> {
    let members = cx.members;
    let applicant = cx.peers.applicant(replica);
    let slot = match action {
        MemberAction::Readmit | MemberAction::Add => match (members.admitted(replica), applicant) {
            (Some(member), Some(applicant)) if applicant.incarnation == member.incarnation => {
                Some(member.since)
            }
            (_, None) if action == MemberAction::Add && members.learners().contains(&replica) => {
                Some(members.changed_at())
            }
            _ => None,
        },
        MemberAction::Promote => members
            .voters()
            .contains(&replica)
            .then_some(members.changed_at()),
        MemberAction::Remove => members.removed(replica),
        MemberAction::Lead => None,
    };
    slot.map(|slot| slot.0)
}
