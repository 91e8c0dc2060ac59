//! Tests of shared branches, which span several calls and are prepared at commit time (T3). They use three
//! real coordinator replicas and real redb files, over loopback.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::support::duplicating::{DelayedDuplicateChannel, DuplicatingChannel};
use crate::support::shop::{Handler, Item, ShopClient, handler, item};
use crate::support::{DELIVERY_TIMEOUT, call, commit, rollback_only, transactional};
use synod::grpc::call_id;
use synod::resource::ResourceError;
use synod::stores::redb::{RedbDatabase, RedbOptions};
use synod::{AbortKind, Attached, Error, IncomingCall, Participant, Transaction, TransactionStatus};
use synod_conformance::MemoryDisk;
use synod_rigs::eventually;
use synod_rigs::in_process::TestCluster;
use synod_snapshots::{assert_snapshot, transcript};
use tempfile::TempDir;
use tokio::sync::Notify;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// A participant with one database.
struct StockService {
    participant: Participant,
    stock: Attached<RedbDatabase>,
    folder: Arc<TempDir>,
}

impl StockService {
    async fn start(cluster: &TestCluster) -> Self {
        Self::start_in(cluster, Arc::new(tempfile::tempdir().unwrap())).await
    }

    async fn two(cluster: &TestCluster) -> (Self, Self) {
        (Self::start(cluster).await, Self::start(cluster).await)
    }

    /// Starts the service on the file in `folder`, as after a restart.
    async fn start_in(cluster: &TestCluster, folder: Arc<TempDir>) -> Self {
        let path = folder.path().join("stock.redb");
        Self::start_on(cluster, folder, |options| options.open(path)).await
    }

    async fn start_on(
        cluster: &TestCluster,
        folder: Arc<TempDir>,
        open: impl FnOnce(RedbOptions) -> Result<RedbDatabase, ResourceError>,
    ) -> Self {
        let addresses = cluster.peers.values().map(|address| format!("http://{address}"));
        let builder = Participant::builder().coordinators(addresses);
        let participant = builder.shutdown_timeout(Duration::ZERO).connect().await.unwrap();
        let store = open(RedbOptions::default().lock_timeout(Duration::from_secs(2))).unwrap();
        let stock = participant.attach(store).await.unwrap();
        Self {
            participant,
            stock,
            folder,
        }
    }

    fn number(&self, key: &str) -> Option<u64> {
        let snapshot = self.stock.snapshot().unwrap();
        let bytes = snapshot.get("stock", key).unwrap()?;
        Some(u64::from_be_bytes(bytes.as_ref().try_into().unwrap()))
    }

    fn adding(&self) -> Handler {
        transactional(self.stock.clone(), async |txn, stock, Item { name, amount }| {
            let mut tx = txn.begin_shared(&stock).await?;
            let before = tx.get_u64_for_update("stock", &name).await?.unwrap_or(10);
            let after = before
                .checked_add_signed(amount)
                .ok_or_else(|| Status::out_of_range("out of stock"))?;
            tx.put_u64("stock", &name, after).await?;
            tx.end();
            Ok(item(&name, i64::try_from(after).unwrap_or(i64::MAX)))
        })
    }

    async fn serve(&self, handler: Handler) -> Channel {
        crate::support::serve(&self.participant, handler).await
    }

    /// Waits until no branch is prepared and no lock is held.
    async fn wait_until_idle(&self) {
        eventually("no lock is held", async || {
            self.stock.lock_counts().0 == 0 && self.participant.in_doubt().is_empty()
        })
        .await;
    }
}

async fn add(txn: &Transaction, to: &Channel, name: &str, amount: i64) -> Result<i64, Status> {
    Ok(call(txn, to, name, amount).await?.into_inner().amount)
}

/// Returns the number of branches named in the commit record, and its read-only count.
async fn recorded(service: &StockService, gtid: synod::Gtid) -> (usize, u32) {
    match service.participant.outcome(gtid).await.unwrap() {
        TransactionStatus::Committed {
            branches,
            read_only_count,
        } => (branches.len(), read_only_count),
        other => panic!("{other:?}"),
    }
}

