//! `synod dev --postgres`: a temporary PostgreSQL server that can prepare transactions.

use super::random_secret;
use crate::exit::{CliError, ExitKind};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use synod_servers::PrivateServer;

/// The conventional port, after that of the agent.
pub(super) const DEFAULT_PORT: u16 = 7405;

/// A server with empty databases. It is stopped and its data is deleted when this is dropped, or when the process
/// is killed. Only a kill during its setup leaves files behind.
pub(super) struct TemporaryPostgres {
    address: SocketAddr,
    password: String,
    _server: PrivateServer,
}

impl TemporaryPostgres {
    /// Starts the server on 127.0.0.1, at `port` if that is free, and otherwise at any free port.
    pub(super) async fn start(port: u16, databases: Vec<String>) -> Result<Self, CliError> {
        let started = tokio::task::spawn_blocking(move || Self::start_blocking(port, &databases)).await;
        started.map_err(io::Error::other).flatten().map_err(|error| {
            let message = format!("cannot start a temporary PostgreSQL server: {error}");
            CliError::new(ExitKind::Configuration, message)
        })
    }

    fn start_blocking(port: u16, databases: &[String]) -> io::Result<Self> {
        let reservation = reserve(port).or_else(|error| {
            tracing::warn!(%error, "cannot listen on port {port}; PostgreSQL uses another one");
            reserve(0)
        })?;
        let (address, password) = (reservation.local_addr()?, random_secret());
        let server = PrivateServer::postgres_with_password(address, &password)?;
        for database in databases {
            // The quotes allow names such as `order` and `user`.
            server.create_database(&format!(r#""{database}""#))?;
        }
        Ok(Self {
            address,
            password,
            _server: server,
        })
    }

    pub(super) fn url(&self, database: &str) -> String {
        // SQLAlchemy accepts only this spelling of the scheme.
        format!(
            "postgresql://postgres:{}@{}/{database}",
            self.password, self.address
        )
    }

    pub(super) fn jdbc_url(&self, database: &str) -> String {
        format!(
            "jdbc:postgresql://{}/{database}?user=postgres&password={}",
            self.address, self.password
        )
    }
}

/// Returns a socket that occupies the port without listening on it. PostgreSQL can still listen there, because it sets
/// `SO_REUSEADDR`, but the kernel picks the port for no other socket in the meantime.
///
/// The socket is an accepted connection, because macOS lets no other socket share the address of an unconnected one.
fn reserve(port: u16) -> io::Result<TcpStream> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    let _client = TcpStream::connect(listener.local_addr()?)?;
    let (accepted, _) = listener.accept()?;
    Ok(accepted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpSocket;

    #[test]
    fn reserved_port_is_in_use_except_for_a_server() {
        let reservation = reserve(0).expect("a free port");
        let address = reservation.local_addr().expect("bound");
        let bound = TcpSocket::new_v4().expect("a socket").bind(address);
        assert_eq!(bound.expect_err("reserved").kind(), io::ErrorKind::AddrInUse);
        TcpListener::bind(address).expect("a listener sets `SO_REUSEADDR`");
    }
}
