//! L6, L10: changes of members. The log admits a replica again that was refused, or has lost its directory.

use super::*;
use alloc::collections::BTreeSet;
use synod_proto::command::ChangeMembers;
use synod_proto::session::MemberVerb;

/// The incarnation of replica 3 after it was refused, and its process.
const RENEWED: Incarnation = Incarnation([0x33; 16]);
const NEWCOMER: ProcessNonce = ProcessNonce(33);

fn readmit(replica: u8, incarnation: Incarnation) -> Bytes {
    changed(ChangeMembers {
        replica: ReplicaId(replica),
        incarnation: Some(incarnation),
        voters: [1, 2, 3].map(ReplicaId).into(),
        learners: [].into(),
    })
}

fn changed(change: ChangeMembers) -> Bytes {
    value(&Command::ChangeMembers(change, Signature::new("ada", "why")))
}

/// Replicas 2 and 3 vote from here on, and replica 1 does not.
fn without_replica_1(learners: &[u8]) -> Bytes {
    changed(ChangeMembers {
        replica: ReplicaId(1),
        incarnation: None,
        voters: [2, 3].map(ReplicaId).into(),
        learners: learners.iter().copied().map(ReplicaId).collect(),
    })
}

fn hello_anew(claim: Claim, start: u64) -> Message {
    Message::Hello {
        incarnation: RENEWED,
        claim,
        descent: descent(),
        start,
        process: NEWCOMER,
        promised: Ballot::ZERO,
        accepted_up_to: Slot::ZERO,
    }
}

/// Replica 1 serves. Replica 3 was refused, and asks to be readmitted.
fn with_applicant() -> (Bench, Ballot) {
    let mut bench = Bench::fresh(3);
    let own = bench.serve();
    bench.step(link(3, NEWCOMER));
    bench.hear(3, hello_anew(Claim::Refused, 1));
    hear_from(&mut bench, own, &[2], 0);
    (bench, own)
}

fn ask(bench: &mut Bench, replica: u8) -> Out {
    change(bench, MemberVerb::Readmit, replica)
}

fn change(bench: &mut Bench, verb: MemberVerb, replica: u8) -> Out {
    bench.ask(by_hand(1, Intervention::ChangeMember(verb, ReplicaId(replica))))
}

fn refusal(out: &Out) -> String {
    invalid_in(&out.told)
}

/// The others decide the entry, nothing is proposed above it before it is applied, and the command may be repeated.
#[test]
fn l6_a_readmission_is_a_barrier_that_the_others_decide() {
    let (mut bench, own) = with_applicant();
    let asked = ask(&mut bench, 3);
    let slot = Slot(2);
    let is_proposed =
        |one: &Envelope| matches!(&one.message, Message::Accept { slot: two, .. } if *two == slot);
    assert_eq!(asked.early.iter().filter(|one| is_proposed(one)).count(), 2);
    let held = bench.ask(Request::Attach {
        request: RequestId(2),
        lineage: None,
        resources: vec![DATABASE.into()],
    });
    assert!(held.early.is_empty(), "nothing above it: {held:?}");
    bench.sync(&asked);
    bench.hear(3, Message::Accepted { ballot: own, slot });
    assert_eq!(
        bench.replica.status().decided_up_to,
        Slot(1),
        "its own vote does not count"
    );
    let decided = bench.hear(2, Message::Accepted { ballot: own, slot });
    assert_eq!(decided.told, [members_changed(2)]);
    assert!(!decided.early.is_empty(), "what waited follows");
    assert_eq!(ask(&mut bench, 3).told, [members_changed(2)], "asked again");
}

#[test]
fn a_readmission_that_would_change_nothing_is_refused() {
    let (mut bench, _) = with_applicant();
    assert!(refusal(&ask(&mut bench, 2)).contains("is admitted and heard"));
    assert!(refusal(&ask(&mut bench, 1)).contains("is admitted and heard"));
    assert!(refusal(&ask(&mut bench, 9)).contains("replica 9 is no member"));
    bench.step(unlink(3, NEWCOMER));
    assert!(refusal(&ask(&mut bench, 3)).contains("start it first"));
}

