//! Finds out whether a peer whose connection has closed has exited, in which case its address refuses connections (L12).

use super::{PeerEvent, PeerTransport};
use std::io::ErrorKind;
use std::time::Duration;
use synod_proto::ids::ReplicaId;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

/// After this time, the default election timeout is as fast.
const TIMEOUT: Duration = Duration::from_millis(250);

/// The kernel closes the sockets of a process one at a time. Its listener may thus still accept a connection, which is reset a
/// moment later. A proxy may do the same with every connection.
const MAX_ATTEMPTS: usize = 3;

impl PeerTransport {
    /// Sends [`PeerEvent::Refused`] if the address refuses a connection. The connection carries no handshake, since two peers
    /// that dialed each other at once would each replace the other's connection.
    pub(super) async fn check_for_exit(self, peer: ReplicaId, address: String) {
        if timeout(TIMEOUT, self.is_refusing(&address)).await == Ok(true) {
            let _driver_has_stopped = self.events.send(PeerEvent::Refused(peer)).await;
        }
    }

    async fn is_refusing(&self, address: &str) -> bool {
        for _ in 0..MAX_ATTEMPTS {
            match self.connector.open(address).await {
                // A running peer sends nothing before the handshake.
                Ok(mut io) => _ = io.read(&mut [0]).await,
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => return true,
                Err(_) => {}
            }
        }
        false
    }
}
