//! Delays and reordering: transactions that overtake others, and replicas that were paused.

use synod_proto::command::Decide;
use synod_proto::session::{Decision, Rejection, SessionRequest, SessionResponse, TransactionStatus};
use synod_simulator::checkers::CheckKind;
use synod_simulator::disk_model::UnsyncedWrite;
use synod_simulator::faults::{Fault, topology};
use synod_simulator::run::{converge_after, resource};
use synod_simulator::script::{ELECTION_US, TestSession, abort, commit, gtid, named, prepare, started};
use synod_simulator::world::WorldSetup;

/// A6: duplicates are detected by gtid, not by the highest sequence number seen. Transactions that are
/// proposed in the reverse order of their begin each get their own outcome, also under the next leader. A
/// retry of any of them gets the original response, although later ones are in the log.
#[test] // Covers A6.
fn later_transaction_does_not_mask_earlier_one() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(21, 3), 2)?;
    let mut client = TestSession::at_leader(&mut world);
    let proposals: Vec<Decide> = (1..=6)
        .map(|number| {
            let gtid = gtid(&world, number, i64::from(number));
            let branch = named(u64::from(number), resource(u32::from(number % 2)));
            prepare(&mut world, gtid, &branch);
            commit(&world, gtid, vec![branch])
        })
        .collect();
    for proposal in proposals[3..].iter().rev() {
        assert_eq!(client.decision(&mut world, proposal)?, Decision::Committed);
    }
    world.on_fault(Fault::CrashLeader(UnsyncedWrite::Lost))?;
    world.wait_until(ELECTION_US, "a new leader", |world| world.serving().is_some())?;
    // The session to the new leader numbers its requests from one again, and starts with the oldest
    // transactions.
    let mut client = TestSession::at_leader(&mut world);
    for proposal in proposals[..3].iter().rev().chain(&proposals) {
        assert_eq!(client.decision(&mut world, proposal)?, Decision::Committed);
    }
    assert_eq!(world.checkers.outcomes.records().len(), proposals.len());
    converge_after(&mut world, 1_000_000)?;
    assert_eq!(
        world.databases.committed_count(),
        proposals.len(),
        "each transaction committed exactly once"
    );
    Ok(())
}

/// A7: a command is acknowledged when it is applied, not when a leader accepts it. An isolated leader
/// eventually rejects the command that it accepted. Its successor does not know the command and records a
/// different outcome, which stands when the old record becomes reachable again.
#[test] // Covers A7.
fn proposal_to_isolated_leader_is_neither_acknowledged_nor_decided() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(23, 3), 1)?;
    let old = world.serving().expect("a leader");
    let others: Vec<_> = world.replicas().into_iter().filter(|one| *one != old).collect();
    let mut client = TestSession::open(&mut world, old);
    world.on_fault(Fault::Topology(topology(&[(others[0].0, others[1].0)])))?;
    let gtid = gtid(&world, 1, 0);
    let branch = named(1, resource(0));
    prepare(&mut world, gtid, &branch);
    let proposal = commit(&world, gtid, vec![branch]);
    let request = client.propose(&mut world, &proposal);
    world.wait_until(ELECTION_US, "a new leader", |world| {
        world.serving().is_some_and(|one| one != old)
    })?;
    let rejected = SessionResponse::Rejected {
        request,
        rejection: Rejection::NotLeader { leader: None },
    };
    assert_eq!(client.wait(&mut world), Ok(rejected));

    let mut client = TestSession::at_leader(&mut world);
    let reply = client.call(&mut world, |request| SessionRequest::Outcome { request, gtid });
    assert!(
        matches!(
            reply,
            Ok(SessionResponse::Status {
                status: TransactionStatus::Undecided,
                ..
            })
        ),
        "{reply:?}"
    );
    let contrary = abort(&world, gtid);
    let Decision::Aborted(cause) = client.decision(&mut world, &contrary)? else {
        panic!("aborted")
    };
    world.on_fault(Fault::Heal)?;
    world.run_for(1_000_000)?;
    let mut client = TestSession::at_leader(&mut world);
    assert_eq!(client.decision(&mut world, &proposal)?, Decision::Aborted(cause));
    converge_after(&mut world, 1_000_000)?;
    assert_eq!(world.databases.committed_count(), 0);
    Ok(())
}

/// A16: a follower that was paused for many election timeouts, or that has just started, has received nothing
/// for a long time through its own fault. Neither deposes a leader that the others still reach.
#[test] // Covers A16.
fn paused_or_restarted_follower_does_not_depose_leader() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(22, 3), 1)?;
    let leader = world.serving().expect("a leader");
    let followers: Vec<_> = world
        .replicas()
        .into_iter()
        .filter(|one| *one != leader)
        .collect();
    let from = world.now();
    for round in 0..10 {
        let follower = followers[round % 2];
        world.on_fault(Fault::Pause(follower, 3_000_000))?;
        world.run_for(4_000_000)?;
        world.on_fault(Fault::Crash(follower, UnsyncedWrite::Lost))?;
        world.run_for(2_000_000)?;
        world.on_fault(Fault::Start(follower))?;
        world.run_for(2_000_000)?;
    }
    let ballots = world.checkers.ballots.begun_between(from, world.now());
    assert_eq!((world.serving(), ballots), (Some(leader), 0));
    converge_after(&mut world, 1_000_000)
}
