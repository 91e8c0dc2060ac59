//! An established peer connection, after the handshake.
//!
//! The driver writes to the socket directly, so that its messages leave before its own disk write starts. The
//! connection's task sends only the bytes that the socket did not accept immediately.

use super::frames::{FrameReader, MAX_RETAINED_BYTES, put_frame};
use super::message::TransportMessage;
use super::{HandshakeError, HandshakeInfo, MAX_PEER_MESSAGE_BYTES, PeerEvent, PeerProcess, PeerTransport};
use crate::security::Client;
use bytes::{Buf as _, BytesMut};
use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use synod_coordinator_core::paxos::{Envelope, PeerMessage};
use synod_proto::ids::ReplicaId;
use synod_proto::net::Io;
use synod_proto::version::ProtocolVersion;
use tokio::io::{AsyncWrite as _, ReadHalf, WriteHalf};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// Maximum bytes queued for one peer. A peer that falls further behind recovers through catch-up.
const MAX_QUEUE_BYTES: usize = 64 << 20;

/// Maximum number of messages passed to the driver at once.
const MAX_BATCHES: usize = 1_024;

/// Interval at which each side sends [`TransportMessage::KeepAlive`].
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Number of intervals without traffic after which the connection is closed.
const MAX_SILENT_INTERVALS: u32 = 3;

/// Timeout for sending the reason for closing the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The driver's handle for sending on one peer connection.
#[derive(Clone)]
pub(crate) struct PeerSender(Arc<PeerSenderState>);

impl fmt::Debug for PeerSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PeerSender")
    }
}

struct PeerSenderState {
    queue: Mutex<SendQueue>,
    version: ProtocolVersion,
    /// Notified when the socket did not accept all queued bytes.
    has_backlog: Notify,
    /// Notified when a newer connection replaces this one.
    is_replaced: Notify,
}

struct SendQueue {
    socket: WriteHalf<Box<dyn Io>>,
    /// Encoded frames. The first may have been partially written.
    unsent: BytesMut,
    /// Whether the connection's task is waiting for the socket to become writable. The driver must not poll
    /// the socket meanwhile, since it wakes only the task that polled it last.
    is_task_writing: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendResult {
    Queued,
    Dropped,
    /// The peer's protocol version does not support this message.
    Unsupported,
}

impl PeerSender {
    fn new(socket: WriteHalf<Box<dyn Io>>, version: ProtocolVersion) -> Self {
        let queue = SendQueue {
            socket,
            unsent: BytesMut::new(),
            is_task_writing: false,
        };
        Self(Arc::new(PeerSenderState {
            queue: Mutex::new(queue),
            version,
            has_backlog: Notify::new(),
            is_replaced: Notify::new(),
        }))
    }

    /// Returns the negotiated protocol version.
    pub(crate) fn version(&self) -> ProtocolVersion {
        self.0.version
    }

    /// Queues a message until the next [`flush`](Self::flush), or drops it if the peer is too far behind.
    pub(crate) fn send(&self, message: PeerMessage) -> SendResult {
        let message = TransportMessage::Paxos(message);
        if message.since() > self.0.version {
            return SendResult::Unsupported;
        }
        let mut queue = self.lock();
        let queued = queue.unsent.len();
        put_frame(&message, &mut queue.unsent);
        // An empty queue accepts a message of any size; otherwise a large promise could never be sent.
        if queued > 0 && queue.unsent.len() > MAX_QUEUE_BYTES {
            queue.unsent.truncate(queued);
            return SendResult::Dropped;
        }
        SendResult::Queued
    }

    /// Writes as much of the queue as the socket accepts. The connection's task sends the rest.
    pub(crate) fn flush(&self) {
        let mut queue = self.lock();
        if queue.unsent.is_empty() || queue.is_task_writing {
            return;
        }
        let mut noop_context = Context::from_waker(Waker::noop());
        if !matches!(queue.poll_send(&mut noop_context), Poll::Ready(Ok(()))) {
            // On an error, the connection's task gets the same error and exits.
            queue.is_task_writing = true;
            self.0.has_backlog.notify_one();
        }
    }

    /// Closes the connection because the peer has another one. A live dialer detects this and reconnects.
    pub(crate) fn replace(&self) {
        self.0.is_replaced.notify_one();
    }

    /// Returns whether both handles refer to the same connection.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    async fn send_all(&self) -> io::Result<()> {
        poll_fn(|cx| {
            let mut queue = self.lock();
            queue.is_task_writing = true;
            let sent = ready!(queue.poll_send(cx));
            queue.is_task_writing = false;
            Poll::Ready(sent)
        })
        .await
    }