fn aborted_kind(result: Result<synod::Committed, Error>) -> (AbortKind, String) {
    match result {
        Err(Error::Aborted { cause, .. }) => (cause.kind, cause.text),
        other => panic!("{other:?}"),
    }
}

/// T3: three calls share one local transaction and one branch. Later calls see the writes of earlier ones and
/// do not wait for their locks. Nothing is visible before the commit. A dedicated branch commits
/// with it.
#[tokio::test]
async fn calls_of_one_transaction_share_one_branch() {
    let cluster = TestCluster::start().await;
    let (shop, buyer) = StockService::two(&cluster).await;
    let channel = shop.serve(shop.adding()).await;
    let txn = buyer.participant.begin();
    let gtid = txn.gtid();
    assert_eq!(add(&txn, &channel, "bolt", -3).await.unwrap(), 7);
    assert_eq!(add(&txn, &channel, "bolt", -3).await.unwrap(), 4);
    assert_eq!(add(&txn, &channel, "nut", 1).await.unwrap(), 11);
    let mut tx = txn.begin(&buyer.stock).await.unwrap();
    tx.put_u64("stock", "paid", 1).await.unwrap();
    tx.end();
    assert_eq!(
        (shop.number("bolt"), shop.participant.in_doubt().len()),
        (None, 0)
    );
    commit(txn).await;
    assert_eq!(
        (shop.number("bolt"), shop.number("nut"), buyer.number("paid")),
        (Some(4), Some(11), Some(1))
    );
    assert_eq!(recorded(&buyer, gtid).await, (2, 0));
    shop.wait_until_idle().await;
}

/// T15: a shared branch that wrote nothing is counted but not named in the commit record. The initiator's own
/// database can also use a shared branch.
#[tokio::test]
async fn shared_branch_may_be_read_only_or_local_to_the_initiator() {
    let cluster = TestCluster::start().await;
    let service = StockService::start(&cluster).await;
    let reading = transactional(service.stock.clone(), async |txn, stock, Item { name, .. }| {
        let mut tx = txn.begin_shared(&stock).await?;
        let found = tx.get_u64("stock", &name).await?.unwrap_or(10);
        tx.end();
        Ok(item(&name, i64::try_from(found).unwrap_or(i64::MAX)))
    });
    let channel = service.serve(reading).await;
    let own = StockService::start(&cluster).await;
    let txn = own.participant.begin();
    let gtid = txn.gtid();
    for _ in 0..2 {
        assert_eq!(add(&txn, &channel, "bolt", 0).await.unwrap(), 10);
    }
    for amount in [1, 2] {
        let mut tx = txn.begin_shared(&own.stock).await.unwrap();
        let before = tx.get_u64_for_update("stock", "sum").await.unwrap().unwrap_or(0);
        tx.put_u64("stock", "sum", before + amount).await.unwrap();
        tx.end();
    }
    commit(txn).await;
    assert_eq!(own.number("sum"), Some(3));
    assert_eq!(recorded(&own, gtid).await, (1, 1));
}

/// T4: calls from nested services are counted too, so the instance and the initiator agree on the call count.
#[tokio::test]
async fn nested_calls_share_the_branch_with_direct_ones() {
    let cluster = TestCluster::start().await;
    let (shop, buyer) = StockService::two(&cluster).await;
    let channel = shop.serve(shop.adding()).await;
    let below = channel.clone();
    let agent = StockService::start(&cluster).await;
    let agents = agent
        .serve(handler(move |request: Request<Item>| {
            let below = below.clone();
            async move {
                let incoming = IncomingCall::of(&request)?;
                let wanted = request.into_inner();
                let mut client = incoming.client(&below, ShopClient::new);
                client.call(wanted.clone()).await?;
                client.call(wanted).await
            }
        }))
        .await;
    let txn = buyer.participant.begin();
    let gtid = txn.gtid();
    assert_eq!(add(&txn, &channel, "bolt", -1).await.unwrap(), 9);
    assert_eq!(add(&txn, &agents, "bolt", -2).await.unwrap(), 5);
    assert_eq!(add(&txn, &channel, "bolt", -1).await.unwrap(), 4);
    commit(txn).await;
    assert_eq!(shop.number("bolt"), Some(4));
    assert_eq!(recorded(&buyer, gtid).await, (1, 0));
}

