//! Checkpoints, which are also the format of backups and snapshot transfers. Each part of an input is a chunk of the
//! state, and gets a valid frame.

use crate::cluster::Cluster;
use crate::{FuzzTarget, commands, input, requests};
use bytes::{BufMut as _, Bytes};
use crc32c::{crc32c, crc32c_append};
use std::sync::LazyLock;
use synod_coordinator::checkpoint::{self, CheckpointDecoder};
use synod_coordinator_core::entry;
use synod_coordinator_core::state_machine::StateMachine;
use synod_coordinator_core::state_machine::checkpoint::FORMAT;
use synod_proto::ids::{ReplicaId, UnixMillis};
use synod_proto::session::TransactionFilter;

pub(crate) const TARGET: FuzzTarget = FuzzTarget {
    name: "checkpoints",
    run,
    seeds,
};

const CLUSTER: &str = "fuzz";

/// The history, every command, and an entry that expires all outcomes.
static ENTRIES: LazyLock<Vec<Bytes>> = LazyLock::new(|| {
    let later = UnixMillis(1 << 47);
    let mut entries = commands::history();
    entries.extend(commands::golden().map(|command| entry::encode(later, UnixMillis(0), &[command])));
    entries.push(entry::encode(later, later, &[]));
    entries
});

fn run(input: &[u8]) -> bool {
    // Without checksums, the input exercises the header and the length prefixes.
    decode(&[b"SYNODCKP", input].concat(), input.len() / 3 + 1);
    let Some(machine) = decode(&with_frames(input), input.len() / 3 + 1) else {
        return false;
    };
    assert_round_trip(&machine);
    // A replica that starts from the checkpoint applies further entries.
    let mut continued = machine.clone();
    ENTRIES
        .iter()
        .for_each(|value| commands::apply(&mut continued, value));
    // A cluster that is restored from the backup serves requests.
    let mut cluster = Cluster::start(1, &machine.restored(&[ReplicaId(1)].into()));
    requests::send_history(&mut cluster);
    true
}

/// Asserts that the state can be listed, and that a checkpoint preserves it.
pub(crate) fn assert_round_trip(machine: &StateMachine) {
    let outcomes = machine.outcomes();
    for (gtid, _) in outcomes.page(None, TransactionFilter::All, usize::MAX) {
        assert!(outcomes.record(gtid).is_some(), "{gtid} is listed, but not found");
    }
    for (_, record) in machine.audit_log().page(None) {
        assert!(!record.text().is_empty());
    }
    let cluster = CLUSTER.parse().expect("a valid name");
    let chunks = checkpoint::encode(&cluster, machine);
    assert_eq!(
        decode(&chunks.collect::<Vec<_>>().concat(), usize::MAX).as_ref(),
        Some(machine)
    );
}

fn decode(bytes: &[u8], chunk_bytes: usize) -> Option<StateMachine> {
    let mut decoder = CheckpointDecoder::default();
    bytes
        .chunks(chunk_bytes)
        .try_for_each(|chunk| decoder.feed(chunk))
        .ok()?;
    decoder.finish().ok().map(|(_, machine)| machine)
}

fn with_frames(input: &[u8]) -> Vec<u8> {
    let mut bytes = [b"SYNODCKP", &FORMAT.to_le_bytes()[..]].concat();
    let mut checksum = crc32c(&FORMAT.to_le_bytes());
    for frame in [&[CLUSTER.as_bytes()], &input::split(input)[..], &[&[]]].concat() {
        checksum = crc32c_append(
            crc32c_append(checksum, &(frame.len() as u64).to_le_bytes()),
            frame,
        );
        bytes.put_u32_le(frame.len().try_into().expect("inputs are short"));
        bytes.put_u32_le(checksum);
        bytes.put_slice(frame);
    }
    bytes
}

/// Returns the state after each entry.
fn seeds() -> Vec<Vec<u8>> {
    let mut machine = commands::at_newest_version();
    let after = |value| {
        commands::apply(&mut machine, value);
        input::join(machine.encode_chunks())
    };
    ENTRIES.iter().map(after).collect()
}