/// Replica 1 knows replica 3 on its old directory, and has learned that the log readmitted it on another one.
fn after_readmission() -> Bench {
    let mut bench = Bench::fresh(3);
    bench.hear(3, hello(3, 7, ProcessNonce(3)));
    bench.hear(2, learn(1, vec![readmit(3, RENEWED)]));
    bench
}

/// The claims in the hellos that the replica sends.
fn claims(out: &Out) -> Vec<Claim> {
    let claims = out.gated.iter().filter_map(|one| match one.message {
        Message::Hello { claim, .. } => Some(claim),
        _ => None,
    });
    claims.collect()
}

fn members_changed(slot: u64) -> Told {
    let request = RequestId(1);
    told(Response::MembersChanged { request, slot })
}

fn finding(out: &Out) -> Finding {
    match out.gated.first().map(|one| &one.message) {
        Some(Message::HelloAnswer { finding, .. }) => finding.clone(),
        other => panic!("no answer to a hello but {other:?}"),
    }
}

/// The log outranks what a peer knew: the old directory is refused, and its votes count no more.
#[test]
fn l10_the_logs_word_outranks_what_a_peer_knew() {
    let mut bench = after_readmission();
    assert_eq!(bench.hear(3, prepare(ballot(5, 3), 1)), Out::default());
    assert_eq!(bench.replica.ignored(), &[Ignored::UnknownProcess]);
    // The new directory goes on counting the old one's starts, so that the two never use one ballot (L1).
    for (start, expected) in [(1, Finding::Outlives(7)), (8, Finding::Consistent)] {
        let out = bench.hear(3, hello_anew(Claim::Admitted(Slot(1)), start));
        assert_eq!(finding(&out), expected);
    }
    let out = bench.hear(3, hello(3, 9, ProcessNonce(3)));
    assert!(matches!(finding(&out), Finding::Contradiction(_)), "{out:?}");
}

/// A peer that has not applied the admission yet does not judge the new directory, but asks for what it lacks.
#[test]
fn l10_a_peer_that_lags_learns_before_it_judges() {
    let mut bench = Bench::fresh(3);
    let out = bench.hear(3, hello_anew(Claim::Admitted(Slot(1)), 1));
    assert_eq!(out.gated, vec![]);
    assert_eq!(out.early.len(), 1, "it asks for what it lacks");
    assert_eq!(bench.replica.ignored(), &[Ignored::NotApplied]);
}

/// The same at the replica itself: once refused, it has an incarnation that never voted. It takes part once it has
/// applied the slot that admits this incarnation and a quorum of others agrees, and it takes over what they promised.
#[test]
fn l10_a_readmitted_replica_counts_from_its_slot_on() {
    let (mut bench, _) = Bench::started(3, Recovered::default(), vec![]);
    let answer = |start, finding, promised| Message::HelloAnswer {
        start,
        process: PROCESS,
        finding,
        ballot: Ballot::ZERO,
        slot: Slot::ZERO,
        promised,
    };
    bench.hear(2, answer(1, Finding::Contradiction("wiped".into()), Ballot::ZERO));
    let renewed = bench.meta().renewed.expect("another incarnation");
    assert!(bench.replica.status().is_applicant && renewed != Incarnation([1; 16]));
    bench.hear(2, answer(1, Finding::Consistent, Ballot::ZERO));
    assert!(
        matches!(bench.replica.status().admission, Admission::Refused { .. }),
        "no peer can admit it"
    );

    let greeted = bench.hear(2, learn(1, vec![readmit(1, renewed)]));
    assert_eq!(claims(&greeted), [Claim::Admitted(Slot(1)); 2]);
    bench.hear(2, answer(1, Finding::Consistent, ballot(6, 2)));
    assert_ne!(
        bench.replica.status().admission,
        Admission::Admitted,
        "one of the others is no quorum of them"
    );
    let admitted = bench.hear(3, answer(1, Finding::Consistent, ballot(4, 2)));
    assert_eq!(admitted.notices, vec![Notice::Admitted]);
    assert_eq!(bench.meta().promised, ballot(6, 2));

    // The next process on the directory has the same incarnation, and is admitted like any other.
    let recovered = disk_with(bench.meta());
    let records = vec![accepted(1, Ballot::DECIDED, readmit(1, renewed))];
    let (mut bench, _) = Bench::started(3, recovered, records);
    let admitted = bench.hear(2, answer_to_hello(2, Finding::Consistent));
    assert_eq!(admitted.notices, [Notice::Admitted]);
}

