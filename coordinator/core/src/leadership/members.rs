//! Checks an operator's change of members. Refuses a change that has no effect, that nobody could decide, or that leaves a cluster unable to
//! decide.

use super::queue::Origin;
use super::requests::{Asked, invalid, overloaded};
use super::{Context, Leadership};
use crate::paxos::Slot;
use crate::paxos::members::{Members, list};
use alloc::collections::BTreeSet;
use alloc::format;
use synod_proto::command::{ChangeMembers, Command};
use synod_proto::ids::{Incarnation, ReplicaId};
use synod_proto::limits::REPLICA_COUNT_MAX;
use synod_proto::session::{MemberVerb, Refusal, Response};
use synod_proto::text::Signature;

/// How many slots a replica may lag whose vote will be needed. A leader under load decides as many within a second.
const LAG_SLOTS_MAX: u64 = 1_024;

impl Leadership {
    pub(super) fn on_change_member(
        &mut self,
        cx: &mut Context<'_>,
        (session, request): Asked,
        (verb, replica): (MemberVerb, ReplicaId),
        signature: Signature,
    ) -> Result<(), Refusal> {
        // The new leader records the handover: an entry of the former leader might be lost between the two.
        if verb == MemberVerb::Lead && replica == cx.config.replica {
            return self.push(cx, &Command::Lead(replica, signature), (session, request));
        }
        if let Some(slot) = done(cx, verb, replica) {
            cx.effects
                .tell(session, Response::MembersChanged { request, slot });
            return Ok(());
        }
        let needed = cx.machine.version();
        if verb != MemberVerb::Remove && cx.peers.version(replica).is_some_and(|known| known < needed) {
            return Err(invalid(format!(
                "replica {replica} runs an older program, which cannot read the log: install the one that the other replicas run first"
            )));
        }
        let heard = self.heard(cx);
        // These votes may be needed after the change. While such a voter still learns the log, nothing is decided.
        let counted = match verb {
            MemberVerb::Remove | MemberVerb::Promote => {
                let is_level = |one: &ReplicaId| {
                    let heard = self.paxos.heard.get(one);
                    !lags(cx, heard.map_or(cx.decided_up_to, |heard| heard.decided_up_to))
                };
                heard.iter().copied().filter(is_level).collect()
            }
            _ => heard.clone(),
        };
        let (mut voters, mut learners) = (cx.members.voters().clone(), cx.members.learners().clone());
        let mut incarnation = None;
        match verb {
            MemberVerb::Readmit if heard.contains(&replica) => {
                return Err(invalid(format!(
                    "replica {replica} is admitted and heard: there is nothing to mend; if a second process claims to be it, stop that one"
                )));
            }
            MemberVerb::Readmit => {
                if !cx.members.contains(replica) {
                    return Err(invalid(format!(
                        "replica {replica} is no member: `synod member add {replica} --author WHO --reason WHY` makes it one"
                    )));
                }
                incarnation = Some(applicant(cx, replica)?);
            }
            MemberVerb::Add => {
                if voters.contains(&replica) {
                    return Err(invalid(format!(
                        "replica {replica} is a member, and has a vote: start it if it is down; if its directory is lost or was refused, \
                         `synod member readmit {replica} --author WHO --reason WHY` has it take part again"
                    )));
                }
                if voters.len() + learners.len() >= REPLICA_COUNT_MAX {
                    return Err(invalid(format!(
                        "{REPLICA_COUNT_MAX} replicas are the most: remove one first"
                    )));
                }
                incarnation = Some(applicant(cx, replica)?);
                learners.insert(replica);
            }
            MemberVerb::Promote => {
                self.check_learned(cx, replica, &heard)?;
                learners.remove(&replica);
                voters.insert(replica);
            }
            MemberVerb::Lead if !heard.contains(&replica) => {
                return Err(invalid(format!("replica {replica} is not heard: start it first")));
            }
            // The client asks that replica next, which knows whether it can lead, and answers when it does.
            MemberVerb::Lead => {
                return Err(Refusal::NotLeader {
                    leader: Some(replica),
                });
            }
            MemberVerb::Remove if !cx.members.contains(replica) => {
                return Err(invalid(format!("replica {replica} is no member")));
            }
            MemberVerb::Remove => {
                voters.remove(&replica);
                learners.remove(&replica);
            }
        }
        if !Members::new(voters.clone()).is_quorum(&counted) {
            return Err(invalid(format!(
                "with the voters {}, this leader would not hear a majority that has the log: start the replicas that are down and let them \
                 catch up, or add and promote others",
                list(&voters)
            )));
        }
        if verb == MemberVerb::Remove && replica == self.paxos.ballot.replica {
            self.is_to_resign = true;
            return Err(Refusal::NotLeader { leader: None });
        }
        if self.has_barrier() {
            return Err(overloaded("changes of members: there is one at a time"));
        }
        let change = ChangeMembers {
            replica,
            incarnation,
            voters,
            learners,
        };
        let origin = Origin::Session(session, request);
        self.queue.push_member_change(change, signature, origin);
        Ok(())
    }

