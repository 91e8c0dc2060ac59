//! A TCP proxy that injects network faults. It also stands for a host name that moves, and for a load balancer.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use rand::seq::SliceRandom as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{broadcast, watch};
use tokio::task::JoinHandle;

const BUFFER_BYTES: usize = 1 << 16;

/// Forwards connections to a server. Dropping the proxy closes them.
pub struct Proxy {
    /// The proxy's `HOST:PORT`.
    pub address: String,
    /// The server's URL, with the proxy's address in place of the server's.
    pub url: String,
    state: watch::Sender<ProxyState>,
    injected: broadcast::Sender<Vec<u8>>,
    task: JoinHandle<()>,
}

/// A client's connection to a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProxiedConnection {
    pub opened_at: Instant,
    pub client_port: u16,
    pub proxy_port: u16,
}

/// What happens to a request, which is the data of one read from a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestFault {
    /// The connection closes before the server receives the request.
    LoseRequest,
    /// The connection closes when the server responds.
    LoseResponse,
    /// The connection stays open, but forwards neither this request nor later ones.
    Silence,
}

type ConnectionFilter = Box<dyn Fn(ProxiedConnection) -> bool + Send + Sync>;
type RequestFilter = Box<dyn FnMut(&[u8]) -> bool + Send + Sync>;

#[derive(Default)]
struct ProxyState {
    servers: Vec<String>,
    stalled: Option<ConnectionFilter>,
    trigger: Option<(RequestFault, RequestFilter)>,
    cut_at: Option<Instant>,
    is_dropping_responses: bool,
    is_hiding_disconnects: bool,
    response_delay: Option<std::time::Duration>,
    connection_count: AtomicUsize,
    round_trip_count: AtomicUsize,
}

impl Proxy {
    /// Starts a proxy on a free port. `url` is a database's URL, or just `HOST:PORT`.
    pub async fn to(url: &str) -> Self {
        Self::to_any(&[url]).await
    }

    /// Like [`to`](Self::to), but forwards each connection to a random server that accepts it.
    pub async fn to_any(urls: &[&str]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let state = watch::Sender::new(ProxyState {
            servers: urls.iter().map(|url| address_of(url).to_owned()).collect(),
            ..ProxyState::default()
        });
        let injected = broadcast::Sender::new(1);
        Self {
            url: urls[0].replace(address_of(urls[0]), &address),
            address,
            state: state.clone(),
            injected: injected.clone(),
            task: tokio::spawn(async move {
                while let Ok((client, _)) = listener.accept().await {
                    tokio::spawn(serve(client, Instant::now(), state.clone(), injected.subscribe()));
                }
            }),
        }
    }

    /// Returns how many connections have been opened.
    pub fn connection_count(&self) -> usize {
        self.state.borrow().connection_count.load(Ordering::Relaxed)
    }

    /// Returns how many connections are open now.
    pub fn open_connection_count(&self) -> usize {
        // Each connection's task watches the state.
        self.state.receiver_count()
    }

    /// Returns how often a server has begun to respond to a client's data. Requests that are sent together count as one.
    pub fn round_trip_count(&self) -> usize {
        self.state.borrow().round_trip_count.load(Ordering::Relaxed)
    }

    /// Sends new connections to the server at `url`. Existing connections stay where they are.
    pub fn move_to(&self, url: &str) {
        let servers = vec![address_of(url).to_owned()];
        self.state.send_modify(|state| state.servers = servers);
    }

    /// Stalls exactly the connections that match, including new ones. Neither end receives data, a close or a reset.
    /// If a later call no longer matches a connection, its data arrives late, as it does after a retransmission.
    pub fn stall(&self, matches: impl Fn(ProxiedConnection) -> bool + Send + Sync + 'static) {
        self.state
            .send_modify(|state| state.stalled = Some(Box::new(matches)));
    }

    /// Stalls the existing connections. New connections work.
    pub fn silence(&self) {
        let now = Instant::now();
        self.stall(move |connection| connection.opened_at < now);
    }

    /// Applies a fault to the first request that matches, on any connection.
    pub fn arm(&self, fault: RequestFault, matches: impl FnMut(&[u8]) -> bool + Send + Sync + 'static) {
        self.state
            .send_modify(|state| state.trigger = Some((fault, Box::new(matches))));
    }

    /// Silences the first connection that sends a request with this text.
    pub fn silence_at(&self, text: &str) {
        let text = text.to_owned();
        self.arm(RequestFault::Silence, move |request| {
            String::from_utf8_lossy(request).contains(&text)
        });
    }

    /// Returns whether the [armed](Self::arm) fault has been applied.
    pub fn is_triggered(&self) -> bool {
        self.state.borrow().trigger.is_none()
    }

    /// Removes the armed fault, and returns whether it had been applied.
    pub fn disarm(&self) -> bool {
        !self
            .state
            .send_if_modified(|state| state.trigger.take().is_some())
    }

