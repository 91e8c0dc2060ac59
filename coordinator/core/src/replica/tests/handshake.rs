//! L10: a data directory participates only after a majority has checked it against what they know.

use super::*;

/// Process nonce of replica 2, in every start.
const PEER_PROCESS: ProcessNonce = ProcessNonce(2);

/// Returns a peer's response to replica 1's `Hello`.
fn response(start: u64, contradiction: Option<String>) -> PeerMessage {
    response_to(1, start, PROCESS, contradiction)
}

fn response_to(
    directory: u8,
    start: u64,
    process: ProcessNonce,
    contradiction: Option<String>,
) -> PeerMessage {
    PeerMessage::HelloResponse {
        incarnation: Incarnation([directory; 16]),
        start,
        process,
        result: contradiction.map_or(HandshakeResult::Consistent, HandshakeResult::Contradiction),
        ballot: Ballot::ZERO,
        slot: Slot::ZERO,
        promised: ballot(1, 2),
    }
}

/// Returns a `Consistent` response that reports what this data directory acknowledged to the peer.
fn response_with_acks(ballot: Ballot, slot: Slot) -> PeerMessage {
    PeerMessage::HelloResponse {
        incarnation: INCARNATION,
        start: 1,
        process: PROCESS,
        result: HandshakeResult::Consistent,
        ballot,
        slot,
        promised: Ballot::ZERO,
    }
}

fn pending(consistent: &[u8], blocked_by: &[u8]) -> AdmissionState {
    let set = |replicas: &[u8]| replicas.iter().copied().map(ReplicaId).collect();
    AdmissionState::Pending {
        consistent: set(consistent),
        blocked_by: set(blocked_by),
    }
}

/// Returns replica 1's output for the first `Hello` from replica 2 that it rejects.
fn contradicted(directory: u8, start: u64, process: ProcessNonce, text: &str) -> StepOutput {
    StepOutput {
        gated: vec![to(2, response_to(directory, start, process, Some(text.into())))],
        notices: vec![Notice::PeerContradicted {
            contradiction: text.into(),
        }],
        ..StepOutput::default()
    }
}

/// Returns an admitted replica 1 that has persisted replica 2 as data directory 2, start 1.
fn knows_replica_2() -> ReplicaFixture {
    let (recovered, values) = disk(noops(1), 1);
    ReplicaFixture::admitted(3, recovered, values)
}

/// A peer's identity is synced before the confirmation is sent.
#[test]
fn peer_identity_is_synced_before_the_response() {
    let mut bench = knows_replica_2();
    let out = bench.receive(2, hello(2, 4, PEER_PROCESS));
    let mut meta = bench.meta();
    meta.peers.insert(ReplicaId(2), seen(2, 4, PEER_PROCESS));
    let expected = StepOutput {
        batch: writes(meta),
        gated: vec![to(2, response_to(2, 4, PEER_PROCESS, None))],
        ..StepOutput::default()
    };
    assert_eq!(out, expected);
    let again = bench.receive(2, hello(2, 4, PEER_PROCESS));
    assert_eq!(
        again,
        StepOutput::gated(vec![to(2, response_to(2, 4, PEER_PROCESS, None))]),
        "a duplicate causes no write"
    );
}

/// A12: a replica that lost its disk must not rejoin under its old identity, so a different data directory
/// under a known id is rejected.
#[test] // Covers A12.
fn wiped_directory_is_rejected() {
    let mut bench = knows_replica_2();
    let text = format!(
        "replica 2 has data directory {}, but replica 1 knows it with data directory {}: the directory \
         was wiped or replaced",
        Incarnation([3; 16]),
        Incarnation([2; 16])
    );
    let out = bench.receive(2, hello(3, 9, PEER_PROCESS));
    assert_eq!(out, contradicted(3, 9, PEER_PROCESS, &text));
}

/// An older copy of a data directory is detected by its start counter.
#[test]
fn rolled_back_directory_is_rejected() {
    let mut bench = knows_replica_2();
    let text = "replica 2 has start counter 0, but replica 1 has seen 1: the data directory was rolled back \
         to an older copy";
    let out = bench.receive(2, hello(2, 0, PEER_PROCESS));
    assert_eq!(out, contradicted(2, 0, PEER_PROCESS, text));
}

