//! Who may deliver to whom, and what an operator's service answers.

use crate::outbox_support::{
    TOPIC, appending_inbox, consumer, effects, eventually, memory, open, publish, publish_message, row_count,
    run, serve, serve_at, start_pipeline, stored, wait_for_error, wait_until_empty,
};
use crate::redb_support::{CLUSTER_ID, bound};
use synod::inbox::Inbox;
use synod::outbox::Outbox;
use synod::resource::ResourceManager;
use synod::stores::redb::RedbResource;
use synod::{ClusterId, Position};
use synod_proto::v1;
use synod_proto::v1::messages_client::MessagesClient;
use synod_proto::v1::outbox_admin_client::OutboxAdminClient;

/// T11: a staging copy of a service does not take the messages of production.
#[tokio::test]
async fn t11_an_outbox_of_another_coordinator_is_rejected() {
    let (orders, billing) = (bound(memory()).await, memory());
    billing.identity(Some(ClusterId([9; 16]))).await.unwrap();
    let (_server, outbox, _relay) = start_pipeline(&orders, &appending_inbox(&billing), 20).await;
    publish(&outbox, &orders, "a", "1").await;
    wait_for_error(&outbox, &CLUSTER_ID.to_string()).await;
    assert_eq!(
        (effects(&billing, "a"), stored(&outbox).await.0),
        (String::new(), 1)
    );
}

/// T11: another database that answers at a consumer's address, or one that lost what it confirmed, is not taken for it until an
/// operator says so.
#[tokio::test]
async fn replaced_consumer_database_gets_nothing_until_readmitted() {
    let (orders, billing, other) = (memory(), memory(), memory());
    let (server, outbox, _relay) = start_pipeline(&orders, &appending_inbox(&billing), 20).await;
    publish(&outbox, &orders, "a", "1").await;
    // Waits for the confirmation, not only for the effect: an unconfirmed message would rightly go to the next
    // database, too.
    wait_until_empty(&outbox).await;
    assert_eq!(effects(&billing, "a"), "1");
    let address = server.kill();
    let _server = serve_at(&appending_inbox(&other), address).await;
    publish(&outbox, &orders, "a", "2").await;
    wait_for_error(&outbox, "readmit").await;
    assert_eq!(effects(&other, "a"), "");
    outbox
        .readmit("billing", "ops", "replaced by an empty one")
        .await
        .unwrap();
    eventually("the new one gets what is left", async || {
        effects(&other, "a") == "2"
    })
    .await;
}

/// T11: an outbox that was restored from a backup would give the same positions again. Its consumer notices that, and
/// the outbox sends nothing.
#[tokio::test]
async fn restored_outbox_sends_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (path, backup) = (
        folder.path().join("orders.redb"),
        folder.path().join("backup.redb"),
    );
    let billing = memory();
    let server = serve(&appending_inbox(&billing)).await;
    {
        let orders = RedbResource::open(&path).unwrap();
        drop(open(&orders, [consumer("billing", server.url())]).await);
        orders.close().await.unwrap();
    }
    std::fs::copy(&path, &backup).unwrap();
    {
        let orders = RedbResource::open(&path).unwrap();
        let outbox = open(&orders, [consumer("billing", server.url())]).await;
        let relay = run(outbox.relay());
        publish(&outbox, &orders, "a", "1").await;
        eventually("the inbox knows the watermark", async || {
            effects(&billing, "a") == "1" && row_count(&billing, "synod:inbox") == 0
        })
        .await;
        relay.kill().await;
    }
    let orders = RedbResource::open(&backup).unwrap();
    let outbox = open(&orders, [consumer("billing", server.url())]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "another first").await;
    wait_for_error(&outbox, "has lost data").await;
    assert_eq!(effects(&billing, "a"), "1");
}

/// A frame that is no hello, too long, or of an unknown kind ends its own stream with a reason, and no other stream.
#[tokio::test]
async fn malformed_frames_are_rejected() {
    let billing = memory();
    let server = serve(&Inbox::builder(&billing).build().unwrap()).await;
    let mut client = MessagesClient::connect(server.url()).await.unwrap();
    let hello = |consumer: String| v1::RelayFrame {
        frame: Some(v1::relay_frame::Frame::Hello(v1::RelayHello {
            source: vec![1; 16].into(),
            cluster_id: None,
            consumer,
        })),
    };
    let batch = |topic: String| v1::RelayFrame {
        frame: Some(v1::relay_frame::Frame::Batch(v1::DeliveryBatch {
            deliveries: vec![v1::MessageDelivery {
                id: vec![1; 16].into(),
                position: 1,
                topic,
                ..v1::MessageDelivery::default()
            }],
        })),
    };
    for frames in [
        vec![v1::RelayFrame { frame: None }],
        vec![batch("t".to_owned())],
        vec![hello(String::new())],
        vec![hello("c".repeat(200))],
        vec![hello("c".to_owned()), hello("c".to_owned())],
        vec![hello("c".to_owned()), batch("t".repeat(200))],
    ] {
        let shown = format!("{frames:?}");
        let rejected = match client.deliver(tokio_stream::iter(frames)).await {
            Err(status) => status,
            Ok(response) => {
                let mut frames = response.into_inner();
                loop {
                    match frames.message().await {
                        Ok(Some(_)) => {}
                        Ok(None) => panic!("{shown} was taken"),
                        Err(status) => break status,
                    }
                }
            }
        };
        assert_eq!(
            rejected.code(),
            tonic::Code::InvalidArgument,
            "{shown}: {rejected}"
        );
    }
}

