//! A link after both greetings, when both sides may send.
//!
//! The driver writes to the socket itself, so that its envelopes leave before it begins to write to its disk. The
//! connection's own task sends only the bytes that the socket did not take at once.

use super::frames::{Frames, KEPT_BYTES_MAX, put_frame};
use super::message::LinkMessage;
use super::{Greeted, LINK_MESSAGE_BYTES_MAX, LinkEvent, Links, Peer};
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
use synod_coordinator_core::paxos::{Envelope, Message};
use synod_proto::environment::Io;
use synod_proto::ids::ReplicaId;
use synod_proto::version::ProtocolVersion;
use tokio::io::{AsyncWrite as _, ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// The most bytes that wait for one peer. A peer that is this far behind catches up.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// The most messages that the driver gets at a time.
const BATCH_COUNT_MAX: usize = 1_024;

/// How often each side sends [`LinkMessage::Alive`].
const ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The link ends after this number of intervals without a message.
const UNHEARD_COUNT_MAX: u32 = 3;

/// How long sending the reason for the end may take.
const LAST_WORD_TIMEOUT: Duration = Duration::from_secs(1);

/// The driver's end of one link. Lives as long as the connection.
#[derive(Clone)]
pub(crate) struct LinkSender(Arc<Outgoing>);

impl fmt::Debug for LinkSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LinkSender")
    }
}

struct Outgoing {
    queue: Mutex<Queue>,
    version: ProtocolVersion,
    /// The socket did not take all bytes.
    is_left: Notify,
    /// The peer has another connection.
    is_replaced: Notify,
}

struct Queue {
    socket: WriteHalf<Box<dyn Io>>,
    /// Whole frames, except that the socket may have taken a part of the first one.
    unsent: BytesMut,
    /// The connection's task sends the rest, and waits for room. Meanwhile the driver leaves the socket alone, which
    /// wakes only the task that asked last.
    is_with_task: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sent {
    Queued,
    Dropped,
    /// The peer's program is too old to know such messages.
    Withheld,
}

impl LinkSender {
    fn new(socket: WriteHalf<Box<dyn Io>>, version: ProtocolVersion) -> Self {
        let queue = Queue {
            socket,
            unsent: BytesMut::new(),
            is_with_task: false,
        };
        Self(Arc::new(Outgoing {
            queue: Mutex::new(queue),
            version,
            is_left: Notify::new(),
            is_replaced: Notify::new(),
        }))
    }

    /// The newest version of the protocol that both sides know.
    pub(crate) fn version(&self) -> ProtocolVersion {
        self.0.version
    }

    /// Queues a message until the next [`flush`](Self::flush), or drops it if the peer is too far behind.
    pub(crate) fn send(&self, message: Message) -> Sent {
        let message = LinkMessage::Paxos(message);
        if message.since() > self.0.version {
            return Sent::Withheld;
        }
        let mut queue = self.lock();
        let queued = queue.unsent.len();
        put_frame(&message, &mut queue.unsent);
        // An empty queue takes a message of any size: otherwise a large promise could never leave.
        if queued > 0 && queue.unsent.len() > QUEUE_BYTES_MAX {
            queue.unsent.truncate(queued);
            return Sent::Dropped;
        }
        Sent::Queued
    }

    /// Sends as much of the queue as the socket takes. The connection's task sends the rest.
    pub(crate) fn flush(&self) {
        let mut queue = self.lock();
        if queue.unsent.is_empty() || queue.is_with_task {
            return;
        }
        let mut nobody = Context::from_waker(Waker::noop());
        if !matches!(queue.poll_send(&mut nobody), Poll::Ready(Ok(()))) {
            // If this is an error, the connection's task gets the same one, and ends.
            queue.is_with_task = true;
            self.0.is_left.notify_one();
        }
    }

    /// Ends the connection, since the peer has another one. A caller that is alive notices, and calls again.
    pub(crate) fn replace(&self) {
        self.0.is_replaced.notify_one();
    }

