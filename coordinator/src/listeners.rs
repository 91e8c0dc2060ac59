//! A replica's listening sockets: one for each address that its host name resolves to.

use crate::connection_limit::ConnectionLimiter;
use futures::StreamExt as _;
use futures::future::select_all;
use futures::stream::{self, Stream};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};
use tokio::time::sleep;

/// Delay after a failed `accept`. The usual cause, a lack of descriptors or memory, does not clear
/// immediately.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Length of the queue of connections that are not accepted yet; Linux's default maximum. With tokio's 128, a
/// burst of connections overflows it, and each client whose SYN is dropped waits for a second.
const BACKLOG: u32 = 4_096;

/// A non-empty set of listening sockets.
#[derive(Debug)]
pub struct Listeners(Vec<TcpListener>);

impl From<TcpListener> for Listeners {
    fn from(listener: TcpListener) -> Self {
        Self(vec![listener])
    }
}

impl Listeners {
    /// Listens on every local address that `address` (`host:port`) resolves to. For example, `localhost` has
    /// two, and clients may use either. With port 0, all sockets use the port assigned to the first.
    ///
    /// # Errors
    ///
    /// Fails if one of the addresses is in use, or if none is local.
    pub async fn bind(address: &str) -> io::Result<Self> {
        Self::bind_all(lookup_host(address).await?.collect()).await
    }

    async fn bind_all(addresses: BTreeSet<SocketAddr>) -> io::Result<Self> {
        let mut listeners: Vec<TcpListener> = Vec::new();
        let mut not_local = io::ErrorKind::NotFound.into();
        for mut address in addresses {
            if let (0, Some(first)) = (address.port(), listeners.first()) {
                address.set_port(first.local_addr()?.port());
            }
            match listen(address) {
                Ok(listener) => listeners.push(listener),
                Err(error) if is_not_local(&error) => not_local = error,
                Err(error) => return Err(error),
            }
        }
        if listeners.is_empty() {
            return Err(not_local);
        }
        Ok(Self(listeners))
    }

    /// Returns the bound addresses in the format of `--endpoints`.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot report a socket's address.
    pub fn addresses(&self) -> io::Result<String> {
        let addresses: io::Result<Vec<_>> = self
            .0
            .iter()
            .map(|listener| Ok(listener.local_addr()?.to_string()))
            .collect();
        Ok(addresses?.join(","))
    }

    /// Returns whether only processes on this machine can connect.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        let is_loopback = |address: SocketAddr| address.ip().to_canonical().is_loopback();
        self.0
            .iter()
            .all(|listener| listener.local_addr().is_ok_and(is_loopback))
    }

    /// Awaits `done`, closing every new connection in the meantime. A client looking for the leader then
    /// moves on immediately, instead of waiting for a replica that is still reading its log.
    pub async fn reject_connections_until<T>(&self, done: impl Future<Output = T>) -> T {
        let reject = async |listener: &TcpListener| -> Infallible {
            loop {
                if listener.accept().await.is_err() {
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        };
        let each = self.0.iter().map(|listener| Box::pin(reject(listener)));
        tokio::select! {
            done = done => done,
            (never, ..) = select_all(each) => match never {},
        }
    }

    /// Returns a stream of accepted connections. Accept errors are retried.
    pub fn connections(
        self,
        limiter: ConnectionLimiter,
    ) -> impl Stream<Item = io::Result<TcpStream>> + Send + 'static {
        let accept = move |listener: TcpListener| {
            let limiter = limiter.clone();
            async move {
                loop {
                    match listener.accept().await {
                        Ok((connection, _)) => {
                            // This fails only if the connection is already closed, which its reader will
                            // detect.
                            let _ = connection.set_nodelay(true);
                            return Some((Ok(connection), listener));
                        }
                        Err(error) => {
                            if is_resource_exhaustion(&error) {
                                limiter.log_exhaustion();
                            }
                            sleep(ACCEPT_RETRY_DELAY).await;
                        }
                    }
                }
            }
        };
        let each = self
            .0
            .into_iter()
            .map(|listener| stream::unfold(listener, accept.clone()).boxed());
        stream::select_all(each)
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Returns whether a bind error means that the address is not local: a name may resolve to several hosts, and
/// IPv6 may be disabled.
fn is_not_local(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable
        || error.raw_os_error() == Some(Errno::AFNOSUPPORT.raw_os_error())
}

fn is_resource_exhaustion(error: &io::Error) -> bool {
    let shortages = [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM];
    error
        .raw_os_error()
        .is_some_and(|code| shortages.iter().any(|shortage| shortage.raw_os_error() == code))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt as _;
    use tokio::time::timeout;

    /// The last address is reserved for documentation, so no machine has it.
    #[tokio::test]
    async fn listens_on_every_local_address_of_a_name() {
        let addresses = ["127.0.0.1:0", "127.0.0.2:0", "192.0.2.1:0"];
        let addresses = addresses.map(|address| address.parse().expect("an address"));
        let listeners = Listeners::bind_all(addresses.into())
            .await
            .expect("two addresses are local");
        let listed = listeners.addresses().expect("known");
        let port = listed.rsplit(':').next().expect("a port");
        assert_eq!(listed, format!("127.0.0.1:{port},127.0.0.2:{port}"));
        let mut connections = Box::pin(listeners.connections(ConnectionLimiter::with_file_limit(1_000)));
        for address in listed.split(',') {
            let caller = TcpStream::connect(address)
                .await
                .expect("the socket is listening");
            let accepted = connections.next().await.expect("a connection").expect("accepted");
            assert_eq!(accepted.peer_addr().ok(), caller.local_addr().ok(), "{address}");
        }

        let not_local = Listeners::bind_all([addresses[2]].into()).await;
        let error = not_local.expect_err("the address is not local");
        assert_eq!(error.kind(), io::ErrorKind::AddrNotAvailable);
    }

    /// The socket is bound before the log is read, so that two replicas cannot use the same address.
    #[tokio::test]
    async fn connections_are_closed_during_startup() {
        let address = ["127.0.0.1:0".parse().expect("an address")];
        let listeners = Listeners::bind_all(address.into()).await.expect("a free port");
        let address = listeners.addresses().expect("known");
        let connect = async {
            let mut caller = TcpStream::connect(address)
                .await
                .expect("the socket is listening");
            caller.read(&mut [0]).await
        };
        let result = timeout(
            Duration::from_secs(10),
            listeners.reject_connections_until(connect),
        )
        .await;
        assert!(matches!(result, Ok(Ok(0) | Err(_))), "{result:?}");
    }
}
