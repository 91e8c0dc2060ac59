//! Vote collection (T3): which instances the leader asks to prepare, how it uses their votes, and that only
//! the log decides.

use super::*;
use synod_proto::ids::{InstanceId, SharedBranchToken};
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::session::{BranchVote, SharedBranch, Vote};
use synod_snapshots::{assert_snapshot, transcript};

pub(super) const INSTANCE: InstanceId = InstanceId([4; 16]);
const HOST: SessionId = SessionId(8);

fn shared_branch(call: u64) -> SharedBranch {
    SharedBranch {
        call: CallId(call),
        execution: ExecutionId(call + 100),
        resource: DATABASE,
        instance: INSTANCE,
        token: SharedBranchToken(call + 1000),
        call_count: 2,
    }
}

pub(super) fn request(number: u64, voted: &[u64], calls: &[u64]) -> SessionRequest {
    SessionRequest::PrepareAndDecide {
        request: RequestId(number),
        command: commit(voted).encode(),
        shared: calls.iter().map(|call| shared_branch(*call)).collect(),
        hints: RoutingHints::NONE,
        report: EncodedReport::NONE,
    }
}

pub(super) fn prepare_sent(call: u64) -> OutgoingResponse {
    let response = SessionResponse::Prepare {
        branch: branch(call),
        resource: DATABASE,
        token: SharedBranchToken(call + 1000),
        call_count: 2,
    };
    sent_to(HOST, response)
}

fn deliver_to_host(call: u64) -> OutgoingResponse {
    sent_to(HOST, deliver(call).response)
}

pub(super) fn voting(call: u64, vote: Vote) -> SessionRequest {
    SessionRequest::Voted(BranchVote {
        branch: branch(call),
        resource: DATABASE,
        vote,
    })
}

pub(super) fn to_commit(call: u64) -> SessionRequest {
    voting(call, Vote::Commit)
}

fn abort_vote(text: &str) -> Vote {
    Vote::Abort {
        cause: text.to_string(),
    }
}

fn voted_abort(call: u64, text: &str) -> Decision {
    let cause =
        AbortCause::new(AbortKind::VotedAbort, text).with_branch(CallId(call), ExecutionId(call + 100));
    Decision::Aborted(cause)
}

impl ReplicaFixture {
    pub(super) fn host(&mut self, request: SessionRequest) -> Vec<OutgoingResponse> {
        self.request_and_sync(HOST, request)
    }

    /// Attaches a session of [`INSTANCE`]. Returns the responses after `Attached`.
    fn attach_instance(&mut self, session: SessionId) -> Vec<OutgoingResponse> {
        let attach = SessionRequest::Attach {
            request: RequestId(0),
            cluster_id: None,
            resources: vec![DATABASE.into()],
            instance: Some(INSTANCE),
            for_recovery: false,
        };
        self.request_and_sync(session, attach).split_off(1)
    }

    fn initiator(&mut self, request: SessionRequest) -> Vec<OutgoingResponse> {
        self.request_and_sync(SESSION, request)
    }
}

/// Returns a serving replica with the instance connected.
pub(super) fn hosted() -> ReplicaFixture {
    let mut bench = serving();
    assert_eq!(bench.attach_instance(HOST), vec![]);
    bench
}

/// T3: on a commit request, the leader sends `Prepare` to each branch's instance, in parallel. Nothing is
/// logged before the last vote; one entry then commits the voted and the shared branches.
#[test] // Covers T3.
fn shared_branches_are_prepared_in_parallel_and_committed_in_one_entry() {
    let mut bench = hosted();
    let slots = bench.replica.status().decided_up_to;
    assert_eq!(
        bench.initiator(request(1, &[1], &[2, 3])),
        vec![prepare_sent(2), prepare_sent(3)]
    );
    assert_eq!(bench.host(to_commit(3)), vec![]);
    assert_eq!(bench.replica.status().decided_up_to, slots, "no entry yet");
    let sent = bench.host(to_commit(2));
    assert_eq!(
        sent,
        vec![deliver(1), deliver_to_host(2), deliver_to_host(3), committed(1)]
    );
    assert_eq!(bench.replica.status().decided_up_to, slots.next());
    // B8: retry the request, then send a plain commit of the same branches.
    assert_eq!(bench.initiator(request(2, &[1], &[2, 3])), vec![committed(2)]);
    assert_eq!(bench.decide(3, &commit(&[1, 2, 3])), vec![committed(3)]);
    // T5: different branches are a mismatch.
    assert_eq!(
        bench.initiator(request(4, &[1], &[2])),
        vec![decided(4, Decision::Mismatch)]
    );
}