/// A start counter identifies one process, because it is synced before any message is sent. A second process
/// with the same counter runs on a copied or rolled-back data directory, regardless of its ballots. This is
/// logged once.
#[test] // Covers L10.
fn second_process_with_the_same_start_is_rejected() {
    let mut bench = knows_replica_2();
    bench.receive(2, hello(2, 4, PEER_PROCESS));
    let copy = hello(2, 4, ProcessNonce(0xfeed));
    let text = "replica 2 has start counter 4 as process 000000000000feed, but replica 1 has seen process \
         0000000000000002 with that counter: two processes are running on copies of one data \
         directory, or it was rolled back to an older copy";
    assert_eq!(
        bench.receive(2, copy.clone()),
        contradicted(2, 4, ProcessNonce(0xfeed), text)
    );
    let again = StepOutput {
        notices: vec![],
        ..contradicted(2, 4, ProcessNonce(0xfeed), text)
    };
    assert_eq!(bench.receive(2, copy), again);
    assert_eq!(
        bench.receive(2, hello(2, 4, PEER_PROCESS)).gated,
        vec![to(2, response_to(2, 4, PEER_PROCESS, None))],
        "the first process is still accepted"
    );
    let next = hello(2, 5, ProcessNonce(3));
    assert_eq!(
        bench.receive(2, next).gated,
        vec![to(2, response_to(2, 5, ProcessNonce(3), None))],
        "a higher start counter is a new process"
    );
}

/// A peer's identity survives a restart, so a copy of its data directory is still rejected afterward.
#[test] // Covers L10.
fn peer_identity_survives_a_restart() {
    let meta = {
        let mut bench = knows_replica_2();
        bench.receive(2, hello(2, 4, PEER_PROCESS));
        bench.meta()
    };
    let (recovered, values) = disk(noops(1), 1);
    let (mut bench, _) = ReplicaFixture::started(3, RecoveredState { meta, ..recovered }, values);
    let out = bench.receive(2, hello(2, 4, ProcessNonce(7)));
    assert_eq!(
        out.notices.len(),
        1,
        "the copy is rejected even before this replica is admitted"
    );
}

/// A response to another process is ignored, even with the same start counter: it is late or meant for a
/// process on a copied data directory. Neither a confirmation nor a contradiction applies to this process.
#[test] // Covers L10.
fn response_to_another_process_is_ignored() {
    let (mut bench, _) = ReplicaFixture::started(3, admitted_before(), vec![]);
    for contradiction in [None, Some("rolled back".into())] {
        let late = response_to(1, 2, ProcessNonce(0xfeed), contradiction);
        assert_eq!(bench.receive(2, late), StepOutput::default());
        assert_eq!(bench.replica.ignored(), &[IgnoreReason::StaleResponse]);
        assert_eq!(
            bench.replica.status().admission,
            AdmissionState::pending(ReplicaId(1))
        );
    }
    assert_eq!(
        bench.receive(2, response(2, None)).notices,
        vec![Notice::Admitted]
    );
}

/// A restarted peer is sent the highest ballot and slot that it acknowledged.
#[test]
fn handshake_reports_what_the_peer_acknowledged() {
    let mut bench = knows_replica_2();
    let own = bench.serve_after(1);
    let out = bench.receive(2, hello(2, 2, PEER_PROCESS));
    let response = PeerMessage::HelloResponse {
        incarnation: Incarnation([2; 16]),
        start: 2,
        process: PEER_PROCESS,
        result: HandshakeResult::Consistent,
        ballot: own,
        slot: Slot(2),
        promised: own,
    };
    assert_eq!(out.gated, vec![to(2, response)]);
}

/// A data directory that lacks what it acknowledged has lost synced writes. The report counts whenever it
/// arrives, even on a leader, since the admitting majority may not have known.
#[test]
fn directory_that_lost_acknowledged_writes_is_rejected() {
    for (ballot, slot) in [(ballot(9, 3), Slot::ZERO), (Ballot::ZERO, Slot(5))] {
        let mut bench = ReplicaFixture::fresh(3);
        let own = bench.serve();
        let out = bench.receive(3, response_with_acks(ballot, slot));
        let contradiction = format!(
            "replica 1 is at ballot {own} and slot 1, but acknowledged ballot {ballot} and slot {slot} \
             to replica 3: its data directory lost synced writes"
        );
        let notices = vec![
            Notice::SteppedDown {
                reason: "the data directory is not admitted",
            },
            Notice::NotAdmitted {
                contradiction: contradiction.clone(),
            },
        ];
        assert_eq!(out.notices, notices);
        let admission = bench.replica.status().admission;
        assert_eq!(admission, AdmissionState::Rejected { contradiction });
    }
}

