//! The log across leader changes: unreadable slots, gaps, lagging candidates and deposed leaders.

use super::*;
use alloc::collections::BTreeSet;
use synod_proto::session::TransactionFilter;

fn accepts(out: &StepOutput) -> Vec<u64> {
    let slot = |one: &Envelope| match &one.message {
        PeerMessage::Accept { slot, .. } if one.to == ReplicaId(2) => Some(slot.0),
        _ => None,
    };
    out.early.iter().filter_map(slot).collect()
}

/// L3: a slot that the candidate cannot read is not empty. With one readable report it waits; the third
/// replica's report completes a quorum of readable ones, and the highest is proposed.
#[test] // Covers L3.
fn a_candidate_waits_for_a_quorum_of_readable_reports() {
    let recovered = RecoveredState {
        unreadable: BTreeSet::from([Slot(1)]),
        ..RecoveredState::default()
    };
    let mut bench = ReplicaFixture::admitted(3, recovered, vec![]);
    let (own, campaigning) = bench.campaign();
    bench.sync(&campaigning);
    let out = bench.receive(2, promise(own, vec![accepted(1, ballot(1, 2), establish(2))]));
    assert_eq!(out, StepOutput::default(), "neither the lower value nor a no-op");
    let out = bench.receive(3, promise(own, vec![accepted(1, ballot(2, 3), establish(3))]));
    let batch = out.batch.as_ref().expect("a batch");
    assert_eq!(batch.accepted[0], accepted(1, own, establish(3)));
    assert_eq!(
        accepts(&out),
        vec![1, 2],
        "the value, and the leader's own first entry"
    );
}

/// L5: a candidate first catches up to the highest decided prefix among its promises, and proposes nothing
/// below it.
#[test] // Covers L5.
fn candidate_fetches_the_decided_prefix_of_its_promises() {
    let mut bench = ReplicaFixture::fresh(3);
    let (own, campaigning) = bench.campaign();
    bench.sync(&campaigning);
    let out = bench.receive(2, promise_after(2, own, vec![]));
    let catch_up = to(2, PeerMessage::CatchUp { above: Slot::ZERO });
    assert_eq!(out, StepOutput::early(vec![catch_up]));
    let out = bench.receive(2, learn(1, vec![establish(2), value(&Command::Noop)]));
    assert_eq!(bench.replica.status().role, RoleName::Leading);
    assert_eq!(accepts(&out), vec![3]);
}

/// A pre-vote is granted even if the candidate's log is behind (Omni-Paxos, section 3: otherwise there is no
/// leader when only a lagging replica reaches a quorum).
#[test]
fn a_lagging_replica_gets_its_pre_vote() {
    let records = (1..=3).map(|slot| accepted(slot, ballot(1, 2), establish(2)));
    let (recovered, values) = disk(records.collect(), 3);
    let mut bench = ReplicaFixture::admitted(3, recovered, values);
    let response = PeerMessage::PreVoteResponse {
        attempt: 5,
        granted: true,
        round: 1,
        decided_up_to: Slot(3),
    };
    assert_eq!(
        bench.receive(3, PeerMessage::PreVote { attempt: 5 }),
        StepOutput::early(vec![to(3, response)])
    );
}

/// A13: "the leader can propose command 141 before it learns that its proposed command 140 has been chosen"
/// (PMS, 3), but nothing above a gap is applied, so the response for 141 follows that for 140.
#[test] // Covers A13.
fn slot_above_a_gap_is_applied_after_it() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    for number in [1, 2] {
        let decide = bench.own(abort_at(bench.now.wall, number));
        let out = bench.send_request(propose_as(number.into(), &decide));
        bench.sync(&out);
    }
    assert_eq!(bench.receive(2, has_accepted(own, 3)).responses, vec![]);
    assert_eq!(bench.replica.status().decided_up_to, Slot(1));
    let out = bench.receive(2, has_accepted(own, 2));
    assert_eq!(out.responses, [aborted(1), aborted(2)]);
    assert_eq!(bench.replica.status().decided_up_to, Slot(3));
}

/// PMMC, section 2.3: a leader that learns of a higher ballot is preempted and must abandon its own.
#[test]
fn a_nack_deposes_a_leader_and_a_late_accepted_decides_nothing() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    let out = bench.send_request(propose_as(1, &bench.own(abort())));
    bench.sync(&out);
    let resignation = resignation(own, 1, 1);
    let rejection = Rejection::NotLeader { leader: None };
    let expected = StepOutput {
        early: to_both(&resignation),
        responses: vec![rejected(1, rejection)],
        notices: vec![Notice::SteppedDown {
            reason: "another replica has promised a higher ballot",
        }],
        ..StepOutput::default()
    };
    assert_eq!(bench.receive(3, nack(own, ballot(5, 3))), expected);
    assert_eq!(bench.receive(2, has_accepted(own, 2)), StepOutput::default());
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::NotLeading]);
}

