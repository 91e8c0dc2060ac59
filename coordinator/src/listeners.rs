//! The sockets on which a replica accepts connections: one for each address that its host name resolves to.

use crate::connection_limit::Places;
use futures::StreamExt as _;
use futures::future::select_all;
use futures::stream::{self, Stream};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::time::sleep;

/// The pause after a failed `accept`. Mostly descriptors or memory are missing, and do not come back at once.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

/// Open sockets, at least one.
#[derive(Debug)]
pub struct Listeners(Vec<TcpListener>);

impl From<TcpListener> for Listeners {
    fn from(listener: TcpListener) -> Self {
        Self(vec![listener])
    }
}

impl Listeners {
    /// Listens at every address of this machine that `address` (`host:port`) resolves to: `localhost` has two, and
    /// clients use either. With port 0, all sockets use the port that the first one got.
    ///
    /// # Errors
    /// One of the addresses is in use, or none belongs to this machine.
    pub async fn bind(address: &str) -> io::Result<Self> {
        Self::bind_all(lookup_host(address).await?.collect()).await
    }

    async fn bind_all(addresses: BTreeSet<SocketAddr>) -> io::Result<Self> {
        let mut listeners: Vec<TcpListener> = Vec::new();
        let mut elsewhere = io::ErrorKind::NotFound.into();
        for mut address in addresses {
            if let (0, Some(first)) = (address.port(), listeners.first()) {
                address.set_port(first.local_addr()?.port());
            }
            match TcpListener::bind(address).await {
                Ok(listener) => listeners.push(listener),
                Err(error) if is_elsewhere(&error) => elsewhere = error,
                Err(error) => return Err(error),
            }
        }
        if listeners.is_empty() {
            return Err(elsewhere);
        }
        Ok(Self(listeners))
    }

    /// The addresses, as a list for `--endpoints`.
    ///
    /// # Errors
    /// The operating system does not know them.
    pub fn addresses(&self) -> io::Result<String> {
        let addresses: io::Result<Vec<_>> = self
            .0
            .iter()
            .map(|listener| Ok(listener.local_addr()?.to_string()))
            .collect();
        Ok(addresses?.join(","))
    }

    /// Awaits `done`, and meanwhile closes every new connection. So a client that looks for the leader asks the next
    /// replica at once, and does not wait for a replica that still reads its log.
    pub async fn turn_away_until<T>(&self, done: impl Future<Output = T>) -> T {
        let turn_away = async |listener: &TcpListener| -> Infallible {
            loop {
                if listener.accept().await.is_err() {
                    sleep(FAILURE_PAUSE).await;
                }
            }
        };
        let each = self.0.iter().map(|listener| Box::pin(turn_away(listener)));
        tokio::select! {
            done = done => done,
            (never, ..) = select_all(each) => match never {},
        }
    }

    /// Connections as they come. A failure to accept one ends nothing.
    pub(crate) fn connections(
        self,
        places: Places,
    ) -> impl Stream<Item = io::Result<TcpStream>> + Send + 'static {
        let accept = move |listener: TcpListener| {
            let places = places.clone();
            async move {
                loop {
                    match listener.accept().await {
                        Ok((connection, _)) => {
                            // Fails only if the connection is gone already, which its reader will find out.
                            let _ = connection.set_nodelay(true);
                            return Some((Ok(connection), listener));
                        }
                        Err(error) => {
                            if is_shortage(&error) {
                                places.tell_shortage();
                            }
                            sleep(FAILURE_PAUSE).await;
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

/// A name may stand for several machines, and a machine need not have IPv6.
fn is_elsewhere(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable
        || error.raw_os_error() == Some(Errno::AFNOSUPPORT.raw_os_error())
}

fn is_shortage(error: &io::Error) -> bool {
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

    /// The last address is reserved for documentation: no machine has it.
    #[tokio::test]
    async fn every_address_of_a_name_that_is_this_machines_is_listened_at() {
        let addresses = ["127.0.0.1:0", "127.0.0.2:0", "192.0.2.1:0"];
        let addresses = addresses.map(|address| address.parse().expect("an address"));
        let listeners = Listeners::bind_all(addresses.into()).await.expect("two are here");
        let listed = listeners.addresses().expect("known");
        let port = listed.rsplit(':').next().expect("a port");
        assert_eq!(listed, format!("127.0.0.1:{port},127.0.0.2:{port}"));
        let mut connections = Box::pin(listeners.connections(Places::under(1_000)));
        for address in listed.split(',') {
            let caller = TcpStream::connect(address).await.expect("somebody listens");
            let accepted = connections.next().await.expect("a connection").expect("accepted");
            assert_eq!(accepted.peer_addr().ok(), caller.local_addr().ok(), "{address}");
        }

        let elsewhere = Listeners::bind_all([addresses[2]].into()).await;
        let error = elsewhere.expect_err("not this machine's");
        assert_eq!(error.kind(), io::ErrorKind::AddrNotAvailable);
    }

    /// The socket is there before the log is read, so that two replicas cannot have one address.
    #[tokio::test]
    async fn who_comes_before_a_replica_has_started_does_not_wait_for_it() {
        let address = ["127.0.0.1:0".parse().expect("an address")];
        let listeners = Listeners::bind_all(address.into()).await.expect("a free port");
        let address = listeners.addresses().expect("known");
        let ask = async {
            let mut caller = TcpStream::connect(address).await.expect("somebody listens");
            caller.read(&mut [0]).await
        };
        let answer = timeout(Duration::from_secs(10), listeners.turn_away_until(ask)).await;
        assert!(matches!(answer, Ok(Ok(0) | Err(_))), "{answer:?}");
    }
}