/// T1, T3: the replicated log holds no state for shared branches. If the leader fails before the commit, the
/// next leader sends the prepare request to the instance.
#[tokio::test]
async fn next_leader_prepares_shared_branches() {
    let mut cluster = TestCluster::start().await;
    let (shop, buyer) = StockService::two(&cluster).await;
    let channel = shop.serve(shop.adding()).await;
    let txn = buyer.participant.begin();
    assert_eq!(add(&txn, &channel, "bolt", -3).await.unwrap(), 7);
    assert_eq!(add(&txn, &channel, "bolt", -3).await.unwrap(), 4);
    let (leader, _) = cluster.leader().await;
    cluster.kill(leader);
    commit(txn).await;
    assert_eq!(shop.number("bolt"), Some(4));
}

/// T2: a duplicated call runs once in a shared branch and then aborts it, because the instance cannot know
/// which response the caller received.
#[tokio::test]
async fn duplicated_call_aborts() {
    let cluster = TestCluster::start().await;
    let (shop, buyer) = StockService::two(&cluster).await;
    let channel = shop.serve(shop.adding()).await;
    let txn = buyer.participant.begin();
    let repeated = txn
        .client(&DuplicatingChannel(channel.clone()), ShopClient::new)
        .call(item("bolt", -1))
        .await
        .expect_err("the duplicate is rejected");
    assert_eq!(repeated.code(), Code::FailedPrecondition, "{repeated:?}");
    let late = add(&txn, &channel, "bolt", -1).await.expect_err("rolled back");
    assert_snapshot!(late.message());
    for status in [&repeated, &late] {
        let call = call_id(status.metadata()).unwrap();
        txn.discard(call).unwrap();
    }
    txn.commit().await.expect("every call was discarded");
    shop.wait_until_idle().await;
    assert_eq!(shop.number("bolt"), None);
}

/// T3, T4: a call that arrives while its branch is being prepared is missing from the commit's call count.
/// The branch votes to abort, and its prepared state is rolled back.
#[tokio::test]
#[allow(
    clippy::await_holding_lock,
    reason = "the lock is held on purpose, to stall the disk"
)]
async fn call_during_prepare_aborts() {
    let cluster = TestCluster::start().await;
    let disk = MemoryDisk::default();
    let on_disk = disk.clone();
    let folder = Arc::new(tempfile::tempdir().unwrap());
    let open = |options: RedbOptions| options.open_backend(move || on_disk.backend());
    let shop = StockService::start_on(&cluster, folder, open).await;
    let buyer = StockService::start(&cluster).await;
    let channel = DelayedDuplicateChannel {
        channel: shop.serve(shop.adding()).await,
        send_duplicate: Arc::default(),
        duplicate_done: Arc::default(),
    };
    let txn = buyer.participant.begin();
    let mut client = txn.client(&channel, ShopClient::new);
    client.call(item("bolt", -1)).await.unwrap();
    drop(client);
    let (held, before) = (disk.hold_syncs(), disk.operation_count());
    let committing = tokio::spawn(txn.commit());
    eventually("the prepare has started", async || {
        disk.operation_count() > before
    })
    .await;
    channel.send_duplicate.notify_one();
    channel.duplicate_done.notified().await;
    drop(held);
    let (kind, text) = aborted_kind(committing.await.unwrap());
    assert_eq!(kind, AbortKind::VotedAbort, "{text}");
    assert_snapshot!(text);
    shop.wait_until_idle().await;
    assert_eq!(shop.number("bolt"), None);
}

