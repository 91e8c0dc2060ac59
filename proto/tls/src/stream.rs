//! A byte stream over a TLS connection, and over the connections that [replace](crate::renewal) it.

use crate::certificate::Certificate;
use crate::connection::{TlsConnection, TlsIo};
use crate::credentials::{ALPN_HTTP2, Tls};
use crate::error::explain;
use crate::renewal::RenewalAcceptor;
use crate::renewal_dialer::{self, RenewalDialer};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io, mem};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf, ReadHalf};
use tokio::sync::{oneshot, watch};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::server::Connected;

/// A mutually authenticated stream. Reads fail once either side's certificate has expired, unless it was renewed and
/// both sides use [`Tls`]. The stream then continues on a new connection.
pub struct TlsStream {
    connection: TlsConnection,
    side: Side,
    remote: RemoteInfo,
    remote_certificate: watch::Sender<Certificate>,
    is_http2: bool,
    is_shut_down: bool,
    /// Sends what the previous connection has buffered.
    previous_flush: Option<AbortOnDropHandle<io::Result<()>>>,
    /// The task that waits to write, which the previous connection would no longer wake.
    writer: AtomicWaker,
    /// For the connection that is being read.
    expired: BoxFuture<'static, ()>,
    /// Each resolves to a reason for ending the stream.
    end_conditions: Vec<BoxFuture<'static, &'static str>>,
    end_reason: Option<&'static str>,
}

/// This side's part in replacing the connection.
enum Side {
    Client(RenewalDialer, ClientPhase),
    /// Has a replacement from the end of the previous connection until the handshake's thread hands it over.
    Server(RenewalAcceptor, Option<oneshot::Receiver<TlsConnection>>),
}

enum ClientPhase {
    AwaitingReplacement(AbortOnDropHandle<TlsConnection>),
    /// Writes go to the new connection, but the server may still write to this previous one.
    Draining(ReadHalf<TlsIo>),
}

/// The other side of a [`TlsStream`]. tonic adds it to the extensions of each request on the connection.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RemoteInfo {
    /// The certificate that it presented first, verified against the CA bundle.
    pub certificate: Certificate,
    /// A client's address, if known.
    pub address: Option<SocketAddr>,
}

impl TlsStream {
    /// Wraps a connection that this side has opened to `address`.
    pub(crate) fn client(tls: &Tls, connection: TlsConnection, address: &str) -> io::Result<Self> {
        let dialer = RenewalDialer::new(tls, address, &connection)?;
        let phase = ClientPhase::AwaitingReplacement(spawn(dialer.replacement(&connection)));
        Ok(Self::new(connection, Side::Client(dialer, phase), None))
    }

    /// Wraps a connection that this side has accepted from `address`.
    pub(crate) fn server(
        tls: &Tls,
        connection: TlsConnection,
        address: Option<SocketAddr>,
    ) -> io::Result<Self> {
        let acceptor = tls.renewals.register(&connection)?;
        Ok(Self::new(connection, Side::Server(acceptor, None), address))
    }

    fn new(connection: TlsConnection, side: Side, address: Option<SocketAddr>) -> Self {
        let certificate = connection.remote.clone();
        Self {
            side,
            remote_certificate: watch::Sender::new(certificate.clone()),
            remote: RemoteInfo { certificate, address },
            is_http2: connection.protocol() == Some(ALPN_HTTP2),
            is_shut_down: false,
            previous_flush: None,
            writer: AtomicWaker::new(),
            expired: connection.expired(),
            end_conditions: Vec::new(),
            end_reason: None,
            connection,
        }
    }

    /// Returns the other side's certificate and address.
    #[must_use]
    pub fn remote(&self) -> &RemoteInfo {
        &self.remote
    }

    /// Follows the other side's certificate through its renewals, which keep its identities but may change its hosts.
    #[doc(hidden)]
    #[must_use]
    pub fn remote_certificate(&self) -> watch::Receiver<Certificate> {
        self.remote_certificate.subscribe()
    }

    /// Returns the time after which a client that does not use [`Tls`] should reconnect, well before the expiry.
    #[doc(hidden)]
    #[must_use]
    pub fn reconnect_after(&self) -> Duration {
        renewal_dialer::delay(self.connection.expires_at())
    }

    /// Returns whether the handshake negotiated HTTP/2, as gRPC clients do.
    #[must_use]
    pub fn is_http2(&self) -> bool {
        self.is_http2
    }

    /// Makes reads fail with `reason` once `condition` resolves. This includes a read that is already waiting,
    /// so an idle connection ends too.
    pub fn end_when(&mut self, reason: &'static str, condition: impl Future<Output = ()> + Send + 'static) {
        self.end_conditions.push(condition.map(move |()| reason).boxed());
    }