/// The reporting peer may restart and forget, so this replica persists the rejection for its next start.
#[test] // Covers L10.
fn rejection_survives_a_restart() {
    let mut bench = ReplicaFixture::fresh(3);
    bench.serve();
    let out = bench.receive(3, response_with_acks(Ballot::ZERO, Slot(5)));
    let meta = out.batch.expect("the rejection is persisted").meta;
    let (mut bench, _) = ReplicaFixture::started(3, disk_with(meta), vec![]);
    for peer in [2, 3] {
        bench.respond_to_hello(peer, HandshakeResult::Consistent);
    }
    let admission = bench.replica.status().admission;
    assert!(
        matches!(admission, AdmissionState::Rejected { .. }),
        "{admission:?}"
    );
}

/// A rolled-back copy presents start counters that peers have seen, but only until it catches up with the
/// original. No peer would reject it after that, so it persists its own rejection.
#[test] // Covers L10.
fn rejected_copy_stays_rejected_after_its_start_counter_catches_up() {
    // Also a copy from before the first admission, which needs confirmation from all peers.
    for (copied, start) in [(admitted_before(), 2), (RecoveredState::default(), 1)] {
        let (mut bench, _) = ReplicaFixture::started(3, copied, vec![]);
        let out = bench.receive(3, response(start, Some("this start was seen before".into())));
        let meta = out.batch.expect("the rejection is persisted").meta;
        assert!(meta.was_rejected(ReplicaId(1)));
        let (mut bench, _) = ReplicaFixture::started(3, disk_with(meta), vec![]);
        for peer in [2, 3] {
            bench.respond_to_hello(peer, HandshakeResult::Consistent);
        }
        let admission = bench.replica.status().admission;
        assert!(
            matches!(admission, AdmissionState::Rejected { .. }),
            "{admission:?}"
        );
    }
}

/// A data directory that is used under another replica's id is rejected there, but stays valid under its own.
#[test] // Covers L10.
fn directory_under_another_replica_id_is_not_marked() {
    let (mut bench, _) = ReplicaFixture::started(3, admitted_as(2), vec![]);
    let out = bench.receive(3, response(2, Some("another directory was seen".into())));
    let admission = bench.replica.status().admission;
    assert!(
        matches!(admission, AdmissionState::Rejected { .. }),
        "{admission:?}"
    );
    assert!(out.batch.is_none(), "nothing is written to it");
}

/// A second process of replica 2, on a copy of its data directory. Like a successor, it has a higher start
/// counter.
const COPY: ProcessNonce = ProcessNonce(0xc0);

fn hello_of_copy() -> PeerMessage {
    hello(2, 2, COPY)
}

/// Starting a copy of a running replica's data directory does not affect the original: the peer persists
/// nothing about the copy and ignores its other messages. (Regression: the copy permanently displaced the
/// original.)
#[test] // Covers L10.
fn copy_of_a_running_replica_must_wait() {
    let mut bench = knows_replica_2();
    let before = bench.meta();
    bench.step(connect(2, PEER_PROCESS));
    bench.step(connect(2, COPY));
    let blocked = PeerMessage::HelloResponse {
        incarnation: Incarnation([2; 16]),
        start: 2,
        process: COPY,
        result: HandshakeResult::DuplicateProcess,
        ballot: Ballot::ZERO,
        slot: Slot::ZERO,
        promised: ballot(1, 2),
    };
    let expected = StepOutput {
        gated: vec![to(2, blocked.clone())],
        notices: vec![Notice::DuplicatePeerProcess { peer: ReplicaId(2) }],
        ..StepOutput::default()
    };
    assert_eq!(bench.receive(2, hello_of_copy()), expected);
    let again = StepOutput {
        notices: vec![],
        ..expected
    };
    assert_eq!(bench.receive(2, hello_of_copy()), again, "it is logged only once");

    let foreign = learn(2, vec![establish(9)]);
    let prepare = prepare(ballot(9, 2), 1);
    for message in [foreign, prepare.clone(), response(2, Some("another past".into()))] {
        assert_eq!(bench.step(message_from(2, COPY, message)), StepOutput::default());
        assert_eq!(bench.replica.ignored(), &[IgnoreReason::UnknownProcess]);
    }
    assert_eq!(bench.meta(), before);
    let promised = bench.step(message_from(2, PEER_PROCESS, prepare));
    assert_eq!(promised.gated.len(), 1, "the original keeps working");
}