    /// This leader, and the replicas that it hears.
    fn heard(&self, cx: &Context<'_>) -> BTreeSet<ReplicaId> {
        let patience_us = cx.config.timing.election_timeout_us_max;
        let heard = self.paxos.heard_within(cx.now.monotonic, patience_us);
        heard.copied().chain([self.paxos.ballot.replica]).collect()
    }

    /// A replica that gets a vote is needed for quorums at once, so it must have learned the log.
    fn check_learned(
        &self,
        cx: &Context<'_>,
        replica: ReplicaId,
        heard: &BTreeSet<ReplicaId>,
    ) -> Result<(), Refusal> {
        if !cx.members.contains(replica) {
            return Err(invalid(format!(
                "replica {replica} is no member: `synod member add {replica} --author WHO --reason WHY` comes first"
            )));
        }
        let known = self
            .paxos
            .heard
            .get(&replica)
            .filter(|_| heard.contains(&replica));
        let known = known.map_or(Slot::ZERO, |heard| heard.decided_up_to);
        if lags(cx, known) || known == Slot::ZERO {
            return Err(invalid(format!(
                "replica {replica} has learned the log up to slot {known} of {}: it gets a vote once it has caught up",
                cx.decided_up_to
            )));
        }
        Ok(())
    }
}

/// Whether a replica that knows the log up to here is too far behind to be needed for a majority.
fn lags(cx: &Context<'_>, known_up_to: Slot) -> bool {
    known_up_to.0 + LAG_SLOTS_MAX < cx.decided_up_to.0
}

/// The incarnation of the process that waits to be admitted as this replica.
fn applicant(cx: &Context<'_>, replica: ReplicaId) -> Result<Incarnation, Refusal> {
    let applicant = cx.peers.applicant(replica).ok_or_else(|| {
        invalid(format!(
            "replica {replica} does not ask to take part: start it first, on an empty directory if it has none, with `peers` that name all \
             replicas, and wait until `synod member list` shows it"
        ))
    })?;
    Ok(applicant.incarnation)
}

/// The slot that has made this change already, if any: a client that got no answer asks again.
fn done(cx: &Context<'_>, verb: MemberVerb, replica: ReplicaId) -> Option<u64> {
    let members = cx.members;
    let applicant = cx.peers.applicant(replica);
    let slot = match verb {
        MemberVerb::Readmit | MemberVerb::Add => match (members.admitted(replica), applicant) {
            (Some(member), Some(applicant)) if applicant.incarnation == member.incarnation => {
                Some(member.since)
            }
            (_, None) if verb == MemberVerb::Add && members.learners().contains(&replica) => {
                Some(members.changed_at())
            }
            _ => None,
        },
        MemberVerb::Promote => members
            .voters()
            .contains(&replica)
            .then_some(members.changed_at()),
        MemberVerb::Remove => members.removed(replica),
        MemberVerb::Lead => None,
    };
    slot.map(|slot| slot.0)
}