/// T5, T15: a read-only vote is counted, not listed. An entirely read-only commit is logged with its count.
#[test] // Covers T15.
fn read_only_votes_are_counted() {
    let mut bench = hosted();
    bench.initiator(request(1, &[], &[2, 3]));
    bench.host(voting(2, Vote::ReadOnly));
    let sent = bench.host(voting(3, Vote::ReadOnly));
    assert_eq!(sent, vec![committed(1)]);
    assert_eq!(bench.decide(2, &commit_of(vec![], 2)), vec![committed(2)]);
    assert_eq!(
        bench.initiator(request(3, &[], &[2])),
        vec![decided(3, Decision::Mismatch)]
    );
}

/// T3, T6: one abort vote aborts immediately, through the log. The other branches are notified through their
/// instances.
#[test] // Covers T3.
fn a_vote_to_abort_aborts_without_the_others() {
    let mut bench = hosted();
    bench.initiator(request(1, &[], &[2, 3]));
    let sent = bench.host(voting(2, abort_vote("counts differ")));
    let rolled_back = |call| OutgoingResponse {
        session: HOST,
        ..rolled_back(branch(call))
    };
    assert_eq!(
        sent,
        vec![
            decided(1, voted_abort(2, "counts differ")),
            rolled_back(2),
            rolled_back(3)
        ]
    );
    // A late vote changes nothing.
    assert_eq!(bench.host(to_commit(3)), vec![]);
    assert_eq!(bench.replica.ignored(), [IgnoreReason::UnknownVote]);
    let inquiry = inquire(branch(3), UnixMillis(0));
    let result = InquiryResult::Aborted;
    assert_eq!(
        bench.host(inquiry),
        vec![OutgoingResponse {
            session: HOST,
            ..inquiry_response(branch(3), result)
        }]
    );
}

/// B7, T9: an abort that is logged during vote collection wins, and the initiator receives it.
#[test] // Covers B7.
fn an_outcome_that_comes_first_wins_over_the_votes() {
    let mut bench = hosted();
    bench.initiator(request(1, &[], &[2]));
    let sent = bench.decide(2, &abort());
    let abort_decision = Decision::Aborted(AbortCause::new(AbortKind::Requested, ""));
    assert_eq!(sent[0], decided(1, abort_decision.clone()));
    assert!(sent.contains(&decided(2, abort_decision.clone())), "{sent:?}");
    assert_eq!(bench.host(to_commit(2)), vec![]);
    assert_eq!(
        bench.initiator(request(3, &[], &[2])),
        vec![
            decided(3, abort_decision),
            sent_to(HOST, rolled_back(branch(2)).response)
        ]
    );
}

/// T1: a retry after a lost response or a reconnect joins the pending request, and no branch is asked twice.
/// B4: with different branches it is a different request.
#[test]
fn retry_joins_the_pending_request_and_a_different_one_is_rejected() {
    let mut bench = hosted();
    bench.initiator(request(1, &[], &[2]));
    assert_eq!(bench.initiator(request(2, &[], &[2])), vec![]);
    let other = bench.initiator(request(3, &[], &[2, 3]));
    assert_snapshot!(invalid_in(&other));
    let sent = bench.host(to_commit(2));
    assert_eq!(sent, vec![deliver_to_host(2), committed(1), committed(2)]);
}

/// T7: a submitted commit request continues even if the initiator disconnects.
#[test] // Covers T7.
fn commit_continues_without_its_initiator() {
    let mut bench = hosted();
    bench.initiator(request(1, &[], &[2]));
    bench.step(ReplicaInput::SessionClosed(SESSION));
    assert_eq!(
        bench.host(to_commit(2)),
        vec![deliver_to_host(2)],
        "no initiator is left to notify"
    );
    let known = bench.initiator(request(2, &[], &[2]));
    assert_eq!(known, vec![committed(2)]);
}

/// T3: a leader change loses no votes: the next leader asks again and gets the same ones. If the previous
/// leader's entry was decided, the record provides the response.
#[test]
fn next_leader_prepares_again_or_uses_the_record() {
    let mut previous = hosted();
    previous.initiator(request(1, &[], &[2]));
    let out = previous.step(ReplicaInput::Drain);
    let rejection = Rejection::NotLeader { leader: None };
    let rejected = rejected(1, rejection);
    assert!(out.responses.contains(&rejected), "{out:?}");

    let mut next = hosted();
    assert_eq!(next.initiator(request(1, &[], &[2])), vec![prepare_sent(2)]);
    let sent = next.host(to_commit(2));
    assert_eq!(sent, vec![deliver_to_host(2), committed(1)]);

    let (mut with_record, _) = serving_after(&[Command::Decide(commit(&[2]))]);
    assert_eq!(with_record.initiator(request(1, &[], &[2])), vec![committed(1)]);
}

