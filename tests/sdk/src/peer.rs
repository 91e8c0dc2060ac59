//! The other side of an adapter's requests: a service with the Rust library, a provider of steps, and faulty servers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect};
use axum::routing::post;
use axum::{Json, Router};
use futures::StreamExt as _;
use serde_json::Value;
use synod::stores::postgres::PostgresDatabase;
use synod::{Attached, IncomingCall, Participant};
use tokio::net::TcpListener;
use tokio::sync::RwLock;

#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) url: String,
    pub(crate) participant: Participant,
    pub(crate) database: Attached<PostgresDatabase>,
    /// The URL of an adapter.
    callee: String,
    /// What was posted to `/note/EVENT`, as `EVENT BODY`.
    notes: Arc<Mutex<Vec<String>>>,
    /// While it is locked for writing, notes get no response.
    pub(crate) hold: Arc<RwLock<()>>,
    /// Decides the status of `/probe` and `/intermittent/join`.
    is_available: Arc<AtomicBool>,
}

impl Peer {
    pub(crate) async fn start(participant: Participant, database: &str, callee: String) -> Self {
        let database = participant
            .attach(PostgresDatabase::open(database).await.unwrap())
            .await
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let peer = Self {
            url,
            participant,
            database,
            callee,
            notes: Arc::default(),
            hold: Arc::default(),
            is_available: Arc::new(AtomicBool::new(true)),
        };
        let routes = Router::new()
            .route("/rust/join", post(join))
            .route(
                "/intermittent/join",
                post(async |peer, _: IncomingCall| probe(peer).await),
            )
            .route_layer(peer.participant.axum_layer())
            .route("/probe", post(probe))
            .route("/note/{event}", post(note))
            .route(
                "/unavailable/join",
                post(async || StatusCode::SERVICE_UNAVAILABLE),
            )
            .route("/voteless/join", post(async || StatusCode::OK))
            .route(
                "/redirect/join",
                post(async |State(peer): State<Self>| Redirect::temporary(&format!("{}/join", peer.callee))),
            )
            .route("/gateway/join", post(replace_errors))
            .route("/truncated/join", post(truncate));
        tokio::spawn(axum::serve(listener, routes.with_state(peer.clone())).into_future());
        peer
    }

    pub(crate) async fn insert(&self, txn: &IncomingCall, id: &str) -> Result<(), synod::Error> {
        let mut tx = txn.begin(&self.database).await?;
        let insert = sqlx::query("INSERT INTO ledger VALUES ($1)").bind(id);
        insert
            .execute(&mut *tx)
            .await
            .map_err(synod::resource::ResourceError::from)?;
        tx.end();
        Ok(())
    }

    pub(crate) fn set_available(&self, is_available: bool) {
        self.is_available.store(is_available, Ordering::Relaxed);
    }

    pub(crate) fn clear_notes(&self) {
        self.notes.lock().unwrap().clear();
    }

    pub(crate) fn count_notes(&self, prefix: &str) -> usize {
        self.notes()
            .iter()
            .filter(|note| note.starts_with(prefix))
            .count()
    }

    pub(crate) fn notes(&self) -> Vec<String> {
        self.notes.lock().unwrap().clone()
    }
}

async fn join(
    State(peer): State<Peer>,
    txn: IncomingCall,
    Json(body): Json<Value>,
) -> Result<(), synod::Error> {
    peer.insert(&txn, body["ops"][0]["orm"].as_str().unwrap()).await
}

async fn probe(State(peer): State<Peer>) -> StatusCode {
    match peer.is_available.load(Ordering::Relaxed) {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    }
}

async fn note(State(peer): State<Peer>, Path(event): Path<String>, body: String) {
    peer.notes
        .lock()
        .unwrap()
        .push(format!("{event} {body}").trim().to_owned());
    drop(peer.hold.read().await);
}

/// Calls the callee, and responds with an error page of its own, which lacks the votes.
async fn replace_errors(State(peer): State<Peer>, headers: HeaderMap, body: String) -> StatusCode {
    let request = reqwest::Client::new()
        .post(format!("{}/join", peer.callee))
        .headers(headers)
        .body(body);
    assert!(request.send().await.unwrap().status().is_server_error());
    StatusCode::SERVICE_UNAVAILABLE
}

/// Passes on a callee's votes, and then breaks the connection during the body.
async fn truncate(State(peer): State<Peer>, headers: HeaderMap, body: String) -> impl IntoResponse {
    let response = reqwest::Client::new()
        .post(format!("{}/join", peer.callee))
        .headers(headers)
        .body(body);
    let votes = response.send().await.unwrap().headers()["synod-votes-bin"].clone();
    let broken = futures::stream::iter([Ok("{"), Err("cut")]).then(async |chunk| {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        chunk
    });
    ([("synod-votes-bin", votes)], Body::from_stream(broken))
}
