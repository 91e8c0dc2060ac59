//! L6, L10: membership changes, including readmission of a replica whose data directory was rejected or lost.

use super::*;
use alloc::collections::BTreeSet;
use synod_proto::command::MembershipChange;
use synod_proto::session::MemberAction;
use synod_snapshots::{assert_snapshot, transcript};

/// Incarnation of replica 3 after its rejection. `NEWCOMER` is its process.
const RENEWED: Incarnation = Incarnation([0x33; 16]);
const NEWCOMER: ProcessNonce = ProcessNonce(33);

fn readmit(replica: u8, incarnation: Incarnation) -> Bytes {
    changed(MembershipChange {
        replica: ReplicaId(replica),
        incarnation: Some(incarnation),
        voters: [1, 2, 3].map(ReplicaId).into(),
        learners: [].into(),
        addresses: [].into(),
    })
}

fn changed(change: MembershipChange) -> Bytes {
    value(&Command::ChangeMembers(change, AuditInfo::new("ada", "why")))
}

/// Returns an entry that makes replicas 2 and 3 the only voters.
pub(super) fn without_replica_1(learners: &[u8]) -> Bytes {
    changed(MembershipChange {
        replica: ReplicaId(1),
        incarnation: None,
        voters: [2, 3].map(ReplicaId).into(),
        learners: learners.iter().copied().map(ReplicaId).collect(),
        addresses: [].into(),
    })
}

fn hello_renewed(claim: AdmissionClaim, start: u64) -> PeerMessage {
    PeerMessage::Hello {
        incarnation: RENEWED,
        claim,
        cluster_identity: cluster_identity(),
        start,
        process: NEWCOMER,
        accepted_up_to: Slot::ZERO,
    }
}

/// Returns a serving replica 1, with replica 3 rejected and awaiting readmission.
fn with_applicant() -> (ReplicaFixture, Ballot) {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    bench.step(connect(3, NEWCOMER));
    bench.receive(3, hello_renewed(AdmissionClaim::Rejected, 1));
    heartbeat_round(&mut bench, own, &[2], 0);
    (bench, own)
}

fn request_readmission(bench: &mut ReplicaFixture, replica: u8) -> StepOutput {
    change(bench, MemberAction::Readmit, replica)
}

fn change(bench: &mut ReplicaFixture, action: MemberAction, replica: u8) -> StepOutput {
    bench.send_request(operator_command(
        1,
        OperatorAction::ChangeMember(action, ReplicaId(replica)),
    ))
}

fn rejection(out: &StepOutput) -> String {
    invalid_in(&out.responses)
}

/// The other replicas decide the entry, nothing is proposed above it until it is applied, and the command is
/// idempotent.
#[test] // Covers L6.
fn a_readmission_is_a_barrier_that_the_others_decide() {
    let (mut bench, own) = with_applicant();
    let requested = request_readmission(&mut bench, 3);
    let slot = Slot(2);
    let is_proposed =
        |one: &Envelope| matches!(&one.message, PeerMessage::Accept { slot: two, .. } if *two == slot);
    assert_eq!(requested.early.iter().filter(|one| is_proposed(one)).count(), 2);
    let held = bench.send_request(SessionRequest::Attach {
        request: RequestId(2),
        cluster_id: None,
        instance: None,
        resources: vec![DATABASE.into()],
        for_recovery: false,
    });
    assert!(held.early.is_empty(), "nothing is proposed above it: {held:?}");
    bench.sync(&requested);
    bench.receive(3, PeerMessage::Accepted { ballot: own, slot });
    assert_eq!(
        bench.replica.status().decided_up_to,
        Slot(1),
        "its own vote does not count"
    );
    let decided = bench.receive(2, PeerMessage::Accepted { ballot: own, slot });
    assert_eq!(decided.responses, [members_changed(2)]);
    assert!(!decided.early.is_empty(), "queued commands follow");
    assert_eq!(
        request_readmission(&mut bench, 3).responses,
        [members_changed(2)],
        "a retry gets the same response"
    );
}

#[test]
fn a_readmission_that_would_change_nothing_is_rejected() {
    let transcript = transcript!();
    let (mut bench, _) = with_applicant();
    transcript.add("a follower", rejection(&request_readmission(&mut bench, 2)));
    transcript.add("the leader", rejection(&request_readmission(&mut bench, 1)));
    transcript.add("a stranger", rejection(&request_readmission(&mut bench, 9)));
    bench.step(disconnect(3, NEWCOMER));
    transcript.add(
        "a disconnected replica",
        rejection(&request_readmission(&mut bench, 3)),
    );
}

