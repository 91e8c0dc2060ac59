//! Leases, locks and elections with a real coordinator, through the library and through `synod lock`, `elect` and
//! `value`. (The example `single_runner`, which `examples/tests` runs, has a holder that is killed and one that is
//! stopped.)

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use synod::locks::{FenceError, FencingToken, LeaseOptions, LockError, Locking, Version};
use synod::stores::redb::RedbResource;
use synod::{AbortKind, CommitError};
use synod_processes::cluster::{Cluster, REPLICAS};
use synod_processes::eventually;
use synod_processes::program::{Program, Signal, command, run};

const TTL: Duration = Duration::from_secs(2);

/// Runs a script under a lock or an election.
fn under(cluster: &Cluster, verb: &str, options: &[&str], script: &str) -> tokio::process::Command {
    let mut lock = command("synod");
    lock.args([verb, "job", "--endpoints", &cluster.addresses()]);
    lock.args(options).args(["--", "sh", "-c", script]);
    lock
}

/// Prints the lock's token, and keeps the lock.
const HOLD: &str = "echo holds $SYNOD_FENCING_TOKEN; sleep 100";

fn hold(cluster: &Cluster, name: &str, directory: &Path) -> Program {
    Program::start(name, under(cluster, "lock", &["--ttl", "2"], HOLD), directory)
}

async fn token(program: &mut Program) -> u64 {
    program.line("holds").await.parse().unwrap()
}

/// I9: a thousand clients wait for one lock. Each release wakes exactly one of them, and each gets the lock once.
#[tokio::test]
async fn a_thousand_wait_in_line_and_one_wakes_at_a_time() {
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
    eventually("all stand in line", async || {
        assert!(futures::poll!(line.next()).is_pending(), "the lock is held");
        let locks = cluster.ask(&["lock", "get", "line"]).await.1;
        (locks["waiting_count"] == json!(COUNT)).then_some(())
    })
    .await;
    let mut held = first;
    let mut numbers = BTreeSet::new();
    for _ in 0..COUNT {
        let token = held.token();
        held.release().await.unwrap();
        let (number, next) = line.next().await.expect("somebody waits");
        held = next.unwrap();
        assert!(held.token() > token);
        assert!(
            futures::poll!(line.next()).is_pending() || line.is_empty(),
            "one woke"
        );
        assert!(numbers.insert(number));
    }
    assert_eq!(numbers.len(), COUNT);
    participant.shutdown().await;
}

/// I5, I6, I10: a holder without a coordinator gives up by its own clock before anybody else can get the lock.
#[tokio::test]
async fn without_a_coordinator_a_lock_is_lost_in_time() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("cut-off", directory.path()).await;
    let participant = cluster.participant().await;
    let lease = participant.lease(TTL).await.unwrap();
    let elected = lease.campaign("chief", "here").await.expect("nobody else stands");
    let mut observer = participant.values().observe("chief");
    assert_eq!(observer.next().await.unwrap().as_deref(), Some(&b"here"[..]));
    elected.proclaim("there").await.expect("elected");
    assert_eq!(observer.next().await.unwrap().as_deref(), Some(&b"there"[..]));

    // One dead leader does not end the lease.
    let leader = cluster.leader().await;
    cluster.kill(leader).await;
    tokio::time::sleep(TTL).await;
    assert!(elected.is_held());
    let others: Vec<u32> = REPLICAS.into_iter().filter(|id| cluster.runs(*id)).collect();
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
    eventually("nobody is elected", async || {
        observer.next().await.ok()?.is_none().then_some(())
    })
    .await;
    let lease = participant.lease(TTL).await.unwrap();
    let again = lease
        .campaign("chief", "again")
        .await
        .expect("nobody else stands");
    assert!(again.token() > elected.token());
    participant.shutdown().await;
}

/// I1: the database and the coordinator refuse a holder that has lost its lock without knowing it.
#[tokio::test]
async fn who_has_lost_a_lock_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("fenced", directory.path()).await;
    let participant = cluster.participant().await;
    let books = RedbResource::open(directory.path().join("books.redb")).unwrap();
    let books = participant.attach(books).await.unwrap();
    let options = LeaseOptions::new(Duration::from_secs(60)).holder("the first");
    let (first, second) = (
        participant.lease_with(options).await.unwrap(),
        participant.lease(Duration::from_secs(60)).await.unwrap(),
    );
    let old = first.lock("books").await.unwrap();
    let write = async |token: FencingToken| {
        let mut tx = books.manager().begin_local().unwrap();
        books.fence(&mut tx, "books", token).await?;
        tx.put("days", "today", "closed").await.unwrap();
        tx.commit().await.unwrap();
        Ok::<_, FenceError>(())
    };
    write(old.token()).await.expect("it holds the lock");
    let guarded = participant.begin();
    guarded.require(&old).expect("held, as far as anybody knows");

    let word = ["--author", "ann", "--reason", "it hangs"];
    let taken = cluster
        .ask(&[&["lock", "release", "books", "--force"][..], &word].concat())
        .await;
    assert_eq!(taken.0, Some(0), "{}", taken.1);
    let new = second.lock("books").await.unwrap();
    write(new.token()).await.expect("it holds the lock");
    let stale = write(old.token()).await.expect_err("lost");
    assert!(
        matches!(&stale, FenceError::Stale { seen, .. } if *seen == new.token()),
        "{stale}"
    );
    guarded
        .branch(&books, async |mut tx| Ok(tx.put("days", "today", "open").await?))
        .await
        .expect("the branch knows nothing of locks");
    let refused = guarded.commit().await.expect_err("the lock is somebody else's");
    assert!(
        matches!(&refused, CommitError::Aborted { cause, .. } if cause.kind == AbortKind::LockLost),
        "{refused}"
    );
    let requires = participant.begin();
    requires.require(&new).unwrap();
    let work = requires.branch(&books, async |mut tx| Ok(tx.put("days", "today", "open").await?));
    work.await.unwrap();
    requires.commit().await.expect("the lock is held");
    participant.shutdown().await;
}

