//! A fault-injecting proxy for a database server. It can drop a connection at any message, or inject a
//! message that no client sent.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod::resource::{FinishResult, PrepareResult, ResourceManager};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::broadcast;

use crate::{branch, retry_until_ok};

/// The message that is lost when a connection is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LostMessage {
    Request,
    /// The server's response, after it has executed the request.
    Response,
}

/// A scheduled disconnect: the number of client messages to forward first, and the message to lose.
type ScheduledDisconnect = Arc<Mutex<Option<(u32, LostMessage)>>>;

/// A proxy for all connections to one database server.
pub(crate) struct DatabaseProxy {
    /// The proxy's listen address, as `HOST:PORT`.
    pub(crate) address: String,
    cut: ScheduledDisconnect,
    injected: broadcast::Sender<Vec<u8>>,
}

impl DatabaseProxy {
    /// Starts a proxy to the server at `url`.
    pub(crate) async fn to(url: &str) -> Self {
        let server = url.rsplit_once('@').unwrap().1;
        let server = server
            .split_once('/')
            .map_or(server, |(server, _)| server)
            .to_owned();
        let clients = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = clients.local_addr().unwrap().to_string();
        let (cut, (injected, _)) = (ScheduledDisconnect::default(), broadcast::channel(1));
        tokio::spawn(connect(clients, server, cut.clone(), injected.clone()));
        Self {
            address,
            cut,
            injected,
        }
    }

    /// Injects a message into every server connection and discards the response. All connections must be
    /// idle.
    pub(crate) async fn inject(&self, packet: &[u8]) {
        self.injected.send(packet.to_vec()).unwrap();
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn connect(
    clients: TcpListener,
    server: String,
    cut: ScheduledDisconnect,
    injected: broadcast::Sender<Vec<u8>>,
) -> io::Result<()> {
    loop {
        let (client, _) = clients.accept().await?;
        // If the server is down, the client's connection is closed.
        if let Ok(server) = TcpStream::connect(&server).await {
            tokio::spawn(forward(client, server, cut.clone(), injected.subscribe()));
        }
    }
}

async fn forward(
    mut client: TcpStream,
    mut server: TcpStream,
    cut: ScheduledDisconnect,
    mut injected: broadcast::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let (mut request, mut response) = ([0; 1 << 16], [0; 1 << 16]);
    loop {
        tokio::select! {
            count = client.read(&mut request) => {
                let count = count?;
                if count == 0 {
                    return Ok(());
                }
                let lost = {
                    let mut cut = cut.lock().unwrap();
                    match &mut *cut {
                        Some((0, _)) => cut.take().map(|(_, lost)| lost),
                        Some((left, _)) => { *left -= 1; None }
                        None => None,
                    }
                };
                if lost == Some(LostMessage::Request) {
                    return Ok(());
                }
                server.write_all(&request[..count]).await?;
                if lost == Some(LostMessage::Response) {
                    return server.read(&mut response).await.map(drop);
                }
            }
            count = server.read(&mut response) => {
                let count = count?;
                if count == 0 {
                    return Ok(());
                }
                client.write_all(&response[..count]).await?;
            }
            Ok(packet) = injected.recv() => {
                server.write_all(&packet).await?;
                let _response_length = server.read(&mut response).await?;
            }
        }
    }
}

/// Runs a branch repeatedly, dropping the connection one message later each time, until the branch completes
/// first. `proxied` connects via the proxy and `direct` connects directly. A branch must commit if it voted,
/// and must leave nothing behind otherwise.
pub(crate) async fn disconnect_at_every_message<R: ResourceManager>(
    proxy: &DatabaseProxy,
    proxied: &R,
    direct: &R,
    work: impl AsyncFn(&mut R::Transaction) -> Result<(), sqlx::Error>,
    mut effect_count: impl AsyncFnMut() -> i64,
) {
    let mut committed_count = 0;
    let lost_messages = [LostMessage::Request, LostMessage::Response];
    for (is_warm, lost) in [false, true]
        .into_iter()
        .flat_map(|is_warm| lost_messages.map(|lost| (is_warm, lost)))
    {
        for message in 0.. {
            assert!(message < 100, "the branch did not complete within 100 messages");
            // Opening connections takes a varying number of messages, which would skip some of the branch's own.
            if is_warm {
                drop(retry_until_ok(async || proxied.begin(&branch(Duration::from_secs(60))).await).await);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            *proxy.cut.lock().unwrap() = Some((message, lost));
            let context = branch(Duration::from_secs(60));
            let vote = async {
                let mut tx = proxied.begin(&context).await.ok()?;
                work(&mut tx).await.ok()?;
                proxied.prepare(&context, tx).await.ok()
            };
            if let Some(PrepareResult::Durable) = vote.await {
                let effect = retry_until_ok(async || proxied.commit(&context.branch).await).await;
                let is_done = matches!(effect, FinishResult::Applied | FinishResult::AlreadyApplied);
                assert!(is_done, "{lost:?} {message}: {effect:?}");
                committed_count += 1;
            }
            // A branch whose vote was lost may still be prepared. Its transaction aborts.
            retry_until_ok(
                async || match &direct.in_doubt().await.map_err(|error| error.to_string())?[..] {
                    [] => Ok(()),
                    [one, ..] => {
                        let aborted = direct.abort(&one.context.branch).await;
                        Err(format!("{lost:?} {message}: {one:?} {aborted:?}"))
                    }
                },
            )
            .await;
            assert_eq!(effect_count().await, committed_count, "{lost:?} {message}");
            let was_cut = proxy.cut.lock().unwrap().take().is_none();
            if !was_cut {
                break;
            }
        }
    }
}