    /// Whether both are the same connection.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    async fn send_all(&self) -> io::Result<()> {
        poll_fn(|cx| {
            let mut queue = self.lock();
            queue.is_with_task = true;
            let sent = ready!(queue.poll_send(cx));
            queue.is_with_task = false;
            Poll::Ready(sent)
        })
        .await
    }

    /// Sends the bytes that the driver could not, until the connection breaks.
    async fn send_rest(&self) -> io::Error {
        loop {
            self.0.is_left.notified().await;
            if let Err(error) = self.send_all().await {
                return error;
            }
        }
    }

    /// Tells the peer why the link ends, if it still listens.
    async fn refuse(&self, reason: String) {
        put_frame(&LinkMessage::Refused(reason), &mut self.lock().unsent);
        let last = async {
            self.send_all().await?;
            poll_fn(|cx| Pin::new(&mut self.lock().socket).poll_shutdown(cx)).await
        };
        let _ = timeout(LAST_WORD_TIMEOUT, last).await;
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Queue {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let count = ready!(Pin::new(&mut self.socket).poll_write(cx, &self.unsent))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent.advance(count);
        }
        if self.unsent.capacity() > KEPT_BYTES_MAX {
            self.unsent = BytesMut::new();
        }
        Pin::new(&mut self.socket).poll_flush(cx)
    }
}

#[derive(Debug)]
pub(super) enum End {
    /// The driver is gone.
    Own,
    /// The connection broke, or the peer closed it, perhaps with a reason.
    Peer(String),
    /// The peer sent bytes that no replica sends.
    Malformed(String),
}

/// What this replica knows of the replicas in its configuration, and of those that have connected.
#[derive(Clone, Debug, Default)]
pub(crate) struct Linked(Arc<Mutex<BTreeMap<ReplicaId, Known>>>);

#[derive(Clone, Debug, Default)]
struct Known {
    /// Connections to it.
    count: usize,
    /// From this replica's configuration, or else from the peer itself. Empty if unknown.
    address: String,
    is_configured: bool,
    /// Whether the peer connects by itself.
    calls: bool,
}

impl Linked {
    /// Before any greeting: assumes that all peers have this replica's configuration, and connect by themselves.
    pub(crate) fn new(peers: &BTreeMap<ReplicaId, String>) -> Self {
        let known = |(replica, address): (&ReplicaId, &String)| {
            let known = Known {
                count: 0,
                address: address.clone(),
                is_configured: true,
                calls: true,
            };
            (*replica, known)
        };
        Self(Arc::new(Mutex::new(peers.iter().map(known).collect())))
    }

    /// The address at which clients and other replicas reach `replica`.
    pub(crate) fn address(&self, replica: ReplicaId) -> Option<String> {
        let known = self.lock();
        let known = known.get(&replica).filter(|known| !known.address.is_empty());
        known.map(|known| known.address.clone())
    }

    /// The address of each replica that is configured or has connected.
    pub(crate) fn addresses(&self) -> BTreeMap<ReplicaId, String> {
        let known = self.lock();
        let address = |(replica, known): (&ReplicaId, &Known)| (*replica, known.address.clone());
        known.iter().map(address).collect()
    }

    /// Counts a connection to a replica that has greeted, until the result is dropped.
    fn meet(&self, greeted: Greeted) -> Standing {
        let replica = greeted.peer.replica;
        let mut known = self.lock();
        let known = known.entry(replica).or_default();
        known.calls = greeted.calls;
        known.count += 1;
        Standing(self.clone(), replica)
    }

    fn note_address(&self, peer: ReplicaId, address: String) {
        let mut known = self.lock();
        if let Some(known) = known.get_mut(&peer).filter(|known| !known.is_configured) {
            known.address = address;
        }
    }

    pub(super) fn contains(&self, peer: ReplicaId) -> bool {
        self.lock().get(&peer).is_some_and(|known| known.count > 0)
    }