/// `synod lock` passes on its command's exit code, and ends the command when it finds out that it has lost the lock.
#[tokio::test]
async fn a_command_runs_under_a_lock_and_ends_with_it() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("commands", directory.path()).await;
    cluster.leader().await;
    let ended = run(under(&cluster, "lock", &[], "exit 7")).await;
    assert_eq!(ended.status.code(), Some(7));

    let mut first = hold(&cluster, "first", directory.path());
    let first_token = token(&mut first).await;
    let taken = run(under(&cluster, "lock", &["--within", "0"], "exit 7")).await;
    assert_eq!(taken.status.code(), Some(121), "the command does not run");
    let mut second = hold(&cluster, "second", directory.path());
    eventually("the second waits", async || {
        let lock = cluster.ask(&["lock", "get", "job"]).await.1;
        assert_eq!(lock["holders"][0]["token"], json!(first_token));
        (lock["waiting_count"] == json!(1)).then_some(())
    })
    .await;
    assert_eq!(
        cluster.ask(&["lease", "list"]).await.1["leases"]
            .as_array()
            .map(Vec::len),
        Some(2)
    );

    first.signal(Signal::STOP);
    let second_token = token(&mut second).await;
    assert!(second_token > first_token);
    first.signal(Signal::CONT);
    assert_eq!(first.end().await, Some(120), "its lock was lost");

    assert_eq!(second.terminate().await, Some(128 + 15), "the command's own end");
    let free = cluster.ask(&["lock", "get", "job"]).await;
    assert_eq!(
        free,
        (Some(1), Value::Null),
        "a lock that nobody holds costs nothing"
    );
}

/// `synod elect` and `synod value`: the elected holder's value ends with the election; other values are compared and set.
#[tokio::test]
async fn values_are_compared_set_and_watched() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("values", directory.path()).await;
    cluster.leader().await;
    let mut watch = command("synod");
    watch.args(["value", "watch", "--json", "--after", "0"]);
    watch.args(["--endpoints", &cluster.addresses()]);
    let mut watch = Program::start("watch", watch, directory.path());
    let mut next = async || -> Value { serde_json::from_str(&watch.line("").await).expect("a line of JSON") };

    let (code, set) = cluster
        .ask(&["value", "set", "limit", "10", "--expected", "0"])
        .await;
    assert_eq!(code, Some(0), "{set}");
    let changed = next().await;
    assert_eq!(
        (&changed["name"], &changed["value"]),
        (&json!("limit"), &json!("10"))
    );
    let (code, _) = cluster
        .ask(&["value", "set", "limit", "11", "--expected", "0"])
        .await;
    assert_eq!(code, Some(1), "it has a version by now");
    let got = cluster.ask(&["value", "get", "limit"]).await.1;
    assert_eq!((&got["value"], &got["version"]), (&json!("10"), &set["version"]));

    let elect = under(&cluster, "elect", &["--value", "me"], HOLD);
    let mut elected = Program::start("elected", elect, directory.path());
    let token = token(&mut elected).await;
    let got = cluster.ask(&["value", "get", "job"]).await.1;
    assert_eq!((&got["value"], &got["token"]), (&json!("me"), &json!(token)));
    assert_eq!(next().await["value"], json!("me"));
    elected.terminate().await;
    assert_eq!(next().await["value"], Value::Null);
    assert_eq!(cluster.ask(&["value", "get", "job"]).await.0, Some(1));
    watch.kill().await;
}

/// Readers share a lock, a semaphore counts its holders, and a claim to several names takes all of them or none.
#[tokio::test]
async fn locks_are_shared_counted_and_taken_together() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("kinds", directory.path()).await;
    let participant = cluster.participant().await;
    let lease = participant.lease(Duration::from_secs(60)).await.unwrap();
    let is_free = async |locking: Locking<'_>| match locking.try_now().await.unwrap() {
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
        "the claim that failed keeps nothing"
    );
    reader.release().await.unwrap();
    let _both = lease.lock("cover").and("page").await.unwrap();
    assert!(!is_free(lease.lock("cover")).await && !is_free(lease.lock("page").shared()).await);
}

/// The library's side of values: only the expected version is replaced or deleted, and a watch misses no change.
#[tokio::test]
async fn a_program_compares_lists_and_watches_values() {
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
