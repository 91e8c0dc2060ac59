//! Adapters that substitute turmoil's TCP for tokio's.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::Stream;
use hyper_util::rt::TokioIo;
use synod_proto::net::Connector;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::codegen::http::Uri;
use tonic::transport::server::{Connected, TcpConnectInfo};
use tonic::transport::{Channel, Endpoint};
use turmoil::net::{TcpListener, TcpStream};

/// A simulated connection that implements the traits tonic requires.
#[derive(Debug)]
pub struct TurmoilConnection(TcpStream);

impl AsyncRead for TurmoilConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for TurmoilConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

impl Connected for TurmoilConnection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        TcpConnectInfo {
            local_addr: self.0.local_addr().ok(),
            remote_addr: self.0.peer_addr().ok(),
        }
    }
}

/// Listens on every address of the current host.
pub async fn listen(
    port: u16,
) -> io::Result<impl Stream<Item = io::Result<TurmoilConnection>> + Send + 'static> {
    let listener = TcpListener::bind(("0.0.0.0", port)).await?;
    Ok(futures::stream::unfold(listener, async |listener| {
        let accepted = listener.accept().await;
        Some((accepted.map(|(stream, _)| TurmoilConnection(stream)), listener))
    }))
}

async fn connect(address: Uri) -> io::Result<TcpStream> {
    let authority = address.authority().map(ToString::to_string).unwrap_or_default();
    TcpStream::connect(authority).await
}

/// Returns a connector that routes Synod's connections through turmoil.
pub fn connector() -> Connector {
    Connector::new(connect)
}

/// Returns a lazily connected channel to one of the test's own services.
pub fn lazy_channel(endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(async |address| {
        connect(address).await.map(TokioIo::new)
    }))
}
