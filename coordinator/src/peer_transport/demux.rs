//! Demultiplexes peer connections and gRPC on one port, by the first bytes of each connection.

use super::PeerTransport;
use super::frames::PREFACE;
use crate::connection_limit::{ConnectionLimiter, ConnectionPermit};
use futures::StreamExt as _;
use std::future::ready;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use synod_proto::environment::Io;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

/// Timeout for a new connection's first bytes.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(5);

/// The same timeout while the limit on silent connections is reached. Real clients and peers send their first
/// bytes immediately after connecting.
const OVERLOAD_TIMEOUT: Duration = Duration::from_millis(100);

/// Passes peer connections to `transport`, which serves them until `shutdown`. Yields all other connections with
/// their bytes intact, or closes them if no permit is available. A connection from a peer needs no permit, so
/// clients cannot lock out replicas.
pub(crate) fn demultiplex<I, S>(
    connections: I,
    transport: PeerTransport,
    limiter: ConnectionLimiter,
    shutdown: CancellationToken,
) -> impl Stream<Item = io::Result<PeekedStream<S>>> + Send
where
    I: Stream<Item = io::Result<S>> + Send,
    S: Io + 'static,
{
    let max_silent = limiter.max_silent();
    let silent = Arc::new(Semaphore::new(max_silent));
    let begin = move |accepted: io::Result<S>| {
        let (transport, limiter, shutdown) = (transport.clone(), limiter.clone(), shutdown.clone());
        let silent = silent.clone();
        async move {
            let mut peeked = match accepted {
                Ok(connection) => first_bytes(connection, &silent, &limiter).await?,
                Err(error) => return Some(Err(error)),
            };
            if peeked.unread == PREFACE {
                let serving = transport.serve(Box::new(peeked.connection));
                tokio::spawn(shutdown.run_until_cancelled_owned(serving));
                return None;
            }
            peeked.permit = limiter.try_acquire();
            if peeked.permit.is_none() {
                limiter.log_exhaustion();
                return None;
            }
            Some(Ok(peeked))
        }
    };
    let peeked = connections.map(begin).buffer_unordered(max_silent);
    peeked.filter_map(ready)
}

/// Reads a connection's first bytes. Returns `None` if it closes or stays silent for too long. `silent` has
/// one permit for each connection that may wait here.
async fn first_bytes<S: Io>(
    connection: S,
    silent: &Semaphore,
    limiter: &ConnectionLimiter,
) -> Option<PeekedStream<S>> {
    let _permit = silent.try_acquire();
    let overloaded = async {
        sleep(OVERLOAD_TIMEOUT).await;
        while silent.available_permits() > 0 {
            sleep(OVERLOAD_TIMEOUT).await;
        }
    };
    tokio::select! {
        biased;
        peeked = timeout(FIRST_BYTES_TIMEOUT, PeekedStream::read(connection)) => peeked.ok()?.ok(),
        () = overloaded => {
            limiter.log_silent_connections();
            None
        }
    }
}

/// A connection whose first bytes have been read, and are replayed to its reader.
#[derive(Debug)]
pub(crate) struct PeekedStream<S> {
    /// The bytes read to identify the protocol that the owner has not yet consumed.
    unread: Vec<u8>,
    connection: S,
    /// The connection's permit, held for as long as the connection is open.
    permit: Option<ConnectionPermit>,
}

impl<S: Io> PeekedStream<S> {
    async fn read(mut connection: S) -> io::Result<Self> {
        let mut unread = Vec::with_capacity(PREFACE.len());
        while unread.len() < PREFACE.len() && PREFACE.starts_with(&unread) {
            let missing = PREFACE.len() - unread.len();
            if (&mut connection)
                .take(missing as u64)
                .read_buf(&mut unread)
                .await?
                == 0
            {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(Self {
            unread,
            connection,
            permit: None,
        })
    }
}

impl<S: Io> AsyncRead for PeekedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            let count = self.unread.len().min(buffer.remaining());
            buffer.put_slice(&self.unread[..count]);
            self.unread.drain(..count);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.connection).poll_read(cx, buffer)
    }
}

impl<S: Io> AsyncWrite for PeekedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }
}

impl<S: Connected> Connected for PeekedStream<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> S::ConnectInfo {
        self.connection.connect_info()
    }
}