/// No late answer keeps a refused replica from asking again: neither one to an older hello, nor one of a peer that
/// hears an earlier process. (Both found by the simulator: the leader did not know of the request.)
#[test]
fn l10_a_refused_replica_applies_until_the_log_admits_it() {
    let (mut bench, _) = Bench::started(3, Recovered::default(), vec![]);
    let answer = |finding| answer_to_hello(1, finding);
    bench.step(link(3, NEWCOMER));
    bench.hear(2, answer(Finding::Contradiction("wiped".into())));
    bench.hear(3, answer(Finding::Contradiction("wiped".into())));
    assert_eq!(claims(&bench.wait(200_000)), [Claim::Refused]);
    bench.hear(3, answer(Finding::Applies));
    assert_eq!(claims(&bench.wait(200_000)), [Claim::Refused]);
}

/// A candidate that finds a readmission in phase 1 completes it, and begins phase 1 anew above it: the former members
/// gave its promises.
#[test]
fn l6_phase_one_begins_anew_above_a_change_of_members() {
    let mut bench = Bench::fresh(3);
    let (own, standing) = bench.stand();
    bench.sync(&standing);
    let reported = vec![
        accepted(1, ballot(1, 2), readmit(3, RENEWED)),
        accepted(2, ballot(1, 2), value(&Command::Noop)),
    ];
    let out = bench.hear(2, promise(own, reported));
    let accepts = out.early.iter().filter_map(|one| match &one.message {
        Message::Accept { slot, .. } => Some(*slot),
        _ => None,
    });
    assert!(accepts.eq([Slot(1); 2]), "nothing above it");
    bench.sync(&out);
    let again = bench.hear(2, has_accepted(own, 1));
    assert_eq!(bench.replica.status().role, RoleName::Candidate);
    let prepares = again.gated.iter().filter(
        |one| matches!(one.message, Message::Prepare { ballot, above } if ballot > own && above == Slot(1)),
    );
    assert_eq!(prepares.count(), 2);
}

/// Replica 1 serves a cluster of three, whose followers are heard; replica 4 is new, and asks to join.
fn with_newcomer() -> (Bench, Ballot) {
    let mut bench = Bench::fresh(3);
    let own = bench.serve();
    bench.step(link(4, NEWCOMER));
    bench.hear(4, hello_anew(Claim::Refused, 1));
    hear_from(&mut bench, own, &[2, 3], 1);
    (bench, own)
}

/// The next round of heartbeats is answered by these replicas, which know the log up to a slot.
fn hear_from(bench: &mut Bench, ballot: Ballot, replicas: &[u8], decided_up_to: u64) {
    let out = bench.wait(50_000);
    let answer = Message::HeartbeatAnswer {
        ballot,
        sequence: round_of(&out),
        wall: bench.now.wall,
        decided_up_to: Slot(decided_up_to),
    };
    for replica in replicas.iter().copied() {
        let process = if replica == 4 {
            NEWCOMER
        } else {
            ProcessNonce(replica.into())
        };
        bench.step(said(replica, process, answer.clone()));
    }
}

