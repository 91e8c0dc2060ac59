//! The end of a consumer whose senders stay connected: its server waits for the streams, and the inbox ends them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use crate::outbox_support::{
    TOPIC, append, appending_inbox, consumer, effects, eventually, memory, open, publish, run, stored,
    wait_until_empty,
};
use synod::inbox::{Inbox, InboxError};
use synod::outbox::Message;
use synod_proto::v1::messages_client::MessagesClient;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;

/// A consumer's server as a service runs it, until it is told to end.
struct ConsumerServer {
    address: SocketAddr,
    shutdown: oneshot::Sender<()>,
    served: JoinHandle<()>,
}

impl ConsumerServer {
    async fn start(inbox: &Inbox, address: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (shutdown, stop_signal) = oneshot::channel();
        let inbox = inbox.clone();
        let served = tokio::spawn(async move {
            tonic::transport::Server::builder()
                .add_service(inbox.server())
                .serve_with_incoming_shutdown(TcpListenerStream::new(listener), async {
                    let _ = stop_signal.await;
                    inbox.close();
                })
                .await
                .unwrap();
        });
        Self {
            address,
            shutdown,
            served,
        }
    }

    /// Has the server end in good order.
    async fn shutdown(self) {
        self.shutdown.send(()).unwrap();
        self.served.await.unwrap();
    }
}

fn any_port() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

/// H6, J2: a consumer ends again and again, under load and with its sender connected all the time: each message takes effect once, in
/// its key's order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_shuts_down_under_load_with_sender_connected() {
    const ROUND_COUNT: usize = 50;
    const KEY_COUNT: usize = 8;
    const END_COUNT: usize = 4;
    let (orders, billing) = (memory(), memory());
    let mut service = ConsumerServer::start(&appending_inbox(&billing), any_port()).await;
    let address = service.address;
    let outbox = open(&orders, [consumer("billing", format!("http://{address}"))]).await;
    let _relay = run(outbox.relay());
    let publishing = tokio::spawn({
        let (outbox, orders) = (outbox.clone(), orders.clone());
        async move {
            for round in 0..ROUND_COUNT {
                let mut tx = orders.begin_local().unwrap();
                for key in 0..KEY_COUNT {
                    let message = Message::new(TOPIC, key.to_string(), round.to_string());
                    outbox.publish(&mut tx, message).await.unwrap();
                }
                tx.commit().await.unwrap();
            }
        }
    });
    let count = || {
        let keys = (0..KEY_COUNT).map(|key| effects(&billing, &key.to_string()));
        keys.map(|list| list.split_whitespace().count()).sum::<usize>()
    };
    for end in 1..=END_COUNT {
        let flown = end * ROUND_COUNT * KEY_COUNT / (END_COUNT + 1);
        eventually("messages flow", async || count() >= flown).await;
        service.shutdown().await;
        service = ConsumerServer::start(&appending_inbox(&billing), address).await;
    }
    publishing.await.unwrap();
    wait_until_empty(&outbox).await;
    let rounds: Vec<_> = (0..ROUND_COUNT).map(|round| round.to_string()).collect();
    for key in 0..KEY_COUNT {
        assert_eq!(effects(&billing, &key.to_string()), rounds.join(" "), "key {key}");
    }
    service.shutdown().await;
}

/// Handlers that run come to their end, and their answers are sent, so that their messages do not come again. Messages
/// that wait are left to the next process. A stream that never sent a hello delays nothing.
#[tokio::test]
async fn running_handlers_respond_before_shutdown() {
    let (orders, billing) = (memory(), memory());
    let (begun, proceed) = (Arc::new(AtomicU32::new(0)), Arc::new(Semaphore::new(0)));
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, {
            let (begun, proceed) = (begun.clone(), proceed.clone());
            move |delivery, mut tx| {
                let (begun, proceed) = (begun.clone(), proceed.clone());
                async move {
                    begun.fetch_add(1, Ordering::SeqCst);
                    proceed.acquire().await?.forget();
                    append(&mut tx, &delivery.key, &delivery.body).await
                }
            }
        })
        .build()
        .unwrap();
    let service = ConsumerServer::start(&inbox, any_port()).await;
    let url = format!("http://{}", service.address);
    let outbox = open(&orders, [consumer("billing", url.clone())]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    publish(&outbox, &orders, "a", "2").await;
    eventually("the first one runs", async || begun.load(Ordering::SeqCst) == 1).await;
    let mut client = MessagesClient::connect(url).await.unwrap();
    let silent = tokio::spawn(async move { client.deliver(tokio_stream::pending()).await });

    let ending = tokio::spawn(service.shutdown());
    let rejected = silent.await.unwrap().expect_err("it has said nothing");
    assert_eq!(rejected.code(), tonic::Code::Unavailable, "{rejected}");
    assert!(!ending.is_finished(), "the server waits for the handler");
    proceed.add_permits(2);
    ending.await.unwrap();
    // Nobody serves any more: the answer came before.
    eventually("only the second one is left", async || {
        stored(&outbox).await.0 == 1
    })
    .await;
    assert_eq!(
        (effects(&billing, "a").as_str(), begun.load(Ordering::SeqCst)),
        ("1", 1)
    );
}

