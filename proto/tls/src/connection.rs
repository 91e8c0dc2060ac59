//! One TLS connection, and the client's handshake that opens it.

use crate::certificate::{Certificate, server_name};
use crate::error::explain;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use rustls::ClientConfig;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use synod_proto::net::Io;
use tokio::time::sleep;
use tokio_rustls::TlsConnector;

/// Longest time between two checks of the wall clock, which may be set, or advance during a suspend.
const MAX_EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) type TlsIo = tokio_rustls::TlsStream<Box<dyn Io>>;

/// A connection, with the certificates that both sides presented on it.
pub(crate) struct TlsConnection {
    pub(crate) io: TlsIo,
    pub(crate) own: Certificate,
    pub(crate) remote: Certificate,
}

impl TlsConnection {
    pub(crate) fn new(io: TlsIo, own: &Certificate) -> io::Result<Self> {
        let chain = io.get_ref().1.peer_certificates().unwrap_or_default();
        let remote = Certificate::parse(chain).map_err(io::Error::other)?;
        Ok(Self {
            io,
            own: own.clone(),
            remote,
        })
    }

    /// Returns the negotiated ALPN id.
    pub(crate) fn protocol(&self) -> Option<&[u8]> {
        self.io.get_ref().1.alpn_protocol()
    }

    pub(crate) fn expires_at(&self) -> SystemTime {
        self.own.expires_at().min(self.remote.expires_at())
    }

    /// Resolves once either certificate has expired.
    pub(crate) fn expired(&self) -> BoxFuture<'static, ()> {
        let expires_at = self.expires_at();
        async move {
            while let Ok(left) = expires_at.duration_since(SystemTime::now()) {
                sleep(left.min(MAX_EXPIRY_CHECK_INTERVAL)).await;
            }
        }
        .boxed()
    }
}

pub(crate) async fn handshake(
    config: &Arc<ClientConfig>,
    io: Box<dyn Io>,
    address: &str,
) -> io::Result<tokio_rustls::client::TlsStream<Box<dyn Io>>> {
    let invalid = || {
        io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("`{address}` has no valid host name"),
        )
    };
    let name = server_name(address).ok_or_else(invalid)?;
    let connecting = TlsConnector::from(config.clone()).connect(name, io);
    connecting.await.map_err(explain_handshake)
}

pub(crate) fn explain_handshake(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => io::Error::new(
            error.kind(),
            "the server closed the connection during the TLS handshake; it is starting, is overloaded, or does \
             not use TLS",
        ),
        _ => explain(error),
    }
}