    pub(super) fn is_calling(&self, peer: ReplicaId) -> bool {
        self.lock().get(&peer).is_some_and(|known| known.calls)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, Known>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Standing(Linked, ReplicaId);

impl Drop for Standing {
    fn drop(&mut self) {
        if let Some(known) = self.0.lock().get_mut(&self.1) {
            known.count -= 1;
        }
    }
}

/// A link after both greetings.
pub(super) struct Connection {
    pub(super) greeted: Greeted,
    pub(super) frames: Frames<ReadHalf<Box<dyn Io>>>,
    pub(super) socket: WriteHalf<Box<dyn Io>>,
}

impl Links {
    /// Hands the driver the peer's envelopes, and a sender for its own, until the driver or the peer is gone.
    pub(super) async fn carry(&self, connection: Connection) -> End {
        let Connection {
            greeted,
            mut frames,
            socket,
        } = connection;
        let peer = greeted.peer;
        let _standing = self.linked.meet(greeted);
        let sender = LinkSender::new(socket, greeted.version);
        let address = LinkMessage::Address(self.identity.address.clone());
        put_frame(&address, &mut sender.lock().unsent);
        let connected = LinkEvent::Connected(peer, sender.clone());
        if self.events.send(connected).await.is_err() {
            return End::Own;
        }
        let was_heard = frames.was_heard.clone();
        let end = tokio::select! {
            biased;
            // Reads first: a peer that refuses sends its reason, and then reads no more.
            end = self.read(peer, &mut frames) => end,
            error = sender.send_rest() => End::Peer(error.to_string()),
            () = sender.0.is_replaced.notified() => End::Peer("the peer has another connection".to_owned()),
            () = keep_alive(&sender, &was_heard) => {
                End::Peer(format!("silent for {} s", (ALIVE_INTERVAL * UNHEARD_COUNT_MAX).as_secs()))
            }
        };
        if let End::Malformed(reason) = &end {
            sender.refuse(reason.clone()).await;
        }
        match self.events.send(LinkEvent::Disconnected(peer, sender)).await {
            Ok(()) => end,
            Err(_) => End::Own,
        }
    }

    async fn read(&self, peer: Peer, frames: &mut Frames<ReadHalf<Box<dyn Io>>>) -> End {
        loop {
            let envelopes = match self.next(peer, frames).await {
                Ok(envelopes) => envelopes,
                Err(end) => return end,
            };
            // Waits while the driver is behind. The socket fills, then the peer's queue; then the peer drops envelopes.
            if !envelopes.is_empty() && self.events.send(LinkEvent::Envelopes(envelopes)).await.is_err() {
                return End::Own;
            }
        }
    }

    /// The messages that have arrived, at least one.
    async fn next(
        &self,
        peer: Peer,
        frames: &mut Frames<ReadHalf<Box<dyn Io>>>,
    ) -> Result<Vec<Envelope>, End> {
        let Some(first) = frames.next(LINK_MESSAGE_BYTES_MAX).await? else {
            return Err(End::Peer("closed by the peer".to_owned()));
        };
        let mut envelopes = Vec::new();
        let mut arrived = Some(first);
        while let Some(message) = arrived {
            match message {
                LinkMessage::Paxos(message) => envelopes.push(Envelope {
                    from: peer.replica,
                    process: peer.process,
                    to: self.identity.replica,
                    message,
                }),
                LinkMessage::Alive => {}
                LinkMessage::Address(address) => self.linked.note_address(peer.replica, address),
                LinkMessage::Refused(reason) => return Err(End::Peer(reason)),
                LinkMessage::Greeting(_) => {
                    return Err(End::Malformed("a second greeting".to_owned()));
                }
            }
            arrived = match envelopes.len() < BATCH_COUNT_MAX {
                true => frames.arrived(LINK_MESSAGE_BYTES_MAX)?,
                false => None,
            };
        }
        Ok(envelopes)
    }
}

/// Sends [`LinkMessage::Alive`] each second, until the peer has been silent for too long.
async fn keep_alive(sender: &LinkSender, was_heard: &AtomicBool) {
    let mut unheard_count = 0;
    while unheard_count < UNHEARD_COUNT_MAX {
        sleep(ALIVE_INTERVAL).await;
        unheard_count = match was_heard.swap(false, Ordering::Relaxed) {
            true => 0,
            false => unheard_count + 1,
        };
        let mut queue = sender.lock();
        // Bytes that wait already will show the peer that this side is alive.
        if queue.unsent.is_empty() {
            put_frame(&LinkMessage::Alive, &mut queue.unsent);
        }
        drop(queue);
        sender.flush();
    }
}

impl From<io::Error> for End {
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

    fn link(socket_bytes: usize) -> (LinkSender, Frames<DuplexStream>) {
        link_with_version(socket_bytes, ProtocolVersion::FIRST)
    }

    fn link_with_version(
        socket_bytes: usize,
        version: ProtocolVersion,
    ) -> (LinkSender, Frames<DuplexStream>) {
        let (near, far) = tokio::io::duplex(socket_bytes);
        let near: Box<dyn Io> = Box::new(near);
        let (_, socket) = tokio::io::split(near);
        (LinkSender::new(socket, version), Frames::new(far))
    }

    fn accept(slot: u64, bytes: usize) -> Message {
        Message::Accept {
            ballot: Ballot::ZERO,
            slot: Slot(slot),
            value: Bytes::from(vec![7; bytes]),
            decided_up_to: Slot::ZERO,
        }
    }

    /// Queued messages arrive in order, however little the socket takes at a time.
    #[tokio::test]
    async fn what_the_socket_does_not_take_follows_by_itself() {
        let (sender, mut frames) = link(1_000);
        for slot in 1..=100 {
            assert_eq!(sender.send(accept(slot, 100)), Sent::Queued);
        }
        sender.flush();
        let read = async {
            for slot in 1..=100 {
                let message = frames.next(1_000).await.expect("whole");
                assert_eq!(message, Some(LinkMessage::Paxos(accept(slot, 100))));
            }
        };
        tokio::select! {
            error = sender.send_rest() => panic!("{error}"),
            () = read => {}
        }
        assert!(sender.lock().unsent.is_empty());
    }

    /// A socket wakes only the task that asked last: a later flush must not replace the task that waits for room.
    #[tokio::test]
    async fn a_driver_that_sends_on_does_not_stop_the_rest() {
        let (sender, mut frames) = link(1_000);
        let rest = sender.clone();
        let task = tokio::spawn(async move { rest.send_rest().await });
        for slot in 1..=100 {
            sender.send(accept(slot, 100));
            sender.flush();
            // The task begins to wait for room, and the next flush comes meanwhile.
            tokio::task::yield_now().await;
        }
        for _ in 1..=100 {
            let next = timeout(Duration::from_secs(10), frames.next(1_000)).await;
            next.expect("nothing stops").expect("whole").expect("a frame");
        }
        task.abort();
    }

    /// J9: an older program would take an unknown message for damage, and end the link.
    #[tokio::test]
    async fn an_older_program_is_not_sent_what_it_does_not_know() {
        let version = accept(1, 1).since();
        let (older, _frames) = link_with_version(1_000, version.before());
        assert_eq!(older.send(accept(1, 1)), Sent::Withheld);
        assert!(older.lock().unsent.is_empty());
        let (sender, mut frames) = link_with_version(1_000, version);
        assert_eq!(sender.send(accept(1, 1)), Sent::Queued);
        sender.flush();
        let first = frames.next(1_000).await.expect("whole");
        assert_eq!(first, Some(LinkMessage::Paxos(accept(1, 1))));
    }

    /// A20: a peer that does not read costs a bounded amount of memory; a single large message still fits.
    #[tokio::test]
    async fn a_full_queue_drops_what_comes_next() {
        let (sender, _frames) = link(1_000);
        assert_eq!(sender.send(accept(1, QUEUE_BYTES_MAX + 1)), Sent::Queued);
        sender.flush();
        assert_eq!(sender.send(accept(2, 1_000)), Sent::Dropped);
    }
}
