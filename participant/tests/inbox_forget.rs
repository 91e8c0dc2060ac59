//! An operator lets the inbox forget an outbox that is gone for good.

use std::sync::Arc;

use crate::outbox_support::line::{Line, delivery};
use crate::outbox_support::{
    TOPIC, appending, consumer, effects, eventually, memory, open, publish, run, says, serve, stored,
};
use crate::redb_support::{formatted, lose_power_if_failed, on_disk, options};
use synod::inbox::{Inbox, InboxError};
use synod::{Position, ResourceId};
use synod_conformance::MemoryDisk;
use synod_proto::v1;
use synod_proto::v1::delivery_answer::Answer;
use synod_proto::v1::relay_frame;
use tokio::sync::Semaphore;

const GONE: ResourceId = ResourceId([1; 16]);

/// Source, watermark, count of rows, highest position, and whether it is connected.
type Origin = (ResourceId, u64, u64, u64, bool);

async fn origins(inbox: &Inbox) -> Vec<Origin> {
    let origins = inbox.origins(None, 100).await.unwrap();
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
        .forget(GONE, "billing", "ada", "its service was retired")
        .await
}

/// H8, J7: an outbox that is not connected can be forgotten with all its rows, and other outboxes keep theirs. If it
/// comes back, messages whose confirmation it did not get are applied again, as the documentation says.
#[tokio::test]
async fn h8_an_outbox_that_is_gone_is_forgotten_by_name() {
    let billing = memory();
    let inbox = appending(&billing);
    let server = serve(&inbox).await;
    let mut other = Line::open_from(2, server.url()).await;
    assert!(matches!(
        other.answer(delivery(7, 7, 1)).await,
        Answer::Applied(_)
    ));
    let mut line = Line::open(server.url()).await;
    for number in [1, 2] {
        let answer = line.answer(delivery(number.into(), number, number.into())).await;
        assert!(matches!(answer, Answer::Applied(_)));
    }
    let kept = (ResourceId([2; 16]), 0, 1, 7, true);
    assert_eq!(origins(&inbox).await, [(GONE, 0, 2, 2, true), kept]);
    let behind = inbox.origins(Some((GONE, "billing")), 1).await.unwrap();
    assert_eq!(behind[0].source, kept.0);
    assert!(matches!(forget(&inbox).await, Err(InboxError::Connected { .. })));
    drop(line);
    disconnected(&inbox, GONE).await;
    let nameless = inbox.forget(GONE, "billing", "ada", " ").await;
    assert!(matches!(nameless, Err(InboxError::Invalid { .. })));
    let elsewhere = inbox.forget(GONE, "shipping", "ada", "gone").await;
    assert!(matches!(elsewhere, Err(InboxError::UnknownOrigin { .. })));

    assert_eq!(forget(&inbox).await.unwrap(), 2);
    assert_eq!(origins(&inbox).await, [kept]);
    assert!(matches!(
        forget(&inbox).await,
        Err(InboxError::UnknownOrigin { .. })
    ));
    let records = inbox.records(10).await.unwrap();
    let word = format!(
        "ada forgot 2 messages (positions 1 to 2) that had come from outbox {GONE} for consumer billing: its service was retired"
    );
    assert!(records.len() == 1 && records[0].ends_with(&word), "{records:?}");

    let mut line = Line::open(server.url()).await;
    assert!(matches!(line.answer(delivery(1, 1, 1)).await, Answer::Applied(_)));
    assert_eq!(effects(&billing, "a"), "7 1 2 1");
    assert!(matches!(
        other.answer(delivery(7, 7, 2)).await,
        Answer::Duplicate(_)
    ));
}

/// H8: a handler that still runs when its stream is closed writes its row: until then its outbox is not forgotten.
#[tokio::test]
async fn h8_an_outbox_whose_message_is_being_handled_is_not_forgotten() {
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
    let line = Line::open(server.url()).await;
    let deliveries = vec![delivery(1, 1, 1)];
    line.say(relay_frame::Frame::Batch(v1::DeliveryBatch { deliveries }))
        .await;
    entered.acquire().await.unwrap().forget();
    drop(line);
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
async fn t11_an_outbox_that_comes_back_waits_until_its_consumer_is_readmitted() {
    let (orders, billing) = (memory(), memory());
    let inbox = appending(&billing);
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
    says(&outbox, "readmit").await;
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
        let mut line = Line::open(server.url()).await;
        line.deliver(COUNT).await;
        drop(line);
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
        let records = inbox.records(10).await.unwrap().len();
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
