//! An operator lets the inbox forget an outbox that is gone for good.

use std::sync::Arc;

use crate::outbox_support::manual_relay::{ManualRelay, delivery};
use crate::outbox_support::{
    TOPIC, appending_inbox, consumer, effects, eventually, memory, open, publish, run, serve, stored,
    wait_for_error,
};
use crate::redb_support::{formatted, lose_power_if_failed, on_disk, options};
use synod::inbox::{Inbox, InboxError};
use synod::{Position, ResourceId};
use synod_conformance::MemoryDisk;
use synod_proto::v1;
use synod_proto::v1::delivery_response::Result as WireResult;
use synod_proto::v1::relay_frame;
use tokio::sync::Semaphore;

const RETIRED: ResourceId = ResourceId([1; 16]);

/// Source, watermark, count of rows, highest position, and whether it is connected.
type SenderRow = (ResourceId, u64, u64, u64, bool);

async fn origins(inbox: &Inbox) -> Vec<SenderRow> {
    let origins = inbox.senders(None, 100).await.unwrap();
    let shown = origins.into_iter().map(|origin| {
        assert_eq!(origin.consumer, "billing");
        let Position(watermark) = origin.watermark;
        let Position(highest) = origin.highest_applied;
        (
            origin.source,
            watermark,
            origin.row_count,
            highest,
            origin.is_connected,
        )
    });
    shown.collect()
}

async fn disconnected(inbox: &Inbox, source: ResourceId) {
    eventually("its stream is closed", async || {
        let origins = origins(inbox).await;
        origins.iter().all(|origin| origin.0 != source || !origin.4)
    })
    .await;
}

async fn forget(inbox: &Inbox) -> Result<u64, InboxError> {
    inbox
        .forget(RETIRED, "billing", "ada", "its service was retired")
        .await
}

/// H8, J7: an outbox that is not connected can be forgotten with all its rows, and other outboxes keep theirs. If it
/// comes back, messages whose confirmation it did not get are applied again, as the documentation says.
#[tokio::test]
async fn h8_operator_can_forget_a_retired_outbox() {
    let billing = memory();
    let inbox = appending_inbox(&billing);
    let server = serve(&inbox).await;
    let mut other = ManualRelay::open_from(2, server.url()).await;
    assert!(matches!(
        other.deliver_one(delivery(7, 7, 1)).await,
        WireResult::Applied(_)
    ));
    let mut relay_stream = ManualRelay::open(server.url()).await;
    for number in [1, 2] {
        let result = relay_stream
            .deliver_one(delivery(number.into(), number, number.into()))
            .await;
        assert!(matches!(result, WireResult::Applied(_)));
    }
    let kept = (ResourceId([2; 16]), 0, 1, 7, true);
    assert_eq!(origins(&inbox).await, [(RETIRED, 0, 2, 2, true), kept]);
    let behind = inbox.senders(Some((RETIRED, "billing")), 1).await.unwrap();
    assert_eq!(behind[0].source, kept.0);
    assert!(matches!(forget(&inbox).await, Err(InboxError::Connected { .. })));
    drop(relay_stream);
    disconnected(&inbox, RETIRED).await;
    let nameless = inbox.forget(RETIRED, "billing", "ada", " ").await;
    assert!(matches!(nameless, Err(InboxError::Invalid { .. })));
    let elsewhere = inbox.forget(RETIRED, "shipping", "ada", "gone").await;
    assert!(matches!(elsewhere, Err(InboxError::UnknownSender { .. })));

    assert_eq!(forget(&inbox).await.unwrap(), 2);
    assert_eq!(origins(&inbox).await, [kept]);
    assert!(matches!(
        forget(&inbox).await,
        Err(InboxError::UnknownSender { .. })
    ));
    let records = inbox.audit_log(10).await.unwrap();
    let expected = format!(
        "ada forgot 2 messages (positions 1 to 2) that had come from outbox {RETIRED} for consumer billing: its service was retired"
    );
    assert!(
        records.len() == 1 && records[0].ends_with(&expected),
        "{records:?}"
    );

    let mut relay_stream = ManualRelay::open(server.url()).await;
    assert!(matches!(
        relay_stream.deliver_one(delivery(1, 1, 1)).await,
        WireResult::Applied(_)
    ));
    assert_eq!(effects(&billing, "a"), "7 1 2 1");
    assert!(matches!(
        other.deliver_one(delivery(7, 7, 2)).await,
        WireResult::Duplicate(_)
    ));
}