async fn admin_client(outbox: &Outbox<RedbResource>) -> OutboxAdminClient<tonic::transport::Channel> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let admin = tonic::transport::Server::builder()
        .add_service(outbox.admin_server())
        .serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener));
    tokio::spawn(admin);
    OutboxAdminClient::connect(format!("http://{address}"))
        .await
        .unwrap()
}

/// Every request rejects a name that is too long for a consumer or a topic.
#[tokio::test]
async fn admin_requests_reject_overlong_names() {
    let orders = memory();
    let outbox = open(&orders, [consumer("billing", "http://127.0.0.1:1".to_owned())]).await;
    let mut client = admin_client(&outbox).await;
    let long = || "n".repeat(129);
    let (id, by) = (vec![7; 16], "ops".to_owned());
    let settle = v1::DeadLetterRequest {
        id: id.clone().into(),
        consumer: long(),
        author: by.clone(),
        reason: by.clone(),
    };
    let requeue_all = |consumer: String, topic: String| v1::OutboxRequeueAllRequest {
        consumer,
        topic,
        author: by.clone(),
        reason: by.clone(),
    };
    let list = v1::OutboxListRequest {
        consumer: long(),
        ..v1::OutboxListRequest::default()
    };
    let dead = v1::ListDeadLettersRequest {
        consumer: long(),
        ..v1::ListDeadLettersRequest::default()
    };
    let readmit = v1::OutboxReadmitRequest {
        consumer: long(),
        author: by.clone(),
        reason: by.clone(),
    };
    let unsubscribe = |consumer: String, topic: String| v1::OutboxUnsubscribeRequest {
        consumer,
        topic,
        author: by.clone(),
        reason: by.clone(),
    };
    let count = |consumer: String, topic: String| v1::OutboxUndeliveredCountRequest { consumer, topic };
    let billing = || "billing".to_owned();
    let results = [
        client.list(list).await.map(|_| ()),
        client.list_dead_letters(dead).await.map(|_| ()),
        client.requeue(settle.clone()).await.map(|_| ()),
        client.discard(settle).await.map(|_| ()),
        client
            .requeue_all(requeue_all(long(), String::new()))
            .await
            .map(|_| ()),
        client
            .requeue_all(requeue_all(billing(), long()))
            .await
            .map(|_| ()),
        client.readmit(readmit).await.map(|_| ()),
        client
            .unsubscribe(unsubscribe(long(), String::new()))
            .await
            .map(|_| ()),
        client
            .unsubscribe(unsubscribe(billing(), long()))
            .await
            .map(|_| ()),
        client
            .count_undelivered(count(long(), String::new()))
            .await
            .map(|_| ()),
        client
            .count_undelivered(count(billing(), long()))
            .await
            .map(|_| ()),
    ];
    for (number, results) in results.into_iter().enumerate() {
        let rejected = results.expect_err("is too long");
        assert_eq!(
            rejected.code(),
            tonic::Code::InvalidArgument,
            "{number}: {rejected}"
        );
        assert!(
            rejected.message().contains("must be at most 128 bytes"),
            "{number}: {rejected}"
        );
    }
}

