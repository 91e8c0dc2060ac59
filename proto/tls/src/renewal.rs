//! Replaces a connection by one with renewed certificates, without interrupting the bytes that it carries. TLS 1.3
//! cannot change the certificates of an open connection.
//!
//! 1. The client opens a second connection with [`ALPN_RENEWAL`], in a full handshake. If either certificate has changed,
//!    it sends the [`StreamId`], which only the two ends of the stream know.
//! 2. The server reserves the connection for that stream, and responds with [`ACCEPTED`].
//! 3. The client sends `close_notify` on the previous connection, and from then on writes to the new one. The server does
//!    the same when it reads that alert.
//! 4. Each side reads the previous connection up to the other's `close_notify`, and then the new one.
//!
//! A failure before the first `close_notify` has no effect. A later one ends the stream, like any broken connection. Each
//! side requires that the other's new certificate still has the identities for which the stream was authorized.

use crate::certificate::Certificate;
use crate::connection::TlsConnection;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Mutex as AsyncMutex, oneshot};

/// The ALPN id of a connection that replaces another.
pub(crate) const ALPN_RENEWAL: &[u8] = b"synod-renewal/1";

/// The server's responses to a [`StreamId`].
pub(crate) const ACCEPTED: u8 = 1;
const REJECTED: u8 = 0;

/// A secret that is derived from the keys of a stream's first connection (RFC 8446, section 7.5).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId(pub(crate) [u8; 32]);

/// The state that the streams of one [`Tls`](crate::Tls) share.
#[derive(Default)]
pub(crate) struct Renewals {
    /// Held while a client opens a replacement, so that it opens one at a time.
    pub(crate) turn: AsyncMutex<()>,
    accepted: Mutex<BTreeMap<StreamId, AcceptedStream>>,
}

struct AcceptedStream {
    /// The client's certificate on the first connection.
    certificate: Certificate,
    /// Set before the response is sent, because the client may act on that at once.
    replacement: Option<oneshot::Receiver<TlsConnection>>,
}

/// Lets the client of an accepted stream replace its connection, until this is dropped.
pub(crate) struct RenewalAcceptor {
    renewals: Arc<Renewals>,
    id: StreamId,
}

impl StreamId {
    pub(crate) fn of(connection: &TlsConnection) -> io::Result<Self> {
        const LABEL: &[u8] = b"EXPERIMENTAL synod stream id";
        let exported = match &connection.io {
            tokio_rustls::TlsStream::Client(io) => {
                io.get_ref().1.export_keying_material([0; 32], LABEL, None)
            }
            tokio_rustls::TlsStream::Server(io) => {
                io.get_ref().1.export_keying_material([0; 32], LABEL, None)
            }
        };
        exported.map(Self).map_err(io::Error::other)
    }
}

impl Renewals {
    pub(crate) fn register(self: &Arc<Self>, first: &TlsConnection) -> io::Result<RenewalAcceptor> {
        let id = StreamId::of(first)?;
        let stream = AcceptedStream {
            certificate: first.remote.clone(),
            replacement: None,
        };
        self.accepted().insert(id, stream);
        Ok(RenewalAcceptor {
            renewals: self.clone(),
            id,
        })
    }

    /// Passes a connection with [`ALPN_RENEWAL`] to the stream that it names.
    pub(crate) async fn accept(&self, mut new: TlsConnection) -> io::Result<()> {
        let mut id = StreamId([0; 32]);
        new.io.read_exact(&mut id.0).await?;
        let (sender, receiver) = oneshot::channel();
        let response = match self.accepted().get_mut(&id) {
            Some(stream) if new.remote.has_identities_of(&stream.certificate) => {
                stream.replacement = Some(receiver);
                ACCEPTED
            }
            _ => REJECTED,
        };
        new.io.write_u8(response).await?;
        new.io.flush().await?;
        // A connection that no stream has reserved is closed.
        _ = sender.send(new);
        Ok(())
    }

    fn accepted(&self) -> MutexGuard<'_, BTreeMap<StreamId, AcceptedStream>> {
        self.accepted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RenewalAcceptor {
    /// Takes the connection that the client has opened last, if any.
    pub(crate) fn take_replacement(&self) -> Option<oneshot::Receiver<TlsConnection>> {
        self.renewals.accepted().get_mut(&self.id)?.replacement.take()
    }
}

impl Drop for RenewalAcceptor {
    fn drop(&mut self) {
        self.renewals.accepted().remove(&self.id);
    }
}