/// Lets replica 2 accept the leader's proposal, and returns the addresses that the log then records.
fn decide_addresses(
    bench: &mut ReplicaFixture,
    ballot: Ballot,
    proposed: &StepOutput,
) -> Vec<Option<String>> {
    bench.sync(proposed);
    let slot = bench.replica.status().decided_up_to.next();
    let decided = bench.receive(2, PeerMessage::Accepted { ballot, slot });
    assert_eq!(decided.responses, [members_changed(slot.0)]);
    bench.replica.member_addresses().into_values().collect()
}

/// Connects a process that applies for admission as this replica.
fn apply_from(bench: &mut ReplicaFixture, replica: u8, address: &str) {
    bench.step(ReplicaInput::PeerConnected {
        peer: ReplicaId(replica),
        process: NEWCOMER,
        version: ProtocolVersion::NEWEST,
        address: address.into(),
    });
    bench.receive(replica, hello_renewed(AdmissionClaim::Rejected, 1));
}

#[test] // Covers L6.
fn change_records_the_configured_addresses_and_that_of_the_admitted_replica() {
    let some = |address: &str| Some(String::from(address));
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    heartbeat_round(&mut bench, own, &[2, 3], 0);
    bench.replica.config.addresses = [(ReplicaId(1), "a:1".into()), (ReplicaId(2), "b:1".into())].into();
    assert_eq!(
        Vec::from_iter(bench.replica.member_addresses().into_values()),
        [None, None, None]
    );

    apply_from(&mut bench, 4, "d:1");
    let added = change(&mut bench, MemberAction::Add, 4);
    assert_eq!(
        decide_addresses(&mut bench, own, &added),
        [some("a:1"), some("b:1"), None, some("d:1")]
    );

    // Replica 2 has moved, replica 1 is no longer configured, and another process claims to be replica 4.
    bench.replica.config.addresses = [(ReplicaId(2), "moved:1".into())].into();
    apply_from(&mut bench, 4, "impostor:1");
    let removed = change(&mut bench, MemberAction::Remove, 3);
    assert_eq!(
        decide_addresses(&mut bench, own, &removed),
        [some("a:1"), some("moved:1"), some("d:1")]
    );
}

/// A20: the peer chooses the address, and no replica could decode an entry with this one.
#[test] // Covers A20.
fn oversized_address_is_not_recorded() {
    let (mut bench, own) = with_applicant();
    apply_from(&mut bench, 3, &"x".repeat(70_000));
    let readmitted = request_readmission(&mut bench, 3);
    assert_eq!(decide_addresses(&mut bench, own, &readmitted), [None, None, None]);
}

/// Returns a replica 1 that knows replica 3's old data directory and has learned of its readmission on a new
/// one.
fn after_readmission() -> ReplicaFixture {
    let mut bench = ReplicaFixture::fresh(3);
    bench.receive(3, hello(3, 7, ProcessNonce(3)));
    bench.receive(2, learn(1, vec![readmit(3, RENEWED)]));
    bench
}

/// Returns the claims in the `Hello` messages that the replica sends.
fn claims(out: &StepOutput) -> Vec<AdmissionClaim> {
    let claims = out.gated.iter().filter_map(|one| match one.message {
        PeerMessage::Hello { claim, .. } => Some(claim),
        _ => None,
    });
    claims.collect()
}

fn members_changed(slot: u64) -> OutgoingResponse {
    let request = RequestId(1);
    sent(SessionResponse::MembersChanged { request, slot })
}

fn handshake_result(out: &StepOutput) -> HandshakeResult {
    match out.gated.first().map(|one| &one.message) {
        Some(PeerMessage::HelloResponse {
            result: handshake_result,
            ..
        }) => handshake_result.clone(),
        other => panic!("expected a handshake response, got {other:?}"),
    }
}

/// The log overrides what a peer knew: the old data directory is rejected, and its votes no longer count.
#[test] // Covers L10.
fn log_overrides_known_peer_identity() {
    let mut bench = after_readmission();
    assert_eq!(bench.receive(3, prepare(ballot(5, 3), 1)), StepOutput::default());
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::UnknownProcess]);
    // The new data directory continues the old one's start counter, so that they never share a ballot (L1).
    for (start, expected) in [
        (1, HandshakeResult::StartCounterBehind(7)),
        (8, HandshakeResult::Consistent),
    ] {
        let out = bench.receive(3, hello_renewed(AdmissionClaim::Admitted(Slot(1)), start));
        assert_eq!(handshake_result(&out), expected);
    }
    let out = bench.receive(3, hello(3, 9, ProcessNonce(3)));
    assert!(
        matches!(handshake_result(&out), HandshakeResult::Contradiction(_)),
        "{out:?}"
    );
}

