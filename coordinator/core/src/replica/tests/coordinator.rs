//! The transaction coordinator: when a leader serves, how it responds, and how a leader change affects both.

use super::*;
use synod_proto::session::{InDoubtState, InDoubtTransaction, InquiringBranch};

/// B1, T6: no outcome is revealed before a quorum has synced it. A single replica is its own quorum.
#[test] // Covers B1.
fn outcome_is_sent_after_its_sync_with_deliveries_first() {
    let mut bench = serving();
    let out = bench.send_request(propose_as(1, &commit(&[1, 2])));
    assert_eq!(out.responses, vec![]);
    assert_eq!(
        out.batch.as_ref().map(|batch| batch.accepted.len()),
        Some(1),
        "one entry"
    );
    let out = bench.sync(&out);
    assert_eq!(out.responses, vec![deliver(1), deliver(2), committed(1)]);
}

/// "Once an RM has entered the committed or aborted state, it remains in that state forever." (CTC, section
/// 2, stability) The first proposal in the log wins, and all other proposers get its outcome (B4, B7, B8).
#[test]
fn first_proposal_wins() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    let slots = bench.replica.status().decided_up_to;
    assert_eq!(bench.decide(2, &abort()), vec![committed(2)]);
    assert_eq!(bench.decide(3, &commit(&[1])), vec![committed(3)]);
    assert_eq!(
        bench.decide(4, &commit(&[1, 2])),
        vec![decided(4, Decision::Mismatch)]
    );
    assert_eq!(
        bench.decide(5, &commit(&[2])),
        vec![decided(5, Decision::Mismatch)]
    );
    assert_eq!(
        bench.replica.status().decided_up_to,
        slots,
        "none of them needed an entry"
    );

    let mut bench = serving();
    assert_eq!(bench.decide(1, &abort()), [aborted(1)]);
    assert_eq!(
        bench.decide(2, &commit(&[1])),
        [aborted(2), rolled_back(branch(1))]
    );
}

/// With two concurrent proposals, log order decides, not arrival order.
#[test] // Covers T31.
fn outcome_has_no_text_of_a_service() {
    let cause = AbortCause::new(AbortKind::Requested, "no account for ada@example.com");
    let branches = vec![];
    let mut bench = serving();
    assert_eq!(
        bench.decide(1, &propose(Proposal::Abort { cause, branches })),
        [aborted(1)]
    );
}

#[test]
fn two_proposals_in_one_entry_get_one_outcome() {
    let mut bench = serving();
    let send = |number, decide: Decide| ReplicaInput::Request {
        session: SESSION,
        principal: Principal::Insecure,
        request: propose_as(number, &decide),
    };
    let both = [send(1, abort()), send(2, commit(&[1]))];
    let out = collect_output(bench.replica.step_many(bench.now, both));
    // The branch that only the commit included is notified without an inquiry.
    let to_branch = rolled_back(branch(1));
    assert_eq!(bench.sync(&out).responses, [aborted(1), to_branch, aborted(2)]);
}

/// T6: nothing is inferred from a missing record. Before the deadline the response is `Undecided`; after it,
/// the inquiry proposes an abort and gets its response once that is logged. This is presumed nothing, in
/// contrast to presumed abort in Mohan, Lindsay and Obermarck, *Transaction Management in the R\* Distributed
/// Database Management System* (1986).
#[test] // Covers T6.
fn inquiry_never_presumes_abort() {
    let mut bench = serving();
    let inquire = inquire(branch(1), WALL.plus(5_000));
    let out = bench.send_request(inquire.clone());
    assert_eq!(
        out.responses,
        vec![inquiry_response(branch(1), InquiryResult::Undecided)]
    );
    assert_eq!(out.batch, None);
    for _ in 0..100 {
        bench.wait(50_000);
    }
    let out = bench.send_request(inquire);
    assert_eq!(out.responses, vec![]);
    assert!(out.batch.is_some(), "an abort is proposed");
    let out = bench.sync(&out);
    assert_eq!(
        out.responses,
        vec![inquiry_response(branch(1), InquiryResult::Aborted)]
    );
}

