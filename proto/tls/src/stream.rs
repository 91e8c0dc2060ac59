//! An established TLS connection.

use crate::certificate::Certificate;
use crate::credentials::ALPN_HTTP2;
use crate::error::explain;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};
use std::{fmt, io};
use synod_proto::net::Io;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::sleep;
use tonic::transport::server::Connected;

/// Longest time between two checks of the wall clock, which may be set, or advance during a suspend.
const MAX_EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A mutually authenticated connection. Reads fail once either side's certificate has expired.
pub struct TlsStream {
    stream: tokio_rustls::TlsStream<Box<dyn Io>>,
    remote: RemoteInfo,
    /// Each resolves to a reason for ending the connection.
    end_conditions: Vec<BoxFuture<'static, &'static str>>,
    end_reason: Option<&'static str>,
}

/// The other side of a [`TlsStream`]. tonic adds it to the extensions of each request on the connection.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RemoteInfo {
    /// The certificate that it presented, verified against the CA bundle.
    pub certificate: Certificate,
    /// A client's address, if known.
    pub address: Option<SocketAddr>,
}

impl TlsStream {
    /// Wraps a connection after its handshake, in which this side presented `own`.
    pub(crate) fn new(
        stream: tokio_rustls::TlsStream<Box<dyn Io>>,
        own: &Certificate,
        address: Option<SocketAddr>,
    ) -> io::Result<Self> {
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let certificate = Certificate::parse(chain).map_err(io::Error::other)?;
        let expires_at = certificate.expires_at().min(own.expires_at());
        let mut stream = Self {
            stream,
            remote: RemoteInfo { certificate, address },
            end_conditions: Vec::new(),
            end_reason: None,
        };
        stream.end_when("a certificate of this connection has expired", async move {
            while let Ok(left) = expires_at.duration_since(SystemTime::now()) {
                sleep(left.min(MAX_EXPIRY_CHECK_INTERVAL)).await;
            }
        });
        Ok(stream)
    }

    /// Returns the other side's certificate and address.
    #[must_use]
    pub fn remote(&self) -> &RemoteInfo {
        &self.remote
    }

    /// Returns whether the handshake negotiated HTTP/2, as gRPC clients do.
    #[must_use]
    pub fn is_http2(&self) -> bool {
        self.stream.get_ref().1.alpn_protocol() == Some(ALPN_HTTP2)
    }

    /// Makes reads fail with `reason` once `condition` resolves. This includes a read that is already waiting,
    /// so an idle connection ends too.
    pub fn end_when(&mut self, reason: &'static str, condition: impl Future<Output = ()> + Send + 'static) {
        self.end_conditions.push(condition.map(move |()| reason).boxed());
    }

    fn poll_end_reason(&mut self, cx: &mut Context<'_>) -> Option<&'static str> {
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
}

impl AsyncRead for TlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(reason) = self.poll_end_reason(cx) {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason)));
        }
        Poll::Ready(match ready!(Pin::new(&mut self.stream).poll_read(cx, buffer)) {
            // A process that exits sends no close_notify. Both protocols are framed, and detect a truncation.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            result => result.map_err(explain),
        })
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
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
