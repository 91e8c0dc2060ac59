//! A TCP proxy between a bank service and a replica that can drop all responses.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Forwards connections to one address. Dropping the proxy closes them.
#[derive(Debug)]
pub struct LossyProxy {
    address: String,
    state: watch::Sender<ProxyState>,
    task: JoinHandle<()>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ProxyState {
    is_dropping_responses: bool,
    /// Number of times that the test has closed all connections.
    cut_count: u64,
}

impl LossyProxy {
    /// Starts the proxy on a free port.
    pub async fn start(target: String) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let state = watch::Sender::new(ProxyState::default());
        let of_connections = state.clone();
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, target.clone(), of_connections.subscribe()));
            }
        });
        Self { address, state, task }
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    /// Makes the proxy drop responses while it continues to forward requests.
    pub fn drop_responses(&self) {
        self.state.send_modify(|state| state.is_dropping_responses = true);
    }

    /// Closes every connection. New connections work in both directions.
    pub fn cut(&self) {
        self.state.send_modify(|state| {
            state.is_dropping_responses = false;
            state.cut_count += 1;
        });
    }
}

impl Drop for LossyProxy {
    fn drop(&mut self) {
        self.task.abort();
        self.cut();
    }
}

async fn forward(client: TcpStream, target: String, state: watch::Receiver<ProxyState>) {
    let cut_count = state.borrow().cut_count;
    let Ok(server) = TcpStream::connect(target).await else {
        return;
    };
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let mut cuts = state.clone();
    let _ended = tokio::select! {
        ended = copy(from_client, to_server, || false) => ended,
        ended = copy(from_server, to_client, || state.borrow().is_dropping_responses) => ended,
        _ = cuts.wait_for(|state| state.cut_count > cut_count) => Ok(()),
    };
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    is_lost: impl Fn() -> bool,
) -> io::Result<()> {
    let mut buffer = vec![0; 16 << 10];
    loop {
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            return Ok(());
        }
        if !is_lost() {
            to.write_all(&buffer[..count]).await?;
        }
    }
}
