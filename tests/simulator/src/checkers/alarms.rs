//! The core's own alarms. The core raises them where only a broken disk or another program can be the cause, and
//! refuses the input: so the other checkers may find nothing wrong. In a simulated cluster every replica runs the same
//! program, and the simulator knows what disks lose: there, an alarm is a bug.

use super::{Check, require};
use crate::host::Output;
use synod_coordinator_core::effects::Notice;
use synod_coordinator_core::replica::Ignored;
use synod_proto::ids::ReplicaId;

/// The reasons for which no leader of a simulated cluster steps down.
const FORBIDDEN: [&str; 2] = [
    "a decided entry cannot be applied",
    "its own acceptor is bound to another ballot or value",
];

/// Checks a turn, and the inputs that the replica ignored in it.
///
/// # Errors
/// The replica met a second value for a slot (P2c, L1), or decided what it cannot read (A8), or stepped down for
/// either, or was sent what no replica that follows the protocol sends.
pub(super) fn after_turn(id: ReplicaId, output: &Output, ignored: &[Ignored]) -> Check {
    require(!ignored.contains(&Ignored::Malformed), || {
        format!("replica {id} was sent what no replica sends")
    })?;
    let is_alarm = |notice: &&Notice| match notice {
        Notice::Conflict { .. } | Notice::CannotApply { .. } | Notice::PeerDiffers { .. } => true,
        Notice::SteppedDown { reason } => FORBIDDEN.contains(reason),
        _ => false,
    };
    let alarm = output.notices.iter().find(is_alarm);
    require(alarm.is_none(), || {
        format!("replica {id} raised an alarm: {alarm:?}")
    })
}
