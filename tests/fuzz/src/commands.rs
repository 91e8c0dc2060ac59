//! Commands and log entries. Each part of an input is one or the other, and is applied if it decodes.

use crate::cluster::{Cluster, START};
use crate::{FuzzTarget, checkpoints, fixture, input, requests};
use bytes::Bytes;
use synod_coordinator_core::entry;
use synod_coordinator_core::paxos::Slot;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::command::Command;
use synod_proto::ids::{ReplicaId, UnixMillis};
use synod_proto::version::ProtocolVersion;

pub(crate) const TARGET: FuzzTarget = FuzzTarget {
    name: "commands",
    run,
    seeds,
};

fn run(input: &[u8]) -> bool {
    let mut machine = at_newest_version();
    let start = machine.applied_up_to();
    for part in input::split(input) {
        let value = match Command::decode(part) {
            Ok(command) => {
                assert_eq!(Command::decode(&command.encode()), Ok(command));
                entry::encode(START, UnixMillis(0), &[Bytes::copy_from_slice(part)])
            }
            Err(_) => Bytes::copy_from_slice(part),
        };
        apply(&mut machine, &value);
    }
    checkpoints::assert_round_trip(&machine);
    machine.applied_up_to() > start
}

/// Returns an empty state that may receive every command. A leader proposes none that the log's version lacks.
pub(crate) fn at_newest_version() -> StateMachine {
    let mut machine = StateMachine::default();
    let raise = Command::RaiseVersion(ProtocolVersion::NEWEST).encode();
    apply(&mut machine, &entry::encode(START, UnixMillis(0), &[raise]));
    machine
}

/// Applies a value to the next slot, and asserts that a rejected one changes nothing.
pub(crate) fn apply(machine: &mut StateMachine, value: &Bytes) {
    let before = (machine.applied_up_to(), machine.digest());
    if machine.apply(before.0.next(), value).is_err() {
        assert_eq!((machine.applied_up_to(), machine.digest()), before);
    }
}

/// Returns an example of every command.
pub(crate) fn golden() -> impl Iterator<Item = Bytes> {
    fixture::read(include_str!("../../../proto/tests/fixtures/commands.txt")).into_values()
}

/// Returns the entries that a leader writes for [`requests::send_history`].
pub(crate) fn history() -> Vec<Bytes> {
    let mut cluster = Cluster::start(1, &StateMachine::default());
    requests::send_history(&mut cluster);
    let replica = cluster.replica(ReplicaId(1));
    let values = (1..).map_while(|slot| replica.decided_value(Slot(slot)));
    values.cloned().collect()
}

fn seeds() -> Vec<Vec<u8>> {
    let establish = Command::Establish(requests::GOLDEN_CLUSTER_ID).encode();
    let alone = golden().map(|command| input::join([&establish, &command]));
    let together = [establish.clone()].into_iter().chain(golden());
    alone
        .chain([input::join(together), input::join(history())])
        .collect()
}
