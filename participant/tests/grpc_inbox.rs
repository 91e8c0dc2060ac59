//! The gRPC transport between an `InboxSink` and an inbox, including peers that are absent, silent or faulty.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use synod::grpc::{InboxAccess, InboxSink};
use synod::inbox::Inbox;
use synod::outbox::{Admin, Consumer, Delivery, Message, Outbox, SendError, SendErrorKind, Sink};
use synod::stores::redb::RedbDatabase;
use synod_proto::limits::MAX_MESSAGE_BODY_BYTES;
use synod_proto::v1;
use synod_proto::v1::inbox_client::InboxClient;
use synod_proto::v1::inbox_server::InboxServer;
use synod_proto::wire::{DeliverRequest, DeliverResponse, RunResult};
use synod_rigs::eventually;
use synod_snapshots::transcript;
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::Runtime;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status};

use crate::messages::support::{TOPIC, append, effects, memory};

const INBOX: &str = "billing";

/// A port that refuses connections while no server runs, and that no other test can take.
struct ReservedPort(TcpSocket);

impl ReservedPort {
    fn new() -> Self {
        Self(shared_socket("127.0.0.1:0".parse().unwrap()))
    }

    fn url(&self) -> String {
        format!("http://{}", self.0.local_addr().unwrap())
    }

    fn sink(&self) -> InboxSink {
        InboxSink::new(self.url(), INBOX).unwrap()
    }

    fn listen(&self) -> TcpListener {
        shared_socket(self.0.local_addr().unwrap()).listen(16).unwrap()
    }

    fn serve(&self, routes: Routes) -> GrpcServer {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build().unwrap();
        let _context = runtime.enter();
        let incoming = TcpIncoming::from(self.listen()).with_nodelay(Some(true));
        let (stop, stopped) = oneshot::channel();
        let router = Server::builder().add_routes(routes);
        let served =
            runtime.spawn(router.serve_with_incoming_shutdown(incoming, async { drop(stopped.await) }));
        GrpcServer {
            stop: Some(stop),
            served,
            runtime: Some(runtime),
        }
    }
}

fn shared_socket(address: SocketAddr) -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseport(true).unwrap();
    socket.bind(address).unwrap();
    socket
}

/// A server in its own runtime. Dropping it breaks its connections, as a crash would.
struct GrpcServer {
    stop: Option<oneshot::Sender<()>>,
    served: JoinHandle<Result<(), tonic::transport::Error>>,
    runtime: Option<Runtime>,
}

impl GrpcServer {
    async fn shut_down(&mut self) {
        self.stop.take().unwrap().send(()).unwrap();
        (&mut self.served).await.unwrap().unwrap();
    }
}

impl Drop for GrpcServer {
    fn drop(&mut self) {
        self.runtime.take().unwrap().shutdown_background();
    }
}

type Responses = BoxStream<'static, Result<v1::DeliverResponse, Status>>;

/// An inbox service that records its requests and responds as scripted.
#[derive(Clone)]
struct ScriptedInbox {
    requests: Arc<Mutex<Vec<DeliverRequest>>>,
    respond: Arc<dyn Fn(&DeliverRequest) -> Responses + Send + Sync>,
}

impl ScriptedInbox {
    fn new(respond: impl Fn(&DeliverRequest) -> Responses + Send + Sync + 'static) -> Self {
        Self {
            requests: Arc::default(),
            respond: Arc::new(respond),
        }
    }

    fn accepting() -> Self {
        Self::new(|request| respond((0..request.runs.len()).map(|index| (index, Ok(())))))
    }

    fn routes(&self) -> Routes {
        Routes::new(InboxServer::new(self.clone()))
    }

    /// Returns and forgets the topic and the number of messages of each request, sorted.
    fn take_requests(&self) -> Vec<(String, usize)> {
        let requests = std::mem::take(&mut *self.requests.lock().unwrap());
        let summarize = |request: DeliverRequest| (request.topic, request.runs.concat().len());
        let mut summaries: Vec<_> = requests.into_iter().map(summarize).collect();
        summaries.sort();
        summaries
    }
}

#[tonic::async_trait]
impl v1::inbox_server::Inbox for ScriptedInbox {
    type DeliverStream = Responses;

    async fn deliver(&self, request: Request<v1::DeliverRequest>) -> Result<Response<Responses>, Status> {
        let request = DeliverRequest::try_from(request.into_inner()).unwrap();
        let responses = (self.respond)(&request);
        self.requests.lock().unwrap().push(request);
        Ok(Response::new(responses))
    }
}

fn respond(results: impl IntoIterator<Item = (usize, Result<(), SendError>)>) -> Responses {
    let results = results
        .into_iter()
        .map(|(index, result)| RunResult { index, result });
    let results = results.collect();
    stream::iter([Ok(DeliverResponse { results }.into())]).boxed()
}

