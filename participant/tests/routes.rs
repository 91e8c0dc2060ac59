//! Overlapping branches, the modes of routes, and after-commit hooks, over HTTP and gRPC and against a real coordinator.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::post;
use http::{Method, StatusCode};
use prometheus_client::encoding::prometheus_text;
use prometheus_client::registry::Registry;
use synod::call::CONTEXT_HEADER;
use synod::reqwest::call_id;
use synod::stores::redb::RedbDatabase;
use synod::testing::Coordinator;
use synod::{Attached, BoxError, Error, IncomingCall, Participant, TransactionOptions};
use tempfile::TempDir;
use tonic::Code;

use crate::http::{client, serve};
use crate::support::shop::{ShopClient, item};
use crate::support::{
    attach_and_settle, before_deadline, call, call_in_process, commit, rollback_only, serve_under,
    transactional,
};

#[derive(Clone)]
struct Inventory {
    database: Attached<RedbDatabase>,
    /// The number of reserved bolts that each hook has seen. A hook that is waiting holds a weak reference.
    hook_reads: Arc<Mutex<Vec<u64>>>,
}

impl Inventory {
    /// Runs a list of actions, separated by commas.
    async fn run(&self, txn: &IncomingCall, actions: &str) -> Result<String, Error> {
        for action in actions.split(',') {
            match action.split_once('=').unwrap_or((action, "")) {
                ("key", key) => txn.independent_by(key)?,
                ("stale", _) => txn.accept_stale_reads()?,
                ("refuse", _) => txn.set_rollback_only("sold out")?,
                ("bad-hook", _) => txn.after_commit(async { Err("no cache".into()) })?,
                ("hook", _) => {
                    let inventory = self.clone();
                    let waiting = Arc::downgrade(&self.hook_reads);
                    txn.after_commit(async move {
                        let _waiting = waiting;
                        inventory
                            .hook_reads
                            .lock()
                            .unwrap()
                            .push(inventory.reserved("bolt"));
                        Ok(())
                    })?;
                }
                (action, sku) => {
                    let mut tx = match action {
                        "share" => txn.begin_shared(&self.database).await?,
                        _ => txn.begin(&self.database).await?,
                    };
                    let count = tx.get_u64("reserved", sku).await?.unwrap_or(0);
                    if action != "read" {
                        tx.put_u64("reserved", sku, count + 1).await?;
                    }
                    tx.end();
                }
            }
        }
        Ok("its own body".to_owned())
    }

    fn reserved(&self, sku: &str) -> u64 {
        self.database
            .snapshot()
            .unwrap()
            .get_u64("reserved", sku)
            .unwrap()
            .unwrap_or(0)
    }
}

struct Fixture {
    caller: Participant,
    callee: Participant,
    inventory: Inventory,
    address: String,
    client: reqwest::Client,
    _coordinator: Coordinator,
    _directory: TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let coordinator = Coordinator::start().await.unwrap();
        let callee = coordinator.participant().await.unwrap();
        let directory = tempfile::tempdir().unwrap();
        let store = RedbDatabase::open(directory.path().join("stock.redb")).unwrap();
        let inventory = Inventory {
            database: attach_and_settle(&callee, store).await,
            hook_reads: Arc::default(),
        };
        let handler = async |State(inventory): State<Inventory>,
                             txn: IncomingCall,
                             Path((_, actions)): Path<(String, String)>| {
            let (status, actions) = match actions.strip_suffix(",redirect") {
                Some(actions) => (StatusCode::SEE_OTHER, actions),
                None => (StatusCode::OK, &*actions),
            };
            inventory.run(&txn, actions).await.map(|body| (status, body))
        };
        let layer = callee
            .axum_layer()
            .joining(&["POST /{*rest}"])
            .optional(&["POST /optional/{actions}"])
            .read_only(&["POST /lookup/{actions}"]);
        let routes = Router::new()
            .route("/{mode}/{actions}", post(handler))
            .layer(layer);
        Self {
            caller: coordinator.participant().await.unwrap(),
            callee,
            address: serve(routes.with_state(inventory.clone())).await,
            inventory,
            client: client().build().unwrap(),
            _coordinator: coordinator,
            _directory: directory,
        }
    }

    fn post(&self, path: &str) -> reqwest::RequestBuilder {
        self.client.post(format!("{}/{path}", self.address))
    }

    /// Calls each path in one transaction, and takes any failure for a business refusal.
    async fn order(&self, paths: &[&str]) -> Result<(), String> {
        let options = TransactionOptions::default().visibility_timeout(Duration::from_secs(60));
        let ordering = self.caller.transaction_with(options, async |txn| {
            for path in paths {
                if !txn
                    .send(self.post(path))
                    .await
                    .is_ok_and(|response| response.status().is_success())
                {
                    return Err(BoxError::from("sold out"));
                }
            }
            Ok(())
        });
        let ((), committed) = ordering.await.map_err(|error| error.to_string())?;
        assert!(committed.is_visible());
        Ok(())
    }

    fn has_metric(&self, line: &str) -> bool {
        let mut registry = Registry::default();
        registry.register_collector(self.callee.metrics());
        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry).unwrap();
        text.replace("{}", "")
            .contains(&format!("synod_participant_{line}\n"))
    }
}

