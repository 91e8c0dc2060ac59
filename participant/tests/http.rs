//! Tests of the axum and reqwest adapters, over TCP and against a real coordinator.

use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Path, Request, State};
use axum::middleware::{Next, from_fn, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, post};
use axum::{Extension, Router};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use futures::{StreamExt as _, stream};
use http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::{HeaderMap, Method, StatusCode};
use prost::Message as _;
use reqwest::{Client, RequestBuilder};
use serde_json::{Value, json};
use synod::call::{CONTEXT_HEADER, VOTES_HEADER};
use synod::reqwest::call_id;
use synod::stores::redb::RedbDatabase;
use synod::testing::Coordinator;
use synod::{
    Attached, BoxError, Error, Gtid, IncomingCall, Participant, RetryOptions, Transaction, TransactionHandle,
    TransactionOptions, TransactionStatus, UnixMillis,
};
use synod_proto::v1;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tower::ServiceBuilder;

/// Limit for waits that only a bug can exhaust.
const TIMEOUT: Duration = Duration::from_secs(60);

const NO_VOTE: &str = "the response carries no vote";

type Database = Attached<RedbDatabase>;

/// A participant with one database, in which each transaction writes a row named after its gtid.
struct Service {
    participant: Participant,
    database: Database,
    _directory: TempDir,
}

/// An initiator and the service that it calls.
struct Fixture {
    caller: Service,
    callee: Service,
    client: Client,
    coordinator: Coordinator,
}

impl Service {
    async fn start(coordinator: &Coordinator) -> Self {
        let participant = coordinator.participant().await.unwrap();
        let directory = tempfile::tempdir().unwrap();
        let store = RedbDatabase::open(directory.path().join("data.redb")).unwrap();
        Self {
            database: participant.attach(store).await.unwrap(),
            participant,
            _directory: directory,
        }
    }

    /// Puts `routes` under the layer, together with `/write`, which writes the transaction's row.
    fn routes(&self, routes: Router<Database>) -> Router {
        routes
            .route("/write", any(write_handler))
            .route_layer(self.participant.axum_layer())
            .with_state(self.database.clone())
    }

    /// Waits until no branch or lock is left, and checks that exactly these transactions have committed.
    async fn assert_committed(&self, expected: &[Gtid]) {
        let store = &*self.database;
        let idle = async {
            while store.lock_counts() != (0, 0) || !self.participant.in_doubt().is_empty() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, idle)
            .await
            .expect("all branches finish");
        let rows = store.snapshot().unwrap().scan("rows", "").unwrap();
        let found: Vec<_> = rows.iter().map(|(key, _)| String::from_utf8_lossy(key)).collect();
        let mut expected: Vec<_> = expected.iter().map(Gtid::to_string).collect();
        expected.sort();
        assert_eq!(found, expected);
    }
}

impl Fixture {
    async fn start() -> Self {
        let coordinator = Coordinator::start().await.unwrap();
        Self {
            caller: Service::start(&coordinator).await,
            callee: Service::start(&coordinator).await,
            client: client().build().unwrap(),
            coordinator,
        }
    }

    fn post(&self, address: &str, path: &str) -> RequestBuilder {
        self.client.post(format!("{address}{path}"))
    }

    /// Begins a transaction and writes the caller's row.
    async fn begin(&self) -> Transaction {
        let txn = self.caller.participant.begin();
        write(&txn, &self.caller.database).await.unwrap();
        txn
    }

    /// Checks that `request` prevents the commit with a message that starts with `expected`. Then sends it in a
    /// second transaction, discards it and commits, and returns that gtid.
    async fn assert_fails_unless_discarded(&self, request: RequestBuilder, expected: &str) -> Gtid {
        let txn = self.begin().await;
        let _ignored = txn.send(request.try_clone().unwrap()).await;
        match txn.commit().await {
            Err(Error::RollbackOnly { message, .. }) if message.starts_with(expected) => {}
            other => panic!("expected a rollback with `{expected}`, got {other:?}"),
        }
        let txn = self.begin().await;
        let call = match txn.send(request).await {
            Ok(response) => call_id(&response).filter(|_| !response.status().is_success()),
            Err(error) => error.call(),
        };
        txn.discard(call.expect("the application sees a failure"))
            .unwrap();
        commit(txn).await
    }