/// The change that is in flight in this slot is accepted by the leader and by these replicas.
fn decide(bench: &mut Bench, asked: &Out, ballot: Ballot, slot: u64, replicas: &[u8]) -> Out {
    let mut out = bench.sync(asked);
    for replica in replicas {
        out = bench.hear(*replica, has_accepted(ballot, slot));
    }
    out
}

fn members(bench: &Bench) -> (Vec<u8>, Vec<u8>) {
    let numbers = |set: &BTreeSet<ReplicaId>| set.iter().map(|one| one.0).collect();
    let members = &bench.replica.members;
    (numbers(members.voters()), numbers(members.learners()))
}

/// A14: a newcomer learns first and has no vote. It gets one once it has caught up, and then a majority of four is three.
#[test]
fn l6_a_new_replica_learns_before_it_counts() {
    let (mut bench, own) = with_newcomer();
    let asked = change(&mut bench, MemberVerb::Add, 4);
    let added = decide(&mut bench, &asked, own, 2, &[2]);
    assert_eq!(members(&bench), (vec![1, 2, 3], vec![4]));
    assert_eq!(added.told, [members_changed(2)]);
    assert!(refusal(&change(&mut bench, MemberVerb::Promote, 4)).contains("up to slot 0 of 2"));
    bench.hear(4, hello_anew(Claim::Admitted(Slot(2)), 1));
    hear_from(&mut bench, own, &[2, 3, 4], 2);
    let asked = change(&mut bench, MemberVerb::Promote, 4);
    let learner = has_accepted(own, 3);
    bench.sync(&asked);
    bench.step(said(4, NEWCOMER, learner.clone()));
    assert_eq!(
        bench.replica.status().decided_up_to,
        Slot(2),
        "its own vote does not make it a voter"
    );
    bench.hear(2, learner);
    assert_eq!(members(&bench), (vec![1, 2, 3, 4], vec![]));
    let noop = change(&mut bench, MemberVerb::Remove, 3);
    let short = decide(&mut bench, &noop, own, 4, &[2]);
    assert_eq!(short.told, vec![], "two of four are no majority");
}

/// A removed replica gives up the incarnation under which it was a member, and must first name its new one. (A command
/// that came earlier was answered as done, and the replica stayed out.)
#[test]
fn a_removed_replica_is_added_again_once_it_asks_to() {
    let (mut bench, own) = with_newcomer();
    let asked = change(&mut bench, MemberVerb::Add, 4);
    decide(&mut bench, &asked, own, 2, &[2]);
    let asked = change(&mut bench, MemberVerb::Remove, 4);
    decide(&mut bench, &asked, own, 3, &[2]);
    assert!(refusal(&change(&mut bench, MemberVerb::Add, 4)).contains("does not ask to take part"));
    bench.hear(4, hello_anew(Claim::Refused, 2));
    let asked = change(&mut bench, MemberVerb::Add, 4);
    decide(&mut bench, &asked, own, 4, &[2]);
    assert_eq!(members(&bench), (vec![1, 2, 3], vec![4]));
}

/// A learner stands for no election, so no pre-vote tells it how far the log goes. (One that missed its own removal
/// never learned of it, and never asked to join again.)
#[test]
fn a_learner_that_hears_no_leader_asks_how_the_log_goes_on() {
    let mut learner = Bench::fresh(3);
    learner.hear(2, learn(1, vec![without_replica_1(&[1])]));
    let asked = learner.wait(600_000).early;
    let question = Message::CatchUp { above: Slot(1) };
    assert_eq!(asked, [2, 3].map(|peer| to(peer, question.clone())));
}

