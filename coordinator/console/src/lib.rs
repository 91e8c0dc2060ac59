//! Synod's web console: read-only pages about a coordinator, its transactions and locks, and services' outboxes.
//!
//! The console is a client of the same RPCs as the `synod` binary, and uses its operator's credentials. It has no
//! login, so it listens only on loopback. Instead of performing an action, a page shows the command for it.
//!
//! Pages are rendered on the server with [`maud`], which escapes every interpolated value. A small script fetches
//! the current page again every few seconds, and updates it in place.

mod chart;
mod commands;
mod health;
mod layout;
mod outbox;
mod pages;
mod poller;
pub mod text;
mod widgets;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::{future, io};

use axum::Router;
use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use synod_proto::net::Connector;
use tokio::net::TcpListener;

pub use commands::ConnectionFlags;
pub use outbox::OutboxSource;
use poller::ClusterPoller;

/// The console's conventional port, just below those of `synod dev`.
pub const DEFAULT_PORT: u16 = 7400;

/// Headers of every response. The policy allows only the embedded assets, so injected markup could neither run a
/// script nor contact another origin.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

/// What a console shows, and how it connects.
#[derive(Debug)]
pub struct Console {
    /// The replicas' addresses, as `HOST:PORT`. The console learns of other members from them.
    pub endpoints: Vec<String>,
    /// Opens the connections to the replicas.
    pub connector: Connector,
    /// The flags for the commands that contact the coordinator.
    pub flags: ConnectionFlags,
    /// The databases whose messages are shown.
    pub outboxes: Vec<OutboxSource>,
}

/// A console's socket, which is always on loopback.
#[derive(Debug)]
pub struct ConsoleListener {
    listener: TcpListener,
    address: SocketAddr,
}

/// The state that all pages share.
struct ConsoleState {
    poller: ClusterPoller,
    flags: ConnectionFlags,
    outboxes: Vec<OutboxSource>,
}

impl ConsoleListener {
    /// Listens on a port of 127.0.0.1; 0 selects any free port. Without a port, uses [`DEFAULT_PORT`] if that is
    /// free, and otherwise any.
    ///
    /// # Errors
    /// Fails if the port cannot be bound.
    pub async fn bind(port: Option<u16>) -> io::Result<Self> {
        let bind = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
        let listener = match bind(port.unwrap_or(DEFAULT_PORT)).await {
            Err(_) if port.is_none() => bind(0).await?,
            bound => bound?,
        };
        let address = listener.local_addr()?;
        Ok(Self { listener, address })
    }

    /// Returns the address to open in a browser, as `http://127.0.0.1:PORT`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

impl Console {
    /// Serves the console until the future is dropped. An unavailable coordinator or database is reported on the
    /// pages that need it.
    pub async fn serve(self, listener: ConsoleListener) {
        let console = Arc::new(ConsoleState {
            poller: ClusterPoller::new(),
            flags: self.flags,
            outboxes: self.outboxes,
        });
        let asset = |content_type: &'static str, body: &'static str| {
            get(move || future::ready(([(header::CONTENT_TYPE, content_type)], body)))
        };
        let router = Router::new()
            .route("/", get(pages::overview::page))
            .route("/transactions", get(pages::transactions::page))
            .route("/transactions/{gtid}", get(pages::transaction::page))
            .route("/locks", get(pages::locks::page))
            .route("/outboxes", get(pages::outboxes::page))
            .route("/audit", get(pages::audit::page))
            .route(
                "/console.css",
                asset("text/css", include_str!("../assets/console.css")),
            )
            .route(
                "/console.js",
                asset("text/javascript", include_str!("../assets/console.js")),
            )
            .route(
                "/icon.svg",
                asset("image/svg+xml", include_str!("../assets/icon.svg")),
            )
            .fallback(pages::not_found)
            .layer(middleware::from_fn(check_request))
            .with_state(console.clone());
        // Neither future completes: axum retries when it cannot accept a connection.
        tokio::select! {
            _ = axum::serve(listener.listener, router).into_future() => {}
            () = console.poller.run(&self.endpoints, &self.connector) => {}
        }
    }
}

/// Rejects requests for other hosts, from other sites and with other methods than GET and HEAD. Adds the
/// [`SECURITY_HEADERS`].
async fn check_request(request: Request, next: Next) -> Response {
    let mut response = if !request.headers().get(header::HOST).is_some_and(is_loopback) {
        let text = "the console serves only loopback hosts; open it as 127.0.0.1 or localhost\n";
        (StatusCode::FORBIDDEN, text).into_response()
    } else if is_embedded_by_another_site(request.headers()) {
        (
            StatusCode::FORBIDDEN,
            "other sites can only link to the console\n",
        )
            .into_response()
    } else if ![Method::GET, Method::HEAD].contains(request.method()) {
        let allow = [(header::ALLOW, "GET, HEAD")];
        (
            StatusCode::METHOD_NOT_ALLOWED,
            allow,
            "the console is read-only\n",
        )
            .into_response()
    } else {
        next.run(request).await
    };
    for (name, value) in SECURITY_HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Another site cannot read a response, but its requests would still cause queries of the leader and the databases.
fn is_embedded_by_another_site(headers: &header::HeaderMap) -> bool {
    let site = headers.get("sec-fetch-site");
    site.is_some_and(|site| site == "cross-site" || site == "same-site")
        && headers
            .get("sec-fetch-dest")
            .is_none_or(|destination| destination != "document")
}

/// Defeats DNS rebinding, in which a web site reads the console by resolving its own name to 127.0.0.1. Any port is
/// accepted, because an SSH tunnel may change it.
fn is_loopback(host: &HeaderValue) -> bool {
    Authority::try_from(host.as_bytes()).is_ok_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    })
}
