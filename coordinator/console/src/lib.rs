//! Synod's web console: read-only pages about a coordinator, its transactions and locks, and services' outboxes.
//!
//! The console is a client of the same RPCs as the `synod` binary, and uses its operator's credentials. It has no
//! accounts, so it listens on loopback with a token, or behind a [`ReverseProxy`]. Instead of performing an action, a page shows the
//! command for it. It follows the leader's history into a [`HistoryStore`], which outlasts a change of leader.
//!
//! Pages are rendered on the server with [`maud`], which escapes every interpolated value. A small script fetches
//! the current page again every few seconds, and updates it in place.

mod access;
mod causes;
mod chart;
mod commands;
mod follower;
mod health;
mod layout;
mod outbox;
mod outbox_monitor;
mod pages;
mod poller;
mod problem;
mod responses;
mod state;
mod store;
pub mod story;
pub mod text;
mod token;
mod widgets;

use std::sync::Arc;
use std::{future, io};

use axum::Router;
use axum::http::header;
use axum::middleware;
use axum::routing::get;
use synod_proto::net::Connector;

use access::ConsoleAccess;
pub use access::{ConsoleListener, DEFAULT_PORT, ReverseProxy, SECRET_HEADER};
pub use commands::ConnectionFlags;
pub use outbox::OutboxSource;
use outbox_monitor::OutboxMonitor;
use poller::ClusterPoller;
use state::ConsoleState;
pub use store::{HistoryLimits, HistoryStore};

/// What a console shows, and how it connects.
#[derive(Debug)]
pub struct Console {
    /// The replicas' addresses, as `HOST:PORT`. The console learns of other members from them.
    pub endpoints: Vec<String>,
    /// Opens the connections to the replicas.
    pub connector: Connector,
    /// The flags for the commands that contact the coordinator.
    pub flags: ConnectionFlags,
    /// The databases whose steps and messages are shown.
    pub outboxes: Vec<OutboxSource>,
    /// Without one, a short history is kept in memory.
    pub history: Option<HistoryStore>,
    /// Whether the bodies of dead letters are shown.
    pub shows_bodies: bool,
}

impl Console {
    /// Creates a console for a coordinator without TLS, with a history in memory.
    #[must_use]
    pub fn plaintext(endpoints: Vec<String>, outboxes: Vec<OutboxSource>) -> Self {
        Self {
            flags: ConnectionFlags::server("--endpoints", &endpoints.join(","), false),
            endpoints,
            connector: Connector::tcp(),
            outboxes,
            history: None,
            shows_bodies: false,
        }
    }

    /// Serves the console until the future is dropped, or until the history cannot be written. Returns the reason for
    /// that, which has the kind `InvalidInput` if the history is another cluster's. An unavailable coordinator or database
    /// is reported on the pages that need it.
    pub async fn serve(self, ConsoleListener { listener, access, .. }: ConsoleListener) -> io::Error {
        let console = Arc::new(ConsoleState {
            poller: ClusterPoller::new(),
            flags: self.flags,
            outboxes: self.outboxes,
            history: self.history.unwrap_or_else(HistoryStore::in_memory),
            shows_bodies: self.shows_bodies,
        });
        let mut router = routes("");
        if let ConsoleAccess::Proxied(ReverseProxy { prefix, .. }) = &access
            && !prefix.is_empty()
        {
            // The fallback gets the requests from which the proxy has removed the prefix.
            let unprefixed = router.with_state(console.clone());
            router = routes(prefix)
                .route(prefix, get(pages::overview::page))
                .fallback_service(unprefixed);
        }
        let router = router.layer(middleware::from_fn_with_state(access, access::check_request));
        let monitor = OutboxMonitor::new(&console.outboxes);
        tokio::select! {
            error = console.follow() => error,
            // None of these completes: axum retries when it cannot accept a connection.
            served = axum::serve(listener, router.with_state(console.clone())).into_future() => io::Error::other(format!("{served:?}")),
            never = console.poller.run(&self.endpoints, &self.connector, monitor.clone()) => match never {},
            never = monitor.run(&console.outboxes) => match never {},
        }
    }
}

fn routes(prefix: &str) -> Router<Arc<ConsoleState>> {
    let asset = |content_type: &'static str, body: &'static str| {
        get(move || future::ready(([(header::CONTENT_TYPE, content_type)], body)))
    };
    let routes = [
        ("", get(pages::overview::page)),
        ("transactions", get(pages::transactions::page)),
        ("transactions/{gtid}", get(pages::transaction::page)),
        ("locks", get(pages::locks::page)),
        ("outboxes", get(pages::outboxes::page)),
        ("audit", get(pages::audit::page)),
        (
            "console.css",
            asset("text/css", include_str!("../assets/console.css")),
        ),
        (
            "console.js",
            asset("text/javascript", include_str!("../assets/console.js")),
        ),
        (
            "icon.svg",
            asset("image/svg+xml", include_str!("../assets/icon.svg")),
        ),
    ];
    let router = Router::new().fallback(pages::not_found);
    routes.into_iter().fold(router, |router, (path, page)| {
        router.route(&format!("{prefix}/{path}"), page)
    })
}
