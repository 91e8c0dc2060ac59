//! Leases, locks and elections against a real coordinator, through the library and through `synod lock`,
//! `elect` and `value`. Killed and paused holders are covered by the `single_runner` example, which
//! `examples/tests` runs.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use synod::locks::{FenceError, FencingToken, LeaseOptions, LockAcquisition, LockError, Version};
use synod::stores::redb::RedbDatabase;
use synod::{AbortKind, Error, Transaction};
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::eventually;
use synod_rigs::process::{ChildProcess, Signal, command, run};

/// Long enough for a lease to outlast an election on a busy machine.
const TTL: Duration = Duration::from_secs(5);

/// Returns a command that runs a script while holding a lock or an election.
fn run_under(cluster: &Cluster, subcommand: &str, options: &[&str], script: &str) -> tokio::process::Command {
    let mut lock = command("synod");
    lock.args([subcommand, "job", "--endpoints", &cluster.addresses()]);
    lock.args(options).args(["--", "sh", "-c", script]);
    lock
}

/// A script that prints the fencing token and keeps holding the lock.
const HOLD: &str = "echo holds $SYNOD_FENCING_TOKEN; sleep 100";

fn hold(cluster: &Cluster, name: &str, directory: &Path) -> ChildProcess {
    ChildProcess::start(name, run_under(cluster, "lock", &["--ttl", "5"], HOLD), directory)
}

async fn token(process: &mut ChildProcess) -> u64 {
    process.line("holds").await.parse().unwrap()
}

/// I9: a thousand clients wait for one lock. Each release wakes exactly one of them, and each acquires the
/// lock once.
#[tokio::test]
async fn release_wakes_one_of_a_thousand_waiters() {
    const COUNT: usize = 1000;
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("line", directory.path()).await;
    let participant = cluster.participant().await;
    let lease = participant.lease(Duration::from_secs(60)).await.unwrap();
    let first = lease.lock("line").await.unwrap();
    let mut line = FuturesUnordered::new();
    for number in 0..COUNT {
        let lease = &lease;
        line.push(async move { (number, lease.lock("line").await) });
    }
    eventually("all clients are queued", async || {
        assert!(futures::poll!(line.next()).is_pending(), "the lock is held");
        let locks = cluster.cli(&["lock", "get", "line"]).await.1;
        locks["waiting_count"] == json!(COUNT)
    })
    .await;
    let mut held = first;
    let mut numbers = BTreeSet::new();
    for _ in 0..COUNT {
        let token = held.token();
        held.release().await.unwrap();
        let (number, next) = line.next().await.expect("a waiter remains");
        held = next.unwrap();
        assert!(held.token() > token);
        assert!(
            futures::poll!(line.next()).is_pending() || line.is_empty(),
            "only one waiter was woken"
        );
        assert!(numbers.insert(number));
    }
    assert_eq!(numbers.len(), COUNT);
    participant.shutdown().await;
}

/// I5, I6, I10: a holder that cannot reach the coordinator expires its lease by its own clock before another
/// client can acquire the lock.
#[tokio::test] // Covers I6, I10.
async fn lock_expires_locally_without_coordinator() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("cut-off", directory.path()).await;
    let participant = cluster.participant().await;
    let lease = participant.lease(TTL).await.unwrap();
    let elected = lease
        .campaign("chief", "here")
        .await
        .expect("there is no other candidate");
    let mut observer = participant.values().observe("chief");
    assert_eq!(observer.next().await.unwrap().as_deref(), Some(&b"here"[..]));
    elected.proclaim("there").await.expect("elected");
    assert_eq!(observer.next().await.unwrap().as_deref(), Some(&b"there"[..]));

    // A single leader failure does not expire the lease.
    let leader = cluster.leader().await;
    cluster.kill(leader).await;
    tokio::time::sleep(TTL).await;
    assert!(elected.is_held());
    let others: Vec<u32> = REPLICAS
        .into_iter()
        .filter(|id| cluster.is_running(*id))
        .collect();
    for id in &others {
        cluster.kill(*id).await;
    }
    let cut_off_at = Instant::now();
    elected.lost().await;
    assert!(cut_off_at.elapsed() <= TTL, "{:?}", cut_off_at.elapsed());
    let txn = participant.begin();
    assert!(matches!(txn.require(&elected), Err(LockError::Lost(_))));
    drop(txn);

    for id in others {
        cluster.start_replica(id).await;
    }
    eventually("the election has no holder", async || {
        observer.next().await.ok()?.is_none().then_some(())
    })
    .await;
    let lease = participant.lease(TTL).await.unwrap();
    let again = lease
        .campaign("chief", "again")
        .await
        .expect("there is no other candidate");
    assert!(again.token() > elected.token());
    participant.shutdown().await;
}

