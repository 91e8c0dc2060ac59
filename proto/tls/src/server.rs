//! The server side of a handshake, and the responses to clients that cannot be served.

use crate::connection::TlsConnection;
use crate::credentials::{Tls, Usage};
use crate::error::{TlsError, explain, tls_cause};
use crate::renewal::ALPN_RENEWAL;
use crate::stream::TlsStream;
use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt as _};
use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::thread;
use std::time::Duration;
use synod_proto::net::{Io, handshakes};
use tokio::io::{self, AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle};
use tokio::sync::Mutex as AsyncMutex;
use tokio::task::yield_now;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// The first byte of the HTTP/2 connection preface. That of a TLS handshake is 22.
const HTTP2_FIRST_BYTE: u8 = b'P';

/// Maximum number of concurrent handshakes in [`Tls::incoming`]; an eighth of the usual limit on open files.
const MAX_HANDSHAKES: usize = 128;

/// Delay after a failed `accept`, whose usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Limits on a connection whose requests are only rejected.
const MAX_REJECTED_STREAMS: u32 = 4;
const MAX_REJECTED_HEADER_BYTES: u32 = 8 << 10;

/// The thread that runs incoming handshakes, or `None` if it could not be started. Any client can make a server
/// sign and verify, and a replica's own thread must not wait for that, or it would miss heartbeats.
static HANDSHAKE_RUNTIME: LazyLock<Option<Handle>> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().build().ok()?;
    let handle = runtime.handle().clone();
    let thread = thread::Builder::new().name("synod-handshake".to_owned());
    thread.spawn(move || runtime.block_on(pending::<()>())).ok()?;
    Some(handle)
});

impl Tls {
    /// Returns the authenticated connections of a listener, for tonic's `serve_with_incoming`. Each request then
    /// has a [`RemoteInfo`](crate::RemoteInfo) in its extensions.
    ///
    /// Every certificate of a trusted CA is accepted; authorization is up to each service. Stalled handshakes
    /// use bounded resources, and neither evict nor delay those of other hosts.
    ///
    /// From now on, a certificate is reloaded only if it is a server's, and names one of the previous one's hosts.
    ///
    /// # Errors
    ///
    /// Fails if no client could accept the certificate, because it names no host or lacks `serverAuth`.
    pub fn incoming(
        &self,
        listener: TcpListener,
    ) -> Result<impl Stream<Item = Result<TlsStream, Infallible>> + Send + use<>, TlsError> {
        self.credentials.require(|new, in_use| {
            new.check_hosts(in_use)?;
            new.check_usage(Usage::Server, in_use)
        })?;
        let accepted = stream::unfold(listener, |listener| async {
            loop {
                match listener.accept().await {
                    Ok(connection) => return Some((connection, listener)),
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                }
            }
        });
        let tls = self.clone();
        let handshakes = accepted.map(move |(connection, address)| {
            // This fails only if the connection is already closed, which the handshake detects.
            let _ = connection.set_nodelay(true);
            (Some(address), tls.accept(Box::new(connection), Some(address)))
        });
        Ok(handshakes::run_bounded(handshakes, MAX_HANDSHAKES, || {}).map(Ok))
    }

    /// Performs the handshake with a client at `address`, which must present a certificate of a trusted CA.
    ///
    /// Returns `None` if it fails, after logging the denial and notifying the client. A gRPC client without TLS
    /// receives `UNAUTHENTICATED`. Also returns `None` for a connection that continues an open stream after a
    /// renewal. The caller must apply a timeout.
    pub fn accept(
        &self,
        io: Box<dyn Io>,
        address: Option<SocketAddr>,
    ) -> impl Future<Output = Option<TlsStream>> + Send + use<> {
        // The thread only borrows the handshake. Dropping the result thus closes the socket at once, even if the
        // thread is behind.
        let handshake = Arc::new(Mutex::new(Box::pin(self.clone().handshake(io, address))));
        async move {
            let borrowed = Arc::downgrade(&handshake);
            let step = move |cx: &mut Context<'_>| match borrowed.upgrade() {
                Some(one) => one
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .as_mut()
                    .poll(cx),
                None => Poll::Ready(None),
            };
            let task = take_turns(address, step);
            let runtime = HANDSHAKE_RUNTIME.clone().unwrap_or_else(Handle::current);
            AbortOnDropHandle::new(runtime.spawn(task)).await.ok()?
        }
    }

    async fn handshake(self, io: Box<dyn Io>, address: Option<SocketAddr>) -> Option<TlsStream> {
        let deny = |reason: &dyn std::fmt::Display| self.denials.record(None, "connect", address, reason);
        // Larger reads bypass the buffer.
        let mut io = BufReader::with_capacity(1, io);
        if *io.fill_buf().await.ok()?.first()? == HTTP2_FIRST_BYTE {
            deny(&"the client does not use TLS");
            let text = "this port requires TLS with a client certificate; see SYNOD_TLS_DIR";
            reject_requests(io, Status::unauthenticated(text)).await;
            return None;
        }
        let credentials = self.credentials.get();
        let accepting = TlsAcceptor::from(credentials.server.clone()).accept(Box::new(io) as Box<dyn Io>);
        match accepting.into_fallible().await {
            Ok(stream) => {
                let connection = TlsConnection::new(stream.into(), &credentials.certificate);
                let connection = connection.inspect_err(|error| deny(error)).ok()?;
                if connection.protocol() == Some(ALPN_RENEWAL) {
                    // The client reports a failure.
                    let _ = self.renewals.accept(connection).await;
                    return None;
                }
                TlsStream::server(&self, connection, address).ok()
            }
            Err((error, mut io)) => {
                if tls_cause(&error).is_some() {
                    deny(&explain(error));
                    // Closing a socket with unread data resets the connection, which can discard the alert.
                    let _ = io::copy(&mut io, &mut io::sink()).await;
                }
                None
            }
        }
    }
}

/// Polls a handshake in turns with those of other hosts. A host that makes the server sign faster than it can
/// therefore delays only its own, and those of hosts whose addresses end in the same byte.
async fn take_turns<T>(address: Option<SocketAddr>, mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    static QUEUES: [AsyncMutex<()>; 256] = [const { AsyncMutex::const_new(()) }; 256];
    let last_byte = address.map_or(0, |address| match address.ip() {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(ip) => ip.octets()[15],
    });
    loop {
        let turn = QUEUES[usize::from(last_byte)].lock().await;
        yield_now().await;
        if let Poll::Ready(result) = poll_fn(|cx| Poll::Ready(poll(cx))).await {
            return result;
        }
        drop(turn);
        // Suspends once, until the handshake wakes this task.
        let mut polls = [Poll::Pending].into_iter();
        poll_fn(|_| polls.next().unwrap_or(Poll::Ready(()))).await;
    }
}

/// Responds with `status` to the first gRPC requests on a connection, and closes it. The client thus learns why
/// it is not served, without reaching the real server. The caller must apply a timeout.
pub async fn reject_requests(io: impl Io, status: Status) {
    let handshake = h2::server::Builder::new()
        .max_concurrent_streams(MAX_REJECTED_STREAMS)
        .max_header_list_size(MAX_REJECTED_HEADER_BYTES)
        .handshake::<_, Bytes>(io);
    let Ok(mut connection) = handshake.await else {
        return;
    };
    while let Some(Ok((_request, mut response))) = connection.accept().await {
        let _ = response.send_response(status.clone().into_http(), true);
        connection.graceful_shutdown();
    }
}
