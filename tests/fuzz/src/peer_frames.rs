//! The frames of a peer connection. Each part of an input is a byte that selects the sender, the receiver and a
//! delay, followed by a message. The receiver is the leader or a follower of a running cluster.

use crate::cluster::{Cluster, process_of};
use crate::{FuzzTarget, commands, input, requests};
use bytes::Bytes;
use synod_coordinator::fuzz::{encode_message, read_frames};
use synod_coordinator_core::paxos::{
    AcceptedValue, Ballot, CheckpointChunk, CheckpointPosition, Envelope, PeerMessage, Slot,
};
use synod_coordinator_core::replica::ReplicaInput;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::ReplicaId;
use synod_proto::version::ProtocolVersion;

pub(crate) const TARGET: FuzzTarget = FuzzTarget {
    name: "peer_frames",
    run,
    seeds,
};

/// The sender and the receiver.
const ROUTES: [(u8, u8); 6] = [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)];

thread_local! {
    static RUNNING: Cluster = {
        let mut cluster = Cluster::start(3, &StateMachine::default());
        cluster.received.clear();
        // Paxos does not tolerate a replica that lies, so forged messages must not spread.
        cluster.is_partitioned = true;
        cluster
    };
}

fn run(input: &[u8]) -> bool {
    // As a byte stream, the input also exercises the length prefixes.
    read_frames(input);
    let mut cluster = RUNNING.with(Cluster::clone);
    let mut is_valid = false;
    for part in input::split(input) {
        let Some((control, message)) = part.split_first() else {
            continue;
        };
        let length = u32::try_from(message.len()).expect("inputs are short");
        let Some(message) = read_frames(&[&length.to_be_bytes(), message].concat()).pop() else {
            continue;
        };
        is_valid = true;
        let (from, to) = ROUTES[usize::from(control & 7) % ROUTES.len()];
        let (from, to) = (ReplicaId(from), ReplicaId(to));
        let applied_up_to = cluster.replica(to).machine().applied_up_to();
        let envelope = Envelope {
            from,
            process: process_of(from),
            to,
            message,
        };
        cluster.step(to, ReplicaInput::Envelope(envelope));
        if control >> 3 > 0 {
            cluster.wait(u64::from(control >> 3) * 20);
        }
        assert!(cluster.replica(to).machine().applied_up_to() >= applied_up_to);
    }
    is_valid
}

/// Returns the messages of an election and of some decisions, and one of each kind that these lack.
fn seeds() -> Vec<Vec<u8>> {
    let mut cluster = Cluster::start(3, &StateMachine::default());
    let election_count = cluster.received.len();
    requests::send_history(&mut cluster);
    let part = |route: (u8, u8), message: PeerMessage| {
        let route = (0..).zip(ROUTES).find(|(_, known)| *known == route);
        [&[route.expect("two replicas").0][..], &encode_message(message)].concat()
    };
    let parts = cluster.received.into_iter();
    let parts: Vec<_> = parts
        .map(|one| part((one.from.0, one.to.0), one.message))
        .collect();
    let (election, decisions) = parts.split_at(election_count);
    let mut seeds = vec![input::join(decisions.iter().take(24))];
    seeds.extend(election.chunks(6).map(input::join));

    let (slot, value) = (Slot(2), commands::history().remove(0));
    let ballot = Ballot {
        round: 9,
        replica: ReplicaId(1),
        start: 1,
    };
    let position = CheckpointPosition {
        slot: Slot(9),
        offset: 0,
    };
    let others = [
        PeerMessage::Prepare { ballot, above: slot },
        PeerMessage::Promise {
            ballot,
            decided_up_to: slot,
            first_retained: Slot(1),
            accepted: vec![AcceptedValue {
                slot,
                ballot,
                value: value.clone(),
            }],
            unreadable: vec![Slot(3)],
        },
        PeerMessage::Nack {
            ballot,
            promised: ballot,
        },
        PeerMessage::CatchUp { above: Slot::ZERO },
        PeerMessage::Decided {
            first: slot,
            values: vec![value.clone()],
            decided_up_to: slot,
        },
        PeerMessage::Repair { slot },
        PeerMessage::RepairResponse {
            slot,
            accepted: Some((ballot, value)),
        },
        PeerMessage::StateDigest { slot, digest: 1 },
        PeerMessage::Chunk(CheckpointChunk {
            at: position,
            length: 700,
            bytes: Bytes::from_static(b"state"),
        }),
        PeerMessage::NextChunk(position),
        PeerMessage::TooOld(ProtocolVersion::NEWEST),
    ];
    seeds.extend(others.map(|message| part((1, 2), message)));
    seeds
}