/// I1: both the database and the coordinator reject a holder that has lost its lock without noticing.
#[tokio::test]
async fn stale_lock_holder_is_fenced() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("fenced", directory.path()).await;
    let participant = cluster.participant().await;
    let books = RedbDatabase::open(directory.path().join("books.redb")).unwrap();
    let books = participant.attach(books).await.unwrap();
    let options = LeaseOptions::new(Duration::from_secs(60)).holder("the first");
    let (first, second) = (
        participant.lease_with(options).await.unwrap(),
        participant.lease(Duration::from_secs(60)).await.unwrap(),
    );
    let old = first.lock("books").await.unwrap();
    let write = async |token: FencingToken| {
        let mut tx = books.begin_local().unwrap();
        books.fence(&mut tx, "books", token).await?;
        tx.put("days", "today", "closed").await.unwrap();
        tx.commit().await.unwrap();
        Ok::<_, FenceError>(())
    };
    write(old.token()).await.expect("the token is current");
    let with_lock = participant.begin();
    with_lock.require(&old).expect("the lock is still held");

    let audit_args = ["--author", "ann", "--reason", "it hangs"];
    let taken = cluster
        .cli(&[&["lock", "release", "books", "--force"][..], &audit_args].concat())
        .await;
    assert_eq!(taken.0, Some(0), "{}", taken.1);
    let new = second.lock("books").await.unwrap();
    write(new.token()).await.expect("the token is current");
    let stale = write(old.token()).await.expect_err("lost");
    assert!(
        matches!(&stale, FenceError::Stale { seen, .. } if *seen == new.token()),
        "{stale}"
    );
    let reopen = async |txn: Transaction| {
        let mut tx = txn.begin(&books).await.expect("branches do not check locks");
        tx.put("days", "today", "open").await.unwrap();
        tx.end();
        txn.commit().await
    };
    let rejected = reopen(with_lock).await.expect_err("another lease holds the lock");
    assert!(
        matches!(&rejected, Error::Aborted { cause, .. } if cause.kind == AbortKind::LockLost),
        "{rejected}"
    );
    let requires = participant.begin();
    requires.require(&new).unwrap();
    reopen(requires).await.expect("the lock is held");
    participant.shutdown().await;
}

/// `synod lock` propagates its command's exit code, and terminates the command when it detects that the lock
/// is lost.
#[tokio::test]
async fn command_is_terminated_when_lock_is_lost() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("commands", directory.path()).await;
    cluster.leader().await;
    let ended = run(run_under(&cluster, "lock", &[], "exit 7")).await;
    assert_eq!(ended.status.code(), Some(7));

    let mut first = hold(&cluster, "first", directory.path());
    let first_token = token(&mut first).await;
    let taken = run(run_under(&cluster, "lock", &["--within", "0"], "exit 7")).await;
    assert_eq!(taken.status.code(), Some(121), "the command does not run");
    let mut second = hold(&cluster, "second", directory.path());
    eventually("the second process is queued", async || {
        let lock = cluster.cli(&["lock", "get", "job"]).await.1;
        assert_eq!(lock["holders"][0]["token"], json!(first_token));
        lock["waiting_count"] == json!(1)
    })
    .await;
    assert_eq!(
        cluster.cli(&["lease", "list"]).await.1["leases"]
            .as_array()
            .map(Vec::len),
        Some(2)
    );

    first.signal(Signal::STOP);
    let second_token = token(&mut second).await;
    assert!(second_token > first_token);
    first.signal(Signal::CONT);
    assert_eq!(first.wait().await, Some(120), "the lock was lost");

    assert_eq!(
        second.terminate().await,
        Some(128 + 15),
        "the command's own exit status is propagated"
    );
    let free = cluster.cli(&["lock", "get", "job"]).await;
    assert_eq!(
        free,
        (Some(1), Value::Null),
        "a lock without holders is not stored"
    );
}