#[tokio::test] // Covers T26.
async fn overlap_replaces_the_error_of_the_work() {
    let fixture = Fixture::start().await;
    let error = fixture
        .order(&["join/reserve=washer", "lookup/read=washer"])
        .await
        .unwrap_err();
    assert!(
        error.starts_with("overlapping branches: `POST /{*rest}` and `POST /lookup/{actions}`"),
        "{error}"
    );

    let cart = [
        "lookup/read=bolt",
        "join/key=bolt,reserve=bolt",
        "join/key=nut,reserve=nut",
        "lookup/stale,read=bolt",
    ];
    fixture.order(&cart).await.unwrap();
    let error = fixture.order(&[cart[1], cart[2], cart[1]]).await.unwrap_err();
    assert!(error.contains("the same key"), "{error}");
    assert_eq!(
        ["bolt", "nut", "washer"].map(|sku| fixture.inventory.reserved(sku)),
        [1, 1, 0]
    );
}

#[tokio::test] // Covers T15.
async fn routes_serve_requests_without_a_transaction_as_declared() {
    let fixture = Fixture::start().await;
    for (request, status) in [
        (fixture.post("join/reserve=nut"), 400),
        (fixture.post("lookup/read=nut"), 200),
        (fixture.post("lookup/reserve=nut"), 500),
        (
            fixture.post("optional/reserve=nut").header(CONTEXT_HEADER, ""),
            400,
        ),
        (fixture.post("optional/reserve=nut,refuse"), 200),
        (fixture.post("optional/reserve=bolt,hook"), 200),
    ] {
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), status, "{response:?}");
    }
    before_deadline("the hook has run", || {
        *fixture.inventory.hook_reads.lock().unwrap() == [1]
    })
    .await;
    fixture.order(&["lookup/reserve=nut"]).await.unwrap_err();
    fixture.order(&["optional/reserve=bolt"]).await.unwrap();
    assert_eq!(["bolt", "nut"].map(|sku| fixture.inventory.reserved(sku)), [2, 0]);
    assert!(fixture.has_metric("requests_without_context_total 2"));
}

#[tokio::test]
async fn redirect_commits_only_a_transaction_that_the_route_has_begun() {
    let fixture = Fixture::start().await;
    let response = fixture
        .post("optional/reserve=bolt,redirect")
        .send()
        .await
        .unwrap();
    assert_eq!(response.status(), StatusCode::SEE_OTHER);
    fixture
        .order(&["optional/reserve=nut,redirect"])
        .await
        .unwrap_err();
    assert_eq!(["bolt", "nut"].map(|sku| fixture.inventory.reserved(sku)), [1, 0]);
}

