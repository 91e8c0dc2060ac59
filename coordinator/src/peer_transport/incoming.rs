//! The side of a link that accepts the connection.

use super::connection::{Connection, End};
use super::frames::{Frames, GREETING_BYTES_MAX, put_frame};
use super::message::LinkMessage;
use super::{Links, Refused};
use bytes::BytesMut;
use std::time::Duration;
use synod_proto::environment::Io;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

/// How long both greetings may take together.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

impl Links {
    /// Serves a link until the peer, this replica, or the connection ends.
    pub(super) async fn serve(self, io: Box<dyn Io>) {
        let Ok(Some(connection)) = timeout(GREETING_TIMEOUT, self.answer(io)).await else {
            return;
        };
        let peer = connection.greeted.peer.replica;
        match self.carry(connection).await {
            End::Own => {}
            End::Peer(reason) => tracing::info!(%peer, %reason, "lost the connection to a peer"),
            End::Malformed(reason) => tracing::warn!(%peer, %reason, "closed a link"),
        }
    }

    async fn answer(&self, io: Box<dyn Io>) -> Option<Connection> {
        let (reader, mut socket) = tokio::io::split(io);
        let mut frames = Frames::new(reader);
        let greeting = frames.next(GREETING_BYTES_MAX).await.ok()?;
        let checked = self.identity.check(greeting, None);
        let answer = match &checked {
            Ok(greeted) => self.identity.greeting(greeted.peer.replica, greeted.version),
            Err(refused) => LinkMessage::Refused(refused.to_string()),
        };
        let mut bytes = BytesMut::new();
        put_frame(&answer, &mut bytes);
        socket.write_all(&bytes).await.ok()?;
        match checked {
            Ok(greeted) => Some(Connection {
                greeted,
                frames,
                socket,
            }),
            Err(refused) => {
                match refused {
                    // Not a problem yet: a newer program tries an older version next.
                    Refused::Version { .. } => tracing::info!(reason = %refused, "refused a link"),
                    _ => tracing::warn!(reason = %refused, "refused a link"),
                }
                let _ = socket.shutdown().await;
                None
            }
        }
    }
}