/// A peer that has not applied the admission yet catches up before it checks the new data directory.
#[test] // Covers L10.
fn lagging_peer_catches_up_before_the_handshake() {
    let mut bench = ReplicaFixture::fresh(3);
    let out = bench.receive(3, hello_renewed(AdmissionClaim::Admitted(Slot(1)), 1));
    assert_eq!(out.gated, vec![]);
    assert_eq!(out.early.len(), 1, "it requests the missing slots");
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::NotApplied]);
}

/// A rejected replica takes an incarnation that has never voted. It participates once it has applied the slot
/// that admits this incarnation and a quorum of others confirms it, and it adopts their promises.
#[test] // Covers L10.
fn a_readmitted_replica_counts_from_its_slot_on() {
    let (mut bench, _) = ReplicaFixture::started(3, RecoveredState::default(), vec![]);
    bench.respond_to_hello(2, HandshakeResult::Contradiction("wiped".into()));
    let renewed = bench.meta().renewed.expect("a new incarnation");
    let confirmation = |promised| PeerMessage::HelloResponse {
        incarnation: renewed,
        start: 1,
        process: PROCESS,
        result: HandshakeResult::Consistent,
        ballot: Ballot::ZERO,
        slot: Slot::ZERO,
        promised,
    };
    assert!(bench.replica.status().is_applicant && renewed != INCARNATION);
    bench.receive(2, confirmation(Ballot::ZERO));
    assert!(
        matches!(bench.replica.status().admission, AdmissionState::Rejected { .. }),
        "no peer can admit it"
    );

    let out = bench.receive(2, learn(1, vec![readmit(1, renewed)]));
    assert_eq!(claims(&out), [AdmissionClaim::Admitted(Slot(1)); 2]);
    bench.receive(2, confirmation(ballot(6, 2)));
    assert_ne!(
        bench.replica.status().admission,
        AdmissionState::Admitted,
        "one other replica is not a quorum"
    );
    let admitted = bench.receive(3, confirmation(ballot(4, 2)));
    assert_eq!(admitted.notices, vec![Notice::Admitted]);
    assert_eq!(bench.meta().promised, ballot(6, 2));

    // The next process on the data directory has the same incarnation and is admitted normally.
    let recovered = disk_with(bench.meta());
    let records = vec![accepted(1, Ballot::DECIDED, readmit(1, renewed))];
    let (mut bench, _) = ReplicaFixture::started(3, recovered, records);
    let admitted = bench.respond_to_hello(2, HandshakeResult::Consistent);
    assert_eq!(admitted.notices, [Notice::Admitted]);
}

/// A process keeps its start counter and nonce when it takes a new incarnation. No response to the previous
/// one applies to the new one, before or after peers confirm it. (Regression: a late contradiction rejected
/// the readmitted data directory, which left a cluster of two voters without a quorum.)
#[test] // Covers L10.
fn response_to_a_previous_incarnation_is_ignored() {
    let (mut bench, _) = ReplicaFixture::started(3, RecoveredState::default(), vec![]);
    bench.respond_to_hello(2, HandshakeResult::Contradiction("wiped".into()));
    let renewed = bench.meta().renewed.expect("a new incarnation");
    bench.receive(2, learn(1, vec![readmit(1, renewed)]));
    let assert_ignored = |bench: &mut ReplicaFixture| {
        let before = (bench.replica.status().admission, bench.meta());
        for result in [
            HandshakeResult::Contradiction("the log admitted another data directory".into()),
            HandshakeResult::NotAMember("removed".into()),
            HandshakeResult::Consistent,
            HandshakeResult::DuplicateProcess,
            HandshakeResult::StartCounterBehind(7),
            HandshakeResult::AwaitsReadmission,
            HandshakeResult::AwaitsAdmission,
        ] {
            let late = hello_response(1, result.clone());
            assert_eq!(bench.receive(3, late), StepOutput::default(), "{result:?}");
            assert_eq!(bench.replica.ignored(), &[IgnoreReason::StaleResponse]);
            assert_eq!((bench.replica.status().admission, bench.meta()), before);
        }
    };
    bench.respond_to_hello(2, HandshakeResult::Consistent);
    assert_ignored(&mut bench);
    let admitted = bench.respond_to_hello(3, HandshakeResult::Consistent);
    assert_eq!(admitted.notices, [Notice::Admitted]);
    assert_ignored(&mut bench);
}

