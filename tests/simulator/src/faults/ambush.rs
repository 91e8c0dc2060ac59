//! Faults that wait for their moment. Some rules matter only if several things go wrong between two envelopes, which
//! faults at random times hardly ever do. An ambush is laid at a random time, sets who hears whom, and strikes as soon
//! as the replicas are in the state that its rule is about: see `src/world/ambush.rs`.

use super::{Fault, Plan};
use crate::chance::pick;
use crate::schedule::Micros;
use serde::{Deserialize, Serialize};
use synod_coordinator_core::random::Random;

/// What is waited for, and what happens then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ambush {
    /// L3: the leader is gone with the last slot that it decided, the only other record of that slot rots, and the
    /// remaining replicas have nothing there.
    RecordLost,
    /// L3: the same, but a remaining replica led before, and has another value in that slot.
    RecordLostBesideAnother,
    /// P2b: a leader loses what it was writing, leads again, and only then hears who had accepted the lost value.
    LateAccepts,
}

impl Ambush {
    pub const ALL: [Self; 3] = [Self::RecordLost, Self::RecordLostBesideAnother, Self::LateAccepts];
}

/// An ambush is laid when there is a leader, and something to decide.
const BEGIN_US: (Micros, Micros) = (1_000_000, 3_000_000);

/// How long no other fault strikes the replicas, from the beginning of the run: until the ambush is over.
const QUIET_US: Micros = 12_000_000;

/// Draws the ambush of a run, in a third of the runs whose other faults leave the directories whole: only one replica
/// may lose what was synced. Other faults strike the replicas only after the ambush.
pub fn draw(random: &mut Random, plan: &mut Plan, length: Micros) {
    let is_drawn = random.between(0, 2) == 0;
    let (ambush, at) = (pick(random, &Ambush::ALL), random.between(BEGIN_US.0, BEGIN_US.1));
    if !is_drawn || length < QUIET_US || plan.iter().any(|(_, fault)| fault.costs_records()) {
        return;
    }
    let strikes_services = |fault: &Fault| fault.service().is_some() || *fault == Fault::BreakSessions;
    plan.retain(|(when, fault)| *when >= QUIET_US || strikes_services(fault));
    plan.insert(0, (at, Fault::Ambush(ambush)));
    plan.sort_by_key(|(at, _)| *at);
}