    /// Checks that only the caller's part of these transactions has committed.
    async fn assert_committed_without_callee(&self, expected: &[Gtid]) {
        self.caller.assert_committed(expected).await;
        self.callee.assert_committed(&[]).await;
    }

    /// Sends the request in `Participant::transaction`, with up to three attempts. Returns the result and the attempts'
    /// gtids.
    async fn retry(&self, request: RequestBuilder) -> (Result<(), BoxError>, Vec<Gtid>) {
        let attempts = Mutex::new(Vec::new());
        let options = RetryOptions::default().max_attempts(3);
        let result = self.caller.participant.transaction_with(options, async |txn| {
            attempts.lock().unwrap().push(txn.gtid());
            txn.send(request.try_clone().unwrap()).await?.error_for_status()?;
            Ok::<_, BoxError>(())
        });
        (result.await.map(drop), attempts.into_inner().unwrap())
    }
}

pub(crate) fn client() -> reqwest::ClientBuilder {
    Client::builder().no_proxy()
}

/// Serves `router` until the test ends, and returns its base URL.
pub(crate) async fn serve(router: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async { axum::serve(listener, router).await });
    address
}

async fn write(txn: &TransactionHandle, database: &Database) -> Result<(), Error> {
    let mut tx = txn.begin(database).await?;
    tx.put_u64("rows", txn.gtid().to_string(), 1).await?;
    tx.end();
    Ok(())
}

async fn write_handler(State(database): State<Database>, txn: IncomingCall) -> Result<&'static str, Error> {
    write(&txn, &database).await.map(|()| "written")
}

/// Returns `/status/{status}`, which writes the row and responds with that status.
fn status_route() -> Router<Database> {
    let handler = async |database, txn, Path(status): Path<u16>, headers: HeaderMap| {
        // A service to which it was passed on would join, and its vote would be lost.
        assert!(!headers.contains_key(CONTEXT_HEADER));
        write_handler(database, txn).await?;
        Ok::<_, Error>((
            StatusCode::from_u16(status).unwrap(),
            [(CACHE_CONTROL, "max-age=60")],
            "as requested",
        ))
    };
    Router::new().route("/status/{status}", post(handler))
}

/// Returns `/forward/{*path}`, which writes the row, calls that path at `next`, and reports any error as 500.
fn forward_route(next: String) -> Router<Database> {
    let client = client().build().unwrap();
    let handler = move |State(database), txn: IncomingCall, Path(path): Path<String>| async move {
        let work = async {
            write(&txn, &database).await?;
            let response = txn
                .send(client.post(format!("{next}/{path}?token=secret")))
                .await?;
            Ok::<_, BoxError>(response.error_for_status()?.text().await?)
        };
        let to_response = |error: BoxError| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string());
        work.await.map_err(to_response)
    };
    Router::new().route("/forward/{*path}", post(handler))
}

async fn commit(txn: Transaction) -> Gtid {
    let committed = txn.commit().await.unwrap();
    committed.completed(TIMEOUT).await.unwrap();
    committed.gtid()
}

/// Checks that the response is a problem detail with this status, and that its message contains `expected`.
async fn assert_problem(response: reqwest::Response, status: u16, expected: &str) {
    let (actual, headers) = (response.status(), response.headers().clone());
    let problem: Value = response.json().await.unwrap();
    assert_eq!(actual, status, "{problem}");
    assert_eq!(headers[CONTENT_TYPE], "application/problem+json");
    assert_eq!(headers[CACHE_CONTROL], "no-store");
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.contains(expected), "expected `{expected}` in `{detail}`");
    let title = actual.canonical_reason();
    assert_eq!(
        problem,
        json!({ "title": title, "status": status, "detail": detail })
    );
}