/// No late response stops a rejected replica from reapplying: neither one to an older `Hello`, nor one that
/// reports an earlier process. (Both found by the simulator: the leader missed the application.)
#[test] // Covers L10.
fn a_rejected_replica_applies_until_the_log_admits_it() {
    let (mut bench, _) = ReplicaFixture::started(3, RecoveredState::default(), vec![]);
    let response = |handshake_result| hello_response(1, handshake_result);
    bench.step(connect(3, NEWCOMER));
    bench.receive(2, response(HandshakeResult::Contradiction("wiped".into())));
    bench.receive(3, response(HandshakeResult::Contradiction("wiped".into())));
    assert_eq!(claims(&bench.wait(200_000)), [AdmissionClaim::Rejected]);
    bench.respond_to_hello(3, HandshakeResult::AwaitsReadmission);
    assert_eq!(claims(&bench.wait(200_000)), [AdmissionClaim::Rejected]);
}

/// A candidate that finds a readmission in phase 1 completes it and repeats phase 1 above it, since its
/// promises came from the previous members.
#[test] // Covers L6.
fn phase_one_restarts_above_a_membership_change() {
    let mut bench = ReplicaFixture::fresh(3);
    let (own, campaigning) = bench.campaign();
    bench.sync(&campaigning);
    let reported = vec![
        accepted(1, ballot(1, 2), readmit(3, RENEWED)),
        accepted(2, ballot(1, 2), value(&Command::Noop)),
    ];
    let out = bench.receive(2, promise(own, reported));
    let accepts = out.early.iter().filter_map(|one| match &one.message {
        PeerMessage::Accept { slot, .. } => Some(*slot),
        _ => None,
    });
    assert!(accepts.eq([Slot(1); 2]), "nothing is proposed above it");
    bench.sync(&out);
    let again = bench.receive(2, has_accepted(own, 1));
    assert_eq!(bench.replica.status().role, RoleName::Candidate);
    let prepares = again.gated.iter().filter(
        |one| matches!(one.message, PeerMessage::Prepare { ballot, above } if ballot > own && above == Slot(1)),
    );
    assert_eq!(prepares.count(), 2);
}

/// Returns a replica 1 that leads two responsive followers, with a new replica 4 awaiting admission.
fn with_newcomer() -> (ReplicaFixture, Ballot) {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    bench.step(connect(4, NEWCOMER));
    bench.receive(4, hello_renewed(AdmissionClaim::Rejected, 1));
    heartbeat_round(&mut bench, own, &[2, 3], 1);
    (bench, own)
}

/// Has these replicas respond to the next heartbeat round with this decided prefix.
fn heartbeat_round(bench: &mut ReplicaFixture, ballot: Ballot, replicas: &[u8], decided_up_to: u64) {
    let out = bench.wait(50_000);
    let response = PeerMessage::HeartbeatResponse {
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
        bench.step(message_from(replica, process, response.clone()));
    }
}

/// Has the leader and these replicas accept the change in flight in this slot.
fn decide(
    bench: &mut ReplicaFixture,
    requested: &StepOutput,
    ballot: Ballot,
    slot: u64,
    replicas: &[u8],
) -> StepOutput {
    let mut out = bench.sync(requested);
    for replica in replicas {
        out = bench.receive(*replica, has_accepted(ballot, slot));
    }
    out
}

fn members(bench: &ReplicaFixture) -> (Vec<u8>, Vec<u8>) {
    let numbers = |set: &BTreeSet<ReplicaId>| set.iter().map(|one| one.0).collect();
    let members = &bench.replica.members;
    (numbers(members.voters()), numbers(members.learners()))
}

/// A14: a new replica starts as a learner. It is promoted once it has caught up, and a majority of four is
/// then three.
#[test] // Covers A14, L6.
fn a_new_replica_learns_before_it_counts() {
    let (mut bench, own) = with_newcomer();
    let requested = change(&mut bench, MemberAction::Add, 4);
    let added = decide(&mut bench, &requested, own, 2, &[2]);
    assert_eq!(members(&bench), (vec![1, 2, 3], vec![4]));
    assert_eq!(added.responses, [members_changed(2)]);
    assert_snapshot!(rejection(&change(&mut bench, MemberAction::Promote, 4)));
    bench.receive(4, hello_renewed(AdmissionClaim::Admitted(Slot(2)), 1));
    heartbeat_round(&mut bench, own, &[2, 3, 4], 2);
    let requested = change(&mut bench, MemberAction::Promote, 4);
    let learner = has_accepted(own, 3);
    bench.sync(&requested);
    bench.step(message_from(4, NEWCOMER, learner.clone()));
    assert_eq!(
        bench.replica.status().decided_up_to,
        Slot(2),
        "its own vote does not make it a voter"
    );
    bench.receive(2, learner);
    assert_eq!(members(&bench), (vec![1, 2, 3, 4], vec![]));
    let noop = change(&mut bench, MemberAction::Remove, 3);
    let short = decide(&mut bench, &noop, own, 4, &[2]);
    assert_eq!(short.responses, vec![], "two of four are not a majority");
}