/// Opens an inbox that appends each message's `text` header, or else its id, to its key's list. It rejects the text
/// `poison`, and the text `slow` waits for a permit of `gate`.
async fn open_inbox(store: &RedbDatabase, gate: &Arc<Semaphore>) -> Inbox {
    let gate = gate.clone();
    let builder = Inbox::builder(store, INBOX).handle(TOPIC, move |delivery, mut tx| {
        let gate = gate.clone();
        async move {
            let text = delivery.headers.get("text").unwrap_or(&delivery.id);
            match text.as_str() {
                "poison" => return Err("poisoned".into()),
                "slow" => drop(gate.acquire().await?),
                _ => {}
            }
            append(&mut tx, &delivery.key, text.as_bytes()).await
        }
    });
    builder.open().await.unwrap()
}

async fn serve_inbox(port: &ReservedPort, store: &RedbDatabase) -> GrpcServer {
    let inbox = open_inbox(store, &Arc::new(Semaphore::new(1))).await;
    port.serve(Routes::new(inbox.server(InboxAccess::Insecure)))
}

fn message(key: &str, id: impl std::fmt::Display) -> Delivery {
    Delivery::new("test", id.to_string(), TOPIC).with_key(key.to_owned())
}

fn with_body(message: Delivery, byte_count: usize) -> Delivery {
    message.with_body(vec![0; byte_count])
}

#[test]
fn malformed_address_or_name_is_rejected() {
    let transcript = transcript!();
    for (address, name) in [
        ("billing", INBOX),
        ("https://billing:1", INBOX),
        ("billing:1", ""),
    ] {
        let error = InboxSink::new(address, name).unwrap_err();
        transcript.add(format!("`{name}` at {address}"), error);
    }
}

/// T11: a wrong address or a missing handler costs no attempt, and the error names the address and the cause.
#[tokio::test] // Covers T11.
async fn misaddressed_messages_are_unavailable_and_not_applied() {
    let transcript = transcript!();
    let [absent, other, billing] = [(); 3].map(|()| ReservedPort::new());
    let store = memory();
    let _servers = [
        other.serve(Routes::default()),
        serve_inbox(&billing, &store).await,
    ];
    for (case, port, name, topic) in [
        ("no server", &absent, INBOX, TOPIC),
        ("another service", &other, INBOX, TOPIC),
        ("another inbox", &billing, "mail", TOPIC),
        ("another topic", &billing, INBOX, "other"),
    ] {
        let sink = InboxSink::new(port.url(), name).unwrap();
        let reason = sink.ready(topic).await.unwrap_err().to_string();
        assert!(reason.contains(&port.url()), "{reason}");
        transcript.add(case, &reason);
        let mut message = message("a", 1);
        message.topic = topic.into();
        assert_eq!(
            sink.send(vec![message]).await,
            Err(SendError::unavailable(reason))
        );
    }
    assert_eq!(effects(&store, "a"), "");
}

/// A20: a malformed request applies none of its messages, and does not affect its connection.
#[tokio::test] // Covers A20.
async fn malformed_request_is_rejected_as_a_whole() {
    let (port, store) = (ReservedPort::new(), memory());
    let _server = serve_inbox(&port, &store).await;
    let mut client = InboxClient::connect(port.url()).await.unwrap();
    let request = |run| {
        v1::DeliverRequest::from(DeliverRequest {
            inbox: INBOX.into(),
            topic: TOPIC.into(),
            runs: vec![vec![message("a", 1)], run],
        })
    };
    let largest = with_body(message("b", 2), MAX_MESSAGE_BODY_BYTES);
    for (request, code) in [
        (v1::DeliverRequest::default(), Code::InvalidArgument),
        (request(Vec::new()), Code::InvalidArgument),
        (request(vec![message("b", "")]), Code::InvalidArgument),
        (request(vec![largest; 2]), Code::OutOfRange),
    ] {
        assert_eq!(
            client.deliver(request).await.err().map(|status| status.code()),
            Some(code)
        );
    }
    assert_eq!(effects(&store, "a"), "");
    let responses = client.deliver(request(vec![message("b", 2)])).await.unwrap();
    responses.into_inner().count().await;
    assert_eq!([effects(&store, "a"), effects(&store, "b")], ["1", "2"]);
}

