//! The dialing side of a peer connection: connects, performs the handshake, and reconnects indefinitely.

use super::connection::{CloseReason, PeerConnection};
use super::frames::{FrameReader, MAX_HANDSHAKE_BYTES, PREFACE, put_frame};
use super::message::TransportMessage;
use super::{HandshakeError, PeerTransport};
use crate::security::Connection;
use bytes::BytesMut;
use std::io;
use std::time::Duration;
use synod_proto::ids::ReplicaId;
use synod_proto::random::Random;
use synod_proto::version::ProtocolVersion;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, timeout};

/// Initial reconnect delay. It is short because a restarted peer on a local network is back almost
/// immediately.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum reconnect delay, so that a recovered peer is reached within about a second.
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Time within which a running peer with a lower id dials this replica.
const INBOUND_WAIT: Duration = Duration::from_secs(2);
/// Timeout for the TCP connection, which the kernel accepts promptly even on a slow machine.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for connecting and completing the handshakes: as long as the peer waits for them.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A peer that is unreachable for less than this may be starting or restarting, which is not worth a warning.
const RESTART_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error("cannot connect: {0}")]
    Connect(#[from] io::Error),
    #[error("{0}")]
    RejectedByPeer(String),
    #[error(transparent)]
    Rejected(#[from] HandshakeError),
    #[error("no response within {} ms", .0.as_millis())]
    Timeout(Duration),
}

impl DialError {
    fn is_possible_during_restart(&self) -> bool {
        matches!(
            self,
            Self::Connect(_) | Self::Timeout(_) | Self::Rejected(HandshakeError::Missing)
        )
    }
}

impl PeerTransport {
    /// Maintains a connection to `peer` until the driver stops. A peer with a lower id is expected to dial.
    /// If it does not, this side dials, so that a mismatch in addresses or cluster name is logged on both
    /// replicas.
    pub(super) async fn maintain(self, peer: ReplicaId, address: String) {
        // Jitter keeps replicas that failed together from reconnecting in lockstep, unless no seed is
        // available.
        let mut random = Random::new(getrandom::u64().unwrap_or_default());
        let mut failed_count = 0;
        // The last error logged, and whether as a warning. Repeats are suppressed, so a peer that is down for an hour
        // produces two lines.
        let mut last_logged = None;
        let mut failing_since = None;
        while !self.events.is_closed() {
            if peer < self.identity.replica && self.peers.is_dialer(peer) {
                sleep(INBOUND_WAIT).await;
                if self.peers.contains(peer) {
                    (last_logged, failing_since) = (None, None);
                    continue;
                }
            }
            let connecting = timeout(CONNECT_TIMEOUT, self.connect(peer, &address));
            match connecting
                .await
                .unwrap_or(Err(DialError::Timeout(CONNECT_TIMEOUT)))
            {
                Ok(connection) => {
                    (last_logged, failing_since) = (None, None);
                    let since = Instant::now();
                    tracing::info!(%peer, %address, "connected to a peer");
                    match self.run_connection(connection).await {
                        CloseReason::Local => return,
                        CloseReason::Peer(reason) => {
                            tracing::info!(%peer, %address, %reason, "lost the connection to a peer");
                        }
                        CloseReason::Malformed(reason) => {
                            tracing::warn!(%peer, %address, %reason, "closed a peer connection");
                        }
                    }
                    // Keep backing off if the peer closes each connection immediately.
                    if since.elapsed() > MAX_BACKOFF {
                        failed_count = 0;
                    }
                }
                Err(error) => {
                    let is_warning = failing_since.get_or_insert_with(Instant::now).elapsed() >= RESTART_TIME
                        || !error.is_possible_during_restart();
                    let line = Some((error.to_string(), is_warning));
                    if line != last_logged {
                        let (reason, message) = (&error, "cannot connect to a peer; retrying");
                        match is_warning {
                            true => tracing::warn!(%peer, %address, %reason, "{message}"),
                            false => tracing::info!(%peer, %address, %reason, "{message}"),
                        }
                        last_logged = line;
                    }
                    if matches!(error, DialError::Rejected(_)) {
                        failed_count = u32::MAX;
                    }
                }
            }
            sleep(random.backoff(failed_count, MIN_BACKOFF, MAX_BACKOFF)).await;
            failed_count = failed_count.saturating_add(1);
        }
    }

    /// Connects and negotiates the newest protocol version that the peer accepts.
    ///
    /// A rejection carries only a message, so this side cannot tell whether the version was the cause. If it
    /// was not, the peer rejects every version, and the next attempt starts from the newest again.
    async fn connect(&self, peer: ReplicaId, address: &str) -> Result<PeerConnection, DialError> {
        let mut version = self.identity.newest_version;
        loop {
            let opened = timeout(OPEN_TIMEOUT, self.connector.open(address)).await;
            let io = opened.map_err(|_| DialError::Timeout(OPEN_TIMEOUT))??;
            let connection = self.security.connect(io, address).await?;
            match self.initiate_handshake(connection, peer, version).await {
                Err(DialError::RejectedByPeer(_)) if version > ProtocolVersion::OLDEST => {
                    version = version.before();
                }
                result => return result,
            }
        }
    }

    async fn initiate_handshake(
        &self,
        Connection { io, client, .. }: Connection,
        peer: ReplicaId,
        version: ProtocolVersion,
    ) -> Result<PeerConnection, DialError> {
        let (reader, mut socket) = tokio::io::split(io);
        let mut first = BytesMut::from(&PREFACE[..]);
        put_frame(&self.identity.handshake(peer, version), &mut first);
        socket.write_all(&first).await?;
        socket.flush().await?;
        let mut frames = FrameReader::new(reader);
        let response = frames.next(MAX_HANDSHAKE_BYTES).await?;
        if let Some(TransportMessage::Rejected(reason)) = response {
            return Err(DialError::RejectedByPeer(reason));
        }
        Ok(PeerConnection {
            handshake: self.identity.check(response, Some(peer), &client, &self.peers)?,
            client,
            frames,
            socket,
        })
    }
}
