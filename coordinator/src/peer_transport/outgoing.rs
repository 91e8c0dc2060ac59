//! The side of a link that connects, greets, and tries again for ever.

use super::connection::{Connection, End};
use super::frames::{FIRST_BYTES, Frames, GREETING_BYTES_MAX, put_frame};
use super::message::LinkMessage;
use super::{Links, Refused};
use bytes::BytesMut;
use std::io;
use std::time::Duration;
use synod_proto::environment::{Connector, Io};
use synod_proto::ids::ReplicaId;
use synod_proto::random::Random;
use synod_proto::version::ProtocolVersion;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, timeout};

/// The first wait after a failed attempt. Short: on a local network a peer that was restarted is back at once.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// The longest wait between two attempts: a peer that comes back is heard of within about a second.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A peer with a lower number calls within this time, if it runs.
const CALLED_WITHIN: Duration = Duration::from_secs(2);
/// How long connecting and greeting may take together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error("cannot connect: {0}")]
    Connect(#[from] io::Error),
    #[error("{0}")]
    RefusedByPeer(String),
    #[error(transparent)]
    Refused(#[from] Refused),
    #[error("no answer within {} ms", CONNECT_TIMEOUT.as_millis())]
    Late,
}

impl Links {
    /// Keeps a link to `peer` until the driver is gone. A peer with a lower number connects by itself. If it does not,
    /// this side does: if the peer has other addresses or another cluster, both replicas then trace that.
    pub(crate) async fn keep(self, connector: Connector, peer: ReplicaId, address: String) {
        // Random pauses: replicas that failed together must not return together. Without a seed they may.
        let mut random = Random::new(getrandom::u64().unwrap_or_default());
        let mut failed_count = 0;
        // The last error in the trace. Only a new one is written, so that a peer that is down for an hour is one line.
        let mut told = String::new();
        while !self.events.is_closed() {
            if peer < self.identity.replica && self.linked.is_calling(peer) {
                sleep(CALLED_WITHIN).await;
                if self.linked.contains(peer) {
                    continue;
                }
            }
            let connecting = timeout(CONNECT_TIMEOUT, self.connect(&connector, peer, &address));
            match connecting.await.unwrap_or(Err(LinkError::Late)) {
                Ok(connection) => {
                    told.clear();
                    let since = Instant::now();
                    tracing::info!(%peer, %address, "connected to a peer");
                    match self.carry(connection).await {
                        End::Own => return,
                        End::Peer(reason) => {
                            tracing::info!(%peer, %address, %reason, "lost the connection to a peer");
                        }
                        End::Malformed(reason) => tracing::warn!(%peer, %address, %reason, "closed a link"),
                    }
                    // If a peer ends each link at once, the pauses still grow.
                    if since.elapsed() > BACKOFF_MAX {
                        failed_count = 0;
                    }
                }
                Err(error) => {
                    let text = error.to_string();
                    if text != told {
                        tracing::warn!(%peer, %address, reason = %text, "no connection to a peer; trying again");
                        told = text;
                    }
                    if matches!(error, LinkError::Refused(_)) {
                        failed_count = u32::MAX;
                    }
                }
            }
            sleep(random.backoff(failed_count, BACKOFF_MIN, BACKOFF_MAX)).await;
            failed_count = failed_count.saturating_add(1);
        }
    }

    /// Connects, and speaks the newest version of the protocol that the peer takes.
    ///
    /// A refusal is only a text, so this side cannot tell whether it is about the version. If it is not, the peer
    /// refuses every version, and the next attempt begins with the newest again.
    async fn connect(
        &self,
        connector: &Connector,
        peer: ReplicaId,
        address: &str,
    ) -> Result<Connection, LinkError> {
        let mut version = self.identity.newest_version;
        loop {
            let io = connector.open(address).await?;
            match self.greet(io, peer, version).await {
                Err(LinkError::RefusedByPeer(_)) if version > ProtocolVersion::OLDEST => {
                    version = version.before();
                }
                result => return result,
            }
        }
    }

    async fn greet(
        &self,
        io: Box<dyn Io>,
        peer: ReplicaId,
        version: ProtocolVersion,
    ) -> Result<Connection, LinkError> {
        let (reader, mut socket) = tokio::io::split(io);
        let mut first = BytesMut::from(&FIRST_BYTES[..]);
        put_frame(&self.identity.greeting(peer, version), &mut first);
        socket.write_all(&first).await?;
        let mut frames = Frames::new(reader);
        let answer = frames.next(GREETING_BYTES_MAX).await?;
        if let Some(LinkMessage::Refused(reason)) = answer {
            return Err(LinkError::RefusedByPeer(reason));
        }
        Ok(Connection {
            greeted: self.identity.check(answer, Some(peer))?,
            frames,
            socket,
        })
    }
}