// ---- commits ----

#[tokio::test] // Covers T2, T3.
async fn direct_and_nested_calls_commit_and_abort_atomically() {
    let fixture = Fixture::start().await;
    let leaf = Service::start(&fixture.coordinator).await;
    let leaf_address = serve(leaf.routes(Router::new())).await;
    let address = serve(fixture.callee.routes(forward_route(leaf_address))).await;
    let mut committed = Vec::new();
    for path in ["/write", "/forward/write"] {
        for is_committed in [false, true] {
            let txn = fixture.begin().await;
            let response = txn.send(fixture.post(&address, path)).await.unwrap();
            assert_eq!(response.text().await.unwrap(), "written");
            let in_doubt = fixture.callee.database.snapshot().unwrap().in_doubt().unwrap();
            assert!(
                in_doubt
                    .iter()
                    .any(|prepared| prepared.context.branch.gtid == txn.gtid())
            );
            match is_committed {
                true => committed.push(commit(txn).await),
                false => txn.abort("changed its mind").await.unwrap(),
            }
        }
    }
    fixture.caller.assert_committed(&committed).await;
    fixture.callee.assert_committed(&committed).await;
    leaf.assert_committed(&committed[1..]).await;
}

#[tokio::test]
async fn send_preserves_the_response_and_every_response_is_uncacheable() {
    let fixture = Fixture::start().await;
    let address = serve(fixture.callee.routes(status_route())).await;
    let mut committed = Vec::new();
    for status in [200, 201, 299, 409] {
        let url = format!("{address}/status/{status}?a=b%20c");
        let txn = fixture.begin().await;
        // The request may have such a header already.
        let request = fixture
            .client
            .post(format!("{url}#top"))
            .header(CONTEXT_HEADER, "stale");
        let response = txn.send(request).await.unwrap();
        assert_eq!(
            (response.status().as_u16(), response.url().as_str()),
            (status, &*url)
        );
        assert_eq!(response.content_length(), Some(12));
        assert!(response.remote_addr().is_some());
        let headers = response.headers();
        assert_eq!(headers[CONTENT_TYPE], "text/plain; charset=utf-8");
        assert_eq!(Vec::from_iter(headers.get_all(CACHE_CONTROL)), ["no-store"]);
        assert!(!headers.contains_key(VOTES_HEADER));
        match response.error_for_status_ref() {
            Ok(_) => committed.push(commit(txn).await),
            Err(error) => assert_eq!(
                (error.status().unwrap().as_u16(), error.url()),
                (409, Some(response.url()))
            ),
        }
        assert_eq!(response.text().await.unwrap(), "as requested");
    }
    assert_eq!(committed.len(), 3);
    fixture.callee.assert_committed(&committed).await;
}

#[tokio::test]
async fn optional_extractor_serves_requests_with_and_without_a_transaction() {
    let fixture = Fixture::start().await;
    let handler = async |txn: Option<IncomingCall>| format!("{:?}", txn.map(|txn| txn.gtid()));
    let address = serve(fixture.callee.routes(Router::new().route("/gtid", post(handler)))).await;

    let response = fixture.post(&address, "/gtid").send().await.unwrap();
    assert_eq!(call_id(&response), None);
    assert!(
        !response.headers().contains_key(VOTES_HEADER) && !response.headers().contains_key(CACHE_CONTROL)
    );
    assert_eq!(response.text().await.unwrap(), "None");

    let txn = fixture.caller.participant.begin();
    let response = txn.send(fixture.post(&address, "/gtid")).await.unwrap();
    assert_eq!(response.text().await.unwrap(), format!("{:?}", Some(txn.gtid())));
    commit(txn).await;
}

