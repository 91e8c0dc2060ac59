//! The rules of the axum layer, with actix-web. A number refers to the SDKs' rules in `participant/sdk/protocol.md`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use actix_web::dev::ServerHandle;
use actix_web::http::StatusCode;
use actix_web::{App, HttpRequest, HttpResponse, HttpServer, web};
use synod::actix_web::{TransactionMiddleware, inbox_route};
use synod::cloudevents::{HttpAccess, HttpSink, InboxRoute};
use synod::inbox::{Delivery, Inbox};
use synod::outbox::{Consumer, Message, Outbox};
use synod::steps::{Step, StepContext, Steps};
use synod::stores::postgres::PostgresDatabase;
use synod::{BoxError, Error, IncomingCall};
use synod_conformance::PrivateServer;
use synod_rigs::eventually;

use crate::fixture::{Db, Shop, increment, insert, query};
use crate::library::{Library as _, Session as _, Settings};
use crate::sea_orm::OnPostgres;

/// An actix-web server, and a client for it.
pub(crate) struct Server {
    url: String,
    http: reqwest::Client,
    handle: ServerHandle,
}

impl Server {
    pub(crate) fn start(
        middleware: TransactionMiddleware,
        routes: impl Fn(&mut web::ServiceConfig) + Clone + Send + 'static,
    ) -> Self {
        let application = move || App::new().configure(routes.clone()).wrap(middleware.clone());
        let server = HttpServer::new(application).workers(2).disable_signals();
        let server = server.bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", server.addrs()[0]);
        let server = server.run();
        let handle = server.handle();
        tokio::spawn(server);
        let http = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none());
        Self {
            url,
            http: http.build().unwrap(),
            handle,
        }
    }

    pub(crate) fn get(&self, path: &str) -> reqwest::RequestBuilder {
        self.http.get(format!("{}{path}", self.url))
    }

    pub(crate) fn post(&self, path: &str) -> reqwest::RequestBuilder {
        self.http.post(format!("{}{path}", self.url))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The command is sent at once. The future only waits for its effect.
        drop(self.handle.stop(false));
    }
}

struct Stock {
    db: Db<OnPostgres>,
    steps: Steps<PostgresDatabase>,
    hook_count: AtomicU32,
}

struct Payment;

impl Step for Payment {
    const NAME: &str = "payment";
    type Input = ();
    type Output = ();
    type Error = BoxError;

    async fn on_try(&self, _: StepContext, (): &()) -> Result<(), BoxError> {
        Ok(())
    }

    async fn on_cancel(&self, _: StepContext, (): ()) -> Result<(), BoxError> {
        Ok(())
    }
}

/// Inserts the name, and then does what the name says.
async fn reserve(
    stock: web::Data<Stock>,
    txn: IncomingCall,
    name: web::Path<String>,
) -> Result<HttpResponse, Error> {
    stock.db.run(&txn, &insert(&name)).await.unwrap();
    match name.as_str() {
        "refused" => {
            return Ok(HttpResponse::Conflict()
                .content_type("text/plain")
                .body("out of stock"));
        }
        "redirected" => return Ok(HttpResponse::SeeOther().finish()),
        "rollback-only" => txn.set_rollback_only("sold out")?,
        "panics" => panic!("the handler panics, as the test has asked"),
        "escapes" => OnPostgres::connect(&stock.db.attached)
            .await
            .unwrap()
            .run(&insert("escaped"))
            .await
            .unwrap(),
        "leaves-a-guard" => std::mem::forget(txn.begin(&stock.db.attached).await?),
        "unavailable-after-a-step" => {
            stock.steps.run::<Payment>(&txn, &()).await.unwrap();
            return Ok(HttpResponse::ServiceUnavailable().finish());
        }
        _ => {}
    }
    txn.after_commit(async move {
        stock.hook_count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    })?;
    Ok(HttpResponse::Ok().body("its own body"))
}

/// Writes on its own, and responds with whether it has seen a transaction.
async fn restock(stock: web::Data<Stock>, request: HttpRequest, txn: Option<IncomingCall>) -> String {
    query(&stock.db.url, &increment(1)).await.unwrap();
    let has_header = request
        .headers()
        .contains_key(synod::call::CONTEXT_HEADER.as_str());
    format!("{} {has_header}", txn.is_some())
}

async fn start() -> Result<(Shop<OnPostgres>, Server, Arc<Stock>), BoxError> {
    let shop = Shop::<OnPostgres>::start(PrivateServer::postgres()?.into(), Settings::DEFAULT).await;
    let stock = web::Data::new(Stock {
        db: shop.stock.clone(),
        steps: Steps::builder(&shop.stock.attached, "stock")
            .step(Payment)
            .open()
            .await?,
        hook_count: AtomicU32::new(0),
    });
    let middleware = shop
        .synod
        .actix_middleware()
        .joining(&["POST /v1/stock/{name}", "POST /v1/echo/{tail:.*}"]);
    let data = stock.clone();
    let server = Server::start(
        middleware.optional(&["POST /v1/optional/{name}"]),
        move |routes| {
            let scope = web::scope("/v1")
                .route("/stock/{name}", web::post().to(reserve))
                .route("/optional/{name}", web::post().to(reserve))
                .route("/unlisted/{name}", web::post().to(reserve))
                .route("/restock", web::post().to(restock))
                .route("/echo/{tail:.*}", web::post().to(restock));
            routes.app_data(data.clone()).service(scope);
        },
    );
    Ok((shop, server, stock.into_inner()))
}