    /// Drops responses, but continues to forward requests, until the next [`cut`](Self::cut).
    pub fn drop_responses(&self) {
        self.state.send_modify(|state| state.is_dropping_responses = true);
    }

    /// Holds back each read from the server for at least this long.
    pub fn delay_responses(&self, delay: std::time::Duration) {
        self.state
            .send_modify(|state| state.response_delay = (!delay.is_zero()).then_some(delay));
    }

    /// Stops telling clients that the server has closed a connection, as if it had lost power.
    pub fn hide_disconnects(&self) {
        self.state.send_modify(|state| state.is_hiding_disconnects = true);
    }

    /// Closes every connection. New connections work in both directions.
    pub fn cut(&self) {
        self.state.send_modify(|state| {
            state.is_dropping_responses = false;
            state.cut_at = Some(Instant::now());
        });
    }

    /// Sends a request on every connection to the server, and discards the response. All connections must be idle.
    pub fn inject(&self, request: &[u8]) {
        self.injected.send(request.to_vec()).unwrap();
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
        self.cut();
    }
}

fn address_of(url: &str) -> &str {
    let rest = url.rsplit_once('@').map_or(url, |(_, rest)| rest);
    rest.split_once('/').map_or(rest, |(address, _)| address)
}

/// Runs a connection, except while it is stalled, until it ends or is cut.
async fn serve(
    client: TcpStream,
    opened_at: Instant,
    state: watch::Sender<ProxyState>,
    injected: broadcast::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let connection = ProxiedConnection {
        opened_at,
        client_port: client.peer_addr()?.port(),
        proxy_port: client.local_addr()?.port(),
    };
    let mut changes = state.subscribe();
    let mut forwarding = pin!(forward(client, &state, injected));
    loop {
        let is_stalled = match &*changes.borrow_and_update() {
            state if state.cut_at > Some(opened_at) => return Ok(()),
            state => state.stalled.as_ref().is_some_and(|matches| matches(connection)),
        };
        tokio::select! {
            biased;
            _ = changes.changed() => {}
            ended = &mut forwarding, if !is_stalled => return ended,
        }
    }
}

/// Copies in both directions. An error in either closes the connection.
async fn forward(
    mut client: TcpStream,
    state: &watch::Sender<ProxyState>,
    mut injected: broadcast::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let servers = state.borrow().servers.clone();
    let mut server = connect(&client, servers).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.split(), server.split());
    let (discards_response, closes_at_response) = (AtomicBool::new(false), AtomicBool::new(false));
    let awaits_response = AtomicBool::new(false);
    state.borrow().connection_count.fetch_add(1, Ordering::Relaxed);
    let requests = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let count = tokio::select! {
                count = from_client.read(&mut buffer) => count?,
                Ok(request) = injected.recv() => {
                    discards_response.store(true, Ordering::Relaxed);
                    to_server.write_all(&request).await?;
                    continue;
                }
            };
            let request = &buffer[..count];
            if request.is_empty() {
                return to_server.shutdown().await;
            }
            awaits_response.store(true, Ordering::Relaxed);
            let mut trigger = None;
            state.send_if_modified(|state| {
                trigger = state.trigger.take_if(|(_, matches)| matches(request));
                false
            });
            match trigger.map(|(fault, _)| fault) {
                None => to_server.write_all(request).await?,
                Some(RequestFault::LoseRequest) => return Err(io::ErrorKind::ConnectionAborted.into()),
                Some(RequestFault::LoseResponse) => {
                    closes_at_response.store(true, Ordering::Relaxed);
                    to_server.write_all(request).await?;
                    return Ok(());
                }
                Some(RequestFault::Silence) => return pending().await,
            }
        }
    };
    let responses = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let count = match from_server.read(&mut buffer).await {
                _ if closes_at_response.load(Ordering::Relaxed) => {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                Ok(0) | Err(_) if state.borrow().is_hiding_disconnects => return pending().await,
                Ok(0) => return to_client.shutdown().await,
                count => count?,
            };
            if awaits_response.swap(false, Ordering::Relaxed) {
                state.borrow().round_trip_count.fetch_add(1, Ordering::Relaxed);
            }
            let delay = state.borrow().response_delay;
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            if !discards_response.swap(false, Ordering::Relaxed) && !state.borrow().is_dropping_responses {
                to_client.write_all(&buffer[..count]).await?;
            }
        }
    };
    tokio::try_join!(requests, responses).map(drop)
}

async fn connect(client: &TcpStream, mut servers: Vec<String>) -> io::Result<TcpStream> {
    if servers.len() > 1 {
        // Like an HTTP load balancer, chooses the server when the request arrives.
        client.peek(&mut [0]).await?;
        servers.shuffle(&mut rand::rng());
    }
    for server in servers {
        if let Ok(server) = TcpStream::connect(server).await {
            return Ok(server);
        }
    }
    Err(io::ErrorKind::ConnectionRefused.into())
}