/// After a leader change, the initiator may reconnect before the instance. The leader waits for the instance,
/// and treats its branch as lost after a timeout.
#[test]
fn absent_instance_is_awaited_until_a_timeout() {
    let mut bench = serving();
    assert_eq!(bench.initiator(request(1, &[], &[2])), vec![]);
    assert_eq!(bench.wait_and_sync(1_000_000), vec![]);
    assert_eq!(bench.attach_instance(HOST), vec![prepare_sent(2)]);
    // `Prepare` is retried while the instance is silent, since it may have been lost.
    assert_eq!(bench.wait_and_sync(1_000_000), vec![prepare_sent(2)]);
    bench.step(ReplicaInput::SessionClosed(HOST));
    // The first heartbeat detects the absence, which times out 3 s later.
    for _ in 0..4 {
        assert_eq!(bench.wait_and_sync(900_000), vec![]);
    }
    let sent = bench.wait_and_sync(900_000);
    let text = "the instance that holds the shared branch is gone";
    let gone = voted_abort(2, &alloc::format!("{text} ({INSTANCE})"));
    assert_eq!(sent, vec![decided(1, gone), rolled_back(branch(2))]);
}

/// T3: vote collection ends at the transaction's deadline.
#[test]
fn deadline_ends_vote_collection() {
    let mut bench = hosted();
    bench.initiator(request(1, &[], &[2]));
    let mut sent = Vec::new();
    for _ in 0..31 {
        sent = bench.wait_and_sync(1_000_000);
        if sent != [prepare_sent(2)] {
            break;
        }
    }
    let cause = AbortCause::new(AbortKind::Deadline, "the branch did not vote before the deadline")
        .with_branch(CallId(2), ExecutionId(102));
    assert_eq!(sent[0], decided(1, Decision::Aborted(cause)));
}

/// T11: only the instance that was asked can vote, and only for the database in the request.
#[test]
fn only_the_instance_that_was_asked_votes() {
    let mut bench = hosted();
    bench.initiator(request(1, &[], &[2]));
    assert_eq!(bench.initiator(to_commit(2)), vec![], "another session");
    assert_eq!(bench.replica.ignored(), [IgnoreReason::UnknownVote]);
    let elsewhere = SessionRequest::Voted(BranchVote {
        branch: branch(2),
        resource: ResourceId([7; 16]),
        vote: Vote::Commit,
    });
    assert_eq!(bench.host(elsewhere), vec![]);
    assert_eq!(bench.replica.ignored(), [IgnoreReason::UnknownVote]);
    // The instance reconnects and votes through its new session.
    let next = SessionId(9);
    let resent = bench.attach_instance(next);
    let again = OutgoingResponse {
        session: next,
        ..prepare_sent(2)
    };
    assert_eq!(resent, vec![again]);
    bench.step(ReplicaInput::SessionClosed(HOST));
    let sent = bench.request_and_sync(next, to_commit(2));
    assert_eq!(sent, vec![sent_to(next, deliver(2).response), committed(1)]);
}

/// B5, T2, A20: a malformed prepare request is rejected with a reason, and no branch is contacted.
#[test]
fn malformed_requests_are_rejected() {
    let transcript = transcript!();
    let mut bench = hosted();
    let mut check = |case: &str, command: &Decide, shared: Vec<SharedBranch>| {
        let sent = bench.initiator(SessionRequest::PrepareAndDecide {
            request: RequestId(1),
            command: command.encode(),
            shared,
            hints: RoutingHints::NONE,
            report: EncodedReport::NONE,
        });
        transcript.add(case, invalid_in(&sent));
    };
    check("only a dedicated branch", &commit(&[1]), vec![]);
    check("an abort", &abort(), vec![shared_branch(2)]);
    check(
        "descending branches",
        &commit(&[]),
        vec![shared_branch(3), shared_branch(2)],
    );
    check("both dedicated and shared", &commit(&[2]), vec![shared_branch(2)]);
    let uncounted = SharedBranch {
        call_count: 0,
        ..shared_branch(2)
    };
    check("no calls", &commit(&[]), vec![uncounted]);
    let unknown = SharedBranch {
        resource: ResourceId([7; 16]),
        ..shared_branch(2)
    };
    check("an unknown database", &commit(&[]), vec![unknown]);
    let many = (1..=MAX_BRANCHES as u64).map(shared_branch).collect();
    check("too many branches", &commit(&[0]), many);
    assert_eq!(named(2).call, CallId(2));
    assert_eq!(bench.replica.machine().outcomes().record(gtid()), None);
}
