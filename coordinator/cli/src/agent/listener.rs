//! The socket on which the agent accepts applications. Whoever is admitted acts as the service.

use super::config::invalid;
use crate::exit::{CliError, ExitKind, cannot_listen};
use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use rustix::net::sockopt;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use synod::agent::Client;
use synod_coordinator::connection_limit::ConnectionLimiter;
use synod_coordinator::listeners::Listeners;
use synod_proto::net::handshakes;
use synod_proto::secrets;
use synod_tls::Tls;
use tokio::net::{TcpStream, UnixListener, UnixStream};

const MAX_HANDSHAKES: usize = 256;

/// A shorter token could be guessed.
const MIN_TOKEN_BYTES: usize = 16;

/// Time between keep-alive probes. The scopes of a host that has vanished end after about four.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct AgentListener {
    /// The value of `SYNOD_AGENT`, without a token.
    pub(crate) url: String,
    pub(super) clients: BoxStream<'static, Client>,
}

/// Who may connect over TCP.
pub(crate) enum Access {
    /// Clients with the agent's own identity.
    Tls(Tls),
    /// A token, or `@FILE`.
    Token(String),
    /// A token, also beyond loopback.
    Development(String),
}

impl AgentListener {
    /// Listens on a path, or on `HOST:PORT`.
    pub(crate) async fn bind(address: &str, access: Option<Access>) -> Result<Self, CliError> {
        if let Some((scheme, rest)) = address.split_once("://")
            && scheme != "unix"
        {
            let host = rest.rsplit('@').next().unwrap_or_default();
            return Err(invalid(format!(
                "--listen, SYNOD_LISTEN or `listen` takes a path or HOST:PORT, without `{scheme}://`; write `{host}`"
            )));
        }
        if address.contains('/') {
            let path = std::path::absolute(address.trim_start_matches("unix://")).map_err(invalid)?;
            let listener = bind_unix(&path).await.map_err(|error| {
                let text = format!(
                    "cannot listen on {address}: {error}; set `listen` to a path that the application shares"
                );
                CliError::new(ExitKind::Address, text)
            })?;
            let accepted = stream::unfold(listener, |listener| async {
                loop {
                    match listener.accept().await {
                        Ok((io, _)) => return Some(((None, Client::accept(Box::new(io), None)), listener)),
                        Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
                    }
                }
            });
            let clients = handshakes::run_bounded(accepted, MAX_HANDSHAKES, || {}).boxed();
            return Ok(Self {
                url: format!("unix://{}", path.display()),
                clients,
            });
        }
        let listeners = Listeners::bind(address)
            .await
            .map_err(|error| cannot_listen(address, &error))?;
        if let Some(Access::Token(token)) = &access
            && !secrets::is_file(token)
        {
            read_token(token).map_err(invalid)?;
        }
        let (scheme, access) = match access {
            Some(access @ Access::Tls(_)) => ("tls", access),
            Some(access @ Access::Development(_)) => ("tcp", access),
            Some(access @ Access::Token(_)) if listeners.is_loopback() => ("tcp", access),
            _ => {
                return Err(invalid(
                    "on TCP the agent needs mutual TLS (--tls-dir), or on loopback a token (SYNOD_TOKEN)",
                ));
            }
        };
        let bound = listeners
            .addresses()
            .map_err(|error| cannot_listen(address, &error))?;
        let url = format!("{scheme}://{}", bound.split(',').next().unwrap_or_default());
        let access = Arc::new(access);
        let accepted = listeners
            .connections(ConnectionLimiter::global())
            .filter_map(|io| ready(io.ok()));
        let accepted = accepted.map(move |io| (io.peer_addr().ok(), access.clone().admit(io)));
        Ok(Self {
            url,
            clients: handshakes::run_bounded(accepted, MAX_HANDSHAKES, || {}).boxed(),
        })
    }
}

impl Access {
    fn admit(self: Arc<Self>, io: TcpStream) -> BoxFuture<'static, Option<Client>> {
        // These fail only if the connection is already closed.
        _ = sockopt::set_socket_keepalive(&io, true)
            .and_then(|()| sockopt::set_tcp_keepidle(&io, KEEP_ALIVE_INTERVAL))
            .and_then(|()| sockopt::set_tcp_keepintvl(&io, KEEP_ALIVE_INTERVAL))
            .and_then(|()| sockopt::set_tcp_keepcnt(&io, 3));
        async move {
            let tls = match &*self {
                Self::Token(setting) => {
                    let token = read_token(setting)
                        .inspect_err(|error| tracing::warn!(error, "cannot admit a client"));
                    return Client::accept(Box::new(io), Some(&token.ok()?)).await;
                }
                Self::Development(token) => {
                    return Client::accept(Box::new(io), Some(token)).await;
                }
                Self::Tls(tls) => tls,
            };
            let address = io.peer_addr().ok();
            let io = tls.accept(Box::new(io), address).await?;
            let (own, theirs) = (tls.certificate(), io.remote().certificate.identities());
            if !own
                .identities()
                .iter()
                .take(1)
                .any(|identity| theirs.contains(identity))
            {
                tracing::warn!(
                    address = address.map(tracing::field::display),
                    identities = synod_proto::auth::list(theirs),
                    "rejecting a client whose identity is not the agent's"
                );
                return None;
            }
            let max_age = io.reconnect_after();
            Some(Client::accept(Box::new(io), None).await?.retire_after(max_age))
        }
        .boxed()
    }
}

fn read_token(setting: &str) -> Result<String, String> {
    let token = secrets::read("the token", setting)?;
    match token.len() < MIN_TOKEN_BYTES {
        true => Err(format!("the token needs at least {MIN_TOKEN_BYTES} characters")),
        false => Ok(token),
    }
}

/// Replaces the socket of an agent that has exited. Only the owner and the group can connect.
async fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    if UnixStream::connect(path).await.is_ok() {
        return Err(io::Error::other("another agent is listening there"));
    } else if fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket()) {
        fs::remove_file(path)?;
    }
    path.parent().map(fs::create_dir_all).transpose()?;
    // Nobody can connect before `listen`, whatever the umask.
    let socket = tokio::net::UnixSocket::new_stream()?;
    socket.bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o660))?;
    socket.listen(1024)
}
