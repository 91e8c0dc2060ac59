//! J9: rolling upgrades. The log contains nothing newer until all members support it. An older binary that
//! still encounters it stops, reports what to install, and loses no data.

use super::*;
use crate::replica::WrittenCheckpoint;
use synod_proto::session::MemberAction;
use synod_snapshots::assert_snapshot;

/// Protocol version of the older binaries in these tests.
const OLDER: ProtocolVersion = ProtocolVersion::FIRST;

const NEWER: ProtocolVersion = ProtocolVersion::NEWEST;

/// Replica 1 of three, running a binary that supports versions up to `newest_version`.
fn replica_with(newest_version: ProtocolVersion) -> ReplicaFixture {
    let mut bench = ReplicaFixture::fresh(3);
    bench.replica.config.newest_version = newest_version;
    bench
}

fn connect_with_version(peer: u8, version: ProtocolVersion) -> ReplicaInput {
    ReplicaInput::PeerConnected {
        peer: ReplicaId(peer),
        process: ProcessNonce(peer.into()),
        version,
        address: String::new(),
    }
}

fn raise() -> Bytes {
    value(&Command::RaiseVersion(NEWER))
}

/// Runs the leader for this long, with replica 2 responding.
fn lead_for(bench: &mut ReplicaFixture, own: Ballot, seconds: u64) {
    for _ in 0..seconds * 10 {
        let out = bench.wait(100_000);
        let messages: Vec<PeerMessage> = out.early.iter().map(|one| one.message.clone()).collect();
        bench.sync_all(out);
        let wall = bench.now.wall;
        let responses = messages.into_iter().filter_map(|message| match message {
            PeerMessage::Heartbeat { sequence, .. } => Some(heartbeat_response(own, sequence, wall)),
            PeerMessage::Accept { ballot, slot, .. } => Some(PeerMessage::Accepted { ballot, slot }),
            _ => None,
        });
        for response in responses.collect::<Vec<_>>() {
            bench.receive(2, response);
        }
    }
}

#[test] // Covers J9.
fn log_version_is_raised_a_minute_after_all_members_support_it() {
    let mut bench = replica_with(NEWER);
    let own = bench.serve();
    bench.step(connect_with_version(2, NEWER));
    lead_for(&mut bench, own, 70);
    assert_eq!(
        bench.replica.status().version,
        OLDER,
        "replica 3 is not connected"
    );
    bench.step(connect_with_version(3, OLDER));
    lead_for(&mut bench, own, 70);
    assert_eq!(bench.replica.status().version, OLDER, "replica 3 is older");
    for _ in 0..2 {
        bench.step(disconnect(3, ProcessNonce(3)));
        lead_for(&mut bench, own, 1);
        bench.step(connect_with_version(3, NEWER));
        lead_for(&mut bench, own, 50);
        assert_eq!(
            bench.replica.status().version,
            OLDER,
            "it may still be downgraded"
        );
    }
    lead_for(&mut bench, own, 20);
    assert_eq!(bench.replica.status().version, NEWER);
}

/// A new cluster needs no upgrade, so every command is available at once: `member lead` leaves an audit record.
#[test] // Covers J9.
fn a_new_cluster_starts_at_the_newest_version_and_audits_a_leader_transfer() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    for peer in [2, 3] {
        bench.step(connect_with_version(peer, NEWER));
    }
    lead_for(&mut bench, own, 1);
    assert_eq!(bench.replica.status().version, NEWER);
    let lead = OperatorAction::ChangeMember(MemberAction::Lead, ReplicaId(1));
    let out = bench.send_request(operator_command(1, lead));
    bench.sync_all(out);
    lead_for(&mut bench, own, 1);
    let page = bench.replica.machine().audit_log().page(None);
    let records: Vec<_> = page.map(|(_, record)| record.text()).collect();
    assert_eq!(records, ["ada transferred leadership to replica 1: why"]);
}

