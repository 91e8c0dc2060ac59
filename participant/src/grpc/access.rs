//! Authorization of the clients of an inbox and of the admin service.

use synod_proto::auth::Identity;
use tonic::{Extensions, Status};
#[cfg(feature = "tls")]
use {
    crate::tls::{IdentityPattern, RemoteInfo, Roles},
    std::sync::LazyLock,
    synod_proto::auth::{self, Role},
    synod_proto::net::DenialLog,
};

/// The clients that may deliver messages to an [inbox](crate::inbox::Inbox::server).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum InboxAccess {
    /// Clients with a certificate that matches one of these patterns. The server must accept its connections
    /// with [`Tls::incoming`](crate::tls::Tls::incoming); otherwise every request is denied.
    ///
    /// The senders of one inbox must trust each other. Each may use every topic, and can suppress another's
    /// message whose source and id it knows, by sending that pair first. Give others an inbox of their own.
    #[cfg(feature = "tls")]
    Senders(Vec<IdentityPattern>),
    /// Every client that reaches the port. Use it only if the network or a proxy restricts access.
    Insecure,
}

/// The clients that may use an [`AdminService`](super::AdminService).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum AdminAccess {
    /// Clients that have the operator role at the time of each request. Their identity is the author in the
    /// audit log. The read-only role is denied too, because messages hold business data. The server must accept
    /// its connections with [`Tls::incoming`](crate::tls::Tls::incoming); otherwise every request is denied.
    #[cfg(feature = "tls")]
    Operators(Roles),
    /// Every client that reaches the port, under the name that it claims. Use it only if the network or a proxy
    /// restricts access.
    Insecure,
}

#[cfg_attr(not(feature = "tls"), expect(unused_variables))]
impl InboxAccess {
    pub(super) fn authorize(&self, request: &Extensions) -> Result<(), Status> {
        match self {
            #[cfg(feature = "tls")]
            Self::Senders(senders) => authorize(request, "deliver messages", |identities| {
                let is_sender = |identity| senders.iter().any(|sender| sender.matches(identity));
                match identities.iter().any(is_sender) {
                    true => Ok(()),
                    false if identities.is_empty() => Err("the certificate has no identity".to_owned()),
                    false => Err(format!(
                        "{} is not a sender of this inbox; add it to the consumer's `InboxAccess::Senders`",
                        auth::list(identities)
                    )),
                }
            }),
            Self::Insecure => Ok(()),
        }
    }
}

#[cfg_attr(not(feature = "tls"), expect(unused_variables))]
impl AdminAccess {
    /// Returns the operator's identity, unless clients are not authenticated.
    pub(super) fn authorize(
        &self,
        request: &Extensions,
        action: &'static str,
    ) -> Result<Option<Identity>, Status> {
        match self {
            #[cfg(feature = "tls")]
            Self::Operators(roles) => authorize(request, action, |identities| {
                let subject = roles.subject(identities).map_err(|error| error.to_string())?;
                match (subject.identity(), subject.role()) {
                    (identity, Role::Operator) => Ok(Some(identity.clone())),
                    (identity, role) => Err(format!(
                        "{identity} has the role {role} and may not {action}; use an operator's certificate"
                    )),
                }
            }),
            Self::Insecure => Ok(None),
        }
    }
}

/// Applies `check` to the identities of a request's client, and logs a denial.
#[cfg(feature = "tls")]
fn authorize<T>(
    request: &Extensions,
    action: &'static str,
    check: impl FnOnce(&[Identity]) -> Result<T, String>,
) -> Result<T, Status> {
    static DENIALS: LazyLock<DenialLog> = LazyLock::new(DenialLog::default);
    let Some(remote) = request.get::<RemoteInfo>() else {
        let reason =
            "this service requires a client certificate, but its server does not use `Tls::incoming`";
        DENIALS.record(None, action, None, &reason);
        return Err(Status::unauthenticated(reason));
    };
    let identities = remote.certificate.identities();
    check(identities).map_err(|reason| {
        let identity = identities.first().map(Identity::as_str);
        DENIALS.record(identity, action, remote.address, &reason);
        Status::permission_denied(reason)
    })
}