/// A killed replica restarts before its peer notices. The peer admits it as soon as it detects the broken
/// connection.
#[test] // Covers L10.
fn successor_is_admitted_once_the_old_connection_closes() {
    let mut bench = knows_replica_2();
    bench.step(connect(2, PEER_PROCESS));
    bench.step(connect(2, COPY));
    bench.receive(2, hello_of_copy());
    bench.step(disconnect(2, PEER_PROCESS));
    let vote = prepare(ballot(9, 2), 1);
    assert_eq!(
        bench.step(message_from(2, COPY, vote.clone())),
        StepOutput::default(),
        "the handshake must come first"
    );
    let admitted = bench.receive(2, hello_of_copy());
    assert_eq!(admitted.gated, vec![to(2, response_to(2, 2, COPY, None))]);
    assert_eq!(bench.step(message_from(2, COPY, vote)).gated.len(), 1);
}

/// A duplicate process does not vote, persists nothing, and retries only with the peer that blocks it.
#[test] // Covers L10.
fn duplicate_process_retries_only_with_the_blocking_peer() {
    let (mut bench, _) = ReplicaFixture::started(3, admitted_before(), vec![]);
    let before = bench.meta();
    let blocked = hello_response(2, HandshakeResult::DuplicateProcess);
    let out = bench.receive(3, blocked.clone());
    assert_eq!(out.notices, vec![Notice::DuplicateProcess { by: ReplicaId(3) }]);
    assert_eq!(
        bench.receive(3, blocked),
        StepOutput::default(),
        "it is logged only once"
    );
    // The other peer may just have started, and would mistake this process for the only one.
    assert_eq!(bench.step(connect(2, PEER_PROCESS)), StepOutput::default());
    bench.receive(2, response(2, None));
    assert_eq!(bench.replica.status().admission, pending(&[1, 2], &[3]));
    let retried = bench.wait(200_000);
    assert!(
        matches!(&retried.gated[..], [one] if one.to == ReplicaId(3)),
        "{retried:?}"
    );
    assert_eq!(bench.meta(), before, "its data directory is unchanged");

    assert_eq!(
        bench.receive(3, response(2, None)).notices,
        vec![Notice::Admitted]
    );
}

/// A peer's report of an earlier process counts even after a majority has admitted this one.
#[test] // Covers L10.
fn duplicate_process_steps_down_even_after_admission() {
    let (mut bench, _) = ReplicaFixture::started(3, admitted_before(), vec![]);
    bench.receive(2, response(2, None));
    bench.campaign();
    bench.receive(3, hello_response(2, HandshakeResult::DuplicateProcess));
    assert_eq!(bench.replica.own_ballot(), None);
    assert_eq!(bench.replica.status().admission, pending(&[1], &[3]));
}

/// A peer may have been down when the others admitted a restarted replica. It ignores the votes of unknown
/// processes, so the replica retries the handshake until it responds.
#[test] // Covers L10.
fn handshake_is_retried_until_a_connected_peer_responds() {
    let (mut bench, _) = ReplicaFixture::started(3, admitted_before(), vec![]);
    bench.receive(3, response(2, None));
    assert_eq!(bench.replica.status().admission, AdmissionState::Admitted);
    bench.step(connect(2, PEER_PROCESS));
    assert_eq!(hello_count(&bench.wait(200_000)), 1);
    bench.receive(2, response(2, None));
    assert_eq!(hello_count(&bench.wait(200_000)), 0);
}

/// A peer's successor may run on a wiped data directory, so the previous process's response does not end the
/// retries, whether it arrives before or after that process disconnects. (Regression: a wiped replica ignored
/// its leader until it was readmitted.)
#[test] // Covers L10.
fn late_response_of_a_previous_process_does_not_end_the_handshake() {
    let successor = ProcessNonce(0x5c);
    let late_response = || message_from(2, PEER_PROCESS, response(2, None));
    let disconnection = || disconnect(2, PEER_PROCESS);
    for inputs in [
        [late_response(), disconnection()],
        [disconnection(), late_response()],
    ] {
        let (mut bench, _) = ReplicaFixture::started(3, admitted_before(), vec![]);
        bench.receive(3, response(2, None));
        bench.step(connect(2, PEER_PROCESS));
        bench.step(connect(2, successor));
        for input in inputs {
            bench.step(input);
        }
        assert_eq!(hello_count(&bench.wait(200_000)), 1);
        bench.step(message_from(2, successor, response(2, None)));
        assert_eq!(hello_count(&bench.wait(200_000)), 0);
    }
}