/// T4: a failed call rolls back its entire branch. Even if the caller discards the call, the instance votes
/// to abort, because part of the call's work was done.
#[tokio::test]
async fn failed_call_aborts_the_whole_branch() {
    let cluster = TestCluster::start().await;
    let (shop, buyer) = StockService::two(&cluster).await;
    let channel = shop.serve(shop.adding()).await;
    let txn = buyer.participant.begin();
    assert_eq!(add(&txn, &channel, "bolt", -3).await.unwrap(), 7);
    let rejected = add(&txn, &channel, "bolt", -8)
        .await
        .expect_err("insufficient stock");
    assert_eq!(rejected.code(), Code::OutOfRange);
    txn.discard(call_id(rejected.metadata()).unwrap()).unwrap();
    let (kind, text) = aborted_kind(txn.commit().await);
    assert_eq!(kind, AbortKind::VotedAbort, "{text}");
    assert!(text.contains("out of stock"), "{text}");
    shop.wait_until_idle().await;
    assert_eq!(shop.number("bolt"), None);
}

/// T4: discarding a call cannot undo its work in a shared branch. If the library can detect this, it fails
/// before sending the commit request. Otherwise the instance detects it from the call count.
#[tokio::test]
async fn a_discarded_call_of_an_shared_branch_is_not_committed() {
    let transcript = transcript!();
    let cluster = TestCluster::start().await;
    let (shop, buyer) = StockService::two(&cluster).await;
    let channel = shop.serve(shop.adding()).await;
    for (discarded, is_known) in [(0, true), (1, false)] {
        let txn = buyer.participant.begin();
        let mut calls = Vec::new();
        for _ in 0..2 {
            let reply = call(&txn, &channel, "bolt", -1).await.unwrap();
            calls.push(call_id(reply.metadata()).unwrap());
        }
        txn.discard(calls[discarded]).unwrap();
        match (txn.commit().await, is_known) {
            (Err(Error::Invalid(text)), true) => transcript.add("the first call", text),
            (Err(Error::Aborted { cause, .. }), false) => transcript.add("the last call", cause.text),
            (other, _) => panic!("{other:?}"),
        }
        shop.wait_until_idle().await;
    }
    assert_eq!(shop.number("bolt"), None);
}

/// T3: an unprepared local transaction is lost with its process. A new process on the same database is a
/// different instance, and the commit aborts once it is clear that the original will not return.
#[tokio::test]
async fn restart_loses_unprepared_shared_branches() {
    let cluster = TestCluster::start().await;
    let buyer = StockService::start(&cluster).await;
    let shop = StockService::start(&cluster).await;
    let channel = shop.serve(shop.adding()).await;
    let txn = buyer.participant.begin();
    assert_eq!(add(&txn, &channel, "bolt", -3).await.unwrap(), 7);
    let folder = shop.folder.clone();
    shop.participant.shutdown().await;
    shop.stock.close().await.unwrap();
    drop(shop);
    let again = StockService::start_in(&cluster, folder).await;
    let (kind, text) = aborted_kind(txn.commit().await);
    assert_eq!(kind, AbortKind::VotedAbort, "{text}");
    assert!(text.contains("instance"), "{text}");
    assert_eq!(again.number("bolt"), None);
    again.wait_until_idle().await;
}

