//! Outgoing connections, which a simulation can replace.

use super::resolver::resolve;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::Authority;
use tonic::transport::{Channel, Endpoint, Error};
use tower::Service;

/// A byte stream to another process.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

type ConnectFuture = Pin<Box<dyn Future<Output = io::Result<Box<dyn Io>>> + Send>>;

type ConnectFn = Arc<dyn Fn(Uri) -> ConnectFuture + Send + Sync>;

/// Opens connections to other processes: over TCP with `TCP_NODELAY`, over TLS, or with a custom function.
/// Cheap to clone.
#[derive(Clone, Default)]
pub struct Connector {
    custom: Option<ConnectFn>,
    is_tls: bool,
}

impl Connector {
    /// Returns a TCP connector. It resolves a host name again for every connection, and uses the previous
    /// addresses if the name server is slow. The endpoint's connect timeout includes the lookup.
    #[must_use]
    pub fn tcp() -> Self {
        Self::default()
    }

    /// Creates a custom connector. `connect` is called for every connection with a URI that has a scheme,
    /// host and port. The endpoint's connect timeout applies.
    #[must_use]
    pub fn new<F, S>(connect: impl Fn(Uri) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: Io + 'static,
    {
        let connect: ConnectFn = Arc::new(move |address| {
            let connecting = connect(address);
            Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Io>) })
        });
        Self {
            custom: Some(connect),
            is_tls: false,
        }
    }

    /// Like [`new`](Self::new), for a function that performs a TLS handshake.
    #[must_use]
    pub fn tls<F, S>(connect: impl Fn(Uri) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: Io + 'static,
    {
        Self {
            is_tls: true,
            ..Self::new(connect)
        }
    }

    /// Parses a user-supplied `HOST:PORT`, `http://HOST:PORT` or `https://HOST:PORT` into `HOST:PORT`. A TLS
    /// connector uses TLS for all three.
    ///
    /// # Errors
    ///
    /// Returns a human-readable message if the address is invalid. Without TLS, an `https` address is rejected
    /// rather than silently downgraded to plaintext.
    pub fn host_and_port(&self, address: &str) -> Result<String, String> {
        let (scheme, rest) = address.split_once("://").unwrap_or(("http", address));
        let is_https = scheme.eq_ignore_ascii_case("https");
        if is_https && !self.is_tls {
            return Err(
                "an https address needs a TLS certificate, but none is configured; see SYNOD_TLS_DIR"
                    .to_owned(),
            );
        }
        let authority: Option<Authority> = rest.strip_suffix('/').unwrap_or(rest).parse().ok();
        let is_complete = |authority: &Authority| {
            (is_https || scheme.eq_ignore_ascii_case("http"))
                && !authority.host().is_empty()
                && authority.port_u16().is_some_and(|port| port != 0)
        };
        match authority.filter(is_complete) {
            Some(authority) => Ok(authority.to_string()),
            None => Err("expected HOST:PORT".to_owned()),
        }
    }

    /// Opens a raw (non-gRPC) connection to `address`, given as `host:port`.
    ///
    /// # Errors
    ///
    /// Fails if the address is malformed or unreachable.
    pub async fn open(&self, address: &str) -> io::Result<Box<dyn Io>> {
        let Some(connect) = &self.custom else {
            return connect_tcp(address).await;
        };
        let address = format!("http://{address}").parse::<Uri>();
        connect(address.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?).await
    }

    /// Opens a gRPC channel. The endpoint's scheme must be `http`, even with TLS.
    ///
    /// # Errors
    ///
    /// See [`Endpoint::connect`].
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, Error> {
        endpoint
            .connect_with_connector(service(self.custom.clone()))
            .await
    }

    /// Like [`connect`](Self::connect), but the channel connects when it is first used.
    #[must_use]
    pub fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(service(self.custom.clone()))
    }
}

/// Adapts a custom connect function, or else TCP, to tonic.
fn service(
    custom: Option<ConnectFn>,
) -> impl Service<Uri, Response = TokioIo<Box<dyn Io>>, Error = io::Error, Future: Send> + Send {
    tower::service_fn(move |address: Uri| {
        let connecting: ConnectFuture = match &custom {
            Some(connect) => connect(address),
            None => {
                Box::pin(async move { connect_tcp(address.authority().map_or("", Authority::as_str)).await })
            }
        };
        async move { connecting.await.map(TokioIo::new) }
    })
}

async fn connect_tcp(address: &str) -> io::Result<Box<dyn Io>> {
    let stream = connect_any(resolve(address).await?).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// Connects to all of a host's addresses concurrently and uses the first to succeed, so that an unresponsive
/// address does not delay the others.
async fn connect_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut connecting: JoinSet<_> = addresses.into_iter().map(TcpStream::connect).collect();
    let mut last = io::ErrorKind::NotFound.into();
    while let Some(connected) = connecting.join_next().await {
        match connected? {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (&self.custom, self.is_tls) {
            (_, true) => "Connector(tls)",
            (Some(_), false) => "Connector(custom)",
            (None, false) => "Connector(tcp)",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Connector;

    #[test]
    fn address_requires_host_and_port_and_https_requires_tls() {
        let host_and_port = |address: &str| Connector::tcp().host_and_port(address);
        for (address, expected) in [
            ("127.0.0.1:7401", "127.0.0.1:7401"),
            ("http://synod-1.example:7401/", "synod-1.example:7401"),
            ("HTTP://[::1]:80", "[::1]:80"),
        ] {
            assert_eq!(host_and_port(address).as_deref(), Ok(expected));
        }
        for address in ["https://synod-1:7401", "HTTPS://synod-1:7401"] {
            let rejected = host_and_port(address).expect_err("https must not be downgraded to plaintext");
            assert!(rejected.contains("TLS"), "{rejected}");
        }
        // `9202` would otherwise parse as 0.0.35.242, port 80.
        for address in [
            "",
            "9202",
            ":7401",
            "synod-1",
            "http://synod-1",
            "synod-1:0",
            "synod-1:99999",
            "ftp://synod-1:7401",
            "a b:1",
            "a:1/b",
        ] {
            assert!(
                host_and_port(address).is_err_and(|rejected| rejected.contains("HOST:PORT")),
                "{address}"
            );
        }
    }
}