    /// Sends the bytes that the driver could not, until the connection fails.
    async fn send_rest(&self) -> io::Error {
        loop {
            self.0.has_backlog.notified().await;
            if let Err(error) = self.send_all().await {
                return error;
            }
        }
    }

    /// Sends the peer the reason for closing the connection, on a best-effort basis.
    async fn reject(&self, reason: String) {
        put_frame(&TransportMessage::Rejected(reason), &mut self.lock().unsent);
        let last = async {
            self.send_all().await?;
            poll_fn(|cx| Pin::new(&mut self.lock().socket).poll_shutdown(cx)).await
        };
        let _ = timeout(CLOSE_TIMEOUT, last).await;
    }

    fn lock(&self) -> MutexGuard<'_, SendQueue> {
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SendQueue {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let count = ready!(Pin::new(&mut self.socket).poll_write(cx, &self.unsent))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent.advance(count);
        }
        if self.unsent.capacity() > MAX_RETAINED_BYTES {
            self.unsent = BytesMut::new();
        }
        Pin::new(&mut self.socket).poll_flush(cx)
    }
}

#[derive(Debug)]
pub(super) enum CloseReason {
    /// The driver has stopped.
    Local,
    /// The connection failed, or the peer closed it, possibly with a reason.
    Peer(String),
    /// The peer violated the wire protocol, or is no longer authorized.
    Malformed(String),
}

/// Addresses and connection state of the replicas that are configured or have connected.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerRegistry {
    entries: Arc<Mutex<BTreeMap<ReplicaId, PeerEntry>>>,
    /// The members, with their addresses in the log.
    members: watch::Sender<BTreeMap<ReplicaId, Option<String>>>,
}

#[derive(Clone, Debug, Default)]
struct PeerEntry {
    /// Number of open connections.
    count: usize,
    /// The address from this replica's configuration, or else the one that the peer advertised. Empty if
    /// unknown.
    address: String,
    /// Whether the peer dials this replica.
    dials: bool,
}

impl PeerRegistry {
    /// Creates the registry. Until a handshake shows otherwise, each peer is assumed to share this replica's
    /// configuration and to dial it.
    pub(crate) fn new(peers: &BTreeMap<ReplicaId, String>) -> Self {
        let known = |(replica, address): (&ReplicaId, &String)| {
            let known = PeerEntry {
                count: 0,
                address: address.clone(),
                dials: true,
            };
            (*replica, known)
        };
        Self {
            entries: Arc::new(Mutex::new(peers.iter().map(known).collect())),
            members: watch::Sender::default(),
        }
    }

    /// Replaces the members. Every open connection is then authorized again.
    pub(crate) fn set_members(&self, members: BTreeMap<ReplicaId, Option<String>>) {
        self.members.send_replace(members);
    }

    /// Returns the address in the log, which may be missing, if the replica is a member.
    pub(super) fn member_address(&self, replica: ReplicaId) -> Option<Option<String>> {
        self.members.borrow().get(&replica).cloned()
    }

    /// Returns the address at which clients and other replicas reach `replica`.
    pub(crate) fn address(&self, replica: ReplicaId) -> Option<String> {
        let known = self.lock();
        let known = known.get(&replica).filter(|known| !known.address.is_empty());
        known.map(|known| known.address.clone())
    }

    /// Returns the address of each replica that is configured or has connected.
    pub(crate) fn addresses(&self) -> BTreeMap<ReplicaId, String> {
        let known = self.lock();
        let address = |(replica, known): (&ReplicaId, &PeerEntry)| (*replica, known.address.clone());
        known.iter().map(address).collect()
    }

    /// Registers a connection that has completed its handshake, until the returned guard is dropped.
    fn register(&self, handshake: &HandshakeInfo) -> ConnectionGuard {
        let replica = handshake.peer.replica;
        let mut known = self.lock();
        let known = known.entry(replica).or_default();
        known.address.clone_from(&handshake.address);
        known.dials = handshake.dials;
        known.count += 1;
        ConnectionGuard(self.clone(), replica)
    }

    pub(super) fn connected_address(&self, peer: ReplicaId) -> Option<String> {
        self.address(peer).filter(|_| self.contains(peer))
    }

    pub(super) fn contains(&self, peer: ReplicaId) -> bool {
        self.lock().get(&peer).is_some_and(|known| known.count > 0)
    }

    pub(super) fn is_dialer(&self, peer: ReplicaId) -> bool {
        self.lock().get(&peer).is_some_and(|known| known.dials)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, PeerEntry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct ConnectionGuard(PeerRegistry, ReplicaId);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        if let Some(known) = self.0.lock().get_mut(&self.1) {
            known.count -= 1;
        }
    }
}

