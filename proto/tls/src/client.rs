//! The client side of a handshake.

use crate::connection::{TlsConnection, explain_handshake, handshake};
use crate::credentials::Tls;
use crate::stream::TlsStream;
use std::io;
use std::time::Duration;
use synod_proto::net::{Connector, Io};
use tokio::io::AsyncBufReadExt as _;
use tokio::time::timeout;

/// Longest wait for an HTTP/2 server's first frame. A server that also serves HTTP/1 may wait for the client.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_millis(500);

impl Tls {
    /// Returns a connector for gRPC channels. The server's certificate must be valid for the host in the
    /// channel's address.
    #[must_use]
    pub fn connector(&self) -> Connector {
        let tls = self.clone();
        Connector::tls(move |uri| {
            let tls = tls.clone();
            let credentials = tls.credentials.get();
            let address = uri.authority().map(ToString::to_string).unwrap_or_default();
            async move {
                let io = Connector::tcp().open(&address).await?;
                let mut stream = handshake(&credentials.grpc_client, io, &address).await?;
                // In TLS 1.3 the client finishes its handshake before the server has verified its certificate.
                // hyper would report a rejection that arrives later as a closed connection, without the reason.
                if let Ok(Err(error)) = timeout(FIRST_FRAME_TIMEOUT, stream.fill_buf()).await {
                    return Err(explain_handshake(error));
                }
                let connection = TlsConnection::new(stream.into(), &credentials.certificate)?;
                TlsStream::client(&tls, connection, &address)
            }
        })
    }

    /// Performs the handshake with another replica, whose certificate must be valid for the host of `address`.
    ///
    /// # Errors
    ///
    /// Fails if the connection or the verification fails. If the other side rejects this side's certificate,
    /// the first read fails.
    pub async fn connect_peer(&self, io: Box<dyn Io>, address: &str) -> io::Result<TlsStream> {
        let credentials = self.credentials.get();
        let stream = handshake(&credentials.peer_client, io, address).await?;
        let connection = TlsConnection::new(stream.into(), &credentials.certificate)?;
        TlsStream::client(self, connection, address)
    }
}