/// H8: a handler that still runs when its stream is closed writes its row: until then its outbox is not forgotten.
#[tokio::test]
async fn h8_outbox_with_a_running_handler_cannot_be_forgotten() {
    let billing = memory();
    let (entered, released) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, {
            let (entered, released) = (entered.clone(), released.clone());
            move |_, tx| {
                let (entered, released) = (entered.clone(), released.clone());
                async move {
                    entered.add_permits(1);
                    released.acquire().await?.forget();
                    drop(tx);
                    Ok(())
                }
            }
        })
        .build()
        .unwrap();
    let server = serve(&inbox).await;
    let relay_stream = ManualRelay::open(server.url()).await;
    let deliveries = vec![delivery(1, 1, 1)];
    relay_stream
        .send(relay_frame::Frame::Batch(v1::DeliveryBatch { deliveries }))
        .await;
    entered.acquire().await.unwrap().forget();
    drop(relay_stream);
    eventually("only the handler holds it up", async || {
        matches!(forget(&inbox).await, Err(InboxError::Busy { .. }))
    })
    .await;
    released.add_permits(1);
    eventually("its row went with it", async || forget(&inbox).await.is_ok()).await;
    assert_eq!(origins(&inbox).await, []);
}

/// T11: a real outbox that comes back notices that the inbox no longer knows what it had confirmed, and waits for an
/// operator.
#[tokio::test]
async fn t11_returning_outbox_waits_for_readmission() {
    let (orders, billing) = (memory(), memory());
    let inbox = appending_inbox(&billing);
    let server = serve(&inbox).await;
    let outbox = open(&orders, [consumer("billing", server.url())]).await;
    let source = outbox.source();
    let relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    eventually("it is confirmed", async || {
        stored(&outbox).await == (0, 0, 0) && origins(&inbox).await == [(source, 2, 0, 1, true)]
    })
    .await;
    relay.kill().await;
    disconnected(&inbox, source).await;
    let forgotten = inbox
        .forget(source, "billing", "ada", "retired, she thinks")
        .await;
    assert_eq!(forgotten.unwrap(), 0, "its watermark alone was left");

    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "2").await;
    wait_for_error(&outbox, "readmit").await;
    assert_eq!(effects(&billing, "a"), "1");
    outbox
        .readmit("billing", "ada", "it was forgotten there")
        .await
        .unwrap();
    eventually("what it had not heard confirmed", async || {
        effects(&billing, "a") == "1 2"
    })
    .await;
}

/// H8, J7: the power fails at every operation while an outbox is forgotten in two parts: the rows that are left are
/// those of an earlier time, with their watermark, and the next call continues.
#[tokio::test]
async fn h8_power_loss_while_an_outbox_is_forgotten() {
    const COUNT: u64 = 4200;
    let open_store = |disk: &MemoryDisk| on_disk(disk, options()).unwrap();
    let disk = formatted();
    {
        let billing = open_store(&disk);
        let inbox = Inbox::builder(&billing)
            .handle(TOPIC, async |_, _tx| Ok(()))
            .build()
            .unwrap();
        let server = serve(&inbox).await;
        let mut relay_stream = ManualRelay::open(server.url()).await;
        relay_stream.deliver(COUNT).await;
        drop(relay_stream);
        server.kill();
        billing.close().await.unwrap();
    }
    let mut seen = vec![COUNT];
    for operation in 1.. {
        {
            let billing = open_store(&disk);
            let inbox = Inbox::builder(&billing).build().unwrap();
            disk.fail_from(disk.operation_count() + operation);
            let _ = forget(&inbox).await;
            let _ = billing.close().await;
        }
        lose_power_if_failed(&disk, operation);
        let billing = open_store(&disk);
        let inbox = Inbox::builder(&billing).build().unwrap();
        let left = origins(&inbox).await;
        let records = inbox.audit_log(10).await.unwrap().len();
        billing.close().await.unwrap();
        let Some((_, _, count, highest, false)) = left.first().copied() else {
            assert_eq!((left, records), (Vec::new(), 2));
            break;
        };
        assert_eq!(
            highest, count,
            "the first ones are left, at operation {operation}"
        );
        assert_eq!(records, usize::from(count < COUNT));
        if seen.last() != Some(&count) {
            seen.push(count);
        }
    }
    assert_eq!(seen, [COUNT, COUNT - 4096]);
}
