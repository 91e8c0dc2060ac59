//! Assigns roles to TLS connections.

use super::{Client, Connection};
use std::io;
use synod_proto::auth::{Identity, Principal, Role, Subject};
use synod_proto::net::DenialLog;
use synod_tls::{Certificate, Roles, TlsStream, reject_requests};
use tokio::sync::watch;
use tonic::Status;

pub(super) async fn accept(stream: TlsStream, roles: &Roles, denials: &DenialLog) -> Option<Connection> {
    let remote = stream.remote();
    let identities = remote.certificate.identities();
    match roles.subject(identities) {
        Ok(subject) => Some(with_role(stream, subject, roles)),
        Err(error) => {
            denials.record(
                identities.first().map(Identity::as_str),
                "connect",
                remote.address,
                &error,
            );
            if stream.is_http2() {
                reject_requests(stream, Status::permission_denied(error.to_string())).await;
            }
            None
        }
    }
}

pub(super) fn connect(stream: TlsStream, roles: &Roles) -> io::Result<Connection> {
    let subject = roles.subject(stream.remote().certificate.identities());
    Ok(with_role(stream, subject.map_err(io::Error::other)?, roles))
}

/// Returns this replica as its peers see it, if they have the same roles.
pub(super) fn own_client(certificate: &Certificate, roles: &Roles) -> Result<Client, String> {
    let subject = roles.subject(certificate.identities());
    Ok(Client {
        principal: Principal::Authenticated(subject.map_err(|error| error.to_string())?),
        address: None,
        certificate: Some(watch::channel(certificate.clone()).1),
    })
}

/// Warns of a roles file that locks this replica out. It is loaded nevertheless, since it may revoke a stolen key.
pub(super) fn own_role_warning(certificate: &Certificate, roles: &Roles) -> Option<String> {
    let role = roles
        .subject(certificate.identities())
        .map(|subject| subject.role());
    (role != Ok(Role::Replica)).then(|| {
        "the roles file does not give this replica's certificate the role replica, so peers with the same file reject \
         it; add its identity to `replica`"
            .to_owned()
    })
}

/// Ties a connection to its subject, which therefore holds for all of its requests.
fn with_role(mut stream: TlsStream, subject: Subject, roles: &Roles) -> Connection {
    let remote = stream.remote().clone();
    let (identity, identities) = (
        subject.identity().clone(),
        remote.certificate.identities().to_vec(),
    );
    let revoked = roles.clone().revoked(identities, subject.clone());
    stream.end_when("the role of the other side has changed", async move {
        revoked.await;
        tracing::info!(%identity, "closing a connection because its role has changed");
    });
    let certificate = stream.remote_certificate();
    Connection {
        is_http2: stream.is_http2(),
        io: Box::new(stream),
        client: Client {
            principal: Principal::Authenticated(subject),
            address: remote.address,
            certificate: Some(certificate),
        },
    }
}
