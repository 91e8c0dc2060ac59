//! A relay that the test drives by hand, with one stream to an inbox.

use synod_proto::v1;
use synod_proto::v1::delivery_response::Result as WireResult;
use synod_proto::v1::messages_client::MessagesClient;
use synod_proto::v1::{inbox_frame, relay_frame};
use tokio_stream::wrappers::ReceiverStream;

use super::TOPIC;

/// A relay that sends the frames that the test gives it.
pub struct ManualRelay {
    frames: tokio::sync::mpsc::Sender<v1::RelayFrame>,
    responses: tonic::Streaming<v1::InboxFrame>,
}

impl ManualRelay {
    pub async fn open(url: String) -> Self {
        Self::open_from(1, url).await
    }

    /// From another database.
    pub async fn open_from(source: u8, url: String) -> Self {
        let (frames, outgoing) = tokio::sync::mpsc::channel(1);
        let mut client = MessagesClient::connect(url).await.unwrap();
        let hello = v1::RelayHello {
            source: vec![source; 16].into(),
            cluster_id: None,
            consumer: "billing".to_owned(),
        };
        let opening = client.deliver(ReceiverStream::new(outgoing));
        let sent = frames.send(v1::RelayFrame {
            frame: Some(relay_frame::Frame::Hello(hello)),
        });
        let (opened, sent) = tokio::join!(opening, sent);
        sent.unwrap();
        let mut relay = Self {
            frames,
            responses: opened.unwrap().into_inner(),
        };
        let welcome = relay.next().await;
        assert!(matches!(welcome, inbox_frame::Frame::Welcome(_)));
        relay
    }

    pub async fn send(&self, frame: relay_frame::Frame) {
        let frame = v1::RelayFrame { frame: Some(frame) };
        self.frames.send(frame).await.unwrap();
    }

    pub async fn next(&mut self) -> inbox_frame::Frame {
        let frame = self.responses.message().await.unwrap().unwrap();
        frame.frame.unwrap()
    }

    pub async fn deliver_one(&mut self, delivery: v1::MessageDelivery) -> WireResult {
        let deliveries = vec![delivery];
        self.send(relay_frame::Frame::Batch(v1::DeliveryBatch { deliveries }))
            .await;
        match self.next().await {
            inbox_frame::Frame::Responses(mut batch) => batch.responses.remove(0).result.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// Delivers this many messages, each with a key of its own, and waits for their answers.
    pub async fn deliver(&mut self, count: u64) {
        for first in (1..=count).step_by(100) {
            let deliveries = (first..first + 100).map(|position| v1::MessageDelivery {
                key: position.to_be_bytes().to_vec().into(),
                ..delivery(position, 1, position)
            });
            let deliveries = deliveries.collect();
            self.send(relay_frame::Frame::Batch(v1::DeliveryBatch { deliveries }))
                .await;
            let mut response_count = 0;
            while response_count < 100 {
                match self.next().await {
                    inbox_frame::Frame::Responses(batch) => response_count += batch.responses.len(),
                    other => panic!("{other:?}"),
                }
            }
        }
    }
}

/// A message of one key, whose body is its id.
pub fn delivery(position: u64, id: u8, send_id: u64) -> v1::MessageDelivery {
    v1::MessageDelivery {
        id: vec![id; 16].into(),
        position,
        send_id,
        attempt: 1,
        topic: TOPIC.to_owned(),
        key: "a".into(),
        body: id.to_string().into(),
        ..v1::MessageDelivery::default()
    }
}