/// `synod elect` and `synod value`: the lease holder's value is deleted when its election ends, and other
/// values support compare-and-set.
#[tokio::test]
async fn values_are_compared_set_and_watched() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("values", directory.path()).await;
    cluster.leader().await;
    let mut watch = command("synod");
    watch.args(["value", "watch", "--json", "--after", "0"]);
    watch.args(["--endpoints", &cluster.addresses()]);
    let mut watch = ChildProcess::start("watch", watch, directory.path());
    let mut next = async || -> Value { serde_json::from_str(&watch.line("").await).expect("a line of JSON") };

    let (code, set) = cluster
        .cli(&["value", "set", "limit", "10", "--expected", "0"])
        .await;
    assert_eq!(code, Some(0), "{set}");
    let changed = next().await;
    assert_eq!(
        (&changed["name"], &changed["value"]),
        (&json!("limit"), &json!("10"))
    );
    let (code, _) = cluster
        .cli(&["value", "set", "limit", "11", "--expected", "0"])
        .await;
    assert_eq!(code, Some(1), "the value already has a version");
    let got = cluster.cli(&["value", "get", "limit"]).await.1;
    assert_eq!((&got["value"], &got["version"]), (&json!("10"), &set["version"]));

    let elect = run_under(&cluster, "elect", &["--value", "me"], HOLD);
    let mut elected = ChildProcess::start("elected", elect, directory.path());
    let token = token(&mut elected).await;
    let got = cluster.cli(&["value", "get", "job"]).await.1;
    assert_eq!((&got["value"], &got["token"]), (&json!("me"), &json!(token)));
    assert_eq!(next().await["value"], json!("me"));
    elected.terminate().await;
    assert_eq!(next().await["value"], Value::Null);
    assert_eq!(cluster.cli(&["value", "get", "job"]).await.0, Some(1));
    watch.kill().await;
}

/// Readers share a lock, a semaphore limits its holders, and a multi-name lock is acquired atomically.
#[tokio::test]
async fn shared_locks_semaphores_and_multi_name_locks() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("kinds", directory.path()).await;
    let participant = cluster.participant().await;
    let lease = participant.lease(Duration::from_secs(60)).await.unwrap();
    let is_free = async |locking: LockAcquisition<'_>| match locking.try_acquire().await.unwrap() {
        Some(lock) => lock.release().await.is_ok(),
        None => false,
    };

    let reader = lease.lock("page").shared().await.unwrap();
    assert!(is_free(lease.lock("page").shared()).await);
    assert!(!is_free(lease.lock("page")).await);

    let _first = lease.lock("pool").permit_of(2).await.unwrap();
    let second = lease.lock("pool").permit_of(2).await.unwrap();
    assert!(!is_free(lease.lock("pool").permit_of(2)).await);
    second.release().await.unwrap();
    assert!(is_free(lease.lock("pool").permit_of(2)).await);

    assert!(!is_free(lease.lock("cover").and("page")).await);
    assert!(
        is_free(lease.lock("cover")).await,
        "a failed acquisition holds no name"
    );
    reader.release().await.unwrap();
    let _both = lease.lock("cover").and("page").await.unwrap();
    assert!(!is_free(lease.lock("cover")).await && !is_free(lease.lock("page").shared()).await);
}

/// The library's value API: only the expected version is replaced or deleted, and a watch misses no change.
#[tokio::test]
async fn library_compares_lists_and_watches_values() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("values", directory.path()).await;
    let values = cluster.participant().await.values();
    values.set("other", "unseen").await.unwrap();
    let green = values
        .compare_and_set("shop/colour", Version::NONE, "green")
        .await
        .unwrap();
    let (listed, version) = values.list("shop/").await.unwrap();
    assert_eq!(listed, Vec::from_iter(values.get("shop/colour").await.unwrap()));
    assert_eq!((&listed[0].bytes[..], listed[0].version), (&b"green"[..], green));

    let red = values.compare_and_set("shop/colour", green, "red").await.unwrap();
    let is_conflict = |error| matches!(error, LockError::Conflict { version } if version == red);
    assert!(
        values
            .compare_and_set("shop/colour", green, "blue")
            .await
            .is_err_and(is_conflict)
    );
    assert!(values.delete("shop/colour", green).await.is_err_and(is_conflict));
    values.delete("shop/colour", red).await.unwrap();
    assert_eq!(values.get("shop/colour").await.unwrap(), None);

    let mut watch = values.watch("shop/", version);
    assert_eq!(watch.next().await.unwrap().value.as_deref(), Some(&b"red"[..]));
    assert_eq!(watch.next().await.unwrap().value, None);
}