#[tokio::test]
async fn layer_can_be_applied_twice_and_around_middleware_that_changes_the_body_type() {
    let fixture = Fixture::start().await;
    let layer = ServiceBuilder::new()
        .layer(fixture.callee.participant.axum_layer())
        .map_response(|response: Response| response.map(Box::new));
    let inner = fixture.callee.routes(Router::new());
    let address = serve(Router::new().nest("/inner", inner).layer(layer)).await;
    let txn = fixture.begin().await;
    txn.send(fixture.post(&address, "/inner/write")).await.unwrap();
    fixture.callee.assert_committed(&[commit(txn).await]).await;
}

// ---- calls that prevent the commit ----

#[tokio::test] // Covers T4.
async fn any_status_but_2xx_prevents_the_commit_whatever_it_votes() {
    let fixture = Fixture::start().await;
    let forge = async |request: Request, next: Next| {
        let status: StatusCode = request.uri().query().unwrap().parse().unwrap();
        let response = next.run(request).await;
        assert!(response.headers().contains_key(VOTES_HEADER));
        (status, response)
    };
    let address = serve(fixture.callee.routes(status_route()).layer(from_fn(forge))).await;
    let mut committed = Vec::new();
    // Without `Location`, the client does not follow a redirect.
    for status in [
        "101", "300", "302", "304", "400", "404", "409", "500", "503", "600",
    ] {
        let request = fixture.post(&address, &format!("/write?{status}"));
        committed.push(fixture.assert_fails_unless_discarded(request, status).await);
    }
    let abort_vote_with_200 = fixture.post(&address, "/status/409?200");
    // The application gets this response, because a refusal looks the same.
    let txn = fixture.begin().await;
    txn.send(abort_vote_with_200.try_clone().unwrap()).await.unwrap();
    let error = txn.commit().await.unwrap_err();
    assert!(matches!(error, Error::RollbackOnly { message, .. } if message == "as requested"));
    let txn = fixture.begin().await;
    let response = txn.send(abort_vote_with_200).await.unwrap();
    txn.discard(call_id(&response).unwrap()).unwrap();
    committed.push(commit(txn).await);
    fixture.assert_committed_without_callee(&committed).await;
}

#[tokio::test] // Covers T4.
async fn missing_or_malformed_vote_prevents_the_commit() {
    let fixture = Fixture::start().await;
    let tamper = async |request: Request, next: Next| {
        let fault = request.uri().query().map(str::to_owned);
        let mut response = next.run(request).await;
        match fault.as_deref() {
            Some("remove") => response.headers_mut().remove(VOTES_HEADER),
            Some(_) => response.headers_mut().insert(VOTES_HEADER, "?".parse().unwrap()),
            None => None,
        };
        response
    };
    let routes = fixture
        .callee
        .routes(Router::new().route("/not-joined", post(async || ())));
    let address = serve(routes.route("/outside", post(async || ())).layer(from_fn(tamper))).await;
    let mut committed = Vec::new();
    for (path, expected) in [
        ("/write?remove", NO_VOTE),
        ("/not-joined", NO_VOTE),
        ("/outside", NO_VOTE),
        (
            "/write?corrupt",
            "invalid header `synod-votes-bin`: it is not base64",
        ),
    ] {
        let request = fixture.post(&address, path);
        committed.push(fixture.assert_fails_unless_discarded(request, expected).await);
    }
    fixture.assert_committed_without_callee(&committed).await;
}

#[tokio::test] // Covers T4.
async fn cached_vote_of_another_call_or_transaction_prevents_the_commit() {
    let fixture = Fixture::start().await;
    let cache = Arc::new(tokio::sync::OnceCell::<HeaderMap>::new());
    let replay = move |request: Request, next: Next| {
        let cache = cache.clone();
        async move {
            let fetch = async || next.run(request).await.into_parts().0.headers;
            (cache.get_or_init(fetch).await.clone(), "written")
        }
    };
    let address = serve(fixture.callee.routes(Router::new()).layer(from_fn(replay))).await;

    let txn = fixture.begin().await;
    let first = call_id(&txn.send(fixture.post(&address, "/write")).await.unwrap()).unwrap();
    let expected = format!(
        "invalid header `synod-votes-bin`: the vote belongs to call {first} of {}",
        txn.gtid()
    );
    let other_call = txn.send(fixture.post(&address, "/write")).await.unwrap_err();
    assert!(other_call.to_string().contains(&expected), "{other_call}");
    // The cached vote's branch is still prepared, so a commit that named it would take effect.
    let request = fixture.post(&address, "/write");
    let committed = fixture.assert_fails_unless_discarded(request, &expected).await;
    assert!(matches!(txn.commit().await, Err(Error::RollbackOnly { .. })));
    fixture.assert_committed_without_callee(&[committed]).await;
}

