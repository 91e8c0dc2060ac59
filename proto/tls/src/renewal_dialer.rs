//! The client side of a [renewal](crate::renewal): when it is attempted, and its first step.

use crate::certificate::Certificate;
use crate::connection::{TlsConnection, handshake};
use crate::credentials::Tls;
use crate::error::explain;
use crate::renewal::{ACCEPTED, ALPN_RENEWAL, StreamId};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::time::{Duration, SystemTime};
use synod_proto::net::Connector;
use synod_proto::random::Random;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

/// As long as a server waits for a handshake.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits the rate of attempts just before an expiry.
const MIN_DELAY: Duration = Duration::from_millis(500);

/// Opens the replacements for a client's stream.
#[derive(Clone)]
pub(crate) struct RenewalDialer {
    tls: Tls,
    address: String,
    id: StreamId,
    /// The server's certificate on the first connection.
    certificate: Certificate,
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

/// Returns between a quarter and half of the time until `expires_at`. A renewal is thus noticed while at least half of
/// its margin remains, and by each client at another moment. A whole year takes about 40 such delays.
pub(crate) fn delay(expires_at: SystemTime) -> Duration {
    let left = expires_at.duration_since(SystemTime::now()).unwrap_or_default();
    let seed = RandomState::new().hash_one(());
    Random::new(seed).jittered(left / 2).max(MIN_DELAY)
}