#[tokio::test]
async fn concurrent_runs_share_requests_within_the_limits() {
    let (port, inbox) = (ReservedPort::new(), ScriptedInbox::accepting());
    let (_server, sink) = (port.serve(inbox.routes()), port.sink());
    let send_all = async |runs: Vec<Vec<Delivery>>| {
        let results = join_all(runs.into_iter().map(|run| sink.send(run))).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        inbox.take_requests()
    };
    let of_topic =
        |counts: &[usize]| -> Vec<_> { counts.iter().map(|&count| (TOPIC.to_owned(), count)).collect() };

    let alternating = (0..200).map(|id| {
        let mut message = message("", id);
        message.topic = format!("topic {}", id % 2);
        vec![message]
    });
    let expected = [("topic 0".to_owned(), 100), ("topic 1".to_owned(), 100)];
    assert_eq!(send_all(alternating.collect()).await, expected);

    let large = (0..3).map(|id| vec![with_body(message("", id), 400 << 10)]);
    assert_eq!(send_all(large.collect()).await, of_topic(&[1, 2]));

    let long_run = (0..1030).map(|id| message("a", id)).collect();
    assert_eq!(send_all(vec![long_run]).await, of_topic(&[6, 1024]));
}

/// H5: the parts of a run are applied in order, and an error counts the messages of all earlier parts.
#[tokio::test] // Covers H5.
async fn large_run_is_sent_in_parts_and_stops_at_the_first_failure() {
    let (port, store) = (ReservedPort::new(), memory());
    let (_server, sink) = (serve_inbox(&port, &store).await, port.sink());
    let largest = |id| with_body(message("a", id), MAX_MESSAGE_BODY_BYTES);
    let run = vec![
        largest(1),
        largest(2),
        message("a", 3),
        message("a", "poison"),
        largest(4),
    ];
    let error = sink.send(run).await.unwrap_err();
    assert_eq!((error.delivered_count, error.kind), (3, SendErrorKind::Rejected));
    assert!(error.reason.contains("poisoned"), "{error}");
    assert_eq!(effects(&store, "a"), "1 2 3");

    // An invalid message fails alone, and not the request that it would share with others.
    let oversized = with_body(message("b", 6), MAX_MESSAGE_BODY_BYTES + 1);
    let run = vec![message("b", 5), oversized, message("b", 7)];
    let (failed, other) = tokio::join!(sink.send(run), sink.send(vec![message("c", 8)]));
    let reason =
        "an inbox cannot accept the message: `MessageDelivery.body` has 524289 bytes, more than 524288";
    assert_eq!(
        (failed, other),
        (Err(SendError::permanent(reason).after(1)), Ok(()))
    );
    assert_eq!([effects(&store, "b"), effects(&store, "c")], ["5", "8"]);
}

/// Results that arrived before the crash stand. The same sink reaches the restarted server.
#[tokio::test] // Covers H9.
async fn crash_interrupts_only_the_runs_without_a_result() {
    let port = ReservedPort::new();
    let partial = ScriptedInbox::new(|_| respond([(0, Ok(()))]).chain(stream::pending()).boxed());
    let (server, sink) = (port.serve(partial.routes()), port.sink());
    let first = async {
        sink.send(vec![message("a", 1)]).await.unwrap();
        drop(server);
    };
    let ((), second) = tokio::join!(biased; first, sink.send(vec![message("b", 2)]));
    assert_eq!(second.unwrap_err().kind, SendErrorKind::Interrupted);

    eventually("the port is closed", async || {
        sink.send(vec![message("b", 2)]).await.unwrap_err().kind == SendErrorKind::Unavailable
    })
    .await;
    let _server = port.serve(ScriptedInbox::accepting().routes());
    assert_eq!(sink.send(vec![message("b", 2)]).await, Ok(()));
}

/// The kernel of a paused process accepts connections, so only keep-alives detect it.
#[tokio::test]
async fn silent_peer_is_detected() {
    let port = ReservedPort::new();
    let (_listener, sink) = (port.listen(), port.sink());
    let sending = async { tokio::join!(sink.ready(TOPIC), sink.send(vec![message("a", 1)])) };
    let (ready, sent) = tokio::time::timeout(Duration::from_secs(40), sending)
        .await
        .unwrap();
    assert!(ready.is_err());
    assert_eq!(sent.unwrap_err().kind, SendErrorKind::Interrupted);
}

/// No message counts as delivered without a result that matches its run.
#[tokio::test]
async fn faulty_response_delivers_nothing() {
    for (results, kind) in [
        (vec![], SendErrorKind::Interrupted),
        (vec![(1, Ok(()))], SendErrorKind::Unavailable),
        (
            vec![(0, Err(SendError::permanent("").after(1)))],
            SendErrorKind::Unavailable,
        ),
    ] {
        let port = ReservedPort::new();
        let _server = port.serve(ScriptedInbox::new(move |_| respond(results.clone())).routes());
        let error = port.sink().send(vec![message("a", 1)]).await.unwrap_err();
        assert_eq!((error.delivered_count, error.kind), (0, kind), "{error}");
    }
}

