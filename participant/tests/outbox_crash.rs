//! Outbox and inbox on disks that lose power at every single operation, one after the other: publishing, marking, deduplicating.

use std::time::Duration;

use crate::outbox_support::{TOPIC, appending_inbox, consumer, effects, open, run, serve, start_pipeline};
use crate::redb_support::{
    CLUSTER_ID, at_every_operation, branch, context, formatted, lose_power_if_failed, on_disk, options,
};
use synod::outbox::{Message, Outbox};
use synod::resource::{FinishResult, ResourceError, ResourceManager};
use synod::stores::redb::RedbResource;
use synod::{BoxError, Position};
use synod_conformance::{MemoryDisk as Disk, PowerLoss};

fn open_store(disk: &Disk) -> Result<RedbResource, ResourceError> {
    let options = options().lock_timeout(Duration::from_millis(50));
    on_disk(disk, options)
}

/// The last step whose success the caller was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LastConfirmedPublish {
    Nothing,
    First,
    Prepared,
    Committed,
    Third,
}

async fn publish(outbox: &Outbox<RedbResource>, store: &RedbResource, body: &str) -> Result<(), BoxError> {
    let mut tx = store.begin_local()?;
    tx.put("orders", body, body).await?;
    outbox
        .publish(&mut tx, Message::new(TOPIC, "a", body.to_owned()))
        .await?;
    tx.commit().await?;
    Ok(())
}

/// One message in a local transaction, one in a branch, one more.
async fn script(
    store: &RedbResource,
    url: &str,
    confirmed: &mut LastConfirmedPublish,
) -> Result<(), BoxError> {
    store.identity(Some(CLUSTER_ID)).await?;
    let outbox = Outbox::builder(store)
        .consumer(consumer("billing", url.to_owned()))
        .open()
        .await?;
    publish(&outbox, store, "1").await?;
    *confirmed = LastConfirmedPublish::First;
    let second = context(branch(1));
    let mut tx = store.begin(&second).await?;
    tx.put("orders", "2", "2").await?;
    outbox.publish(&mut tx, Message::new(TOPIC, "a", "2")).await?;
    store.prepare(&second, tx).await?;
    *confirmed = LastConfirmedPublish::Prepared;
    store.commit(&second.branch, 0).await?;
    *confirmed = LastConfirmedPublish::Committed;
    publish(&outbox, store, "3").await?;
    *confirmed = LastConfirmedPublish::Third;
    Ok(())
}

/// H11, F2, F4, B12: the power fails at every operation of the sender's disk. Every row that is there has its message,
/// in the same order and at its own position, and everything acknowledged is there.
#[tokio::test]
async fn power_loss_at_every_operation_while_publishing() {
    let url = "http://127.0.0.1:1";
    let count = {
        let disk = formatted();
        let before = disk.operation_count();
        let store = open_store(&disk).unwrap();
        script(&store, url, &mut LastConfirmedPublish::Nothing)
            .await
            .unwrap();
        drop(store);
        disk.operation_count() - before
    };
    assert!(count > 40, "{count}");
    for operation in 1..=count {
        for power_loss in [PowerLoss::Lost, PowerLoss::Kept, PowerLoss::Torn(operation)] {
            crash_while_publishing(url, operation, power_loss).await;
        }
    }
}

async fn crash_while_publishing(url: &str, operation: u64, power_loss: PowerLoss) {
    let disk = formatted();
    disk.fail_from(disk.operation_count() + operation);
    let mut confirmed = LastConfirmedPublish::Nothing;
    if let Ok(store) = open_store(&disk) {
        let _ = script(&store, url, &mut confirmed).await;
    }
    disk.lose_power(power_loss);
    let store = open_store(&disk).unwrap();
    for in_doubt in store.in_doubt().await.unwrap() {
        assert_eq!(
            store.commit(&in_doubt.context.branch, 0).await.unwrap(),
            FinishResult::Applied
        );
    }
    let outbox = open(&store, [consumer("billing", url.to_owned())]).await;
    let listed = outbox.list(None, Position(0), 100).await.unwrap();
    let rows = store.snapshot().unwrap().scan("orders", "").unwrap();
    let context = format!("operation {operation}, {power_loss:?}, told {confirmed:?}: {listed:?}");
    assert_eq!(listed.len(), rows.len(), "{context}");
    let min_expected = match confirmed {
        LastConfirmedPublish::Nothing => 0,
        LastConfirmedPublish::First => 1,
        LastConfirmedPublish::Prepared | LastConfirmedPublish::Committed => 2,
        LastConfirmedPublish::Third => 3,
    };
    assert!(listed.len() >= min_expected, "{context}");
    assert!(
        listed
            .windows(2)
            .all(|pair| pair[0].message.sequence < pair[1].message.sequence),
        "{context}"
    );
    let keys = store.snapshot().unwrap().scan("synod:outbox_key", "").unwrap();
    assert_eq!(keys.len(), rows.len(), "{context}");
    publish(&outbox, &store, "9").await.unwrap();
}

/// H7, H8, F5: at every operation of the sender's disk while a relay records what is settled, and of the consumer's
/// disk while its inbox deduplicates and forgets: after everybody was started again, each message has taken effect once
/// and in order, and nothing is left of it.
#[tokio::test]
async fn power_loss_at_every_operation_while_delivering() {
    at_every_operation(10, async |operation| {
        crash_while_delivering(false, operation).await
    })
    .await;
    at_every_operation(10, async |operation| {
        crash_while_delivering(true, operation).await
    })
    .await;
}

/// Returns whether the disk reached this operation.
async fn crash_while_delivering(is_consumer: bool, operation: u64) -> bool {
    let disks = [formatted(), formatted()];
    let disk = &disks[usize::from(is_consumer)];
    let expected = ["1", "2", "3"];
    {
        let orders = open_store(&disks[0]).unwrap();
        let billing = open_store(&disks[1]).unwrap();
        let server = serve(&appending_inbox(&billing)).await;
        let outbox = open(&orders, [consumer("billing", server.url())]).await;
        for body in expected {
            publish(&outbox, &orders, body).await.unwrap();
        }
        disk.fail_from(disk.operation_count() + operation);
        let relay = run(outbox.relay());
        let is_done = async || {
            let is_forgotten = billing
                .snapshot()
                .is_ok_and(|snapshot| snapshot.scan("synod:inbox", "").is_ok_and(|rows| rows.is_empty()));
            let status = outbox.status().await;
            is_forgotten
                && status.is_ok_and(|status| status.stored_count == 0)
                && effects(&billing, "a") == "1 2 3"
        };
        while !disk.has_failed() && !is_done().await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        relay.kill().await;
        server.kill();
        // Both processes are gone: nothing of theirs writes any more.
        for store in [orders, billing] {
            let _ = store.close().await;
        }
    }
    let has_failed = lose_power_if_failed(disk, operation);
    let orders = open_store(&disks[0]).unwrap();
    let billing = open_store(&disks[1]).unwrap();
    let (_server, outbox, _relay) = start_pipeline(&orders, &appending_inbox(&billing), 20).await;
    loop {
        let status = outbox.status().await.unwrap();
        if status.stored_count == 0 && effects(&billing, "a") == "1 2 3" {
            break;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    has_failed
}