/// Rules 6, 10, 13, 18, 21 and 22.
#[tokio::test(flavor = "multi_thread")]
async fn only_an_explicit_success_commits() -> Result<(), BoxError> {
    let (shop, server, stock) = start().await?;
    for (name, status, cause) in [
        ("refused", 409, "out of stock"),
        ("redirected", 303, "303"),
        ("rollback-only", 200, "sold out"),
        ("escapes", 500, "synod::outside"),
        ("leaves-a-guard", 409, ""),
        ("unavailable-after-a-step", 500, ""),
        ("panics", 500, ""),
    ] {
        let txn = shop.synod.begin();
        let response = txn.send(server.post(&format!("/v1/stock/{name}"))).await?;
        assert_eq!(response.status(), status, "{name}");
        let error = txn.commit().await.unwrap_err().to_string();
        assert!(error.contains(cause), "{name}: {error}");
    }
    let txn = shop.synod.begin();
    txn.send(server.post("/v1/stock/aborted"))
        .await?
        .error_for_status()?;
    txn.abort("a test").await?;

    let txn = shop.synod.begin();
    assert_eq!(
        txn.send(server.post("/v1/stock/bolt")).await?.text().await?,
        "its own body"
    );
    txn.commit().await?;
    assert_eq!(shop.stock.effects().await, ["bolt"]);
    let hook_count = async || std::num::NonZero::new(stock.hook_count.load(Ordering::Relaxed));
    assert_eq!(eventually("the hook has run", hook_count).await.get(), 1);
    Ok(())
}

/// Rules 6 and 15.
#[tokio::test(flavor = "multi_thread")]
async fn transaction_reaches_only_the_routes_that_join() -> Result<(), BoxError> {
    let (shop, server, _) = start().await?;
    for path in [
        "/v1/restock",
        "/v1/st%6fck/bolt/more",
        "/v1/unlisted/bolt",
        "/missing",
    ] {
        let txn = shop.synod.begin();
        assert_eq!(txn.send(server.post(path)).await?.status(), 400, "{path}");
        txn.commit().await.unwrap_err();
    }
    let garbled = server
        .post("/v1/stock/bolt")
        .header(synod::call::CONTEXT_HEADER, "garbled");
    for request in [server.post("/v1/stock/bolt"), garbled] {
        assert_eq!(request.send().await?.status(), 400);
    }
    assert!(shop.stock.effects().await.is_empty());
    assert_eq!(shop.stock.select("SELECT sum(total) FROM counters").await, ["0"]);

    assert_eq!(
        server.post("/v1/restock").send().await?.text().await?,
        "false false"
    );
    assert_eq!(
        shop.synod
            .begin()
            .send(server.post("/v1/echo/two/segments"))
            .await?
            .text()
            .await?,
        "true false"
    );
    Ok(())
}

/// Rules 21 and 25.
#[tokio::test(flavor = "multi_thread")]
async fn optional_route_serves_both_kinds_of_caller() -> Result<(), BoxError> {
    let (shop, server, _) = start().await?;
    for (name, status) in [
        ("alone", 200),
        ("redirected", 303),
        ("refused", 409),
        ("rollback-only", 200),
    ] {
        assert_eq!(
            server
                .post(&format!("/v1/optional/{name}"))
                .send()
                .await?
                .status(),
            status
        );
    }
    let failed = server.post("/v1/optional/escapes").send().await?;
    assert_eq!(
        failed.status().as_u16(),
        StatusCode::INTERNAL_SERVER_ERROR.as_u16()
    );
    let text = failed.text().await?;
    assert!(
        text.contains("the request failed; reference") && !text.contains("synod::outside"),
        "{text}"
    );

    let txn = shop.synod.begin();
    txn.send(server.post("/v1/optional/aborted"))
        .await?
        .error_for_status()?;
    txn.abort("a test").await?;
    assert_eq!(shop.stock.effects().await, ["alone", "redirected"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn inbox_route_applies_each_event_once() -> Result<(), BoxError> {
    let shop = Shop::<OnPostgres>::start(PrivateServer::postgres()?.into(), Settings::DEFAULT).await;
    let ship = async |message: Delivery, mut tx: synod::inbox::HandlerTransaction<PostgresDatabase>| {
        tx.run(&insert(str::from_utf8(&message.body)?.trim_end())).await
    };
    let inbox = Inbox::builder(&shop.stock.attached, "shipping")
        .handle("placed", ship)
        .open()
        .await?;
    let events = InboxRoute::new(&inbox, "placed", HttpAccess::Insecure)?;
    let server = Server::start(shop.synod.actix_middleware(), move |routes| {
        routes.route("/events", inbox_route(events.clone()));
    });

    let sink = HttpSink::with_client(
        format!("{}/events", server.url),
        reqwest::Client::builder().no_proxy(),
    )?;
    let orders = &shop.orders.attached;
    let outbox = Outbox::builder(orders)
        .consumer(Consumer::new("shipping", sink).topic("placed"))
        .open()
        .await?;
    // The second is above the limit of actix-web's own extractors.
    for body in ["T1".to_owned(), format!("T2{}", " ".repeat(500_000))] {
        OnPostgres::publish_locally(orders, &outbox, Message::new("placed", body), true).await?;
    }
    synod::testing::run_due(orders).await?;

    let event = || {
        let attributes = [
            ("ce-specversion", "1.0"),
            ("ce-id", "3"),
            ("ce-source", "shop"),
            ("ce-type", "placed"),
        ];
        let request = attributes
            .iter()
            .fold(server.post("/events"), |request, (name, value)| {
                request.header(*name, *value)
            });
        request.body("T3")
    };
    for _ in 0..2 {
        event().send().await?.error_for_status()?;
    }
    assert!(
        server
            .post("/events")
            .body("T4")
            .send()
            .await?
            .status()
            .is_client_error()
    );
    assert_eq!(server.get("/events").send().await?.status(), 405);
    assert_eq!(shop.stock.effects().await, ["T1", "T2", "T3"]);
    Ok(())
}