#[test] // Covers J9.
fn newer_command_is_rejected_and_names_the_older_replica() {
    let mut bench = replica_with(NEWER);
    bench.serve();
    bench.step(connect_with_version(2, NEWER));
    bench.step(connect_with_version(3, OLDER));
    let mut effects = Effects::default();
    let (leadership, cx) = bench.replica.leading(bench.now, &mut effects).expect("leads");
    let newer = Command::RaiseVersion(NEWER);
    match leadership.check_version(&cx, &newer) {
        Err(Rejection::Invalid { text }) => assert_snapshot!(text),
        other => panic!("{other:?}"),
    }
    assert_eq!(leadership.check_version(&cx, &Command::Noop), Ok(()));
}

/// A8: a replica that cannot apply must not lead and must raise an alarm. The newer binary then runs on the
/// same data directory.
#[test] // Covers J9.
fn older_binary_stops_at_the_upgrade_and_a_newer_one_continues() {
    let values = vec![establish(1), raise(), establish(1)];
    let mut older = replica_with(OLDER);
    let out = older.receive(2, learn(1, values.clone()));
    let [Notice::CannotApply { slot: Slot(2), text }] = &out.notices[..] else {
        panic!("expected an alarm, got {:?}", out.notices)
    };
    assert_snapshot!(text);
    let status = older.replica.status();
    assert_eq!(
        (status.applied_up_to, status.failure.as_ref()),
        (Slot(1), Some(text))
    );
    assert_eq!(older.wait(600_000), StepOutput::default(), "it does not campaign");

    let records = (1..)
        .zip(values)
        .map(|(slot, value)| accepted(slot, ballot(1, 2), value));
    let (recovered, records) = disk(records.collect(), 3);
    let (newer, _) = ReplicaFixture::started_with_version(3, recovered, records, NEWER);
    let status = newer.replica.status();
    assert_eq!((status.applied_up_to, status.failure), (Slot(3), None));
    assert_eq!(status.version, NEWER);
}

/// Otherwise it would request the snapshot forever.
#[test] // Covers J9.
fn older_binary_gets_too_old_instead_of_a_snapshot() {
    let mut bench = replica_with(NEWER);
    bench.replica.config.limits.max_retained_bytes = 0;
    bench.receive(2, learn(1, vec![establish(1), raise(), establish(1)]));
    bench.step(ReplicaInput::Checkpointed(Ok(WrittenCheckpoint {
        bytes: 10,
        compacted_up_to: Slot(3),
    })));
    bench.receive(2, learn(4, vec![establish(1)]));
    let catch_up = PeerMessage::CatchUp { above: Slot::ZERO };
    bench.step(connect_with_version(3, OLDER));
    let out = bench.receive(3, catch_up.clone());
    let too_old = PeerMessage::TooOld(NEWER);
    assert_eq!((out.early, out.checkpoint_tasks), (vec![to(3, too_old)], vec![]));
    bench.step(disconnect(3, ProcessNonce(3)));
    bench.step(connect_with_version(3, NEWER));
    let (to, from) = (ReplicaId(3), None);
    assert_eq!(
        bench.receive(3, catch_up).checkpoint_tasks,
        vec![CheckpointTask::Read { to, from }]
    );

    let next = PeerMessage::TooOld(ProtocolVersion(NEWER.0 + 1));
    let out = bench.receive(2, next.clone());
    assert!(
        matches!(&out.notices[..], [Notice::CannotApply { slot: Slot(5), .. }]),
        "{:?}",
        out.notices
    );
    assert_eq!(bench.receive(2, next), StepOutput::default(), "once");
}

#[test] // Covers J9.
fn a_replica_that_cannot_read_the_log_does_not_join() {
    let mut bench = replica_with(NEWER);
    let own = bench.serve();
    for peer in [2, 3] {
        bench.step(connect_with_version(peer, NEWER));
    }
    lead_for(&mut bench, own, 70);
    bench.step(connect_with_version(4, OLDER));
    let add = OperatorAction::ChangeMember(MemberAction::Add, ReplicaId(4));
    let text = invalid_in(&bench.send_request(operator_command(1, add)).responses);
    assert_snapshot!(text);
}
