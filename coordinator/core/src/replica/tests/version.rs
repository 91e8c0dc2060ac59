//! J9: a cluster is upgraded replica by replica. The log holds nothing newer before all members know it. An older
//! program that meets it all the same stops, says what to install, and loses nothing.

use super::*;
use crate::replica::Checkpointed;
use synod_proto::session::MemberVerb;

/// The version of the older programs here.
const OLDER: ProtocolVersion = ProtocolVersion::NEWEST;

/// The version of the newer binaries. It exists only in tests.
const NEWER: ProtocolVersion = ProtocolVersion(OLDER.0 + 1);

/// Replica 1 of three, running a binary that supports versions up to `newest_version`.
fn replica_with(newest_version: ProtocolVersion) -> Bench {
    let mut bench = Bench::fresh(3);
    bench.replica.config.newest_version = newest_version;
    bench
}

fn link(peer: u8, version: ProtocolVersion) -> Input {
    Input::PeerConnected {
        peer: ReplicaId(peer),
        process: ProcessNonce(peer.into()),
        version,
    }
}

fn raise() -> Bytes {
    value(&Command::RaiseVersion(NEWER))
}

/// The leader goes on for so long, and replica 2 answers it.
fn lead_for(bench: &mut Bench, own: Ballot, seconds: u64) {
    for _ in 0..seconds * 10 {
        let out = bench.wait(100_000);
        let said: Vec<Message> = out.early.iter().map(|one| one.message.clone()).collect();
        bench.settled(out);
        let wall = bench.now.wall;
        let answers = said.into_iter().filter_map(|message| match message {
            Message::Heartbeat { sequence, .. } => Some(heard(own, sequence, wall)),
            Message::Accept { ballot, slot, .. } => Some(Message::Accepted { ballot, slot }),
            _ => None,
        });
        for answer in answers.collect::<Vec<_>>() {
            bench.hear(2, answer);
        }
    }
}

#[test]
fn j9_the_log_is_raised_once_every_member_has_known_the_version_for_a_minute() {
    let mut bench = replica_with(NEWER);
    let own = bench.serve();
    bench.step(link(2, NEWER));
    lead_for(&mut bench, own, 70);
    assert_eq!(bench.replica.status().version, OLDER, "replica 3 is not heard");
    bench.step(link(3, OLDER));
    lead_for(&mut bench, own, 70);
    assert_eq!(bench.replica.status().version, OLDER, "replica 3 is older");
    for _ in 0..2 {
        bench.step(unlink(3, ProcessNonce(3)));
        lead_for(&mut bench, own, 1);
        bench.step(link(3, NEWER));
        lead_for(&mut bench, own, 50);
        assert_eq!(bench.replica.status().version, OLDER, "it may still go back");
    }
    lead_for(&mut bench, own, 20);
    assert_eq!(bench.replica.status().version, NEWER);
}

/// A new cluster needs no upgrade, so every command is available at once: `member lead` leaves an audit record.
#[test]
fn j9_a_new_cluster_starts_at_the_newest_version_and_audits_a_leader_transfer() {
    let mut bench = Bench::fresh(3);
    let own = bench.serve();
    assert_eq!(bench.replica.status().version, ProtocolVersion::NEWEST);
    let lead = Intervention::ChangeMember(MemberVerb::Lead, ReplicaId(1));
    let out = bench.ask(by_hand(1, lead));
    bench.settled(out);
    lead_for(&mut bench, own, 1);
    let page = bench.replica.machine().audit_log().page(None);
    let records: Vec<_> = page.map(|(_, record)| record.text()).collect();
    assert_eq!(records, ["ada had replica 1 lead: why"]);
}

#[test]
fn j9_nothing_newer_is_written_before_that_and_the_refusal_names_who_is_older() {
    let mut bench = replica_with(NEWER);
    bench.serve();
    bench.step(link(2, NEWER));
    bench.step(link(3, OLDER));
    let mut effects = Effects::default();
    let (leadership, cx) = bench.replica.leading(bench.now, &mut effects).expect("leads");
    let newer = Command::RaiseVersion(NEWER);
    let refused = leadership.check_version(&cx, &newer);
    assert!(
        matches!(&refused, Err(Refusal::Invalid { text }) if text.starts_with("replica 3 runs a program")),
        "{refused:?}"
    );
    assert_eq!(leadership.check_version(&cx, &Command::Noop), Ok(()));
}

/// A8: "a leader that cannot apply must step down and raise an alarm". The same directory serves the newer program.
#[test]
fn j9_an_older_program_stops_where_the_log_is_raised_and_the_newer_one_goes_on() {
    let values = vec![establish(1), raise(), establish(1)];
    let mut older = replica_with(OLDER);
    let out = older.hear(2, learn(1, values.clone()));
    let [Notice::CannotApply { slot: Slot(2), text }] = &out.notices[..] else {
        panic!("no alarm but {:?}", out.notices)
    };
    assert!(
        text.contains("install the program that the other replicas run"),
        "{text}"
    );
    let status = older.replica.status();
    assert_eq!(
        (status.applied_up_to, status.failure.as_ref()),
        (Slot(1), Some(text))
    );
    assert_eq!(older.wait(600_000), Out::default(), "it does not stand");

    let records = (1..)
        .zip(values)
        .map(|(slot, value)| accepted(slot, ballot(1, 2), value));
    let (recovered, records) = disk(records.collect(), 3);
    let (newer, _) = Bench::started_with_version(3, recovered, records, NEWER);
    let status = newer.replica.status();
    assert_eq!((status.applied_up_to, status.failure), (Slot(3), None));
    assert_eq!(status.version, NEWER);
}

/// Otherwise it would ask for the state again and again.
#[test]
fn j9_an_older_program_is_told_that_it_cannot_read_the_state() {
    let mut bench = replica_with(NEWER);
    bench.replica.config.limits.retained_bytes_max = 0;
    bench.hear(2, learn(1, vec![establish(1), raise(), establish(1)]));
    bench.step(Input::Checkpointed(Ok(Checkpointed {
        bytes: 10,
        forgotten_up_to: Slot(3),
    })));
    bench.hear(2, learn(4, vec![establish(1)]));
    let question = Message::CatchUp { above: Slot::ZERO };
    bench.step(link(3, OLDER));
    let out = bench.hear(3, question.clone());
    let too_old = Message::TooOld(NEWER);
    assert_eq!((out.early, out.checkpoint_tasks), (vec![to(3, too_old)], vec![]));
    bench.step(unlink(3, ProcessNonce(3)));
    bench.step(link(3, NEWER));
    let (to, from) = (ReplicaId(3), None);
    assert_eq!(
        bench.hear(3, question).checkpoint_tasks,
        vec![CheckpointTask::Read { to, from }]
    );

    let next = Message::TooOld(ProtocolVersion(NEWER.0 + 1));
    let out = bench.hear(2, next.clone());
    assert!(
        matches!(&out.notices[..], [Notice::CannotApply { slot: Slot(5), .. }]),
        "{:?}",
        out.notices
    );
    assert_eq!(bench.hear(2, next), Out::default(), "once");
}

#[test]
fn j9_a_replica_that_cannot_read_the_log_does_not_join() {
    let mut bench = replica_with(NEWER);
    let own = bench.serve();
    for peer in [2, 3] {
        bench.step(link(peer, NEWER));
    }
    lead_for(&mut bench, own, 70);
    bench.step(link(4, OLDER));
    let add = Intervention::ChangeMember(MemberVerb::Add, ReplicaId(4));
    let text = invalid_in(&bench.ask(by_hand(1, add)).told);
    assert!(text.contains("runs an older program"), "{text}");
}