/// A removed replica gives up its incarnation and must present a new one first. (Regression: an earlier
/// command was reported as done, and the replica stayed out.)
#[test]
fn removed_replica_can_be_added_once_it_reapplies() {
    let (mut bench, own) = with_newcomer();
    let requested = change(&mut bench, MemberAction::Add, 4);
    decide(&mut bench, &requested, own, 2, &[2]);
    let requested = change(&mut bench, MemberAction::Remove, 4);
    decide(&mut bench, &requested, own, 3, &[2]);
    assert_snapshot!(rejection(&change(&mut bench, MemberAction::Add, 4)));
    bench.receive(4, hello_renewed(AdmissionClaim::Rejected, 2));
    let requested = change(&mut bench, MemberAction::Add, 4);
    decide(&mut bench, &requested, own, 4, &[2]);
    assert_eq!(members(&bench), (vec![1, 2, 3], vec![4]));
}

/// A learner does not campaign, so no pre-vote response gives it the decided prefix. (Regression: one that
/// missed its own removal never learned of it and never reapplied.)
#[test]
fn learner_without_a_leader_polls_for_decided_slots() {
    let mut learner = ReplicaFixture::fresh(3);
    learner.receive(2, learn(1, vec![without_replica_1(&[1])]));
    let requested = learner.wait(600_000).early;
    let catch_up = PeerMessage::CatchUp { above: Slot(1) };
    assert_eq!(requested, [2, 3].map(|peer| to(peer, catch_up.clone())));
}

/// A change that would leave no majority is rejected. A completed change gets the same response again.
#[test] // Covers L6.
fn a_change_that_would_cost_the_majority_is_rejected() {
    let transcript = transcript!();
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    heartbeat_round(&mut bench, own, &[2], 1);
    bench.wait(450_000);
    heartbeat_round(&mut bench, own, &[2], 1);
    for (case, action, replica) in [
        ("remove the only reachable follower", MemberAction::Remove, 2),
        ("add an absent replica", MemberAction::Add, 4),
        ("add a voter that is down", MemberAction::Add, 3),
        ("promote a stranger", MemberAction::Promote, 4),
        ("remove a stranger", MemberAction::Remove, 9),
    ] {
        transcript.add(case, rejection(&change(&mut bench, action, replica)));
    }
    let requested = change(&mut bench, MemberAction::Remove, 3);
    decide(&mut bench, &requested, own, 2, &[2]);
    assert_eq!(members(&bench), (vec![1, 2], vec![]));
    let again = change(&mut bench, MemberAction::Remove, 3);
    assert_eq!(again.responses, [members_changed(2)]);
}

/// The leader steps down and the next one removes it, so the removal is reported by a remaining member.
#[test]
fn leader_steps_down_before_its_removal() {
    let (mut bench, own) = with_newcomer();
    let out = change(&mut bench, MemberAction::Remove, 1);
    let rejection = Rejection::NotLeader { leader: None };
    assert_eq!(out.responses[0], rejected(1, rejection));
    assert_eq!(bench.replica.status().role, RoleName::Follower);
    let is_resignation = |one: &Envelope| matches!(one.message, PeerMessage::Heartbeat { ballot, has_quorum: false, .. } if ballot == own);
    assert_eq!(out.early.iter().filter(|one| is_resignation(one)).count(), 2);
}

/// Returns a replica 1 that follows replica 2 and is connected to both peers.
fn following() -> (ReplicaFixture, PeerMessage) {
    let mut bench = ReplicaFixture::fresh(3);
    let heartbeat = PeerMessage::Heartbeat {
        ballot: ballot(5, 2),
        decided_up_to: Slot::ZERO,
        sequence: 1,
        has_quorum: true,
    };
    for peer in [2, 3] {
        bench.step(connect(peer, ProcessNonce(peer.into())));
    }
    bench.receive(2, heartbeat.clone());
    assert_eq!(bench.replica.leader(), Some(ReplicaId(2)));
    (bench, heartbeat)
}

