//! Checks the core's own alarms. The core raises them when only a broken disk or a different binary can be
//! the cause, and rejects the input, so the other checkers may see nothing wrong. In a simulated cluster
//! every replica runs the same code and the simulator knows what disks lose, so any alarm is a bug.

use super::{CheckKind, require};
use crate::host::HostOutput;
use synod_coordinator_core::effects::Notice;
use synod_coordinator_core::replica::IgnoreReason;
use synod_proto::ids::ReplicaId;

/// Step-down reasons that must never occur in a simulated cluster.
const FORBIDDEN: [&str; 2] = [
    "a decided entry cannot be applied",
    "the local acceptor is bound to another ballot or value",
];

/// Checks one turn of a replica and the inputs that it ignored.
///
/// # Errors
///
/// Fails if the replica saw a second value for a slot (P2c, L1), decided an entry that it cannot decode (A8),
/// stepped down for either reason, or received a message that no correct replica sends.
pub(super) fn after_turn(id: ReplicaId, output: &HostOutput, ignored: &[IgnoreReason]) -> CheckKind {
    require(!ignored.contains(&IgnoreReason::Malformed), || {
        format!("replica {id} received a malformed message")
    })?;
    let is_alarm = |notice: &&Notice| match notice {
        Notice::Conflict { .. } | Notice::CannotApply { .. } | Notice::PeerDiverged { .. } => true,
        Notice::SteppedDown { reason } => FORBIDDEN.contains(reason),
        _ => false,
    };
    let alarm = output.notices.iter().find(is_alarm);
    require(alarm.is_none(), || {
        format!("replica {id} raised an alarm: {alarm:?}")
    })
}