    fn poll_end_reason(&mut self, cx: &mut Context<'_>) -> Option<&'static str> {
        if self.end_reason.is_none() && self.expired.poll_unpin(cx).is_ready() {
            self.end_reason = Some("a certificate of this connection has expired");
        }
        if self.end_reason.is_none() {
            self.end_reason = self
                .end_conditions
                .iter_mut()
                .find_map(|one| match one.poll_unpin(cx) {
                    Poll::Ready(reason) => Some(reason),
                    Poll::Pending => None,
                });
        }
        self.end_reason
    }

    /// Reads from each connection in turn. rustls reports the end of one only after `close_notify`, and otherwise fails, so
    /// no bytes can be missing in between.
    fn poll_connections(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let capacity = buffer.remaining();
        while capacity > 0 && buffer.remaining() == capacity {
            if let Some(reason) = self.poll_end_reason(cx) {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason)));
            }
            match &mut self.side {
                Side::Client(dialer, ClientPhase::AwaitingReplacement(task)) => match task.poll_unpin(cx) {
                    Poll::Pending => return Pin::new(&mut self.connection.io).poll_read(cx, buffer),
                    Poll::Ready(Ok(new)) => {
                        self.side = Side::Client(dialer.clone(), ClientPhase::Draining(self.switch_to(new)));
                    }
                    Poll::Ready(Err(_)) => self.end_reason = Some("the runtime is shutting down"),
                },
                Side::Client(dialer, ClientPhase::Draining(previous)) => {
                    ready!(Pin::new(previous).poll_read(cx, buffer))?;
                    if buffer.remaining() == capacity {
                        let task = spawn(dialer.replacement(&self.connection));
                        self.side = Side::Client(dialer.clone(), ClientPhase::AwaitingReplacement(task));
                        self.expired = self.connection.expired();
                    }
                }
                Side::Server(acceptor, replacement) => match replacement {
                    None => {
                        ready!(Pin::new(&mut self.connection.io).poll_read(cx, buffer))?;
                        if buffer.remaining() == capacity {
                            *replacement = acceptor.take_replacement();
                        }
                        if replacement.is_none() {
                            break;
                        }
                    }
                    Some(receiver) => {
                        let received = ready!(receiver.poll_unpin(cx));
                        *replacement = None;
                        let Ok(new) = received else { break };
                        self.expired = new.expired();
                        self.switch_to(new);
                    }
                },
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Ends the writes to the current connection, and returns its reading half.
    fn switch_to(&mut self, new: TlsConnection) -> ReadHalf<TlsIo> {
        if self.is_shut_down {
            // The other side takes the shutdown for the switch, and would wait for more.
            self.end_reason = Some("the connection was replaced while it was closing");
        }
        tracing::debug!("replaced a connection after the renewal of a certificate");
        self.remote_certificate.send_replace(new.remote.clone());
        let mut previous = mem::replace(&mut self.connection, new).io;
        // A shutdown would also half-close the socket, at which some proxies close both directions.
        previous.get_mut().1.send_close_notify();
        let (reader, mut writer) = tokio::io::split(previous);
        self.previous_flush = Some(spawn(async move { writer.flush().await }));
        self.writer.wake();
        reader
    }

    fn poll_previous_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(task) = &mut self.previous_flush else {
            return Poll::Ready(Ok(()));
        };
        let flushed = ready!(task.poll_unpin(cx));
        self.previous_flush = None;
        Poll::Ready(flushed?)
    }

    /// Returns the connection to write to.
    fn writable(&mut self, cx: &Context<'_>) -> Pin<&mut TlsIo> {
        self.writer.register(cx.waker());
        Pin::new(&mut self.connection.io)
    }
}

fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(tokio::spawn(task))
}

impl AsyncRead for TlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Poll::Ready(match ready!(self.poll_connections(cx, buffer)) {
            // A process that exits sends no close_notify. Both protocols are framed, and detect a truncation.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            result => result.map_err(explain),
        })
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writable(cx).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_previous_flush(cx))?;
        self.writable(cx).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_previous_flush(cx))?;
        self.is_shut_down = true;
        self.writable(cx).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writable(cx).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.io.is_write_vectored()
    }
}

impl Connected for TlsStream {
    type ConnectInfo = RemoteInfo;

    fn connect_info(&self) -> RemoteInfo {
        self.remote.clone()
    }
}

impl fmt::Debug for TlsStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TlsStream").field(&self.remote).finish()
    }
}