/// T5: outcomes are per branch. An execution that is not in the record gets `Aborted`.
#[test] // Covers T5.
fn only_a_recorded_branch_is_committed() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    let send = |bench: &mut ReplicaFixture, branch| bench.send_request(inquire(branch, WALL)).responses;
    let response = |branch, response| vec![inquiry_response(branch, response)];
    assert_eq!(
        send(&mut bench, branch(1)),
        response(branch(1), InquiryResult::Committed)
    );
    assert_eq!(
        send(&mut bench, branch(2)),
        response(branch(2), InquiryResult::Aborted)
    );
    let other = BranchId {
        execution: ExecutionId(0),
        ..branch(1)
    };
    assert_eq!(send(&mut bench, other), response(other, InquiryResult::Aborted));
}

/// A4: a new leader parks requests until it has applied all entries of earlier ballots.
#[test] // Covers A4.
fn new_leader_serves_only_after_its_first_entry() {
    let (recovered, values) = disk(log(&[]), 2);
    let mut bench = ReplicaFixture::admitted(3, recovered, values);
    let (own, campaigning) = bench.campaign();
    bench.sync(&campaigning);
    let before = accepted(3, ballot(1, 2), value(&Command::Decide(commit(&[1]))));
    let leading = bench.receive(2, promise_after(2, own, vec![before]));
    assert_eq!(bench.replica.status().role, RoleName::Leading);
    let out = bench.send_request(query_outcome(1));
    assert_eq!(out, StepOutput::default());
    bench.sync(&leading);
    // The previous leader's value is applied, but the leader serves only after its own first entry.
    assert_eq!(bench.receive(2, has_accepted(own, 4)), StepOutput::default());
    let out = bench.receive(2, has_accepted(own, 3));
    assert_eq!(out.notices, vec![Notice::Leading(own)]);
    assert_eq!(reported_branches(&out).len(), 1);
}

/// A new leader completes the previous one's work (CTC, section 4, on leader failure): it resumes every
/// unfinished delivery in the outcome table, and no finished one.
#[test]
fn a_new_leader_resumes_every_unfinished_delivery() {
    let finished = Gtid::new(WALL, [4; 10]);
    let done = of(finished, commit(&[7]));
    let commands = [
        Command::Decide(commit(&[1, 2])),
        Command::Decide(done),
        Command::Delivered(vec![finished]),
    ];
    let (mut bench, out) = serving_after(&commands);
    assert_eq!(out.responses, [attached(0), deliver(1), deliver(2)]);

    // B10, B11: a commit finishes only after all branches acknowledge, and a duplicate acknowledgement has no
    // effect.
    assert_eq!(bench.send_request(acknowledge(branch(1))), StepOutput::default());
    bench.send_request(acknowledge(branch(1)));
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::UnknownDelivery]);
    assert_eq!(bench.replica.status().unfinished_count, 1);
    let out = bench.send_request(acknowledge(branch(2)));
    assert_eq!(entry_in(&out).commands, [Command::Delivered(vec![gtid()])]);
    bench.sync(&out);
    assert_eq!(bench.replica.status().unfinished_count, 0);
}

/// T16: a waiting session is notified of the last acknowledgement before it is logged, since the effects are
/// already visible.
#[test] // Covers T16.
fn the_last_acknowledgement_ends_the_wait() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1, 2]));
    assert_eq!(bench.send_request(await_delivery(2)), StepOutput::default());
    assert_eq!(bench.send_request(acknowledge(branch(2))).responses, vec![]);
    assert_eq!(
        bench.send_request(acknowledge(branch(1))).responses,
        vec![delivered(2)]
    );
    assert_eq!(
        bench.send_request(await_delivery(3)).responses,
        vec![delivered(3)]
    );
}