/// A change that would leave no majority is refused. A change that is done already is answered as before.
#[test]
fn l6_a_change_that_would_cost_the_majority_is_refused() {
    let mut bench = Bench::fresh(3);
    let own = bench.serve();
    hear_from(&mut bench, own, &[2], 1);
    bench.wait(450_000);
    hear_from(&mut bench, own, &[2], 1);
    assert!(refusal(&change(&mut bench, MemberVerb::Remove, 2)).contains("would not hear a majority"));
    assert!(refusal(&change(&mut bench, MemberVerb::Add, 4)).contains("does not ask to take part"));
    let is_down = change(&mut bench, MemberVerb::Add, 3);
    assert!(refusal(&is_down).contains("is a member, and has a vote"));
    assert!(refusal(&change(&mut bench, MemberVerb::Promote, 4)).contains("is no member"));
    assert!(refusal(&change(&mut bench, MemberVerb::Remove, 9)).contains("is no member"));
    let asked = change(&mut bench, MemberVerb::Remove, 3);
    decide(&mut bench, &asked, own, 2, &[2]);
    assert_eq!(members(&bench), (vec![1, 2], vec![]));
    let again = change(&mut bench, MemberVerb::Remove, 3);
    assert_eq!(again.told, [members_changed(2)]);
}

/// The leader resigns, and the next one removes it. So the leader that reports the removal leads a cluster without it.
#[test]
fn a_leader_that_is_to_be_removed_resigns_first() {
    let (mut bench, own) = with_newcomer();
    let out = change(&mut bench, MemberVerb::Remove, 1);
    let refusal = Refusal::NotLeader { leader: None };
    assert_eq!(out.told[0], refused(1, refusal));
    assert_eq!(bench.replica.status().role, RoleName::Follower);
    let hands_over = |one: &Envelope| matches!(one.message, Message::Heartbeat { ballot, has_quorum: false, .. } if ballot == own);
    assert_eq!(out.early.iter().filter(|one| hands_over(one)).count(), 2);
}

/// Replica 1 follows replica 2, and reaches both others.
fn following() -> (Bench, Message) {
    let mut bench = Bench::fresh(3);
    let heartbeat = Message::Heartbeat {
        ballot: ballot(5, 2),
        decided_up_to: Slot::ZERO,
        sequence: 1,
        has_quorum: true,
    };
    for peer in [2, 3] {
        bench.step(link(peer, ProcessNonce(peer.into())));
    }
    bench.hear(2, heartbeat.clone());
    assert_eq!(bench.replica.leader(), Some(ReplicaId(2)));
    (bench, heartbeat)
}

/// The replica stands without a pre-vote, which the others would deny, and says that it leads once it serves.
#[test]
fn who_is_to_lead_stands_at_once() {
    let (mut bench, heartbeat) = following();
    let asked = change(&mut bench, MemberVerb::Lead, 1);
    let own = ballot(6, 1);
    let prepare = Message::Prepare {
        ballot: own,
        above: Slot::ZERO,
    };
    assert_eq!(asked.gated[..2], super::to_both(&prepare));
    assert_eq!(asked.told, vec![]);
    let said = Notice::Intervention {
        slot: Slot::ZERO,
        text: "ada has replica 1 lead: why".to_string(),
    };
    assert_eq!(asked.notices, vec![said]);
    // The former leader has not heard of it yet.
    bench.hear(2, heartbeat);
    bench.sync(&asked);
    let leads = bench.hear(2, promise(own, vec![]));
    assert_eq!(leads.told, vec![]);
    let slot = Slot(1);
    bench.sync(&leads);
    let serves = bench.hear(2, Message::Accepted { ballot: own, slot });
    assert_eq!(serves.told, vec![], "the audit record is not decided yet");
    bench.sync(&serves);
    let slot = Slot(2);
    let recorded = bench.hear(2, Message::Accepted { ballot: own, slot });
    let done = Response::MembersChanged {
        request: RequestId(1),
        slot: 2,
    };
    assert_eq!(recorded.told.first().map(|one| &one.response), Some(&done));
}

#[test]
fn who_stood_in_vain_says_so() {
    let (mut bench, _) = following();
    change(&mut bench, MemberVerb::Lead, 1);
    let out = bench.wait(500_000);
    assert!(refusal(&out).contains("does not lead: no quorum promised in time"));
}

