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
use crate::client::handshake;
use crate::connection::TlsConnection;
use crate::credentials::Tls;
use crate::error::explain;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use synod_proto::net::Connector;
use synod_proto::random::Random;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Mutex as AsyncMutex, oneshot};
use tokio::time::timeout;

/// The ALPN id of a connection that replaces another.
pub(crate) const ALPN_RENEWAL: &[u8] = b"synod-renewal/1";

/// The server's responses to a [`StreamId`].
const ACCEPTED: u8 = 1;
const REJECTED: u8 = 0;

/// As long as a server waits for a handshake.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits the rate of attempts just before an expiry.
const MIN_DELAY: Duration = Duration::from_millis(500);

/// A secret that is derived from the keys of a stream's first connection (RFC 8446, section 7.5).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StreamId([u8; 32]);

/// The state that the streams of one [`Tls`] share.
#[derive(Default)]
pub(crate) struct Renewals {
    /// Held while a client opens a replacement, so that it opens one at a time.
    turn: AsyncMutex<()>,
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

/// Opens the replacements for a client's stream.
#[derive(Clone)]
pub(crate) struct RenewalDialer {
    tls: Tls,
    address: String,
    id: StreamId,
    /// The server's certificate on the first connection.
    certificate: Certificate,
}

impl StreamId {
    fn of(connection: &TlsConnection) -> io::Result<Self> {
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

impl RenewalDialer {
    pub(crate) fn new(tls: &Tls, address: &str, first: &TlsConnection) -> io::Result<Self> {
        Ok(Self {
            tls: tls.clone(),
            address: address.to_owned(),
            id: StreamId::of(first)?,
            certificate: first.remote.clone(),
        })
    }

    /// Returns a replacement that the server has accepted, once either side has another certificate than on `current`.
    ///
    /// It tries after each reload. Only a handshake reveals the server's renewal, so it also tries after each [`delay`].
    pub(crate) fn replacement(&self, current: &TlsConnection) -> impl Future<Output = TlsConnection> + use<> {
        let (dialer, expires_at) = (self.clone(), current.expires_at());
        let (own, remote) = (current.own.clone(), current.remote.clone());
        async move {
            let mut last_tried = own.clone();
            loop {
                let credentials = dialer.tls.credentials.clone();
                let reloaded = credentials.wait_for(|new| !new.certificate.is_same(&last_tried));
                _ = timeout(delay(expires_at), reloaded).await;

                let _turn = dialer.tls.renewals.turn.lock().await;
                last_tried = dialer.tls.certificate();
                let attempt = timeout(ATTEMPT_TIMEOUT, dialer.attempt(&own, &remote)).await;
                match attempt.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                    Ok(Some(replacement)) => return replacement,
                    Ok(None) => {}
                    Err(error) => tracing::warn!(
                        address = %dialer.address,
                        %error,
                        "cannot replace a connection before its certificates expire; it stays in use, and is tried again"
                    ),
                }
            }
        }
    }

    /// Returns `None` if both sides still have these certificates.
    async fn attempt(&self, own: &Certificate, remote: &Certificate) -> io::Result<Option<TlsConnection>> {
        let credentials = self.tls.credentials.get();
        let io = Connector::tcp().open(&self.address).await?;
        let io = handshake(&credentials.renewal_client, io, &self.address).await?;
        let mut new = TlsConnection::new(io.into(), &credentials.certificate)?;
        if new.own.is_same(own) && new.remote.is_same(remote) {
            return Ok(None);
        }
        if new.protocol() != Some(ALPN_RENEWAL) || !new.remote.has_identities_of(&self.certificate) {
            return Err(io::Error::other(
                "the server's identity has changed, or it is not Synod's",
            ));
        }
        new.io.write_all(&self.id.0).await?;
        new.io.flush().await?;
        match new.io.read_u8().await.map_err(explain)? {
            ACCEPTED => Ok(Some(new)),
            _ => Err(io::Error::other(
                "this side's identity has changed, or the address led to another process",
            )),
        }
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

/// Returns between a quarter and half of the time until `expires_at`. A renewal is thus noticed while at least half of
/// its margin remains, and by each client at another moment. A whole year takes about 40 such delays.
pub(crate) fn delay(expires_at: SystemTime) -> Duration {
    let left = expires_at.duration_since(SystemTime::now()).unwrap_or_default();
    let seed = RandomState::new().hash_one(());
    Random::new(seed).jittered(left / 2).max(MIN_DELAY)
}