#[tokio::test] // Covers T4.
async fn followed_redirect_prevents_the_commit() {
    let fixture = Fixture::start().await;
    let redirect =
        async |Path(status): Path<u16>| (StatusCode::from_u16(status).unwrap(), [(LOCATION, "/write")]);
    // Post/Redirect/Get: the write is rolled back, and the GET's read-only vote must not replace it.
    let write_and_redirect = async |database, txn| {
        (
            StatusCode::SEE_OTHER,
            [(LOCATION, "/same")],
            write_handler(database, txn).await,
        )
    };
    let routes = Router::new()
        .route("/redirect/{status}", any(redirect))
        .route("/same", post(write_and_redirect).get(async |_: IncomingCall| ()));
    let address = serve(fixture.callee.routes(routes)).await;
    let mut committed = Vec::new();
    let expected = format!("redirected to {address}/write; call that URL directly");
    for status in [301, 302, 303, 307, 308] {
        // Some of these redirects turn a POST into a GET. None changes a GET, which therefore votes to commit.
        for method in [Method::POST, Method::GET] {
            let request = fixture
                .client
                .request(method, format!("{address}/redirect/{status}"));
            committed.push(fixture.assert_fails_unless_discarded(request, &expected).await);
        }
    }
    let expected = "400 Bad Request: invalid header `synod-context-bin`: it was not sent with a GET request";
    committed.push(
        fixture
            .assert_fails_unless_discarded(fixture.post(&address, "/same"), expected)
            .await,
    );
    fixture.assert_committed_without_callee(&committed).await;
}

/// Serves the callee behind a proxy that withholds the response (`?head`), withholds the end of its body
/// (`?body`), or closes the connection during the body (`?truncate`).
async fn serve_incomplete_responses(callee: &Service) -> String {
    let interrupt = async |request: Request, next: Next| {
        let fault = request.uri().query().unwrap().to_owned();
        let (mut parts, _) = next.run(request).await.into_parts();
        if fault == "head" {
            pending::<()>().await;
        }
        let rest = async move {
            if fault == "body" {
                pending::<()>().await;
            }
            // Lets the server flush the headers first.
            tokio::time::sleep(Duration::from_millis(20)).await;
            Err(std::io::Error::other("truncated"))
        };
        let body = stream::iter([Ok(Bytes::from("writ"))]).chain(stream::once(rest));
        parts.headers.remove(CONTENT_LENGTH);
        Response::from_parts(parts, Body::from_stream(body))
    };
    serve(callee.routes(Router::new()).layer(from_fn(interrupt))).await
}

#[tokio::test] // Covers T4.
async fn timeout_truncated_body_or_unsent_request_prevents_the_commit() {
    let fixture = Fixture::start().await;
    let address = serve_incomplete_responses(&fixture.callee).await;
    let timeout = Duration::from_millis(300);
    let impatient = client().timeout(timeout).build().unwrap();
    let mut committed = Vec::new();
    for (request, expected, is_retryable) in [
        (
            fixture.post(&address, "/write?head").timeout(timeout),
            "timed out",
            false,
        ),
        (
            impatient.post(format!("{address}/write?body")),
            "timed out",
            false,
        ),
        (
            fixture.post(&address, "/write?truncate"),
            "error decoding response body",
            true,
        ),
        (
            fixture.post("http://127.0.0.1:1", "/write"),
            "Connection refused",
            true,
        ),
    ] {
        let txn = fixture.caller.participant.begin();
        let error = txn.send(request.try_clone().unwrap()).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(synod::is_retryable(&error), is_retryable, "{error}");
        committed.push(fixture.assert_fails_unless_discarded(request, "error").await);
    }
    let txn = fixture.begin().await;
    txn.send(fixture.client.post("not a URL")).await.unwrap_err();
    assert!(matches!(txn.commit().await, Err(Error::RollbackOnly { .. })));
    fixture.assert_committed_without_callee(&committed).await;
}