/// A leader that loses its quorum steps down, rejects pending requests, and lets followers promise to another
/// candidate.
#[test]
fn leader_without_a_quorum_steps_down_and_rejects_pending_requests() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    let request = |number| propose_as(number, &bench.own(abort()));
    let (first, second) = (request(1), request(2));
    bench.send_request(first);
    bench.send_request(second);
    let mut out = StepOutput::default();
    for _ in 0..12 {
        out = bench.wait(50_000);
        if bench.replica.status().role == RoleName::Follower {
            break;
        }
    }
    let resignation = resignation(own, 1, 11);
    let rejected = |number| {
        let rejection = Rejection::NotLeader { leader: None };
        rejected(number, rejection)
    };
    let expected = StepOutput {
        early: to_both(&resignation),
        responses: vec![rejected(1), rejected(2)],
        notices: vec![Notice::SteppedDown {
            reason: "a quorum is unreachable",
        }],
        ..StepOutput::default()
    };
    assert_eq!(out, expected);
}

/// A5: a follower redirects to the leader and never returns "not found".
#[test] // Covers A5.
fn follower_redirects_to_the_known_leader() {
    let (recovered, values) = disk(log(&[]), 2);
    let mut bench = ReplicaFixture::admitted(3, recovered, values);
    let rejected = |leader| StepOutput::responses(vec![rejected(1, Rejection::NotLeader { leader })]);
    assert_eq!(bench.send_request(query_outcome(1)), rejected(None));
    bench.receive(3, heartbeat(ballot(2, 3), 2, 1));
    assert_eq!(bench.send_request(query_outcome(1)), rejected(Some(ReplicaId(3))));
}

/// T10: `Undecided` is returned only after a quorum has confirmed leadership in a round started after the
/// query.
#[test] // Covers T10.
fn undecided_is_reported_after_a_quorum_round() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    let out = bench.send_request(query_outcome(1));
    let sequence = round_of(&out);
    assert_eq!(out.responses, vec![]);
    let response = |sequence| heartbeat_response(own, sequence, WALL);
    assert_eq!(
        bench.receive(2, response(sequence - 1)),
        StepOutput::default(),
        "a response to an earlier round"
    );
    let expected = [status(1, TransactionStatus::Undecided)];
    assert_eq!(bench.receive(3, response(sequence)).responses, expected);
}

/// T10: a round in flight does not confirm queries that arrive during it, since a new leader may have been
/// elected after its heartbeats were sent. They share the next round, which does not wait for the heartbeat
/// timer.
#[test] // Covers T10.
fn reads_during_a_quorum_round_share_the_next_one() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    let send = |bench: &mut ReplicaFixture, request| bench.send_request(query_outcome(request));
    let undecided = |request| status(request, TransactionStatus::Undecided);
    let response = |sequence| heartbeat_response(own, sequence, WALL);
    let first_round = round_of(&send(&mut bench, 1));
    for request in [2, 3] {
        assert_eq!(
            send(&mut bench, request),
            StepOutput::default(),
            "a round is in flight"
        );
    }
    let out = bench.receive(2, response(first_round));
    assert_eq!(out.responses, vec![undecided(1)]);
    let second_round = round_of(&out);
    assert_eq!(second_round, first_round + 1);
    assert_eq!(
        bench.receive(3, response(first_round)),
        StepOutput::default(),
        "the first round is complete and the second is in flight"
    );
    let out = bench.receive(3, response(second_round));
    let expected = StepOutput::responses(vec![undecided(2), undecided(3)]);
    assert_eq!(out, expected, "no read is pending, so no third round starts");
}

