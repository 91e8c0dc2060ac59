//! The accepting side of a peer connection.

use super::connection::{CloseReason, PeerConnection};
use super::frames::{FrameReader, MAX_HANDSHAKE_BYTES, put_frame};
use super::message::TransportMessage;
use super::{HandshakeError, PeerTransport};
use crate::security::Client;
use bytes::BytesMut;
use synod_proto::net::Io;
use tokio::io::AsyncWriteExt as _;

impl PeerTransport {
    /// Serves an incoming connection until either side stops or the connection fails.
    pub(super) async fn serve(self, connection: PeerConnection) {
        let peer = connection.handshake.peer.replica;
        match self.run_connection(connection).await {
            CloseReason::Local => {}
            CloseReason::Peer(reason) => tracing::info!(%peer, %reason, "lost the connection to a peer"),
            CloseReason::Malformed(reason) => tracing::warn!(%peer, %reason, "closed a peer connection"),
        }
    }

    /// Responds to the handshake that follows the preface. The caller must apply a timeout.
    pub(super) async fn accept_handshake(&self, io: Box<dyn Io>, client: &Client) -> Option<PeerConnection> {
        let (reader, mut socket) = tokio::io::split(io);
        let mut frames = FrameReader::new(reader);
        let first_message = frames.next(MAX_HANDSHAKE_BYTES).await.ok()?;
        let checked = self.identity.check(first_message, None, client, &self.peers);
        let response = match &checked {
            Ok(handshake) => self.identity.handshake(handshake.peer.replica, handshake.version),
            Err(rejected) => TransportMessage::Rejected(rejected.to_string()),
        };
        let mut bytes = BytesMut::new();
        put_frame(&response, &mut bytes);
        socket.write_all(&bytes).await.ok()?;
        socket.flush().await.ok()?;
        match checked {
            Ok(handshake) => Some(PeerConnection {
                handshake,
                client: client.clone(),
                frames,
                socket,
            }),
            Err(rejected) => {
                match rejected {
                    // Not yet a problem: a newer peer retries with an older version.
                    HandshakeError::UnsupportedVersion { .. } => {
                        tracing::info!(reason = %rejected, "rejected a peer connection");
                    }
                    // Any client can cause these two, so they are rate-limited.
                    HandshakeError::Missing | HandshakeError::Unauthorized { .. } => {
                        client.log_denial(&self.denials, "join as a peer", &rejected);
                    }
                    _ => tracing::warn!(reason = %rejected, "rejected a peer connection"),
                }
                let _ = socket.shutdown().await;
                None
            }
        }
    }
}