/// While it stood for election, there would be no leader.
#[test]
fn who_could_not_win_does_not_stand() {
    let refused = |prepare: &dyn Fn(&mut Bench)| {
        let (mut bench, _) = following();
        prepare(&mut bench);
        let out = change(&mut bench, MemberVerb::Lead, 1);
        assert_eq!((&out.early, &out.gated), (&vec![], &vec![]));
        assert_eq!(bench.replica.leader(), Some(ReplicaId(2)));
        refusal(&out)
    };
    let lags = refused(&|bench| {
        let ahead = Message::Heartbeat {
            ballot: ballot(5, 2),
            decided_up_to: Slot(9),
            sequence: 2,
            has_quorum: true,
        };
        bench.hear(2, ahead);
    });
    assert!(lags.contains("has still to learn"), "{lags}");
    let alone = refused(&|bench| {
        for peer in [2, 3].map(ReplicaId) {
            let process = ProcessNonce(peer.0.into());
            bench.step(Input::PeerDisconnected { peer, process });
        }
    });
    assert!(alone.contains("not connected to a majority"), "{alone}");
    let learns = refused(&|bench| {
        let word = Message::Decided {
            first: Slot(1),
            values: vec![without_replica_1(&[1])],
            decided_up_to: Slot(1),
        };
        bench.hear(2, word);
    });
    assert!(learns.contains("has no vote"), "{learns}");
}

/// The leader refers the client to the replica that is to lead, and follows that replica.
#[test]
fn a_leader_sends_on_who_wants_another_one() {
    let mut bench = Bench::fresh(3);
    let own = bench.serve();
    hear_from(&mut bench, own, &[2], 1);
    let to_lead = |bench: &mut Bench, replica| change(bench, MemberVerb::Lead, replica);
    let answer = |out: &Out| out.told[0].response.clone();
    let request = RequestId(1);
    let proposed = to_lead(&mut bench, 1);
    assert_eq!(
        bench.settled(proposed),
        vec![],
        "the audit record is not decided yet"
    );
    let slot = Slot(2);
    assert_eq!(
        answer(&bench.hear(2, Message::Accepted { ballot: own, slot })),
        Response::MembersChanged { request, slot: 2 }
    );
    assert!(refusal(&to_lead(&mut bench, 3)).contains("is not heard"));
    let leader = Some(ReplicaId(2));
    let refusal = Refusal::NotLeader { leader };
    assert_eq!(
        answer(&to_lead(&mut bench, 2)),
        Response::Refused { request, refusal }
    );
    let next = ballot(own.round + 1, 2);
    let above = slot;
    let out = bench.hear(2, Message::Prepare { ballot: next, above });
    assert!(matches!(out.gated[0].message, Message::Promise { ballot, .. } if ballot == next));
    assert_eq!(bench.replica.status().role, RoleName::Follower);
}

/// L10: a replica that was removed while it was away is told so, takes no part, and stands for no election.
#[test]
fn a_removed_replica_that_returns_disturbs_nobody() {
    let mut bench = Bench::fresh(3);
    let own = bench.serve();
    hear_from(&mut bench, own, &[2, 3], 1);
    let asked = change(&mut bench, MemberVerb::Remove, 3);
    decide(&mut bench, &asked, own, 2, &[2]);
    assert_eq!(bench.hear(3, prepare(ballot(9, 3), 1)), Out::default());
    let denied = Message::PreVoteAnswer {
        attempt: 1,
        granted: false,
        round: own.round,
        decided_up_to: Slot(2),
    };
    let asked = bench.hear(3, Message::PreVote { attempt: 1 });
    assert_eq!(asked.early, vec![to(3, denied)], "it will learn why");
    bench.step(link(3, ProcessNonce(3)));
    match finding(&bench.hear(3, hello(3, 2, ProcessNonce(3)))) {
        Finding::Contradiction(text) => assert!(text.contains("slot 2 of the log has removed"), "{text}"),
        other => panic!("{other:?}"),
    }

    // Its own side.
    let mut removed = Bench::fresh(3);
    removed.hear(2, learn(1, vec![without_replica_1(&[])]));
    let status = removed.replica.status();
    assert!(status.is_applicant && status.is_newcomer, "{status:?}");
    for _ in 0..10 {
        let out = removed.wait(600_000);
        let stands =
            |one: &Envelope| matches!(one.message, Message::PreVote { .. } | Message::Prepare { .. });
        assert!(!out.early.iter().any(stands), "{out:?}");
    }
    // A removed replica that has not heard of its removal learns how far the log goes.
    let asked = removed.hear(3, Message::PreVote { attempt: 1 });
    assert!(matches!(
        asked.early[0].message,
        Message::PreVoteAnswer {
            granted: false,
            decided_up_to: Slot(1),
            ..
        }
    ));
}