/// A peer connection that has completed its handshake.
pub(super) struct PeerConnection {
    pub(super) handshake: HandshakeInfo,
    pub(super) client: Client,
    pub(super) frames: FrameReader<ReadHalf<Box<dyn Io>>>,
    pub(super) socket: WriteHalf<Box<dyn Io>>,
}

impl PeerTransport {
    /// Runs a connection: gives the driver a sender and forwards the peer's messages, until the driver stops
    /// or the connection closes.
    pub(super) async fn run_connection(&self, connection: PeerConnection) -> CloseReason {
        let PeerConnection {
            handshake,
            client,
            mut frames,
            socket,
        } = connection;
        let peer = handshake.peer;
        let _guard = self.peers.register(&handshake);
        let sender = PeerSender::new(socket, handshake.version);
        let connected = PeerEvent::Connected(peer, sender.clone(), handshake.address.clone());
        if self.events.send(connected).await.is_err() {
            return CloseReason::Local;
        }
        let received_data = frames.received_data.clone();
        let end = tokio::select! {
            biased;
            error = self.revoked(&handshake, client) => CloseReason::Malformed(error.to_string()),
            // Read before writing: a peer that rejects the connection sends its reason and then stops reading.
            end = self.read(peer, &mut frames) => end,
            error = sender.send_rest() => CloseReason::Peer(error.to_string()),
            () = sender.0.is_replaced.notified() => CloseReason::Peer("replaced by another connection to the peer".to_owned()),
            () = keep_alive(&sender, &received_data) => {
                CloseReason::Peer(format!("no data received for {} s", (KEEP_ALIVE_INTERVAL * MAX_SILENT_INTERVALS).as_secs()))
            }
        };
        if let CloseReason::Malformed(reason) = &end {
            sender.reject(reason.clone()).await;
        }
        if self
            .events
            .send(PeerEvent::Disconnected(peer, sender))
            .await
            .is_err()
        {
            return CloseReason::Local;
        }
        if let CloseReason::Peer(_) = end {
            tokio::spawn(self.clone().check_for_exit(peer.replica, handshake.address));
        }
        end
    }

    /// Returns once the membership no longer authorizes the peer, which may have claimed an id before the log admitted
    /// another replica under it. A renewed certificate must also still cover its host.
    async fn revoked(&self, handshake: &HandshakeInfo, mut client: Client) -> HandshakeError {
        let (replica, mut members) = (handshake.peer.replica, self.peers.members.subscribe());
        loop {
            if let Err(error) = self
                .identity
                .authorize(replica, &handshake.address, &client, &self.peers)
            {
                return error;
            }
            tokio::select! {
                changed = members.changed() => changed.expect("the registry holds the sender"),
                () = client.renewed() => {}
            }
        }
    }

    async fn read(&self, peer: PeerProcess, frames: &mut FrameReader<ReadHalf<Box<dyn Io>>>) -> CloseReason {
        loop {
            let envelopes = match self.next(peer, frames).await {
                Ok(envelopes) => envelopes,
                Err(end) => return end,
            };
            // Backpressure: while the driver is behind, the socket fills, then the peer's queue, and then the
            // peer drops messages.
            if !envelopes.is_empty() && self.events.send(PeerEvent::Envelopes(envelopes)).await.is_err() {
                return CloseReason::Local;
            }
        }
    }

    /// Waits for at least one message, and returns those that have arrived.
    async fn next(
        &self,
        peer: PeerProcess,
        frames: &mut FrameReader<ReadHalf<Box<dyn Io>>>,
    ) -> Result<Vec<Envelope>, CloseReason> {
        let Some(first) = frames.next(MAX_PEER_MESSAGE_BYTES).await? else {
            return Err(CloseReason::Peer("closed by the peer".to_owned()));
        };
        let mut envelopes = Vec::new();
        let mut arrived = Some(first);
        while let Some(message) = arrived {
            match message {
                TransportMessage::Paxos(message) => envelopes.push(Envelope {
                    from: peer.replica,
                    process: peer.process,
                    to: self.identity.replica,
                    message,
                }),
                TransportMessage::KeepAlive => {}
                TransportMessage::Rejected(reason) => return Err(CloseReason::Peer(reason)),
                TransportMessage::Handshake(_) => {
                    return Err(CloseReason::Malformed("duplicate handshake".to_owned()));
                }
            }
            arrived = match envelopes.len() < MAX_BATCHES {
                true => frames.try_next(MAX_PEER_MESSAGE_BYTES)?,
                false => None,
            };
        }
        Ok(envelopes)
    }
}

