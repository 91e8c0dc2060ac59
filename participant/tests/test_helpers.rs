//! The helpers of `synod::testing` for stubs and test clients.

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::post;
use http::{HeaderMap, Method, Request, StatusCode};
use synod::stores::redb::RedbDatabase;
use synod::testing::{Coordinator, call_route, vote};
use synod::{Attached, Error, IncomingCall, Participant};
use tempfile::TempDir;

use crate::http::{client, serve};
use crate::support::commit;

/// One service under test. The helpers use its own participant.
struct Fixture {
    participant: Participant,
    stock: Attached<RedbDatabase>,
    _coordinator: Coordinator,
    _directory: TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let coordinator = Coordinator::start().await.unwrap();
        let participant = coordinator.participant().await.unwrap();
        let directory = tempfile::tempdir().unwrap();
        let store = RedbDatabase::open(directory.path().join("stock.redb")).unwrap();
        Self {
            stock: participant.attach(store).await.unwrap(),
            participant,
            _coordinator: coordinator,
            _directory: directory,
        }
    }

    fn count(&self, sku: &str) -> Option<u64> {
        self.stock.snapshot().unwrap().get_u64("stock", sku).unwrap()
    }
}

/// Writes, and then responds with the status in the path.
async fn restock(
    State(stock): State<Attached<RedbDatabase>>,
    txn: IncomingCall,
    Path(status): Path<u16>,
) -> Result<StatusCode, Error> {
    let mut tx = txn.begin(&stock).await?;
    tx.put_u64("stock", "bolt", 100).await?;
    tx.end();
    Ok(StatusCode::from_u16(status).unwrap())
}

fn request(path: &str) -> Request<String> {
    Request::post(path).body(String::new()).unwrap()
}

#[tokio::test]
async fn test_client_commits_a_joining_route_only_after_a_2xx_response() {
    let fixture = Fixture::start().await;
    let app = Router::new()
        .route("/restock/{status}", post(restock))
        .layer(fixture.participant.axum_layer())
        .with_state(fixture.stock.clone());
    for (status, count) in [(409, None), (201, Some(100))] {
        let request = request(&format!("/restock/{status}"));
        let response = call_route(&fixture.participant, app.clone(), request).await;
        assert_eq!(response.unwrap().status(), status);
        assert_eq!(fixture.count("bolt"), count);
    }
}

#[tokio::test]
async fn test_client_fails_if_the_route_does_not_join() {
    let fixture = Fixture::start().await;
    let app = Router::new().route("/plain", post(async || "committed on its own"));
    let response = call_route(&fixture.participant, app, request("/plain")).await;
    let error = response.unwrap_err().to_string();
    assert!(error.contains("the response carries no vote"), "{error}");
}

#[tokio::test]
async fn stub_that_votes_lets_its_caller_commit() {
    let fixture = Fixture::start().await;
    let participant = fixture.participant.clone();
    let stub = async move |method: Method, headers: HeaderMap| vote(&participant, &method, &headers).await;
    let address = serve(Router::new().route("/", post(stub))).await;

    let txn = fixture.participant.begin();
    let mut tx = txn.begin(&fixture.stock).await.unwrap();
    tx.put_u64("stock", "bolt", 8).await.unwrap();
    tx.end();
    txn.send(client().build().unwrap().post(&address)).await.unwrap();
    commit(txn).await;
    assert_eq!(fixture.count("bolt"), Some(8));
}

#[tokio::test]
async fn stub_has_no_vote_for_a_request_without_a_transaction() {
    let fixture = Fixture::start().await;
    let headers = vote(&fixture.participant, &Method::POST, &HeaderMap::new()).await;
    assert_eq!(headers.unwrap(), HeaderMap::new());
}