#[tokio::test] // Covers T4.
async fn call_ends_at_the_deadline() {
    let fixture = Fixture::start().await;
    let address = serve_incomplete_responses(&fixture.callee).await;
    let options = TransactionOptions::default().deadline(Duration::from_millis(500));
    for (path, is_discarded) in [("/write?head", false), ("/write?body", true)] {
        let txn = fixture.caller.participant.begin_with(options).unwrap();
        let error = txn.send(fixture.post(&address, path)).await.unwrap_err();
        let expected = format!("POST {address}/write failed: no response before the transaction's deadline");
        assert_eq!(
            (error.to_string(), synod::is_retryable(&error)),
            (expected, false)
        );
        if is_discarded {
            txn.discard(error.call().unwrap()).unwrap();
            // Discarding does not extend the deadline.
            let _may_be_rejected = write(&txn, &fixture.caller.database).await;
        }
        txn.commit().await.unwrap_err();
    }
    fixture.assert_committed_without_callee(&[]).await;
}

#[tokio::test] // Covers T4.
async fn layer_replaces_the_response_of_a_handler_that_cannot_commit() {
    async fn panic_after_write(database: State<Database>, txn: IncomingCall) {
        write_handler(database, txn).await.unwrap();
        panic!("a bug");
    }
    let fixture = Fixture::start().await;
    let forget_end = async |State(database): State<Database>, txn: IncomingCall| {
        let mut tx = txn.begin(&database).await?;
        Ok::<_, Error>(tx.put_u64("rows", txn.gtid().to_string(), 1).await?)
    };
    let routes = Router::new()
        .route("/panic", post(panic_after_write))
        .route("/forget-end", post(forget_end));
    let address = serve(fixture.callee.routes(routes)).await;
    let mut committed = Vec::new();
    for (path, status, expected) in [
        ("/panic", 500, "the work panicked and was rolled back: a bug"),
        ("/forget-end", 409, "dropped without `end`"),
    ] {
        let txn = fixture.caller.participant.begin();
        assert_problem(
            txn.send(fixture.post(&address, path)).await.unwrap(),
            status,
            expected,
        )
        .await;
        let request = fixture.post(&address, path);
        committed.push(
            fixture
                .assert_fails_unless_discarded(request, &status.to_string())
                .await,
        );
    }
    fixture.assert_committed_without_callee(&committed).await;
}

// ---- rejections ----