/// The operator's service: status, list, dead letters, requeue and discard, with what was done and by whom.
#[tokio::test]
async fn admin_api_lists_requeues_and_discards_dead_letters() {
    let (orders, billing) = (memory(), memory());
    let failing = Inbox::builder(&billing)
        .handle(TOPIC, async |_, _tx| Err("never".into()))
        .build()
        .unwrap();
    let (_server, outbox, _relay) = start_pipeline(&orders, &failing, 2).await;
    let mut client = admin_client(&outbox).await;
    let ids = [
        publish(&outbox, &orders, "a", "1").await,
        publish(&outbox, &orders, "b", "2").await,
    ];
    eventually("both are dead", async || stored(&outbox).await.2 == 2).await;
    let status = client
        .status(v1::OutboxStatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!((status.stored_count, status.consumers[0].dead_count), (2, 2));
    assert_eq!(&status.source[..], outbox.source().0);
    let dead = client
        .list_dead_letters(v1::ListDeadLettersRequest::default())
        .await
        .unwrap()
        .into_inner()
        .dead_letters;
    let shown: Vec<_> = dead
        .iter()
        .map(|letter| {
            (
                letter.consumer.as_str(),
                letter.attempt_count,
                letter.reason.as_str(),
            )
        })
        .collect();
    assert_eq!(shown, [("billing", 2, "never"); 2]);
    let request = |id: &synod::MessageId, reason: &str| v1::DeadLetterRequest {
        id: id.0.to_vec().into(),
        consumer: String::new(),
        author: "ops".to_owned(),
        reason: reason.to_owned(),
    };
    let nameless = client.discard(request(&ids[0], "")).await.unwrap_err();
    assert_eq!(nameless.code(), tonic::Code::InvalidArgument);
    let discarded = client
        .discard(request(&ids[0], "a test order"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(discarded.consumers, ["billing"]);
    let unknown = client.requeue(request(&ids[0], "too late")).await.unwrap_err();
    assert_eq!(unknown.code(), tonic::Code::NotFound);
    client.requeue(request(&ids[1], "once more")).await.unwrap();
    eventually("it died again, and the other one is gone", async || {
        stored(&outbox).await == (1, 0, 1)
    })
    .await;
    let page = client
        .list(v1::OutboxListRequest {
            max_count: 1,
            ..v1::OutboxListRequest::default()
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (page.entries[0].states[0].state.as_str(), page.next_after),
        ("dead", Some(2))
    );
    let records = outbox.audit_log(10).await.unwrap();
    assert!(
        records[0].contains("requeued") && records[1].contains("a test order"),
        "{records:?}"
    );
    let mut pages = Vec::new();
    let mut before = None;
    loop {
        let request = v1::ListAuditRecordsRequest { before, max_count: 1 };
        let mut page = client.list_audit_records(request).await.unwrap().into_inner();
        before = page.next_before;
        pages.extend(page.records.pop());
        assert_eq!(page.records, [], "one at a time");
        if before.is_none() {
            break;
        }
    }
    let whole = pages.iter().map(|record| {
        let v1::AuditRecord {
            recorded_at_unix_ms,
            text,
            ..
        } = record;
        format!("{recorded_at_unix_ms} ms: {text}")
    });
    assert_eq!(whole.collect::<Vec<_>>(), records);
    let numbers: Vec<_> = pages.iter().map(|record| record.number).collect();
    assert_eq!(numbers, [2, 1]);
    let all = client
        .list_audit_records(v1::ListAuditRecordsRequest::default())
        .await
        .unwrap();
    assert_eq!(all.into_inner().records, pages);
    assert_eq!(outbox.list(None, Position(2), 10).await.unwrap(), []);
}

/// T11: a consumer's database was restored from a backup while the watermark stood still. Messages delivered since the
/// backup are missing there and will not come again, so nothing is sent until an operator readmits the consumer. Then
/// its keys go on.
#[tokio::test]
async fn consumer_restored_under_the_same_watermark_is_detected() {
    let folder = tempfile::tempdir().unwrap();
    let [path, backup] = ["billing.redb", "backup.redb"].map(|name| folder.path().join(name));
    let orders = memory();
    // A message that is not taken holds the watermark where it is.
    let stuck = |url: String| consumer("billing", url).topic("no handler");
    let billing = RedbResource::open(&path).unwrap();
    let server = serve(&appending_inbox(&billing)).await;
    let outbox = open(&orders, [stuck(server.url())]).await;
    let relay = run(outbox.relay());
    let message = synod::outbox::Message::new("no handler", "z", "");
    publish_message(&outbox, &orders, message).await;
    publish(&outbox, &orders, "a", "1").await;
    eventually("the first one", async || effects(&billing, "a") == "1").await;
    let address = server.kill();
    billing.close().await.unwrap();
    std::fs::copy(&path, &backup).unwrap();

    let billing = RedbResource::open(&path).unwrap();
    let server = serve_at(&appending_inbox(&billing), address).await;
    publish(&outbox, &orders, "a", "2").await;
    eventually("its answer is written", async || {
        let seen = outbox.status().await.unwrap();
        seen.consumers[0].undelivered_count == 1 && effects(&billing, "a") == "1 2"
    })
    .await;
    let address = server.kill();
    drop(billing);

    let billing = RedbResource::open(&backup).unwrap();
    let _server = serve_at(&appending_inbox(&billing), address).await;
    publish(&outbox, &orders, "a", "3").await;
    wait_for_error(&outbox, "has lost messages: it acknowledged position 3").await;
    assert_eq!(effects(&billing, "a"), "1");
    let nameless = outbox.readmit("billing", "", "restored").await;
    assert!(nameless.is_err());
    outbox
        .readmit("billing", "ops", "restored; 2 was entered by hand")
        .await
        .unwrap();
    eventually("what is left", async || effects(&billing, "a") == "1 3").await;
    assert!(outbox.audit_log(1).await.unwrap()[0].contains("ops readmitted consumer billing"));
    relay.kill().await;
}

/// An `open` that is given up half way leaves the outbox closed, and no task behind.
#[tokio::test]
async fn cancelled_open_can_be_retried() {
    let orders = memory();
    for count in 0..20 {
        let builder = synod::outbox::Outbox::builder(&orders);
        let opening = builder
            .consumer(consumer("billing", "http://127.0.0.1:1".to_owned()))
            .open();
        tokio::pin!(opening);
        for _ in 0..count {
            if futures::poll!(opening.as_mut()).is_ready() {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    }
    let outbox = open(&orders, [consumer("billing", "http://127.0.0.1:1".to_owned())]).await;
    publish(&outbox, &orders, "a", "1").await;
    assert_eq!(stored(&outbox).await.0, 1);
}