/// The replica campaigns without a pre-vote, which the others would deny, and responds once it serves.
#[test]
fn transfer_target_campaigns_immediately() {
    let (mut bench, heartbeat) = following();
    let requested = change(&mut bench, MemberAction::Lead, 1);
    let own = ballot(6, 1);
    let prepare = PeerMessage::Prepare {
        ballot: own,
        above: Slot::ZERO,
    };
    assert_eq!(requested.gated[..2], super::to_both(&prepare));
    assert_eq!(requested.responses, vec![]);
    let notice = Notice::Intervention {
        slot: Slot::ZERO,
        text: "ada requested a leader transfer to replica 1: why".to_string(),
    };
    assert_eq!(requested.notices, vec![notice]);
    // The previous leader has not seen the new ballot yet.
    bench.receive(2, heartbeat);
    bench.sync(&requested);
    let leads = bench.receive(2, promise(own, vec![]));
    assert_eq!(leads.responses, vec![]);
    bench.sync(&leads);
    // These entries establish the new cluster and its protocol version.
    for slot in [1, 2].map(Slot) {
        let serves = bench.receive(2, PeerMessage::Accepted { ballot: own, slot });
        assert_eq!(serves.responses, vec![], "the audit record is not decided yet");
        bench.sync(&serves);
    }
    let slot = Slot(3);
    let recorded = bench.receive(2, PeerMessage::Accepted { ballot: own, slot });
    let done = SessionResponse::MembersChanged {
        request: RequestId(1),
        slot: 3,
    };
    assert_eq!(recorded.responses.first().map(|one| &one.response), Some(&done));
}

#[test]
fn failed_leader_transfer_is_reported() {
    let (mut bench, _) = following();
    change(&mut bench, MemberAction::Lead, 1);
    let out = bench.wait(500_000);
    assert_snapshot!(rejection(&out));
}

/// The cluster would have no leader during the attempt.
#[test]
fn transfer_target_that_cannot_win_does_not_campaign() {
    let transcript = transcript!();
    let check = |case: &str, prepare: &dyn Fn(&mut ReplicaFixture)| {
        let (mut bench, _) = following();
        prepare(&mut bench);
        let out = change(&mut bench, MemberAction::Lead, 1);
        assert_eq!((&out.early, &out.gated), (&vec![], &vec![]));
        assert_eq!(bench.replica.leader(), Some(ReplicaId(2)));
        transcript.add(case, rejection(&out));
    };
    check("it lags", &|bench| {
        let ahead = PeerMessage::Heartbeat {
            ballot: ballot(5, 2),
            decided_up_to: Slot(9),
            sequence: 2,
            has_quorum: true,
        };
        bench.receive(2, ahead);
    });
    check("it is disconnected", &|bench| {
        for peer in [2, 3].map(ReplicaId) {
            let process = ProcessNonce(peer.0.into());
            bench.step(ReplicaInput::PeerDisconnected { peer, process });
        }
    });
    check("it is a learner", &|bench| {
        let message = PeerMessage::Decided {
            first: Slot(1),
            values: vec![without_replica_1(&[1])],
            decided_up_to: Slot(1),
        };
        bench.receive(2, message);
    });
}

/// The leader redirects the client to the transfer target and then follows it.
#[test]
fn leader_redirects_a_transfer_request_to_its_target() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    heartbeat_round(&mut bench, own, &[2], 1);
    let to_lead = |bench: &mut ReplicaFixture, replica| change(bench, MemberAction::Lead, replica);
    let response = |out: &StepOutput| out.responses[0].response.clone();
    let request = RequestId(1);
    let proposed = to_lead(&mut bench, 1);
    assert_eq!(
        bench.sync_all(proposed),
        vec![],
        "the audit record is not decided yet"
    );
    let slot = Slot(2);
    assert_eq!(
        response(&bench.receive(2, PeerMessage::Accepted { ballot: own, slot })),
        SessionResponse::MembersChanged { request, slot: 2 }
    );
    assert_snapshot!(rejection(&to_lead(&mut bench, 3)));
    let leader = Some(ReplicaId(2));
    let rejection = Rejection::NotLeader { leader };
    assert_eq!(
        response(&to_lead(&mut bench, 2)),
        SessionResponse::Rejected { request, rejection }
    );
    let next = ballot(own.round + 1, 2);
    let above = slot;
    let out = bench.receive(2, PeerMessage::Prepare { ballot: next, above });
    assert!(matches!(out.gated[0].message, PeerMessage::Promise { ballot, .. } if ballot == next));
    assert_eq!(bench.replica.status().role, RoleName::Follower);
}