/// Replicas with different founders do not admit each other, and both can go on once their configuration is corrected.
#[test]
fn l6_replicas_that_were_started_with_other_members_admit_nobody() {
    let (mut bench, _) = Bench::started(3, Recovered::default(), vec![]);
    let mut other = hello_anew(Claim::First, 1);
    if let Message::Hello { descent, .. } = &mut other {
        descent.founders = [1, 2].map(ReplicaId).into();
    }
    let out = bench.hear(2, other);
    assert_eq!(out.gated, vec![]);
    match &out.notices[..] {
        [Notice::PeerContradicted { contradiction }] => {
            assert!(contradiction.starts_with("other members: replica 2 was started with the replicas 1, 2"));
        }
        other => panic!("{other:?}"),
    }
}

/// A member that was away while the cluster moved learns the log from replicas that it does not know, if they know the cluster's lineage.
#[test]
fn l6_who_lags_learns_from_members_that_it_does_not_know() {
    let mut bench = Bench::fresh(3);
    bench.serve();
    bench.step(Input::Drain);
    let lineage = bench.replica.machine().lineage();
    for (knows, is_taken) in [(None, false), (lineage, true)] {
        bench.step(link(4, NEWCOMER));
        let mut greeting = hello_anew(Claim::Admitted(Slot(2)), 1);
        if let Message::Hello { descent, .. } = &mut greeting {
            descent.lineage = knows;
        }
        bench.hear(4, greeting);
        bench.step(said(4, NEWCOMER, learn(2, vec![readmit(3, RENEWED)])));
        assert_eq!(bench.replica.status().decided_up_to == Slot(2), is_taken);
    }
}

/// A replica that is no member here may have been added since, and hear the original of this copy. So its answer
/// counts, and it is asked again until it takes the answer back.
#[test]
fn l10_whoever_keeps_a_process_out_is_asked_again() {
    let mut bench = Bench::fresh(3);
    bench.serve();
    bench.step(link(4, NEWCOMER));
    let mut greeting = hello_anew(Claim::Refused, 1);
    if let Message::Hello { descent, .. } = &mut greeting {
        descent.lineage = bench.replica.machine().lineage();
    }
    bench.hear(4, greeting);
    bench.step(said(4, NEWCOMER, answer_to_hello(1, Finding::KeptOut)));
    assert!(matches!(
        bench.replica.status().admission,
        Admission::Pending { .. }
    ));
    let asks = |one: &Envelope| one.to == ReplicaId(4) && matches!(one.message, Message::Hello { .. });
    assert!(bench.wait(200_000).gated.iter().any(asks));
}