#[tokio::test]
async fn rejected_context_is_a_problem_detail_and_runs_no_handler() {
    let fixture = Fixture::start().await;
    let run_count = Arc::new(AtomicU32::new(0));
    let count = async |Extension(count): Extension<Arc<AtomicU32>>| _ = count.fetch_add(1, Ordering::Relaxed);
    let routes = || Router::new().route("/count", post(count));
    let unconnected = Participant::builder()
        .coordinators(["http://127.0.0.1:1"])
        .connect_lazy()
        .unwrap();
    let unconnected = routes().route_layer(unconnected.axum_layer());
    let router = fixture
        .callee
        .routes(routes().with_state(()))
        .nest("/unconnected", unconnected);
    let address = serve(router.layer(Extension(run_count.clone()))).await;

    let txn = fixture.caller.participant.begin();
    let call = txn.start_call(&Method::POST, "a test").unwrap();
    let valid = STANDARD_NO_PAD.decode(&call.headers()[CONTEXT_HEADER]).unwrap();
    let changed = |change: fn(&mut v1::CallContext)| {
        let mut context = v1::CallContext::decode(&valid[..]).unwrap();
        change(&mut context);
        STANDARD_NO_PAD.encode(context.encode_to_vec())
    };
    let send = async |path, context: String| {
        let request = fixture.post(&address, path).header(CONTEXT_HEADER, context);
        request.send().await.unwrap()
    };
    let from_future = |context: &mut v1::CallContext| {
        context.gtid = Gtid::new(UnixMillis(context.deadline_unix_ms + 3_600_000), [0; 10]).into();
    };
    for (context, status, expected) in [
        (
            "?".to_owned(),
            400,
            "invalid header `synod-context-bin`: it is not base64",
        ),
        (String::new(), 400, "invalid header `synod-context-bin`"),
        (
            changed(|context| context.min_reader_version = 3),
            400,
            "`synod-context-bin`: it requires version 3",
        ),
        (
            changed(|context| context.deadline_unix_ms = u64::MAX),
            400,
            "`synod-context-bin`: the deadline",
        ),
        (
            changed(|context| context.cluster_id = vec![1; 16].into()),
            500,
            "belongs to coordinator",
        ),
        (changed(from_future), 500, "ahead of this service's clock"),
        (changed(|context| context.deadline_unix_ms = 1), 504, "expired"),
    ] {
        assert_problem(send("/count", context).await, status, expected).await;
    }
    let unchanged = || changed(|_| ());
    assert_problem(
        send("/unconnected/count", unchanged()).await,
        503,
        "coordinator is unavailable",
    )
    .await;
    assert_eq!(run_count.load(Ordering::Relaxed), 0);

    send("/count", unchanged()).await.error_for_status().unwrap();
    let response = send("/write", unchanged()).await;
    call.complete(response.status(), response.headers()).unwrap();
    fixture.callee.assert_committed(&[commit(txn).await]).await;
    assert_problem(
        send("/count", unchanged()).await,
        409,
        "decided before the call arrived",
    )
    .await;
    assert_eq!(run_count.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn only_routes_under_the_layer_read_a_context() {
    let fixture = Fixture::start().await;
    let router = (fixture.callee.routes(Router::new()))
        .route("/public", post(async || "public"))
        .route("/required", post(async |_: IncomingCall| ()))
        .route("/optional", post(async |_: Option<IncomingCall>| ()));
    let address = serve(router).await;

    let request = fixture.post(&address, "/public").header(CONTEXT_HEADER, "?");
    let response = request.send().await.unwrap().error_for_status().unwrap();
    assert_eq!(response.text().await.unwrap(), "public");

    let response = fixture.post(&address, "/write").send().await.unwrap();
    assert_problem(response, 400, "missing header `synod-context-bin`").await;

    // `None` would let the handler do the caller's work outside its transaction.
    for path in ["/required", "/optional"] {
        let txn = fixture.caller.participant.begin();
        let response = txn.send(fixture.post(&address, path)).await.unwrap();
        assert_problem(response, 500, "not under Synod's middleware").await;
    }
}

// ---- retries and messages ----

#[tokio::test]
async fn retry_repeats_outages_at_any_depth_but_not_business_errors() {
    let fixture = Fixture::start().await;
    let leaf = Service::start(&fixture.coordinator).await;
    let has_failed = Arc::new(AtomicBool::new(false));
    let fail_once = move |mut response: Response| {
        if !has_failed.swap(true, Ordering::Relaxed) {
            response = StatusCode::SERVICE_UNAVAILABLE.into_response();
        }
        async { response }
    };
    let flaky = leaf.routes(Router::new()).layer(map_response(fail_once));
    let leaf_address = serve(leaf.routes(status_route()).nest("/flaky", flaky)).await;
    let address = serve(
        fixture
            .callee
            .routes(status_route().merge(forward_route(leaf_address))),
    )
    .await;
    for (status, attempt_count) in [(503, 3), (502, 3), (409, 1), (500, 1), (504, 1)] {
        // The forwarding handler responds with 500, which Synod replaces if a retry may help.
        let forwarded = if attempt_count > 1 { 503 } else { 500 };
        for (prefix, reported) in [("", status), ("/forward", forwarded)] {
            let path = format!("{prefix}/status/{status}");
            let (result, attempts) = fixture.retry(fixture.post(&address, &path)).await;
            let error = result.unwrap_err().downcast::<reqwest::Error>().unwrap();
            assert_eq!(
                (error.status().unwrap().as_u16(), attempts.len()),
                (reported, attempt_count),
                "{path}"
            );
        }
    }
    let (result, attempts) = fixture
        .retry(fixture.post(&address, "/forward/flaky/write"))
        .await;
    assert_eq!((result.is_ok(), attempts.len()), (true, 2));
    fixture.callee.assert_committed(&attempts[1..]).await;
    leaf.assert_committed(&attempts[1..]).await;
}

/// Errors reach logs and traces. The outcome in the replicated log has no text at all.
#[tokio::test]
async fn messages_omit_the_credentials_and_query_of_urls() {
    let fixture = Fixture::start().await;
    let leaf_address = serve(Router::new()).await;
    let location = format!(
        "{}/moved?token=secret",
        leaf_address.replace("//", "//user:secret@")
    );
    let redirect = post(async || (StatusCode::TEMPORARY_REDIRECT, [(LOCATION, location)]));
    let routes = status_route()
        .merge(forward_route(leaf_address))
        .route("/redirect", redirect);
    let address = serve(fixture.callee.routes(routes)).await;
    for (address, path) in [
        (&*address, "/status/409"),
        (&*address, "/redirect"),
        (&*address, "/forward/missing"),
        ("http://127.0.0.1:1", "/refused"),
    ] {
        let with_credentials = address.replace("//", "//user:secret@");
        let request = || fixture.post(&with_credentials, &format!("{path}?token=secret"));
        let txn = fixture.caller.participant.begin();
        let mut messages = Vec::from_iter(txn.send(request()).await.err().map(|error| error.to_string()));
        messages.push(txn.commit().await.unwrap_err().to_string());
        let (_, attempts) = fixture.retry(request()).await;
        match fixture.caller.participant.outcome(attempts[0]).await.unwrap() {
            TransactionStatus::Aborted(cause) => assert_eq!(cause.text, ""),
            other => panic!("expected an abort, got {other:?}"),
        }
        for message in messages {
            assert!(message.contains(&format!("{address}{path}")), "{message}");
            assert!(!message.contains("secret"), "{message}");
        }
    }
}

#[tokio::test]
async fn transaction_is_rejected_before_a_route_that_is_not_listed() {
    let fixture = Fixture::start().await;
    let layer = fixture
        .callee
        .participant
        .axum_layer()
        .joining(&["POST /stock/{sku}"]);
    let routes = Router::new()
        .nest(
            "/stock",
            Router::new().route("/{sku}", post(write_handler).put(async || "handled")),
        )
        .fallback(async || "handled")
        .layer(layer);
    let address = serve(routes.with_state(fixture.callee.database.clone())).await;
    for (method, path) in [
        (Method::PUT, "/stock/bolt"),
        (Method::POST, "/stock/bolt/audit"),
        (Method::POST, "/stock"),
        (Method::POST, "/stock/"),
    ] {
        let request = || fixture.client.request(method.clone(), format!("{address}{path}"));
        let rejected = fixture.caller.participant.begin().send(request()).await.unwrap();
        assert_eq!(rejected.status(), StatusCode::BAD_REQUEST);
        assert!(rejected.text().await.unwrap().contains("does not join"));
        assert_eq!(request().send().await.unwrap().text().await.unwrap(), "handled");
    }
    let txn = fixture.begin().await;
    let gtid = txn.gtid();
    txn.send(fixture.post(&address, "/stock/bolt?count=1"))
        .await
        .unwrap();
    txn.commit().await.unwrap();
    fixture.callee.assert_committed(&[gtid]).await;
}