/// C13, T4: a caller that disconnects in mid-call rolls back the branch, and so does an abort by the
/// initiator.
#[tokio::test]
async fn abandoned_call_or_abort_rolls_back_the_branch() {
    let cluster = TestCluster::start().await;
    let (shop, buyer) = StockService::two(&cluster).await;
    let begun = Arc::new(Notify::new());
    let state = (shop.stock.clone(), begun.clone());
    let slow = transactional(state, async |txn, (stock, begun), wanted| {
        let mut tx = txn.begin_shared(&stock).await?;
        tx.put_u64("stock", &wanted.name, 1).await?;
        begun.notify_one();
        std::future::pending().await
    });
    let slowly = shop.serve(slow).await;
    let txn = buyer.participant.begin();
    tokio::select! {
        reply = add(&txn, &slowly, "bolt", 1) => panic!("the handler never returns: {reply:?}"),
        () = begun.notified() => {}
    }
    shop.wait_until_idle().await;
    rollback_only(txn).await;

    let channel = shop.serve(shop.adding()).await;
    let txn = buyer.participant.begin();
    assert_eq!(add(&txn, &channel, "bolt", -3).await.unwrap(), 7);
    txn.abort("changed my mind").await.expect("the abort is recorded");
    // This is far below the idle timeout, so it was the recorded abort that rolled back the branch.
    tokio::time::timeout(Duration::from_secs(5), shop.wait_until_idle())
        .await
        .unwrap();
    assert_eq!(shop.number("bolt"), None);
}

/// Runs many concurrent multi-call transactions over a few keys and kills the leader halfway. Committed
/// transactions are applied atomically, and no others are applied.
#[tokio::test]
async fn money_is_conserved_over_many_shared_branches_and_a_killed_leader() {
    const WORKER_COUNT: i64 = 4;
    let mut cluster = TestCluster::start().await;
    let (left, right) = StockService::two(&cluster).await;
    let (to_left, to_right) = (left.serve(left.adding()).await, right.serve(right.adding()).await);
    let buyer = Arc::new(StockService::start(&cluster).await);
    let mut running = tokio::task::JoinSet::new();
    let (committed_count, mut counted) = tokio::sync::watch::channel(0);
    for worker in 0..WORKER_COUNT {
        let (buyer, to_left, to_right) = (buyer.clone(), to_left.clone(), to_right.clone());
        let committed_count = committed_count.clone();
        running.spawn(async move {
            let mut moved: BTreeMap<String, i64> = BTreeMap::new();
            for round in 0..12_i64 {
                let name = format!("key-{}", (worker + round) % 3);
                let txn = buyer.participant.begin();
                // Transfer from one service to the other, with two calls to each.
                let calls = async {
                    add(&txn, &to_left, &name, 2).await?;
                    add(&txn, &to_right, &name, 1).await?;
                    add(&txn, &to_left, &name, -1).await?;
                    add(&txn, &to_right, &name, -2).await
                };
                if calls.await.is_err() {
                    continue;
                }
                let committed = match txn.commit().await {
                    Ok(committed) => Some(committed),
                    Err(Error::InDoubt(in_doubt)) => in_doubt.resolve().await.ok(),
                    Err(_) => None,
                };
                if let Some(committed) = committed {
                    *moved.entry(name).or_default() += 1;
                    committed_count.send_modify(|count| *count += 1);
                    committed.completed(DELIVERY_TIMEOUT).await.unwrap();
                }
            }
            moved
        });
    }
    drop(committed_count);
    counted.wait_for(|count| *count >= 10).await.unwrap();
    let (leader, _) = cluster.leader().await;
    cluster.kill(leader);
    let before = *counted.borrow();
    let mut moved: BTreeMap<String, i64> = BTreeMap::new();
    while let Some(ended) = running.join_next().await {
        for (name, count) in ended.unwrap() {
            *moved.entry(name).or_default() += count;
        }
    }
    left.wait_until_idle().await;
    right.wait_until_idle().await;
    // Each worker may have had one commit in flight when the leader was killed.
    let all = moved.values().sum::<i64>();
    assert!(
        all > before + WORKER_COUNT,
        "expected commits under the next leader: {all} in total, {before} before the kill"
    );
    for (name, count) in moved {
        let expected = |sum: i64| u64::try_from(10 + sum).ok();
        assert_eq!(left.number(&name), expected(count), "{name}");
        assert_eq!(right.number(&name), expected(-count), "{name}");
    }
}
