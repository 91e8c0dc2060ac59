//! The counters for monitoring.

use super::*;
use synod_proto::session::AbortKind;

/// Returns the number of commits, and of each kind of abort that has occurred.
fn outcome_counts(bench: &ReplicaFixture) -> (u64, Vec<(AbortKind, u64)>) {
    let stats = bench.replica.stats();
    let aborted = stats.aborted_counts().filter(|(_, count)| *count > 0);
    (stats.committed_count, aborted.collect())
}

#[test]
fn an_outcome_is_counted_once_by_the_leader_that_proposed_it() {
    let [replayed, recovered, new] = [at(0, 11), at(0, 12), at(600, 13)].map(|gtid| of(gtid, commit(&[1])));
    let (disk, values) = disk(log(&[Command::Decide(replayed), Command::Decide(recovered)]), 3);
    let mut bench = ReplicaFixture::admitted(1, disk, values);
    bench.wait_and_sync(600_000);
    let status = bench.replica.status();
    assert_eq!((status.role, status.outcome_count), (RoleName::Serving, 2));
    assert_eq!(outcome_counts(&bench), (0, vec![]));

    // The retry enters the log too, because the first request is still in flight.
    let in_flight = [1, 2].map(|request| bench.send_request(propose_as(request, &new)));
    bench.now.monotonic = bench.now.monotonic.plus(700);
    for out in in_flight {
        bench.sync_all(out);
    }
    assert_eq!(bench.decide(3, &of(new.gtid, abort())), [committed(3)]);
    assert_eq!(bench.decide(4, &abort()), [aborted(4)]);
    assert_eq!(outcome_counts(&bench), (1, vec![(cause().kind, 1)]));
    let latency = &bench.replica.stats().commit_latency;
    assert_eq!((latency.count(), latency.sum_us), (1, 700));
}

#[test]
fn follower_counts_leaders_and_knows_its_lag() {
    let mut bench = ReplicaFixture::fresh(3);
    let view = |bench: &ReplicaFixture| {
        let change_count = bench.replica.stats().leader_change_count;
        (change_count, bench.replica.status().apply_lag)
    };
    bench.receive(2, heartbeat(ballot(1, 2), 5, 1));
    assert_eq!(view(&bench), (1, 5));
    bench.begin_pre_vote();
    assert!(!bench.replica.status().has_leader());
    bench.receive(2, heartbeat(ballot(1, 2), 7, 2));
    assert_eq!(view(&bench), (1, 7), "the same leader");
    bench.receive(3, heartbeat(ballot(2, 3), 8, 1));
    assert_eq!(view(&bench), (2, 8));
}