/// A9: a leader's timeout is only a proposal in its ballot. If the leader is deposed before it is decided,
/// nothing is aborted and the branch gets `Undecided`. T10: an unconfirmed read is not served either.
#[test] // Covers A9.
fn a_deposed_leaders_timeout_aborts_nothing() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    let cluster_id = bench.own(abort()).cluster_id;
    let branch = branch(1);
    // Provide a second clock, so that the leader has a quorum time.
    bench.receive(2, heartbeat_response(own, 1, bench.now.wall));
    let inquiry = SessionRequest::Inquire {
        branch,
        resource: DATABASE,
        cluster_id,
        deadline: WALL,
    };
    let out = bench.send_request(inquiry);
    assert_eq!(
        (out.responses.len(), out.batch.is_some()),
        (0, true),
        "an abort is proposed"
    );
    bench.send_request(query_outcome(1));
    let out = bench.receive(3, prepare(ballot(9, 3), 1));
    let rejection = Rejection::NotLeader { leader: None };
    let expected = vec![
        rejected(1, rejection),
        inquiry_response(branch, InquiryResult::Undecided),
    ];
    assert_eq!(out.responses, expected);
    assert_eq!(bench.replica.machine().outcomes().count(), 0);
}

/// A16: the election timeout counts from the replica's own start, and after a denied pre-vote from that
/// attempt.
#[test] // Covers A16.
fn election_timeout_counts_from_startup() {
    let mut bench = ReplicaFixture::fresh(3);
    let is_pre_vote = |out: &StepOutput| {
        out.early
            .iter()
            .any(|one| matches!(one.message, PeerMessage::PreVote { .. }))
    };
    assert!(
        !is_pre_vote(&bench.wait(249_000)),
        "the shortest timeout is 250 ms after the start"
    );
    assert!(is_pre_vote(&bench.wait(251_000)), "the longest is 500 ms");
}

/// A2, A3; PMMC, R3: the state depends only on the decided values. A leader that decided them one by one and
/// a replica that learned them together at another time have equal states.
#[test] // Covers A2, A3.
fn the_state_is_a_function_of_the_log() {
    let mut leader = ReplicaFixture::fresh(3);
    let own = leader.serve();
    let out = leader.send_request(propose_as(1, &leader.own(abort())));
    leader.sync(&out);
    leader.receive(2, has_accepted(own, 2));
    let values = [1, 2].map(|slot| leader.replica.decided_value(Slot(slot)).expect("decided").clone());
    let mut follower = ReplicaFixture::fresh(3);
    follower.now.wall = UnixMillis(1);
    follower.receive(2, learn(1, values.into()));
    assert_eq!(follower.replica.machine(), leader.replica.machine());
    assert_eq!(follower.replica.machine().outcomes().count(), 1);
}

/// PMMC, A1: "an acceptor can only adopt strictly increasing ballot numbers". A duplicate gets a response
/// without a write, and a lower ballot is rejected.
#[test]
fn duplicate_prepare_is_idempotent() {
    let mut bench = ReplicaFixture::fresh(3);
    let prepare = |round| prepare(ballot(round, 2), 0);
    assert!(bench.receive(2, prepare(4)).batch.is_some());
    let again = StepOutput::gated(vec![to(2, promise(ballot(4, 2), vec![]))]);
    assert_eq!(bench.receive(2, prepare(4)), again);
    let nack = nack(ballot(3, 2), ballot(4, 2));
    assert_eq!(bench.receive(2, prepare(3)), StepOutput::gated(vec![to(2, nack)]));
}

/// L9: a replica with a full disk rejects requests as read-only and does not campaign.
#[test] // Covers L9.
fn full_disk_makes_a_replica_read_only() {
    let mut bench = ReplicaFixture::fresh(3);
    bench.serve();
    let full = ReplicaInput::WriteFailed {
        text: "no space".into(),
        kind: WriteFailure::Full,
    };
    bench.step(full);
    let text = "no space".to_string();
    let rejected = |request| rejected(request, Rejection::ReadOnly { text: text.clone() });
    assert_eq!(bench.send_request(query_outcome(1)).responses, [rejected(1)]);
    let list = SessionRequest::List {
        request: RequestId(2),
        after: None,
        filter: TransactionFilter::All,
        max_count: 0,
    };
    assert_eq!(
        bench.send_request(list).responses,
        [rejected(2)],
        "a stale list could silently omit transactions"
    );
    let silent: Vec<_> = (0..10).flat_map(|_| bench.wait(600_000).early).collect();
    assert_eq!(silent, vec![], "it does not campaign");
    assert_eq!(entry::decode(&entry::noop()), Ok(None));
}
