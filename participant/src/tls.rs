//! Mutual TLS (feature `tls`), for the session with the coordinator and for the gRPC services of the inbox and
//! the outbox.
//!
//! A process has one certificate, which is its identity. `synod cert` issues one, and so can openssl or
//! cert-manager. In the repository, `coordinator/docs/operate/security.md` has the setup and the threat model.
//!
//! ```no_run
//! use synod::{Participant, tls::Tls};
//!
//! # async fn run() -> Result<(), synod::BoxError> {
//! // Reads SYNOD_ENDPOINTS and SYNOD_TLS_DIR, as the CLI does.
//! let participant = Participant::from_env()?.connect().await?;
//!
//! // The same without the environment. The directory holds tls.crt, tls.key and ca.crt.
//! let tls = Tls::from_dir("/etc/synod/tls")?;
//! let participant = Participant::builder().coordinators(["synod-1:7401"]).tls(tls).connect().await?;
//! # Ok(())
//! # }
//! ```
//!
//! A service that receives messages also needs its host name in the certificate. With the feature `grpc`:
//!
//! ```no_run
//! use synod::grpc::{AdminAccess, InboxAccess, InboxSink};
//! use synod::tls::{Roles, Tls};
//!
//! # async fn run(inbox: synod::inbox::Inbox, store: synod::stores::redb::RedbDatabase) -> Result<(), synod::BoxError> {
//! let tls = Tls::from_dir("/etc/synod/tls")?;
//!
//! // In the service that publishes:
//! let sink = InboxSink::with_tls("billing.internal:9100", "billing", tls.clone())?;
//!
//! // In the service that consumes:
//! let senders = vec!["spiffe://shop/service/orders".parse()?];
//! let roles = Roles::load("/etc/synod/roles.toml")?;
//! let listener = tokio::net::TcpListener::bind("0.0.0.0:9100").await?;
//! tonic::transport::Server::builder()
//!     .add_service(inbox.server(InboxAccess::Senders(senders)))
//!     .add_service(store.admin_server(AdminAccess::Operators(roles)))
//!     .serve_with_incoming(tls.incoming(listener)?)
//!     .await?;
//! # Ok(())
//! # }
//! ```
//! [`Tls::incoming`] accepts every certificate of a trusted CA. The application's own services on that server
//! must check the [`RemoteInfo`] of each request themselves.
//!
//! # Failures
//! A certificate that the other side would reject does not replace a good one: the process keeps the previous
//! files, logs a warning, and lists it in [`Tls::warnings`].
//!
//! Certificates and roles are reloaded, so a running process treats a failed handshake or a denied connection
//! as an outage: it logs the reason, includes it in its errors, and retries. A message that cannot be delivered
//! for such a reason stays pending, and never becomes a dead letter.

pub use synod_proto::auth::{AuthError, Identity, IdentityPattern};
pub use synod_tls::{Certificate, RemoteInfo, Roles, Tls, TlsError, TlsFiles, TlsStream};
