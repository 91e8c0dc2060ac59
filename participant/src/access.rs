//! Authorization of the clients of an inbox and of the admin service.

#[cfg(any(feature = "grpc", feature = "tls"))]
use synod_proto::auth::Identity;
#[cfg(feature = "inbox-route")]
use synod_proto::secrets;
use tonic::Extensions;
#[cfg(any(feature = "grpc", feature = "tls"))]
use tonic::Status;
#[cfg(all(feature = "grpc", feature = "tls"))]
use {crate::tls::Roles, synod_proto::auth::Role};
#[cfg(feature = "tls")]
use {
    crate::tls::{IdentityPattern, RemoteInfo},
    std::sync::LazyLock,
    synod_proto::{auth, net::DenialLog},
};

/// The clients that may deliver messages to an [inbox](crate::inbox::Inbox::server).
#[cfg(feature = "grpc")]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum InboxAccess {
    /// Clients with a certificate that matches one of these patterns. The server must accept its connections
    /// with [`Tls::incoming`](crate::tls::Tls::incoming); otherwise every request is denied.
    ///
    /// The senders of one inbox must trust each other. Each may use every topic, and can turn another's
    /// message into a dead letter by sending its source and id first. Give others an inbox of their own.
    #[cfg(feature = "tls")]
    Senders(Vec<IdentityPattern>),
    /// Every client that reaches the port. Use it only if the network or a proxy restricts access.
    Insecure,
}

/// The clients that may use an [`AdminService`](crate::grpc::AdminService).
#[cfg(feature = "grpc")]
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

#[cfg(feature = "grpc")]
#[cfg_attr(not(feature = "tls"), expect(unused_variables))]
impl InboxAccess {
    pub(crate) fn authorize(&self, request: &Extensions) -> Result<(), Status> {
        match self {
            #[cfg(feature = "tls")]
            Self::Senders(senders) => authorize_sender(request, senders, "InboxAccess"),
            Self::Insecure => Ok(()),
        }
    }
}

#[cfg(feature = "grpc")]
#[cfg_attr(not(feature = "tls"), expect(unused_variables))]
impl AdminAccess {
    /// Returns the operator's identity, unless clients are not authenticated.
    pub(crate) fn authorize(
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

/// The clients that may deliver messages to an [`InboxRoute`](crate::cloudevents::InboxRoute). They must trust each other:
/// one can turn another's message into a dead letter by sending its source and id first.
#[cfg(feature = "inbox-route")]
#[derive(Clone)]
#[non_exhaustive]
pub enum HttpAccess {
    /// Clients that send this token in the header `Authorization`. Use it only over TLS or a trusted network.
    /// `@FILE` reads it from a file for each request, and responds with 503 while that is missing or empty.
    BearerToken(String),
    /// Clients with a certificate that matches one of these patterns. The server must accept its connections with
    /// [`Tls::incoming`](crate::tls::Tls::incoming), for example as tonic's server with `accept_http1` and `add_routes`.
    #[cfg(feature = "tls")]
    Senders(Vec<IdentityPattern>),
    /// Every client that reaches the port. Use it only if the network, a proxy or a layer restricts access.
    Insecure,
}

#[cfg(feature = "inbox-route")]
impl std::fmt::Debug for HttpAccess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpAccess").finish_non_exhaustive()
    }
}

#[cfg(feature = "inbox-route")]
#[cfg_attr(not(feature = "tls"), expect(unused_variables))]
impl HttpAccess {
    pub(crate) fn check(&self) -> Result<(), String> {
        match self {
            Self::BearerToken(token) if secrets::is_file(token) => Ok(()),
            Self::BearerToken(token)
                if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) =>
            {
                Err("the bearer token must be ASCII text without whitespace, and not empty".into())
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn authorize(
        &self,
        headers: &http::HeaderMap,
        request: &Extensions,
    ) -> Result<(), (http::StatusCode, String)> {
        use sha2::{Digest as _, Sha256};
        match self {
            Self::BearerToken(token) => {
                let token = secrets::read("the bearer token", token).map_err(|error| {
                    tracing::warn!(error, "cannot authenticate the sender of a message");
                    let text = "the receiver cannot read its bearer token; see its log";
                    (http::StatusCode::SERVICE_UNAVAILABLE, text.into())
                })?;
                let header = headers.get(http::header::AUTHORIZATION);
                let given = header.and_then(|header| header.to_str().ok()?.split_once(' '));
                let given = given.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
                // The time of comparing hashes reveals nothing about the token.
                match given
                    .is_some_and(|(_, given)| Sha256::digest(given.trim_start()) == Sha256::digest(token))
                {
                    true => Ok(()),
                    false => Err((
                        http::StatusCode::UNAUTHORIZED,
                        "the bearer token is missing or wrong".into(),
                    )),
                }
            }
            #[cfg(feature = "tls")]
            Self::Senders(senders) => authorize_sender(request, senders, "HttpAccess")
                .map_err(|denial| (http::StatusCode::FORBIDDEN, denial.message().into())),
            Self::Insecure => Ok(()),
        }
    }
}

/// `setting` is the name of the type that lists the senders.
#[cfg(feature = "tls")]
fn authorize_sender(request: &Extensions, senders: &[IdentityPattern], setting: &str) -> Result<(), Status> {
    authorize(request, "deliver messages", |identities| {
        let is_sender = |identity| senders.iter().any(|sender| sender.matches(identity));
        match identities.iter().any(is_sender) {
            true => Ok(()),
            false if identities.is_empty() => Err("the certificate has no identity".to_owned()),
            false => Err(format!(
                "{} is not a sender of this inbox; add it to the consumer's `{setting}::Senders`",
                auth::list(identities)
            )),
        }
    })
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