/// Sends [`TransportMessage::KeepAlive`] every second. Returns when the peer has been silent for too long.
async fn keep_alive(sender: &PeerSender, received_data: &AtomicBool) {
    let mut silent_intervals = 0;
    while silent_intervals < MAX_SILENT_INTERVALS {
        sleep(KEEP_ALIVE_INTERVAL).await;
        silent_intervals = match received_data.swap(false, Ordering::Relaxed) {
            true => 0,
            false => silent_intervals + 1,
        };
        let mut queue = sender.lock();
        // Bytes that are already queued serve as a keep-alive.
        if queue.unsent.is_empty() {
            put_frame(&TransportMessage::KeepAlive, &mut queue.unsent);
        }
        drop(queue);
        sender.flush();
    }
}

impl From<io::Error> for CloseReason {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData => Self::Malformed(error.to_string()),
            _ => Self::Peer(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use synod_coordinator_core::paxos::{Ballot, Slot};
    use tokio::io::DuplexStream;

    fn connection(socket_bytes: usize) -> (PeerSender, FrameReader<DuplexStream>) {
        connection_with_version(socket_bytes, ProtocolVersion::FIRST)
    }

    fn connection_with_version(
        socket_bytes: usize,
        version: ProtocolVersion,
    ) -> (PeerSender, FrameReader<DuplexStream>) {
        let (near, far) = tokio::io::duplex(socket_bytes);
        let near: Box<dyn Io> = Box::new(near);
        let (_, socket) = tokio::io::split(near);
        (PeerSender::new(socket, version), FrameReader::new(far))
    }

    fn accept(slot: u64, bytes: usize) -> PeerMessage {
        PeerMessage::Accept {
            ballot: Ballot::ZERO,
            slot: Slot(slot),
            value: Bytes::from(vec![7; bytes]),
            decided_up_to: Slot::ZERO,
        }
    }

    /// Queued messages arrive in order, however few bytes the socket accepts at a time.
    #[tokio::test]
    async fn task_sends_what_the_socket_did_not_accept() {
        let (sender, mut frames) = connection(1_000);
        for slot in 1..=100 {
            assert_eq!(sender.send(accept(slot, 100)), SendResult::Queued);
        }
        sender.flush();
        let read = async {
            for slot in 1..=100 {
                let message = frames.next(1_000).await.expect("whole");
                assert_eq!(message, Some(TransportMessage::Paxos(accept(slot, 100))));
            }
        };
        tokio::select! {
            error = sender.send_rest() => panic!("{error}"),
            () = read => {}
        }
        assert!(sender.lock().unsent.is_empty());
    }

    /// A socket wakes only the task that polled it last, so a later flush must not displace the waiting
    /// task's waker.
    #[tokio::test]
    async fn flush_does_not_displace_the_waiting_task() {
        let (sender, mut frames) = connection(1_000);
        let rest = sender.clone();
        let task = tokio::spawn(async move { rest.send_rest().await });
        for slot in 1..=100 {
            sender.send(accept(slot, 100));
            sender.flush();
            // Let the task start waiting on the socket before the next flush.
            tokio::task::yield_now().await;
        }
        for _ in 1..=100 {
            let next = timeout(Duration::from_secs(10), frames.next(1_000)).await;
            next.expect("sending does not stall")
                .expect("whole")
                .expect("a frame");
        }
        task.abort();
    }

    /// J9: an older version would treat an unknown message as corruption and close the connection.
    #[tokio::test] // Covers J9.
    async fn unsupported_messages_are_not_sent_to_an_older_peer() {
        let version = accept(1, 1).since();
        let (older, _frames) = connection_with_version(1_000, version.before());
        assert_eq!(older.send(accept(1, 1)), SendResult::Unsupported);
        assert!(older.lock().unsent.is_empty());
        let (sender, mut frames) = connection_with_version(1_000, version);
        assert_eq!(sender.send(accept(1, 1)), SendResult::Queued);
        sender.flush();
        let first = frames.next(1_000).await.expect("whole");
        assert_eq!(first, Some(TransportMessage::Paxos(accept(1, 1))));
    }

    /// A20: a peer that does not read uses bounded memory; a single large message still fits.
    #[tokio::test] // Covers A20.
    async fn full_queue_drops_new_messages() {
        let (sender, _frames) = connection(1_000);
        assert_eq!(sender.send(accept(1, MAX_QUEUE_BYTES + 1)), SendResult::Queued);
        sender.flush();
        assert_eq!(sender.send(accept(2, 1_000)), SendResult::Dropped);
    }
}