/// L10: a replica that was removed while it was down is notified, does not participate, and does not
/// campaign.
#[test]
fn removed_replica_does_not_disrupt_the_cluster() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    heartbeat_round(&mut bench, own, &[2, 3], 1);
    let requested = change(&mut bench, MemberAction::Remove, 3);
    decide(&mut bench, &requested, own, 2, &[2]);
    assert_eq!(bench.receive(3, prepare(ballot(9, 3), 1)), StepOutput::default());
    let denied = PeerMessage::PreVoteResponse {
        attempt: 1,
        granted: false,
        round: own.round,
        decided_up_to: Slot(2),
    };
    let requested = bench.receive(3, PeerMessage::PreVote { attempt: 1 });
    assert_eq!(
        requested.early,
        vec![to(3, denied)],
        "the response lets it catch up"
    );
    bench.step(connect(3, ProcessNonce(3)));
    match handshake_result(&bench.receive(3, hello(3, 2, ProcessNonce(3)))) {
        HandshakeResult::NotAMember(text) => assert_snapshot!(text),
        other => panic!("{other:?}"),
    }

    // The removed replica's side.
    let mut removed = ReplicaFixture::fresh(3);
    removed.receive(2, learn(1, vec![without_replica_1(&[])]));
    let status = removed.replica.status();
    assert!(status.is_applicant && status.is_newcomer, "{status:?}");
    for _ in 0..10 {
        let out = removed.wait(600_000);
        let campaigns = |one: &Envelope| {
            matches!(
                one.message,
                PeerMessage::PreVote { .. } | PeerMessage::Prepare { .. }
            )
        };
        assert!(!out.early.iter().any(campaigns), "{out:?}");
    }
    // A removed replica that is unaware of its removal learns the decided prefix.
    let requested = removed.receive(3, PeerMessage::PreVote { attempt: 1 });
    assert!(matches!(
        requested.early[0].message,
        PeerMessage::PreVoteResponse {
            granted: false,
            decided_up_to: Slot(1),
            ..
        }
    ));
}

/// Replicas with different initial members do not admit each other, and both can continue once their
/// configuration is fixed.
#[test] // Covers L6.
fn replicas_with_different_initial_members_do_not_admit_each_other() {
    let (mut bench, _) = ReplicaFixture::started(3, RecoveredState::default(), vec![]);
    let mut other = hello_renewed(AdmissionClaim::First, 1);
    if let PeerMessage::Hello {
        cluster_identity: cluster,
        ..
    } = &mut other
    {
        cluster.initial_members = [1, 2].map(ReplicaId).into();
    }
    let out = bench.receive(2, other);
    assert_eq!(out.gated, vec![]);
    match &out.notices[..] {
        [Notice::PeerContradicted { contradiction }] => assert_snapshot!(contradiction),
        other => panic!("{other:?}"),
    }
}

/// A member that was down during membership changes catches up from unknown replicas, provided that they
/// present the cluster id.
#[test] // Covers L6.
fn lagging_replica_learns_from_unknown_members() {
    let mut bench = ReplicaFixture::fresh(3);
    bench.serve();
    bench.step(ReplicaInput::Drain);
    let cluster_id = bench.replica.machine().cluster_id();
    for (presented_id, is_taken) in [(None, false), (cluster_id, true)] {
        bench.step(connect(4, NEWCOMER));
        let mut message = hello_renewed(AdmissionClaim::Admitted(Slot(2)), 1);
        if let PeerMessage::Hello {
            cluster_identity: cluster,
            ..
        } = &mut message
        {
            cluster.cluster_id = presented_id;
        }
        bench.receive(4, message);
        bench.step(message_from(4, NEWCOMER, learn(2, vec![readmit(3, RENEWED)])));
        assert_eq!(bench.replica.status().decided_up_to == Slot(2), is_taken);
    }
}

/// An apparent non-member may have been added since and be connected to the original of this copy. Its
/// response therefore counts, and the handshake is retried until it changes.
#[test] // Covers L10.
fn handshake_is_retried_with_a_blocking_non_member() {
    let mut bench = ReplicaFixture::fresh(3);
    bench.serve();
    bench.step(connect(4, NEWCOMER));
    let mut message = hello_renewed(AdmissionClaim::Rejected, 1);
    if let PeerMessage::Hello {
        cluster_identity: cluster,
        ..
    } = &mut message
    {
        cluster.cluster_id = bench.replica.machine().cluster_id();
    }
    bench.receive(4, message);
    bench.step(message_from(
        4,
        NEWCOMER,
        hello_response(1, HandshakeResult::DuplicateProcess),
    ));
    assert!(matches!(
        bench.replica.status().admission,
        AdmissionState::Pending { .. }
    ));
    let is_hello =
        |one: &Envelope| one.to == ReplicaId(4) && matches!(one.message, PeerMessage::Hello { .. });
    assert!(bench.wait(200_000).gated.iter().any(is_hello));
}