#[tokio::test] // Covers T26.
async fn grpc_methods_have_the_same_modes_and_checks() {
    let fixture = Fixture::start().await;
    let method = transactional(fixture.inventory.clone(), async |txn, inventory, request| {
        Ok(item(&inventory.run(&txn, &request.name).await?, 0))
    });
    let layer = fixture.callee.grpc_layer();
    let optional = serve_under(layer.clone().optional(&["/test.Shop/Call"]), method.clone()).await;
    let lookup = serve_under(layer.read_only(&["/test.Shop/Call"]), method).await;
    ShopClient::new(lookup.clone())
        .call(item("read=nut", 0))
        .await
        .unwrap();
    ShopClient::new(optional.clone())
        .call(item("reserve=nut", 0))
        .await
        .unwrap();
    before_deadline("the method has committed", || {
        fixture.inventory.reserved("nut") == 1
    })
    .await;

    let txn = fixture.caller.begin();
    call(&txn, &lookup, "read=bolt", 0).await.unwrap();
    call(&txn, &optional, "reserve=bolt", 0).await.unwrap();
    let status = call(&txn, &lookup, "read=bolt", 0).await.unwrap_err();
    assert_eq!(status.code(), Code::Internal);
    let discarded = txn.discard(synod::grpc::call_id(status.metadata()).unwrap());
    assert!(matches!(discarded, Err(Error::Overlap(_))));
    assert!(matches!(txn.commit().await, Err(Error::Overlap(_))));
}

#[tokio::test] // Covers T4.
async fn refusal_keeps_its_response_and_prevents_the_commit() {
    let fixture = Fixture::start().await;
    let txn = fixture.caller.begin();
    let response = txn.send(fixture.post("join/reserve=bolt,refuse")).await.unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(response.text().await.unwrap(), "its own body");
    assert!(rollback_only(txn).await.to_string().ends_with("sold out"));
    assert_eq!(fixture.inventory.database.lock_counts(), (0, 0));
}

#[tokio::test] // Covers T27.
async fn hooks_run_only_after_their_own_execution_has_committed() {
    let fixture = Fixture::start().await;
    let hook_reads = &fixture.inventory.hook_reads;
    fixture
        .order(&["join/reserve=nut,hook", "join/refuse"])
        .await
        .unwrap_err();
    fixture.order(&["join/hook"]).await.unwrap_err();

    let txn = fixture.caller.begin();
    let discarded = txn.send(fixture.post("join/reserve=washer,hook")).await.unwrap();
    txn.discard(call_id(&discarded).unwrap()).unwrap();
    let repeated = txn.start_call(&Method::POST, "a repeated call").unwrap();
    let execute = async |path| {
        fixture
            .post(path)
            .headers(repeated.headers())
            .send()
            .await
            .unwrap()
    };
    execute("join/reserve=screw,hook").await;
    let response = execute("join/reserve=bolt,bad-hook,hook").await;
    repeated.complete(response.status(), response.headers()).unwrap();
    commit(txn).await;
    before_deadline("no hook is waiting", || Arc::weak_count(hook_reads) == 0).await;
    assert_eq!(*hook_reads.lock().unwrap(), [1]);
    assert!(fixture.has_metric(r#"hook_failures_total{reason="failed"} 1"#));

    fixture
        .order(&["join/share=bolt,hook", "join/share=bolt"])
        .await
        .unwrap();
    fixture.callee.shutdown().await;
    assert_eq!(*hook_reads.lock().unwrap(), [1, 3]);
}

#[tokio::test] // Covers T27.
async fn call_fails_before_its_prepare_at_the_limit_of_hooks() {
    let fixture = Fixture::start().await;
    let options = TransactionOptions::default().deadline(Duration::from_mins(5));
    let mut undecided = Vec::new();
    for number in 0..=256 {
        let txn = fixture.caller.begin_with(options).unwrap();
        let handler = async |txn| {
            Ok(fixture
                .inventory
                .run(&txn, &format!("reserve={number},hook"))
                .await?)
        };
        let result = call_in_process(&txn, &fixture.callee, handler).await;
        assert_eq!(
            result.err().map(|error| synod::is_retryable(&error)),
            (number == 256).then_some(true)
        );
        undecided.push(txn);
    }
    assert_eq!(fixture.inventory.database.lock_counts(), (256, 0));
}

#[tokio::test]
async fn deadline_above_the_maximum_fails_at_begin() {
    let participant = Participant::builder()
        .coordinators(["127.0.0.1:1"])
        .connect_lazy()
        .unwrap();
    let options = TransactionOptions::default().deadline(Duration::from_secs(301));
    assert!(matches!(participant.begin_with(options), Err(Error::Invalid(_))));
    let result = participant
        .transaction_with(options, async |_| Ok::<_, Error>(()))
        .await;
    assert!(matches!(result, Err(Error::Invalid(_))));
}
