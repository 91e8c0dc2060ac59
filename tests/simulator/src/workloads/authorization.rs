//! The authorization workload: every client is authenticated, an intruder sends forbidden requests, and an
//! operator moves the first scripted database between its service and a successor. The
//! [checker](crate::checkers::authorization) verifies safety, and convergence shows that the services stay live.

use super::Workload;
use super::scripted::resource;
use crate::actors::participant::{ParticipantProfile, ScriptedParticipant};
use crate::checkers::authorization::AuthorizationChecker;
use crate::identities::successor;
use crate::world::World;
use synod_coordinator_core::authorization::Action;
use synod_coordinator_core::random::Random;

/// One in this many seeds includes the workload.
const DRAWN_EVERY: u64 = 4;

/// The coverage points that any thousand seeds must reach.
pub(super) const REQUIRED: &[&str] = &[
    "author checked",
    "first attach lost a race",
    "intruder attached a database first",
    "leader compared with a copy",
    "owner changed by an operator",
];

/// The actions that any thousand seeds must see denied: all that a session can request.
pub(super) const DENIED: &[&str] = &[
    Action::OpenSession.name(),
    Action::RunTransactions.name(),
    Action::QueryOutcome.name(),
    Action::ReadValues.name(),
    Action::Propose.name(),
    Action::Commit.name(),
    Action::Vote.name(),
    Action::AttachDatabase.name(),
    Action::Inquire.name(),
    Action::Acknowledge.name(),
    Action::ReportHazard.name(),
    Action::Prove.name(),
    Action::UseLease.name(),
    Action::WriteValues.name(),
    Action::ListTransactions.name(),
    Action::ListLocks.name(),
    Action::Resolve.name(),
    Action::ForceRelease.name(),
    Action::SetOwner.name(),
    Action::ConfirmClocks.name(),
    Action::ChangeMembers.name(),
    Action::EndRestore.name(),
    Action::ActAsLeader.name(),
];

pub(super) fn is_drawn(seed: u64) -> bool {
    Random::new(seed ^ 0x6175_7468_7a00).between(1, DRAWN_EVERY) == 1
}

#[derive(Clone, Copy, Debug)]
pub(super) struct AuthorizationWorkload;

impl Workload for AuthorizationWorkload {
    fn actor_count(&self) -> u32 {
        1
    }

    /// The successor gets no faults of its own, so that a seed has the same faults with and without it.
    fn machine_count(&self) -> u32 {
        0
    }

    fn populate(&mut self, world: &mut World) {
        world.authenticate(AuthorizationChecker::default());
        let participant = ScriptedParticipant::new(resource(0), world.replicas(), ParticipantProfile::MIXED);
        world.add_actor(participant.with_subject(successor()));
    }
}
