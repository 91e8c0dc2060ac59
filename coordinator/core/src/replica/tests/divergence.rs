//! Divergence detection between replicas.

use super::*;
use synod_snapshots::assert_snapshot;

const SLOT: Slot = Slot(64);

/// Returns replica 1 of three, with 64 entries applied.
fn bench() -> ReplicaFixture {
    let mut records = vec![accepted(1, ballot(1, 2), establish(1))];
    records.extend((2..=SLOT.0).map(|slot| accepted(slot, ballot(1, 2), value(&Command::Noop))));
    let (recovered, values) = disk(records, SLOT.0);
    ReplicaFixture::admitted(3, recovered, values)
}

fn state(digest: u64) -> PeerMessage {
    PeerMessage::StateDigest { slot: SLOT, digest }
}

/// A2: one diverged peer raises an alarm. A replica that diverges from a majority stops serving queries.
#[test] // Covers A2.
fn diverged_replica_stops_serving() {
    let mut bench = bench();
    let differing = bench.receive(2, state(1)).notices;
    let expected = Notice::PeerDiverged {
        peer: ReplicaId(2),
        slot: SLOT,
    };
    assert_eq!(differing, [expected]);
    assert_eq!(bench.replica.status().failure, None, "there is no majority yet");
    let notices = bench.receive(3, state(1)).notices;
    assert!(
        notices
            .iter()
            .any(|notice| matches!(notice, Notice::CannotApply { slot: SLOT, .. })),
        "{notices:?}"
    );
    let failure = bench
        .replica
        .status()
        .failure
        .expect("the status reports the failure");
    assert_snapshot!(failure);
    let request = RequestId(1);
    let query = SessionRequest::Outcome {
        request,
        gtid: gtid(),
    };
    let out = bench.send_request_as(SESSION, query);
    let rejection = Rejection::NotLeader { leader: None };
    assert_eq!(
        out.responses,
        [sent(SessionResponse::Rejected { request, rejection })]
    );
}

#[test]
fn equal_digests_raise_no_alarm() {
    let mut bench = bench();
    let own = bench.replica.machine().digest();
    let notices: Vec<Notice> = [2, 3]
        .into_iter()
        .flat_map(|peer| bench.receive(peer, state(own)).notices)
        .collect();
    assert_eq!(notices, []);
    bench.receive(2, state(own + 1));
    assert_eq!(bench.replica.status().failure, None, "the third replica agrees");
}

#[test]
fn divergence_without_a_majority_is_logged_once_and_shown_until_resolved() {
    let mut bench = bench();
    let differing = |bench: &ReplicaFixture| Vec::from_iter(bench.replica.status().differing);
    assert_eq!(bench.receive(2, state(1)).notices.len(), 1);
    assert_eq!(bench.receive(2, state(1)).notices, []);
    assert_eq!(differing(&bench), [ReplicaId(2)]);
    let own = bench.replica.machine().digest();
    bench.receive(2, state(own));
    assert_eq!(differing(&bench), []);
}

/// A2: in an idle cluster, the next milestone may be days away. A replica therefore compares the last one
/// with each new process of a peer, even after starting from a checkpoint.
#[test] // Covers A2.
fn divergence_is_detected_after_a_restart() {
    let mut bench = bench();
    let digest = bench.replica.machine().digest();
    let out = bench.receive(2, hello(2, 1, ProcessNonce(2)));
    assert_eq!(out.gated.last(), Some(&to(2, state(digest))));

    let mut machine = bench.replica.machine().clone();
    machine
        .apply(SLOT.next(), &value(&Command::Noop))
        .expect("a valid entry");
    let recovered = RecoveredState {
        compacted_up_to: SLOT,
        ..RecoveredState::default()
    };
    let config = bench.replica.config.clone();
    bench.replica = Replica::new(config, recovered, PROCESS, 7);
    bench.replica.resume(machine);
    collect_output(bench.replica.start(bench.now));
    bench.receive(2, state(1));
    assert_eq!(bench.replica.status().failure, None);
    bench.receive(3, state(1));
    assert!(bench.replica.status().failure.is_some());
}
