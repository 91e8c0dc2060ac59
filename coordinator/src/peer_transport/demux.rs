//! One port for links and gRPC: the first bytes of a connection tell them apart.

use super::Links;
use super::frames::FIRST_BYTES;
use crate::connection_limit::{Place, Places};
use futures::StreamExt as _;
use std::future::ready;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use synod_proto::environment::Io;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

/// How long a caller may take to send its first bytes.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(5);

/// The same while no further connection can be taken, since so many are silent. Clients and peers send their first bytes
/// as soon as they are connected.
const CROWDED_TIMEOUT: Duration = Duration::from_millis(100);

/// Gives the connections of peers to `links`, which serves them until `shutdown`. Returns all others, with all their
/// bytes, or closes them if no place is free. A link needs no place, so that clients cannot keep a peer out.
pub(crate) fn without_links<I, S>(
    connections: I,
    links: Links,
    places: Places,
    shutdown: CancellationToken,
) -> impl Stream<Item = io::Result<Begun<S>>> + Send
where
    I: Stream<Item = io::Result<S>> + Send,
    S: Io + 'static,
{
    let silent_count_max = places.silent_count_max();
    let silent = Arc::new(Semaphore::new(silent_count_max));
    let begin = move |accepted: io::Result<S>| {
        let (links, places, shutdown) = (links.clone(), places.clone(), shutdown.clone());
        let silent = silent.clone();
        async move {
            let mut begun = match accepted {
                Ok(connection) => first_bytes(connection, &silent, &places).await?,
                Err(error) => return Some(Err(error)),
            };
            if begun.unread == FIRST_BYTES {
                let serving = links.serve(Box::new(begun.connection));
                tokio::spawn(shutdown.run_until_cancelled_owned(serving));
                return None;
            }
            begun.place = places.take();
            if begun.place.is_none() {
                places.tell_shortage();
                return None;
            }
            Some(Ok(begun))
        }
    };
    let begun = connections.map(begin).buffer_unordered(silent_count_max);
    begun.filter_map(ready)
}

/// `None` if the caller went away, or was silent for too long. `silent` has a permit for each connection that may wait here.
async fn first_bytes<S: Io>(connection: S, silent: &Semaphore, places: &Places) -> Option<Begun<S>> {
    let _permit = silent.try_acquire();
    let crowded = async {
        sleep(CROWDED_TIMEOUT).await;
        while silent.available_permits() > 0 {
            sleep(CROWDED_TIMEOUT).await;
        }
    };
    tokio::select! {
        biased;
        begun = timeout(FIRST_BYTES_TIMEOUT, Begun::read(connection)) => begun.ok()?.ok(),
        () = crowded => {
            places.tell_silence();
            None
        }
    }
}

/// A connection whose first bytes were read.
#[derive(Debug)]
pub(crate) struct Begun<S> {
    /// The first bytes, which told the kind of connection. Its owner has yet to read them.
    unread: Vec<u8>,
    connection: S,
    /// Kept for as long as the connection, so that its place counts as taken.
    place: Option<Place>,
}

impl<S: Io> Begun<S> {
    async fn read(mut connection: S) -> io::Result<Self> {
        let mut unread = Vec::with_capacity(FIRST_BYTES.len());
        while unread.len() < FIRST_BYTES.len() && FIRST_BYTES.starts_with(&unread) {
            let missing = FIRST_BYTES.len() - unread.len();
            if (&mut connection)
                .take(missing as u64)
                .read_buf(&mut unread)
                .await?
                == 0
            {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(Self {
            unread,
            connection,
            place: None,
        })
    }
}

impl<S: Io> AsyncRead for Begun<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            let count = self.unread.len().min(buffer.remaining());
            buffer.put_slice(&self.unread[..count]);
            self.unread.drain(..count);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.connection).poll_read(cx, buffer)
    }
}

impl<S: Io> AsyncWrite for Begun<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }
}

impl<S: Connected> Connected for Begun<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> S::ConnectInfo {
        self.connection.connect_info()
    }
}