/// T10, A5: the in-doubt list is served after a quorum round. It shows a transaction with an inquiring branch
/// until it is decided, and a commit until its branch acknowledges.
#[test] // Covers T10.
fn in_doubt_list_needs_a_quorum_round_and_omits_resolved_transactions() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    let cluster_id = bench.own(abort()).cluster_id;
    let began_at = bench.now.wall;
    let inquire = SessionRequest::Inquire {
        branch: branch(1),
        resource: DATABASE,
        cluster_id,
        deadline: WALL.plus(30_000),
    };
    bench.send_request(inquire.clone());
    bench.wait(1_000);
    bench.send_request(inquire);

    let list = SessionRequest::ListInDoubt {
        request: RequestId(9),
        after: None,
        max_count: 0,
    };
    let out = bench.send_request(list.clone());
    assert_eq!(out.responses, vec![], "a quorum must confirm leadership first");
    let confirmed = |bench: &mut ReplicaFixture, queried: &StepOutput| {
        let out = bench.receive(2, heartbeat_response(own, round_of(queried), bench.now.wall));
        match out.responses.into_iter().next().map(|sent| sent.response) {
            Some(SessionResponse::ListedInDoubt { page, .. }) => page,
            other => panic!("{other:?}"),
        }
    };
    let page = confirmed(&mut bench, &out);
    assert_eq!(
        page.transactions,
        vec![InDoubtTransaction {
            gtid: gtid(),
            state: InDoubtState::Undecided {
                inquired_since: began_at,
                deadline: WALL.plus(30_000),
                branches: vec![InquiringBranch {
                    call: CallId(1),
                    execution: ExecutionId(101),
                    resource: DATABASE.into(),
                }],
                committed: vec![],
            },
        }],
        "listed once, with the time of the first inquiry"
    );
    assert!(page.inquiries_since <= began_at);
    assert_eq!(page.inquiries_dropped_count, 0);

    // Once the outcome is logged, nothing is in doubt.
    let out = bench.send_request(propose_as(1, &bench.own(abort())));
    bench.sync(&out);
    let slot = bench.replica.status().decided_up_to.next();
    bench.receive(2, PeerMessage::Accepted { ballot: own, slot });
    let out = bench.send_request(list);
    assert_eq!(confirmed(&mut bench, &out).transactions, vec![]);
}

/// The in-doubt list also shows unacknowledged commits from the log, and is paginated.
#[test]
fn unfinished_commits_are_in_doubt_until_acknowledged() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1, 2]));
    let list = |bench: &mut ReplicaFixture, after| {
        let mut out = bench.send_request(SessionRequest::ListInDoubt {
            request: RequestId(9),
            after,
            max_count: 1,
        });
        if out.responses.is_empty() {
            out = bench.wait(200_000);
        }
        let page = out.responses.into_iter().find_map(|sent| match sent.response {
            SessionResponse::ListedInDoubt { page, .. } => Some(page.transactions),
            _ => None,
        });
        page.expect("a single replica confirms its own leadership")
    };
    let waiting = |bench: &mut ReplicaFixture| {
        let branches = list(bench, None).into_iter().map(|one| match one.state {
            InDoubtState::Unfinished { branches, .. } => {
                let ids = branches.iter().filter_map(|one| one.id);
                ids.map(|(call, _)| call.0).collect()
            }
            other => panic!("{other:?}"),
        });
        branches.collect::<Vec<Vec<u64>>>()
    };
    assert_eq!(waiting(&mut bench), vec![vec![1, 2]]);
    bench.send_request(acknowledge(branch(1)));
    assert_eq!(waiting(&mut bench), vec![vec![2]]);
    assert_eq!(list(&mut bench, Some(gtid())), vec![], "the end of the list");
    bench.send_request(acknowledge(branch(2)));
    assert_eq!(waiting(&mut bench), Vec::<Vec<u64>>::new());
}

/// A20: an inquiry may name any gtid. The leader tracks a bounded number and reports how many it dropped.
#[test] // Covers A20.
fn tracked_inquiries_are_bounded_and_drops_are_counted() {
    use crate::leader::inquiries::{MAX_UNRESOLVED, UnresolvedTransactions};
    let mut inquiring = UnresolvedTransactions::default();
    let note = |inquiring: &mut UnresolvedTransactions, number: usize, watermark| {
        let began_at = WALL.plus(u64::try_from(number).expect("small"));
        let gtid = Gtid::new(began_at, [3; 10]);
        let branch = gtid.branch(CallId(1), ExecutionId(1));
        inquiring.note(WALL, watermark, branch, DATABASE, WALL);
    };
    for number in 0..MAX_UNRESOLVED + 5 {
        note(&mut inquiring, number, WALL);
    }
    let counts = |inquiring: &UnresolvedTransactions| {
        (
            inquiring.above(None, Into::into).count(),
            inquiring.dropped_count(),
        )
    };
    assert_eq!(counts(&inquiring), (MAX_UNRESOLVED, 5));
    // Transactions below the watermark are evicted.
    note(&mut inquiring, MAX_UNRESOLVED + 5, WALL.plus(10));
    assert_eq!(counts(&inquiring), (MAX_UNRESOLVED - 9, 5));
}
