//! Messages published in branches: visible if the branch commits, and a branch in doubt holds back the keys that it wrote, and no
//! others. And many writers with two relays.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::outbox_support::{
    TOPIC, appending_inbox, consumer, effects, eventually, memory, open, publish, run, serve, start_pipeline,
    wait_until_empty,
};
use crate::redb_support::{bound, branch, context};
use synod::outbox::{Message, PublishError};
use synod::resource::{FinishResult, PrepareResult, ResourceError, ResourceManager};
use synod::stores::redb::RedbOptions;
use synod_proto::environment::Connector;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

/// H1, H2, H3, H4: what a branch published appears when it commits, behind everything that became visible meanwhile; in between its
/// keys' publishers wait, and all other keys go on. Also over a restart of the process.
#[tokio::test]
async fn h2_h3_in_doubt_branch_blocks_only_its_own_keys() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("orders.redb");
    let options = || {
        let options = RedbOptions::default();
        options.lock_timeout(std::time::Duration::from_millis(20))
    };
    let billing = memory();
    let server = serve(&appending_inbox(&billing)).await;
    let orders = bound(options().open(&path).unwrap()).await;
    let outbox = open(&orders, [consumer("billing", server.url())]).await;
    let relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    let in_doubt_context = context(branch(1));
    let mut tx = orders.begin(&in_doubt_context).await.unwrap();
    for (key, body) in [("a", "2"), ("b", "1")] {
        outbox
            .publish(&mut tx, Message::new(TOPIC, key, body))
            .await
            .unwrap();
    }
    assert_eq!(
        orders.prepare(&in_doubt_context, tx).await.unwrap(),
        PrepareResult::Durable { proof: 0 }
    );
    relay.kill().await;
    drop(outbox);
    orders.close().await.unwrap();
    drop(orders);

    let orders = options().open(&path).unwrap();
    let outbox = open(&orders, [consumer("billing", server.url())]).await;
    let _relay = run(outbox.relay());
    for number in 1..=10 {
        publish(&outbox, &orders, "c", &number.to_string()).await;
    }
    eventually("other keys go on", async || {
        effects(&billing, "c") == "1 2 3 4 5 6 7 8 9 10"
    })
    .await;
    let mut tx = orders.begin_local().unwrap();
    let rejected = outbox
        .publish(&mut tx, Message::new(TOPIC, "a", "too early"))
        .await;
    let Err(PublishError::Resource(ResourceError::LockTimeout { .. })) = rejected else {
        panic!("{rejected:?}")
    };
    assert_eq!(
        (effects(&billing, "a"), effects(&billing, "b")),
        ("1".into(), String::new())
    );
    wait_until_empty(&outbox).await;

    assert_eq!(orders.commit(&branch(1), 0).await.unwrap(), FinishResult::Applied);
    publish(&outbox, &orders, "a", "3").await;
    eventually("its messages come in their order", async || {
        effects(&billing, "a") == "1 2 3" && effects(&billing, "b") == "1"
    })
    .await;
    // F5: a repeated commit publishes nothing again.
    assert_eq!(
        orders.commit(&branch(1), 0).await.unwrap(),
        FinishResult::AlreadyApplied
    );
    wait_until_empty(&outbox).await;
    assert_eq!(effects(&billing, "a"), "1 2 3");
}

#[tokio::test]
async fn an_aborted_branch_publishes_nothing_and_frees_its_keys() {
    let (orders, billing) = (bound(memory()).await, memory());
    let (_server, outbox, _relay) = start_pipeline(&orders, &appending_inbox(&billing), 20).await;
    let aborted = context(branch(1));
    let mut tx = orders.begin(&aborted).await.unwrap();
    outbox
        .publish(&mut tx, Message::new(TOPIC, "a", "never"))
        .await
        .unwrap();
    orders.prepare(&aborted, tx).await.unwrap();
    assert_eq!(orders.abort(&branch(1)).await.unwrap(), FinishResult::Applied);
    publish(&outbox, &orders, "a", "1").await;
    eventually("only what was committed", async || effects(&billing, "a") == "1").await;
}

/// H5, H10, H13: 32 writers publish to 10 keys while two relays send, one of which is killed and replaced again and again, on its way
/// to the consumer or with messages on its way: each message takes effect once, of a key in the order of its sequence numbers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn h5_many_writers_and_two_relays_keep_each_keys_order() {
    const WRITER_COUNT: usize = 32;
    const MESSAGE_COUNT: usize = 20;
    const _: () = assert!(MESSAGE_COUNT < WRITER_COUNT, "there is always enough to wait for");
    let (orders, billing) = (memory(), memory());
    let server = serve(&appending_inbox(&billing)).await;
    let connections = Arc::new(AtomicUsize::new(0));
    let connector = Connector::new({
        let (connections, address) = (connections.clone(), server.address);
        move |_| {
            connections.fetch_add(1, Ordering::SeqCst);
            TcpStream::connect(address)
        }
    });
    let outbox = open(&orders, [consumer("billing", server.url()).connector(connector)]).await;
    let steady = run(outbox.relay());
    // Each run of the second relay has as many new messages as there are writers.
    let turns = Arc::new(Semaphore::new(0));
    let writers: Vec<_> = (0..WRITER_COUNT)
        .map(|writer| {
            let (outbox, orders, turns) = (outbox.clone(), orders.clone(), turns.clone());
            tokio::spawn(async move {
                for number in 0..MESSAGE_COUNT {
                    turns.acquire().await.unwrap().forget();
                    let key = format!("k{}", (writer + number) % 10);
                    // The number under the key's lock is the order in which publishers got it.
                    let mut tx = orders.begin_local().unwrap();
                    let at = tx.get_u64_for_update("counts", &key).await.unwrap().unwrap_or(0) + 1;
                    tx.put_u64("counts", &key, at).await.unwrap();
                    outbox
                        .publish(&mut tx, Message::new(TOPIC, &key, at.to_string()))
                        .await
                        .unwrap();
                    tx.commit().await.unwrap();
                }
            })
        })
        .collect();
    let effect_count = || {
        let keys = (0..10).map(|key| effects(&billing, &format!("k{key}")));
        keys.map(|list| list.split_whitespace().count()).sum::<usize>()
    };
    for run_index in 0..MESSAGE_COUNT {
        let before = connections.load(Ordering::SeqCst);
        let second = run(outbox.relay());
        eventually("it connects", async || {
            connections.load(Ordering::SeqCst) > before
        })
        .await;
        // Killed a little later each time.
        let flown = effect_count() + run_index;
        turns.add_permits(WRITER_COUNT);
        eventually("messages flow", async || effect_count() >= flown).await;
        second.kill().await;
    }
    for writer in writers {
        writer.await.unwrap();
    }
    let snapshot = orders.snapshot().unwrap();
    let count = |key: &str| {
        let count = snapshot.get("counts", key).unwrap().unwrap();
        u64::from_be_bytes(count.as_ref().try_into().unwrap())
    };
    let expected: Vec<(String, String)> = (0..10)
        .map(|key| {
            let key = format!("k{key}");
            let numbers: Vec<_> = (1..=count(&key)).map(|number| number.to_string()).collect();
            (key, numbers.join(" "))
        })
        .collect();
    assert_eq!(
        (0..10).map(|key| count(&format!("k{key}"))).sum::<u64>(),
        (WRITER_COUNT * MESSAGE_COUNT) as u64
    );
    eventually("all effects in order", async || {
        expected
            .iter()
            .all(|(key, numbers)| effects(&billing, key) == *numbers)
    })
    .await;
    wait_until_empty(&outbox).await;
    drop(steady);
}