/// The metadata that a replica persists to apply for readmission needs no space in the log.
#[test] // Covers L10.
fn replica_rejected_with_a_full_disk_applies_once_space_is_free() {
    let (mut bench, _) = ReplicaFixture::started(3, RecoveredState::default(), vec![]);
    let (text, kind) = ("no space".to_string(), WriteFailure::Full);
    bench.step(ReplicaInput::WriteFailed { text, kind });
    bench.step(connect(2, ProcessNonce(2)));
    bench.receive(
        2,
        hello_response(1, HandshakeResult::Contradiction("wiped".into())),
    );
    bench.step(ReplicaInput::WritesResumed);
    assert!(bench.replica.status().is_applicant);
    let applies = |one: &Envelope| {
        let claims_rejected = matches!(
            &one.message,
            PeerMessage::Hello {
                claim: AdmissionClaim::Rejected,
                ..
            }
        );
        claims_rejected && one.to == ReplicaId(2)
    };
    assert!(bench.wait(200_000).gated.iter().any(applies));
}

/// An empty data directory replays a time when this replica was the only member. No confirmation was needed
/// then, but the directory has lost its votes and must not be admitted. (Found by seed 50183.)
#[test] // Covers L10.
fn wiped_replica_is_not_admitted_by_an_old_single_member_configuration() {
    let (mut bench, _) = ReplicaFixture::started(3, RecoveredState::default(), vec![]);
    let alone = changed(MembershipChange {
        replica: ReplicaId(3),
        incarnation: None,
        voters: [1].map(ReplicaId).into(),
        learners: BTreeSet::new(),
        addresses: [].into(),
    });
    bench.step(connect(2, ProcessNonce(2)));
    bench.receive(2, hello(2, 1, ProcessNonce(2)));
    bench.receive(2, learn(1, vec![establish(1), alone]));
    let status = bench.replica.status();
    assert_eq!(status.decided_up_to, Slot(2));
    assert_ne!(status.admission, AdmissionState::Admitted);
}

/// A replica was removed and added again. The record of its addition is then corrupted, so after a restart
/// its log ends while it was not a member. It keeps its incarnation and participates again once it has
/// relearned the record. (Regression, found by seed 60504: it took a new incarnation and needed readmission.)
#[test] // Covers L10.
fn replica_that_cannot_read_its_admission_keeps_its_incarnation() {
    let added = |incarnation| MembershipChange {
        replica: ReplicaId(1),
        incarnation: Some(incarnation),
        voters: [1, 2, 3].map(ReplicaId).into(),
        learners: BTreeSet::new(),
        addresses: [].into(),
    };
    let records = vec![
        accepted(1, ballot(1, 2), establish(1)),
        accepted(2, ballot(1, 2), without_replica_1(&[])),
    ];
    let (mut recovered, values) = disk(records, 3);
    recovered.meta.renewed = Some(RENEWED);
    let own = PeerIdentity {
        incarnation: RENEWED,
        start: 1,
        process: PROCESS,
    };
    recovered.meta.peers.insert(ReplicaId(1), own);
    recovered.unreadable.insert(Slot(3));
    let (mut bench, _) = ReplicaFixture::started(3, recovered, values);
    assert!(matches!(
        bench.replica.status().admission,
        AdmissionState::Rejected { .. }
    ));
    assert_eq!(bench.meta().renewed, Some(RENEWED));
    bench.step(connect(2, ProcessNonce(2)));
    bench.receive(2, hello(2, 1, ProcessNonce(2)));
    bench.receive(2, learn(3, vec![changed(added(RENEWED))]));
    let status = bench.replica.status();
    assert_eq!(status.decided_up_to, Slot(3));
    assert!(
        matches!(status.admission, AdmissionState::Pending { .. }),
        "{:?}",
        status.admission
    );
    assert_eq!(bench.meta().renewed, Some(RENEWED));
}

/// The log of a replica that was down may name only members that have since left. It therefore sends `Hello`
/// to every connected replica, and a member reports its removal. (Regression, found by seed
/// 3133989530846701668: it waited forever and could not be added again.)
#[test] // Covers L10.
fn returning_replica_sends_hello_to_unknown_members() {
    let (mut bench, _) = ReplicaFixture::started(3, RecoveredState::default(), vec![]);
    bench.step(connect(4, NEWCOMER));
    let is_hello =
        |one: &Envelope| one.to == ReplicaId(4) && matches!(one.message, PeerMessage::Hello { .. });
    assert!(bench.wait(200_000).gated.iter().any(is_hello));
}
