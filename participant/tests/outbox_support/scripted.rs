//! An inbox over real gRPC that follows a script, so that a test can make it misbehave.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use synod_proto::v1;
use synod_proto::v1::delivery_response::Result as WireResult;
use synod_proto::v1::messages_server::{Messages, MessagesServer};
use tokio::sync::{Barrier, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{TestServer, serve_router};

/// What becomes of a stream after its welcome.
#[derive(Clone, Copy)]
pub enum InboxScript {
    /// Each delivery is answered at once.
    Respond(fn(&v1::MessageDelivery) -> WireResult),
    /// Nothing is read, and nothing said.
    Unresponsive,
    /// The first frame ends the stream.
    Close,
}

#[derive(Clone)]
pub struct ScriptedInbox {
    script: InboxScript,
    /// These streams wait for each other, or for the test, before they get their welcome; others get it at once.
    held: Range<usize>,
    /// Each stream comes to a database of its own.
    has_databases: bool,
    barrier: Arc<Barrier>,
    stream_count: Arc<AtomicUsize>,
    delivered: Arc<Mutex<Vec<(usize, v1::MessageDelivery)>>>,
}

impl ScriptedInbox {
    pub fn new(script: InboxScript) -> Self {
        Self::holding(script, 0..0, false)
    }

    /// So many streams get their welcome together, each from another database.
    pub fn welcoming_together(script: InboxScript, count: usize) -> Self {
        Self::holding(script, 0..count, true)
    }

    /// The second stream gets its welcome, which is as old as the first one's, when the test [says](Self::welcome) so.
    pub fn holding_the_second(script: InboxScript) -> Self {
        Self::holding(script, 1..2, false)
    }

    fn holding(script: InboxScript, held: Range<usize>, has_databases: bool) -> Self {
        Self {
            script,
            barrier: Arc::new(Barrier::new(held.end)),
            held,
            has_databases,
            stream_count: Arc::default(),
            delivered: Arc::default(),
        }
    }

    /// Takes part in a welcome that streams wait for together.
    pub async fn welcome(&self) {
        self.barrier.wait().await;
    }

    pub fn stream_count(&self) -> usize {
        self.stream_count.load(Ordering::Acquire)
    }

    /// What was read, each with the number of its stream, from 0.
    pub fn delivered(&self) -> Vec<(usize, v1::MessageDelivery)> {
        self.delivered.lock().unwrap().clone()
    }

    pub async fn serve(&self) -> TestServer {
        let service = MessagesServer::new(self.clone()).max_decoding_message_size(1 << 20);
        let router = tonic::transport::Server::builder().add_service(service);
        serve_router(router, "127.0.0.1:0".parse().unwrap()).await
    }

    fn respond(&self, stream: usize, delivery: v1::MessageDelivery) -> Option<v1::DeliveryResponse> {
        let InboxScript::Respond(script) = self.script else {
            return None;
        };
        let response = v1::DeliveryResponse {
            position: delivery.position,
            send_id: delivery.send_id,
            result: Some(script(&delivery)),
        };
        self.delivered.lock().unwrap().push((stream, delivery));
        Some(response)
    }

    async fn follow(
        self,
        stream: usize,
        mut incoming: Streaming<v1::RelayFrame>,
        frames: mpsc::Sender<Result<v1::InboxFrame, Status>>,
    ) {
        let send = |frame| frames.send(Ok(v1::InboxFrame { frame: Some(frame) }));
        let Ok(Some(_hello)) = incoming.message().await else {
            return;
        };
        if self.held.contains(&stream) {
            self.barrier.wait().await;
        }
        let database = if self.has_databases { stream + 1 } else { 1 };
        let welcome = v1::InboxWelcome {
            resource: vec![u8::try_from(database).expect("few streams"); 16].into(),
            watermark: 0,
            highest_applied: 0,
        };
        let _ = send(v1::inbox_frame::Frame::Welcome(welcome)).await;
        match self.script {
            InboxScript::Close => return drop(incoming.message().await),
            InboxScript::Unresponsive => return frames.closed().await,
            InboxScript::Respond(_) => {}
        }
        while let Ok(Some(frame)) = incoming.message().await {
            let response = match frame.frame {
                Some(v1::relay_frame::Frame::Batch(batch)) => {
                    let responses = batch.deliveries.into_iter();
                    let responses = responses
                        .filter_map(|delivery| self.respond(stream, delivery))
                        .collect();
                    v1::inbox_frame::Frame::Responses(v1::DeliveryResponses { responses })
                }
                Some(v1::relay_frame::Frame::Watermark(watermark)) => {
                    v1::inbox_frame::Frame::WatermarkAcked(watermark.up_to)
                }
                _ => return,
            };
            let _ = send(response).await;
        }
    }
}

#[tonic::async_trait]
impl Messages for ScriptedInbox {
    type DeliverStream = ReceiverStream<Result<v1::InboxFrame, Status>>;

    async fn deliver(
        &self,
        request: Request<Streaming<v1::RelayFrame>>,
    ) -> Result<Response<Self::DeliverStream>, Status> {
        let stream = self.stream_count.fetch_add(1, Ordering::AcqRel);
        let (frames, outgoing) = mpsc::channel(64);
        tokio::spawn(self.clone().follow(stream, request.into_inner(), frames));
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }
}
