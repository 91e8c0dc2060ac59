//! Triggered faults. Some rules matter only if several faults occur between two messages, which randomly
//! timed faults almost never achieve. A triggered fault is armed at a random time, sets the topology, and
//! fires as soon as the replicas reach the state that its rule concerns; see
//! `src/world/triggered_faults.rs`.

use super::{Fault, FaultSchedule};
use crate::rng::pick;
use crate::schedule::Micros;
use serde::{Deserialize, Serialize};
use synod_coordinator_core::random::Random;

/// A trigger condition and the faults that it injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TriggeredFault {
    /// L3: the leader fails after deciding a slot, the only other record of that slot is corrupted, and the
    /// remaining replicas have accepted nothing in it.
    RecordLost,
    /// L3: the same, but a remaining replica was leader earlier and holds a different value in that slot.
    RecordLostWithConflictingValue,
    /// P2b: a leader loses an unsynced write, becomes leader again, and only then receives the acceptances of
    /// the lost value.
    LateAccepts,
}

impl TriggeredFault {
    pub const ALL: [Self; 3] = [
        Self::RecordLost,
        Self::RecordLostWithConflictingValue,
        Self::LateAccepts,
    ];
}

/// Time range for arming the trigger: there is a leader by then, and proposals to decide.
const BEGIN_US: (Micros, Micros) = (1_000_000, 3_000_000);

/// Period from the start of the run in which no other fault affects the replicas, long enough for the
/// triggered fault to finish.
const QUIET_US: Micros = 12_000_000;

/// Adds a triggered fault to a third of the runs whose other faults lose no synced data, since only one
/// replica may lose any. Other faults affect the replicas only afterwards.
pub fn draw(random: &mut Random, plan: &mut FaultSchedule, length: Micros) {
    let is_drawn = random.between(0, 2) == 0;
    let (triggered, at) = (
        pick(random, &TriggeredFault::ALL),
        random.between(BEGIN_US.0, BEGIN_US.1),
    );
    if !is_drawn || length < QUIET_US || plan.iter().any(|(_, fault)| fault.loses_records()) {
        return;
    }
    let affects_services = |fault: &Fault| fault.service().is_some() || *fault == Fault::BreakSessions;
    plan.retain(|(when, fault)| *when >= QUIET_US || affects_services(fault));
    plan.insert(0, (at, Fault::Triggered(triggered)));
    plan.sort_by_key(|(at, _)| *at);
}
