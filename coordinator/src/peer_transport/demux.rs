//! Authenticates incoming connections, and demultiplexes peers and gRPC on one port by their first bytes.

use super::PeerTransport;
use super::connection::PeerConnection;
use super::frames::PREFACE;
use crate::connection_limit::{ConnectionLimiter, ConnectionPermit};
use crate::security::{Client, Connection};
use futures::StreamExt as _;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use synod_proto::net::{Io, handshakes};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tonic::transport::server::{Connected, TcpConnectInfo};

/// The connections that peers have opened, for [`PeerTransport::run`].
pub(crate) struct InboundPeers(pub(super) mpsc::UnboundedReceiver<PeerConnection>);

/// Separates the connections of peers from those of clients. The latter are yielded with their bytes intact, or closed if no
/// permit is available. A connection from a peer needs no permit, so clients cannot lock out replicas.
pub(crate) fn demultiplex<I, S>(
    connections: I,
    transport: PeerTransport,
    limiter: ConnectionLimiter,
) -> (InboundPeers, impl Stream<Item = io::Result<ClientStream>> + Send)
where
    I: Stream<Item = io::Result<S>> + Send,
    S: Io + Connected<ConnectInfo = TcpConnectInfo> + 'static,
{
    let (max_pending, eviction_log) = (limiter.max_handshakes(), limiter.clone());
    let (peers, inbound) = mpsc::unbounded_channel();
    let handshakes = connections.map(move |accepted| {
        let (transport, limiter, peers) = (transport.clone(), limiter.clone(), peers.clone());
        let address = accepted
            .as_ref()
            .ok()
            .and_then(|socket| socket.connect_info().remote_addr);
        let handshake = async move {
            match accepted {
                Ok(socket) => route(Box::new(socket), address, transport, &limiter, peers)
                    .await
                    .map(Ok),
                Err(error) => Some(Err(error)),
            }
        };
        (address, handshake)
    });
    let clients = handshakes::run_bounded(handshakes, max_pending, move || eviction_log.log_eviction());
    (InboundPeers(inbound), clients)
}

/// Runs the handshake of one connection. Returns it if it belongs to an admitted gRPC client.
async fn route(
    socket: Box<dyn Io>,
    address: Option<SocketAddr>,
    transport: PeerTransport,
    limiter: &ConnectionLimiter,
    peers: mpsc::UnboundedSender<PeerConnection>,
) -> Option<ClientStream> {
    let accepting = transport.security.accept(socket, address, &transport.denials);
    let Connection {
        mut io,
        client,
        is_http2,
    } = accepting.await?;
    // A TLS client waits for the server's first frame, to learn whether its certificate was accepted.
    let unread = match is_http2 {
        true => Vec::new(),
        false => read_preface(&mut io).await.ok()?,
    };
    if unread == PREFACE {
        let connection = transport.accept_handshake(io, &client).await?;
        let _replica_has_stopped = peers.send(connection);
        return None;
    }
    let Some(_permit) = limiter.try_acquire() else {
        limiter.log_exhaustion();
        return None;
    };
    Some(ClientStream {
        unread,
        io,
        client,
        _permit,
    })
}

/// Reads bytes until they equal [`PREFACE`] or differ from it.
async fn read_preface(io: &mut impl Io) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(PREFACE.len());
    while bytes.len() < PREFACE.len() && PREFACE.starts_with(&bytes) {
        let missing = PREFACE.len() - bytes.len();
        if io.take(missing as u64).read_buf(&mut bytes).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(bytes)
}

/// The connection of a gRPC client.
pub(crate) struct ClientStream {
    /// The bytes that were read to identify the protocol, which are replayed to the reader.
    unread: Vec<u8>,
    io: Box<dyn Io>,
    client: Client,
    _permit: ConnectionPermit,
}

impl AsyncRead for ClientStream {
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
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

impl Connected for ClientStream {
    type ConnectInfo = Client;

    fn connect_info(&self) -> Client {
        self.client.clone()
    }
}
