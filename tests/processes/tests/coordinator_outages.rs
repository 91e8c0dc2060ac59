//! The library while the leader is paused, and while the whole coordinator is down.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use synod::stores::redb::RedbDatabase;
use synod::{Attached, Error, Participant, RetryOptions, Transaction, TransactionOptions};
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::{STEP_TIMEOUT, eventually};
use tokio::time::{sleep, timeout};

/// I6: the sessions list the replicas in every order and renew at different times, so that some would try the
/// paused replica again, and some have renewed long before the pause.
#[tokio::test] // Covers I6.
#[ignore = "quiet"]
async fn leases_survive_a_paused_leader() {
    const TTL: Duration = Duration::from_secs(5);
    const SESSION_COUNT: u32 = 24;
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("paused", directory.path()).await;
    cluster.leader().await;
    let mut holders = Vec::new();
    for number in 0..SESSION_COUNT {
        let mut replicas = REPLICAS;
        replicas.rotate_left(number as usize % REPLICAS.len());
        if number % 2 == 0 {
            replicas.reverse();
        }
        let builder = Participant::builder().coordinators(replicas.map(|id| cluster.address(id)));
        let participant = builder.connect().await.unwrap();
        let lease = participant.lease(TTL).await.unwrap();
        holders.push((lease.lock(format!("job-{number}")).await.unwrap(), participant));
        sleep(TTL / 4 / SESSION_COUNT).await;
    }
    let leader = cluster.leader().await;
    cluster.pause(leader);
    sleep(TTL + TTL / 2).await;
    let lost_count = holders.iter().filter(|(lock, _)| !lock.is_held()).count();
    assert_eq!(lost_count, 0);
    join_all(holders.iter().map(|(_, participant)| participant.shutdown())).await;
}

struct Service {
    participant: Participant,
    database: Attached<RedbDatabase>,
}

impl Service {
    async fn start(cluster: &Cluster, name: &str) -> Self {
        let participant = cluster.participant().await;
        let store = RedbDatabase::open(cluster.directory().join(name)).unwrap();
        let database = participant.attach(store).await.unwrap();
        Self {
            participant,
            database,
        }
    }

    async fn write(&self, txn: &Transaction) -> Result<(), Error> {
        let mut tx = txn.begin(&self.database).await?;
        tx.put_u64("rows", "one", 1).await?;
        tx.end();
        Ok(())
    }

    fn begin_long(&self) -> Transaction {
        let options = TransactionOptions::default().deadline(10 * STEP_TIMEOUT);
        self.participant.begin_with(options).unwrap()
    }
}

async fn kill_all(cluster: &mut Cluster) {
    for id in REPLICAS {
        cluster.kill(id).await;
    }
}

#[track_caller]
fn assert_names_the_coordinator(error: &Error) {
    let message = error.to_string();
    assert!(matches!(error, Error::Unavailable(_)), "{message}");
    assert!(synod::is_retryable(error));
    assert!(
        message.starts_with("the coordinator is unavailable: no leader") && message.contains("127.0.0.1"),
        "{message}"
    );
}

#[tokio::test]
async fn new_work_is_rejected_while_the_coordinator_is_down() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("down", directory.path()).await;
    let service = Service::start(&cluster, "service.redb").await;
    let participant = &service.participant;
    assert!(participant.is_ready());
    let [dedicated, shared, calling, called] = [(); 4].map(|()| service.begin_long());
    let method = "POST".parse().unwrap();
    let call = called.start_call(&method, "a service").unwrap();
    kill_all(&mut cluster).await;

    let rejected = eventually("new transactions are rejected", async || {
        sleep(Duration::from_millis(100)).await;
        service.write(&participant.begin()).await.err()
    });
    assert_names_the_coordinator(&rejected.await);
    assert!(!participant.is_ready());
    assert_names_the_coordinator(&dedicated.begin(&service.database).await.unwrap_err());
    assert_names_the_coordinator(&shared.begin_shared(&service.database).await.unwrap_err());
    assert_names_the_coordinator(&calling.start_call(&method, "a service").unwrap_err());
    assert_names_the_coordinator(&participant.accept_call(&method, &call.headers()).unwrap_err());
    assert_eq!(service.database.lock_counts(), (0, 0));
    let trivial = participant.transaction_with(RetryOptions::default(), async |_| Ok::<_, Error>(()));
    trivial.await.expect("work without branches needs no coordinator");

    for id in REPLICAS {
        cluster.start_replica(id).await;
    }
    eventually("the service is ready", async || participant.is_ready()).await;
    let error = calling.commit().await.expect_err("its call was never made");
    assert!(synod::is_retryable(&error), "{error}");
    let txn = participant.begin();
    service.write(&txn).await.unwrap();
    txn.commit().await.unwrap();
    participant.shutdown().await;
    assert!(!participant.is_ready());
}

/// The first attempt has begun a branch, so it has an abort to send.
#[tokio::test]
async fn retry_does_not_wait_for_an_abort_that_cannot_be_sent() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("abort", directory.path()).await;
    let builder = Participant::builder().coordinators(REPLICAS.map(|id| cluster.address(id)));
    let participant = builder
        .outcome_timeout(10 * STEP_TIMEOUT)
        .connect()
        .await
        .unwrap();
    let store = RedbDatabase::open(directory.path().join("service.redb")).unwrap();
    let database = participant.attach(store).await.unwrap();
    kill_all(&mut cluster).await;
    let work = async |txn: Arc<Transaction>| {
        txn.begin(&database).await?.end();
        Err::<(), _>(Error::Overloaded("a conflict".to_owned()))
    };
    let retrying = participant.transaction_with(RetryOptions::default().max_attempts(3), work);
    let failed = timeout(STEP_TIMEOUT, retrying)
        .await
        .expect("`Participant::transaction` gives up");
    assert_names_the_coordinator(&failed.unwrap_err());
}

#[tokio::test]
async fn retry_timeout_ends_the_attempts_and_limits_the_deadline() {
    const TIMEOUT: Duration = Duration::from_secs(2);
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("timeout", directory.path()).await;
    let service = Service::start(&cluster, "service.redb").await;
    let options = RetryOptions::default()
        .max_attempts(u32::MAX)
        .timeout(TIMEOUT)
        .transaction(TransactionOptions::default().deadline(10 * STEP_TIMEOUT));

    let failing = async |_| Err::<(), _>(Error::Overloaded("a conflict".to_owned()));
    let began_at = Instant::now();
    let hanging = async |txn: Arc<Transaction>| {
        let _tx = txn.begin(&service.database).await?;
        std::future::pending::<Result<(), Error>>().await
    };
    let (failed, expired) = tokio::join!(
        timeout(
            STEP_TIMEOUT,
            service.participant.transaction_with(options, failing)
        ),
        timeout(
            STEP_TIMEOUT,
            service.participant.transaction_with(options, hanging)
        ),
    );
    assert!(
        matches!(
            (&failed, &expired),
            (
                Ok(Err(Error::Overloaded(_))),
                Ok(Err(Error::DeadlineExceeded { .. }))
            )
        ),
        "{failed:?}, {expired:?}"
    );
    assert!(began_at.elapsed() >= TIMEOUT / 2);
}