/// H9: a handler that blocks its thread has a timeout like others. Its key waits until the handler has ended, so that
/// two never run at once; other keys go on.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn h9_a_handler_that_blocks_its_thread_fails_at_its_timeout() {
    // If the blocked thread was the one that polled sockets and timers, another thread takes over only after it got
    // some work. In a service, the next request is such work.
    let (runtime, is_over) = (
        tokio::runtime::Handle::current(),
        Arc::new(AtomicBool::new(false)),
    );
    let until = is_over.clone();
    let others = std::thread::spawn(move || {
        while !until.load(Ordering::SeqCst) {
            runtime.spawn(async {});
            std::thread::sleep(Duration::from_millis(5));
        }
    });
    let (orders, billing) = (memory(), memory());
    let (blocking, blocked) = std::sync::mpsc::channel::<()>();
    let blocked = Arc::new(std::sync::Mutex::new(Some(blocked)));
    let running = Arc::new(AtomicU32::new(0));
    let inbox = Inbox::builder(&billing)
        .handler_timeout(Duration::from_millis(50))
        .handle(TOPIC, {
            let running = running.clone();
            move |delivery, mut tx| {
                let (blocked, running) = (blocked.clone(), running.clone());
                async move {
                    append(&mut tx, &delivery.key, &delivery.body).await?;
                    if &delivery.key[..] == b"a" {
                        assert_eq!(running.fetch_add(1, Ordering::SeqCst), 0, "one at a time");
                        let first = blocked.lock().unwrap().take();
                        if let Some(blocked) = first {
                            let _ = blocked.recv();
                        }
                        running.fetch_sub(1, Ordering::SeqCst);
                    }
                    Ok(())
                }
            }
        })
        .build()
        .unwrap();
    let service = ConsumerServer::start(&inbox, any_port()).await;
    let url = format!("http://{}", service.address);
    let outbox = open(&orders, [consumer("billing", url)]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    let reason = async || {
        let listed = outbox.list(None, synod::Position(0), 1).await.unwrap();
        let (_, attempts) = listed.into_iter().next()?.states.remove(0);
        Some((attempts.failed_count, attempts.reason))
    };
    eventually("it has failed once, and its key waits", async || {
        reason()
            .await
            .is_some_and(|(failed_count, reason)| failed_count == 1 && reason.contains("still runs"))
    })
    .await;
    publish(&outbox, &orders, "b", "1").await;
    eventually("other keys go on", async || effects(&billing, "b") == "1").await;
    // The other key's handler counts until a moment after its effect shows.
    eventually("it alone still counts among those that run", async || {
        inbox.counts() == (1, 0)
    })
    .await;
    drop(blocking);
    eventually("the next attempt", async || effects(&billing, "a") == "1").await;
    wait_until_empty(&outbox).await;
    service.shutdown().await;
    is_over.store(true, Ordering::SeqCst);
    others.join().expect("it does not panic");
}

/// Two inboxes of one store would each run a handler for the same key: a second one can be opened only when the first
/// one and its servers are gone.
#[tokio::test]
async fn a_store_has_one_inbox_at_a_time() {
    let billing = memory();
    let inbox = appending_inbox(&billing);
    let server = inbox.server();
    for _ in 0..2 {
        let second = Inbox::builder(&billing).build();
        assert!(matches!(second, Err(InboxError::AlreadyOpen)), "{second:?}");
    }
    drop(inbox);
    assert!(Inbox::builder(&billing).build().is_err(), "it is served");
    drop(server);
    Inbox::builder(&billing).build().expect("the first one is gone");
}
