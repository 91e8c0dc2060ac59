//! Watermark and clocks (T9, T14, A3, B10, B11, B21).

use super::{attach_silent, decide, fixture, inquire, status, two_branches};
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::session::{Decision, InquiryResult, Outcome, SessionRequest, TransactionStatus};
use synod_simulator::actors::databases::RowState;
use synod_simulator::checkers::CheckKind;
use synod_simulator::faults::Fault;
use synod_simulator::run::{converge_after, resource};
use synod_simulator::script::{branch, commit, gtid, named, prepare};

/// T9, B10, B11: the watermark discards finished outcomes, which then return `Expired`, but never an
/// unfinished commit.
#[test] // Covers T9.
fn watermark_discards_only_finished_outcomes() -> CheckKind {
    let (mut world, mut client) = fixture(11);
    let silent = attach_silent(&mut world, &mut client);
    let (finished, open) = (gtid(&world, 1, 0), gtid(&world, 2, 0));
    let branches = two_branches(&mut world, finished);
    let first = commit(&world, finished, branches.clone());
    decide(&mut world, &mut client, &first);
    let left = named(9, silent);
    prepare(&mut world, open, &left);
    let second = commit(&world, open, vec![left.clone()]);
    client.propose(&mut world, &second);
    world.run_for(620_000_000)?;
    world.take_responses(client.session);

    let slots = world.checkers.log.decided_up_to();
    assert_eq!(
        status(&mut world, &mut client, finished),
        TransactionStatus::Expired
    );
    assert_eq!(decide(&mut world, &mut client, &first), Decision::Expired);
    // Every branch in the commit record has acknowledged, so a branch that still inquires is not in the
    // record.
    assert_eq!(
        inquire(&mut world, &client, finished, &named(77, resource(0))),
        InquiryResult::Aborted
    );
    let unknown_gtid = Gtid::new(finished.began_at(), [200; 10]);
    let late = commit(&world, unknown_gtid, branches);
    assert_eq!(decide(&mut world, &mut client, &late), Decision::Expired);
    assert_eq!(
        world.checkers.log.decided_up_to(),
        slots,
        "none of this was written to the log"
    );

    assert_eq!(
        inquire(&mut world, &client, open, &left),
        InquiryResult::Committed
    );
    assert_eq!(decide(&mut world, &mut client, &second), Decision::Committed);
    world
        .databases
        .finish(silent, branch(open, &left), Outcome::Committed);
    world.send_request(
        client.session,
        SessionRequest::Acknowledge {
            branch: branch(open, &left),
            resource: silent,
        },
    );
    world.run_for(200_000)?;
    assert_eq!(
        world.checkers.log.reference().outcomes().count(),
        0,
        "the outcome table is empty"
    );
    converge_after(&mut world, 500_000)
}

/// T14, A3, B21: one skewed clock moves neither log time nor the watermark, whichever replica has it.
#[test] // Covers B21, T14.
fn one_skewed_clock_does_not_move_watermark() -> CheckKind {
    let century_ms = 100 * 365 * 86_400_000;
    for offset_ms in [century_ms, -3_600_000] {
        for is_leader_skewed in [true, false] {
            let (mut world, mut client) = fixture(12);
            let leader = world.serving().expect("a leader");
            let skewed = world
                .replicas()
                .into_iter()
                .find(|one| (*one == leader) == is_leader_skewed)
                .expect("a replica");
            world.on_fault(Fault::WallClock(skewed, offset_ms))?;
            world.run_for(500_000)?;
            let gtid = gtid(&world, 1, 0);
            let branches = two_branches(&mut world, gtid);
            let proposal = commit(&world, gtid, branches);
            assert_eq!(decide(&mut world, &mut client, &proposal), Decision::Committed);
            let truth = synod_simulator::clocks::true_wall(world.now());
            let reference = world.checkers.log.reference();
            assert!(
                reference.timestamp() <= truth.plus(100),
                "offset {offset_ms} at leader: {is_leader_skewed}"
            );
            assert!(reference.watermark() <= UnixMillis(truth.0 - 599_000));
            let record = reference.outcomes().record(gtid).expect("a record");
            assert!(record.is_committed());
            converge_after(&mut world, 500_000)?;
        }
    }
    Ok(())
}

/// A leader whose clock is an hour behind still aborts transactions past their deadline, using the median of
/// the replicas' clocks. An abort is safe at any time, and prepared branches hold locks.
#[test] // Covers T14.
fn a_slow_clock_at_the_leader_keeps_no_branch_in_doubt() -> CheckKind {
    let (mut world, mut client) = fixture(13);
    let leader = world.serving().expect("a leader");
    world.on_fault(Fault::WallClock(leader, -3_600_000))?;
    let gtid = gtid(&world, 1, 0);
    let left = named(1, resource(0));
    prepare(&mut world, gtid, &left);
    world.run_for(6_000_000)?;
    assert_eq!(
        world.databases.state(resource(0), branch(gtid, &left)),
        Some(RowState::Aborted)
    );
    assert!(matches!(
        status(&mut world, &mut client, gtid),
        TransactionStatus::Aborted(_)
    ));
    Ok(())
}