fn hello_count(out: &StepOutput) -> usize {
    let is_hello = |one: &&Envelope| matches!(one.message, PeerMessage::Hello { .. });
    out.gated.iter().filter(is_hello).count()
}

/// Returns the disk of a replica 1 that was admitted earlier.
fn admitted_before() -> RecoveredState {
    admitted_as(1)
}

fn admitted_as(replica: u8) -> RecoveredState {
    disk_with(DurableMeta {
        start: 1,
        peers: [(ReplicaId(replica), seen(1, 1, PROCESS))].into(),
        ..DurableMeta::default()
    })
}

/// With five replicas, two confirmations plus its own readmit a previously admitted data directory. One is
/// not enough, even if duplicated.
#[test]
fn a_majority_of_five_is_three() {
    let (mut bench, _) = ReplicaFixture::started(5, admitted_before(), vec![]);
    for from in [2, 2] {
        assert_eq!(bench.receive(from, response(2, None)), StepOutput::default());
        assert_eq!(bench.replica.status().admission, pending(&[1, 2], &[]));
    }
    assert_eq!(
        bench.receive(3, response(2, None)).notices,
        vec![Notice::Admitted]
    );
}

/// A data directory that was never admitted may be a wiped one whose old quorum has not responded, and two
/// replicas that lost their disks must not admit each other. It therefore waits for all replicas and persists
/// its admission.
#[test] // Covers L10.
fn a_new_directory_waits_for_every_replica() {
    let (mut bench, _) = ReplicaFixture::started(3, RecoveredState::default(), vec![]);
    assert_eq!(bench.receive(2, response(1, None)), StepOutput::default());
    assert_eq!(bench.replica.status().admission, pending(&[1, 2], &[]));
    let out = bench.receive(3, response(1, None));
    assert_eq!(bench.replica.status().admission, AdmissionState::Admitted);
    let own = [(ReplicaId(1), seen(1, 1, PROCESS))].into();
    assert_eq!(out.batch.map(|batch| batch.meta.peers), Some(own));
}

#[test]
fn a_rejected_directory_stays_rejected_and_learns() {
    let (mut bench, _) = ReplicaFixture::started(3, RecoveredState::default(), vec![]);
    bench.receive(2, response(1, Some("wiped".into())));
    bench.respond_to_hello(3, HandshakeResult::Consistent);
    bench.respond_to_hello(2, HandshakeResult::Consistent);
    let contradiction = "wiped".into();
    let admission = bench.replica.status().admission;
    assert_eq!(admission, AdmissionState::Rejected { contradiction });
    assert_eq!(bench.receive(2, prepare(ballot(1, 2), 0)), StepOutput::default());
    assert_eq!(
        bench.receive(2, PeerMessage::PreVote { attempt: 1 }),
        StepOutput::default()
    );
    bench.receive(2, learn(1, vec![establish(2)]));
    assert_eq!(bench.replica.decided_value(Slot(1)), Some(&establish(2)));
    assert_eq!(bench.meta().promised, Ballot::ZERO);
    let quiet: Vec<_> = (0..10).flat_map(|_| bench.wait(600_000).early).collect();
    assert_eq!(quiet, vec![], "it never campaigns");
}

/// L1, L10: a restarted acceptor recovers and keeps its promise (PMS, 2.5: "this information must be
/// preserved even if the acceptor fails").
#[test]
fn promise_survives_a_restart() {
    let meta = DurableMeta {
        promised: ballot(7, 3),
        start: 1,
        ..DurableMeta::default()
    };
    let mut bench = ReplicaFixture::admitted(3, disk_with(meta), vec![]);
    let lower = bench.receive(2, prepare(ballot(6, 2), 0));
    assert_eq!(
        lower,
        StepOutput::gated(vec![to(2, nack(ballot(6, 2), ballot(7, 3)))])
    );
    let higher = bench.receive(2, prepare(ballot(8, 2), 0));
    assert_eq!(higher.gated, vec![to(2, promise(ballot(8, 2), vec![]))]);
}
