//! Authentication of a replica's connections. The core authorizes the requests that arrive on them.

#[cfg(feature = "tls")]
mod tls;

use std::io;
use std::net::SocketAddr;
use synod_proto::auth::{Principal, Role};
use synod_proto::net::{DenialLog, Io};

/// How a replica protects its port and its connections to peers. All replicas of a cluster must use TLS, or
/// none.
#[derive(Clone, Debug)]
pub enum Security {
    /// Plaintext, for a port that only this machine can reach. Every client is allowed everything.
    Loopback,
    /// The same on any address. The replica's status has a warning.
    Insecure,
    /// Mutual TLS. A connection needs a certificate with a role, and ends when that role changes.
    #[cfg(feature = "tls")]
    Tls {
        tls: synod_tls::Tls,
        roles: synod_tls::Roles,
    },
}

/// The other side of a connection. tonic adds it to the extensions of each request.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) principal: Principal,
    pub(crate) address: Option<SocketAddr>,
    #[cfg(feature = "tls")]
    certificate: Option<tokio::sync::watch::Receiver<synod_tls::Certificate>>,
}

/// A connection whose other side is authenticated, if the replica uses TLS.
pub(crate) struct Connection {
    pub(crate) io: Box<dyn Io>,
    pub(crate) client: Client,
    /// Whether the TLS handshake has already selected HTTP/2.
    pub(crate) is_http2: bool,
}

#[cfg_attr(
    not(feature = "tls"),
    expect(unused_variables, reason = "only TLS needs them")
)]
impl Security {
    /// Authenticates an incoming connection. Returns `None` if it fails or is denied; the client is then notified
    /// and the denial is logged. The caller must apply a timeout.
    pub(crate) async fn accept(
        &self,
        io: Box<dyn Io>,
        address: Option<SocketAddr>,
        denials: &DenialLog,
    ) -> Option<Connection> {
        match self {
            Self::Loopback | Self::Insecure => Some(Connection::plaintext(io, address)),
            #[cfg(feature = "tls")]
            Self::Tls { tls, roles } => tls::accept(tls.accept(io, address).await?, roles, denials).await,
        }
    }

    /// Authenticates the peer at `address` on an outgoing connection.
    pub(crate) async fn connect(&self, io: Box<dyn Io>, address: &str) -> io::Result<Connection> {
        match self {
            Self::Loopback | Self::Insecure => Ok(Connection::plaintext(io, None)),
            #[cfg(feature = "tls")]
            Self::Tls { tls, roles } => tls::connect(tls.connect_peer(io, address).await?, roles),
        }
    }

    /// Returns the number of TLS handshakes that were denied.
    pub(crate) fn denied_handshake_count(&self) -> u64 {
        match self {
            Self::Loopback | Self::Insecure => 0,
            #[cfg(feature = "tls")]
            Self::Tls { tls, .. } => tls.denied_handshake_count(),
        }
    }

    /// Returns the warnings for the replica's status.
    pub(crate) fn warnings(&self) -> Vec<String> {
        match self {
            Self::Loopback => Vec::new(),
            Self::Insecure => vec![
                "this replica runs with --insecure: traffic is not encrypted, and any client that reaches its \
                 port is allowed everything. Set up TLS with `synod cert`"
                    .to_owned(),
            ],
            #[cfg(feature = "tls")]
            Self::Tls { tls, roles } => {
                let own_role = Vec::from_iter(tls::own_role_warning(&tls.certificate(), roles));
                [tls.warnings(), roles.warnings(), own_role].concat()
            }
        }
    }
}

#[cfg(feature = "tls")]
impl Security {
    /// Returns mutual TLS for the replica whose advertised address is `address`. Its own certificate must pass its
    /// peers' checks, now and at every reload; it would otherwise run, but never connect to them again.
    ///
    /// # Errors
    ///
    /// Returns the reason why its peers would reject the certificate.
    pub fn tls(
        tls: synod_tls::Tls,
        roles: synod_tls::Roles,
        address: String,
    ) -> Result<Self, synod_tls::TlsError> {
        let own_roles = roles.clone();
        tls.require_peer(move |certificate| {
            tls::own_client(certificate, &own_roles)?.check_replica(Some(&address))
        })?;
        Ok(Self::Tls { tls, roles })
    }
}

impl Connection {
    fn plaintext(io: Box<dyn Io>, address: Option<SocketAddr>) -> Self {
        Self {
            io,
            client: Client::insecure(address),
            is_http2: false,
        }
    }
}

impl Client {
    pub(crate) fn insecure(address: Option<SocketAddr>) -> Self {
        Self {
            principal: Principal::Insecure,
            address,
            #[cfg(feature = "tls")]
            certificate: None,
        }
    }

    /// Checks that the other side may be the replica whose advertised address is `address`, if that is known.
    /// Returns the reason if it may not.
    pub(crate) fn check_replica(&self, address: Option<&str>) -> Result<(), String> {
        let Principal::Authenticated(subject) = &self.principal else {
            return Ok(());
        };
        let (identity, role) = (subject.identity(), subject.role());
        if role != Role::Replica {
            return Err(format!("{identity} has the role {role}, not replica"));
        }
        let address = address.ok_or("no address of this member is known")?;
        #[cfg(feature = "tls")]
        if self
            .certificate
            .as_ref()
            .is_some_and(|one| one.borrow().covers(address))
        {
            return Ok(());
        }
        let address = address.escape_debug();
        Err(format!(
            "the certificate of {identity} is not valid for the host of the peer address {address}; add the host \
             to its subject alternative names (`--host` of `synod cert issue`)"
        ))
    }

    /// Resolves when the connection has been replaced, possibly with another certificate.
    pub(crate) async fn renewed(&mut self) {
        #[cfg(feature = "tls")]
        if let Some(certificate) = &mut self.certificate
            && certificate.changed().await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }

    /// Logs that this client was denied `action`.
    pub(crate) fn log_denial(
        &self,
        denials: &DenialLog,
        action: &'static str,
        reason: &dyn std::fmt::Display,
    ) {
        let identity = match &self.principal {
            Principal::Authenticated(subject) => Some(subject.identity().as_str()),
            Principal::Insecure => None,
        };
        denials.record(identity, action, self.address, reason);
    }
}