/// What a replica stores to ask for its readmission needs no room in the log.
#[test]
fn l10_a_replica_that_is_refused_while_its_disk_is_full_applies_once_there_is_room() {
    let (mut bench, _) = Bench::started(3, Recovered::default(), vec![]);
    let (text, kind) = ("no room".to_string(), WriteFailure::Full);
    bench.step(Input::WriteFailed { text, kind });
    bench.step(link(2, ProcessNonce(2)));
    bench.hear(2, answer_to_hello(1, Finding::Contradiction("wiped".into())));
    bench.step(Input::RoomAgain);
    assert!(bench.replica.status().is_applicant);
    let applies = |one: &Envelope| {
        let claims_refused = matches!(
            &one.message,
            Message::Hello {
                claim: Claim::Refused,
                ..
            }
        );
        claims_refused && one.to == ReplicaId(2)
    };
    assert!(bench.wait(200_000).gated.iter().any(applies));
}

/// An empty directory learns the log from a time when this replica was the only member. No other replica had to confirm
/// it then, but the directory has lost its votes, and must not be admitted. (Found by seed 50183.)
#[test]
fn l10_a_wiped_replica_is_not_admitted_by_a_time_at_which_it_was_alone() {
    let (mut bench, _) = Bench::started(3, Recovered::default(), vec![]);
    let alone = changed(ChangeMembers {
        replica: ReplicaId(3),
        incarnation: None,
        voters: [1].map(ReplicaId).into(),
        learners: BTreeSet::new(),
    });
    bench.step(link(2, ProcessNonce(2)));
    bench.hear(2, hello(2, 1, ProcessNonce(2)));
    bench.hear(2, learn(1, vec![establish(1), alone]));
    let status = bench.replica.status();
    assert_eq!(status.decided_up_to, Slot(2));
    assert_ne!(status.admission, Admission::Admitted);
}

/// A replica was removed and added again. Then the record of its addition rots, and the replica restarts: its log ends
/// where it was no member. It keeps its incarnation, and takes part again once it has learned the record. (It used to
/// take a new one at once, and was out until an operator readmitted it. Found by seed 60504.)
#[test]
fn l10_a_replica_that_cannot_read_its_admission_keeps_its_place() {
    let added = |incarnation| ChangeMembers {
        replica: ReplicaId(1),
        incarnation: Some(incarnation),
        voters: [1, 2, 3].map(ReplicaId).into(),
        learners: BTreeSet::new(),
    };
    let records = vec![
        accepted(1, ballot(1, 2), establish(1)),
        accepted(2, ballot(1, 2), without_replica_1(&[])),
    ];
    let (mut recovered, values) = disk(records, 3);
    recovered.meta.renewed = Some(RENEWED);
    let own = PeerSeen {
        incarnation: RENEWED,
        start: 1,
        process: PROCESS,
    };
    recovered.meta.peers.insert(ReplicaId(1), own);
    recovered.unreadable.insert(Slot(3));
    let (mut bench, _) = Bench::started(3, recovered, values);
    assert!(matches!(
        bench.replica.status().admission,
        Admission::Refused { .. }
    ));
    assert_eq!(bench.meta().renewed, Some(RENEWED));
    bench.step(link(2, ProcessNonce(2)));
    bench.hear(2, hello(2, 1, ProcessNonce(2)));
    bench.hear(2, learn(3, vec![changed(added(RENEWED))]));
    let status = bench.replica.status();
    assert_eq!(status.decided_up_to, Slot(3));
    assert!(
        matches!(status.admission, Admission::Pending { .. }),
        "{:?}",
        status.admission
    );
    assert_eq!(bench.meta().renewed, Some(RENEWED));
}

/// The log of a replica that was away may name only members that are gone by now. So it greets whoever is connected, and
/// a member tells it that it was removed. (It used to wait for ever, and could not be added again. Found by seed
/// 3133989530846701668.)
#[test]
fn l10_who_was_away_greets_members_that_it_does_not_know() {
    let (mut bench, _) = Bench::started(3, Recovered::default(), vec![]);
    bench.step(link(4, NEWCOMER));
    let asks = |one: &Envelope| one.to == ReplicaId(4) && matches!(one.message, Message::Hello { .. });
    assert!(bench.wait(200_000).gated.iter().any(asks));
}