/// A consumer that answers keep-alives but sends no results gets a new request after the timeout, and the old one
/// is cancelled.
#[tokio::test]
async fn unresponsive_consumer_times_out() {
    let (port, orders, open_requests) = (ReservedPort::new(), memory(), Arc::new(()));
    let counted = Arc::downgrade(&open_requests);
    let unresponsive = ScriptedInbox::new(move |request| {
        let guard = counted.upgrade();
        match request.runs.len() {
            0 => stream::empty().boxed(),
            _ => stream::pending().inspect(move |_| drop(guard.clone())).boxed(),
        }
    });
    let _server = port.serve(unresponsive.routes());
    let consumer = Consumer::new(INBOX, port.sink()).topic(TOPIC);
    let consumer = consumer.timeout(Duration::from_millis(300));
    let outbox = Outbox::builder(&orders).consumer(consumer).open().await.unwrap();
    publish_round(&outbox, &orders, 1, 0).await;
    let mut sent_count = 0;
    eventually("the message is sent again", async || {
        sent_count += unresponsive
            .take_requests()
            .iter()
            .map(|(_, count)| count)
            .sum::<usize>();
        sent_count > 1
    })
    .await;
    eventually("no request is open", async || {
        Arc::strong_count(&open_requests) == 1
    })
    .await;
}

/// Publishes the text `round` for each key.
async fn publish_round(outbox: &Outbox<RedbDatabase>, store: &RedbDatabase, key_count: usize, round: usize) {
    let mut tx = store.begin_local().unwrap();
    for key in 0..key_count {
        let message = Message::new(TOPIC, "")
            .key(key.to_string())
            .header("text", round.to_string());
        outbox.publish(&mut tx, message).await.unwrap();
    }
    tx.commit().await.unwrap();
}

#[tokio::test]
async fn running_handlers_respond_before_shutdown() {
    let (port, store, gate) = (ReservedPort::new(), memory(), Arc::new(Semaphore::new(0)));
    let mut server = port.serve(Routes::new(
        open_inbox(&store, &gate).await.server(InboxAccess::Insecure),
    ));
    let sink = port.sink();
    let shutdown = async {
        // This result proves that the server has the shared request, and it does not wait for the slow run.
        sink.send(vec![message("b", 1)]).await.unwrap();
        let mut shutdown = std::pin::pin!(server.shut_down());
        let early = tokio::time::timeout(Duration::from_millis(100), &mut shutdown).await;
        assert!(early.is_err(), "the server waits for the handler");
        gate.add_permits(1);
        shutdown.await;
    };
    let (sent, ()) = tokio::join!(sink.send(vec![message("a", "slow"), message("a", 2)]), shutdown);
    assert_eq!((sent, effects(&store, "a")), (Ok(()), "slow 2".to_owned()));
}

/// H6, J2: a consumer starts late, and then restarts repeatedly under load while its sender stays connected. Each
/// message is applied exactly once, in the order of its key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)] // Covers H6.
async fn consumer_shuts_down_under_load_with_sender_connected() {
    const ROUND_COUNT: usize = 50;
    const KEY_COUNT: usize = 8;
    const RESTART_COUNT: usize = 4;
    let (port, orders, billing) = (ReservedPort::new(), memory(), memory());
    let consumer = Consumer::new(INBOX, port.sink()).topic(TOPIC).max_attempts(1);
    let outbox = Outbox::builder(&orders).consumer(consumer).open().await.unwrap();
    let status = async || Admin::outbox(&orders).status().await.unwrap().remove(0);
    publish_round(&outbox, &orders, KEY_COUNT, 0).await;
    eventually("the status names the address", async || {
        status().await.relay_error.contains(&port.url())
    })
    .await;

    let mut server = serve_inbox(&port, &billing).await;
    for round in 1..ROUND_COUNT {
        publish_round(&outbox, &orders, KEY_COUNT, round).await;
        if round % (ROUND_COUNT / (RESTART_COUNT + 1)) == 0 {
            let is_flowing = async || effects(&billing, "0").split(' ').count() + 5 > round;
            eventually("messages flow", is_flowing).await;
            server.shut_down().await;
            server = serve_inbox(&port, &billing).await;
        }
    }
    eventually("the outbox is empty, without an error", async || {
        let status = status().await;
        (status.pending_count, status.dead_count, &*status.relay_error) == (0, 0, "")
    })
    .await;
    let rounds: Vec<_> = (0..ROUND_COUNT).map(|round| round.to_string()).collect();
    for key in 0..KEY_COUNT {
        assert_eq!(effects(&billing, &key.to_string()), rounds.join(" "), "key {key}");
    }
    server.shut_down().await;
}
