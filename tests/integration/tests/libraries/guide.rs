//! The code of the pages on libraries and on actix-web.

use actix_web::{App, HttpResponse, HttpServer, ResponseError, web};
use diesel::prelude::ExpressionMethods as _;
use diesel_async::{AsyncPgConnection, RunQueryDsl as _};
use sea_orm::{ActiveModelTrait as _, DatabaseConnection, EntityTrait as _, Set, TransactionTrait as _};
use synod::outbox::{Message, Outbox};
use synod::stores::driver::DriverDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::testing::{Coordinator, PublishedMessages};
use synod::{Attached, BoxError, IncomingCall};
use synod_conformance::PrivateServer;

use crate::fixture::query;

async fn start() -> Result<(PrivateServer, String, Coordinator), BoxError> {
    let server = PrivateServer::postgres()?;
    let url = server.create_database("shop")?;
    query(&url, "CREATE TABLE reservations (name TEXT PRIMARY KEY)").await?;
    Ok((server, url, Coordinator::start().await?))
}

#[tokio::test]
async fn with_sea_orm() -> Result<(), BoxError> {
    let (_server, url, coordinator) = start().await?;
    let synod = coordinator.participant().await?;

    let db = synod.attach(PostgresDatabase::open(&url).await?).await?;
    let orm = DatabaseConnection::from(db.pool().clone()); // In place of `Database::connect`.

    let reserving = synod.transaction(async |txn| {
        let tx = txn.begin(&db).await?;
        let name = Set("bolt".to_owned());
        reservation::ActiveModel { name }.insert(&tx).await?;
        tx.end();
        Ok::<_, BoxError>(())
    });
    reserving.await?;

    let published = PublishedMessages::watch(&db, &["stock.counted"]).await?;
    let outbox = Outbox::builder(&db).open().await?;

    let tx = orm.begin().await?;
    outbox
        .publish_in(&tx, Message::new("stock.counted", "bolt"))
        .await?;
    tx.commit().await?;

    assert_eq!(reservation::Entity::find().all(&orm).await?.len(), 1);
    assert_eq!(published.messages().await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn with_tokio_postgres() -> Result<(), BoxError> {
    use deadpool_postgres::{Manager, Pool, tokio_postgres::NoTls};

    let (_server, url, coordinator) = start().await?;
    let synod = coordinator.participant().await?;

    let builder = Pool::builder(Manager::new(url.parse()?, NoTls)).max_size(17);
    let pool = synod::stores::tokio_postgres::guard(builder).build()?;
    let store = PostgresDatabase::open(&url).await?;
    let db = synod.attach(DriverDatabase::open(store, pool).await?).await?;

    let reserving = synod.transaction(async |txn| {
        let tx = txn.begin(&db).await?;
        tx.execute("INSERT INTO reservations VALUES ($1)", &[&"bolt"])
            .await?;
        tx.end();
        Ok::<_, BoxError>(())
    });
    reserving.await?;

    assert_eq!(query(&url, "SELECT name FROM reservations").await?, ["bolt"]);
    Ok(())
}

type Pool = diesel_async::pooled_connection::deadpool::Pool<AsyncPgConnection>;
type Db = Attached<DriverDatabase<PostgresDatabase, Pool>>;

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error("out of stock")]
    OutOfStock,
    #[error("{0}")] // Not `transparent`, which would hide the error from Synod.
    Database(#[from] diesel::result::Error),
    #[error(transparent)]
    Transaction(#[from] synod::Error),
}

impl ResponseError for AppError {
    fn error_response(&self) -> HttpResponse {
        match self {
            Self::OutOfStock => HttpResponse::UnprocessableEntity().body(self.to_string()),
            // A client outside the transaction gets only a reference to the log.
            _ => synod::actix_web::error_response(self),
        }
    }
}

async fn reserve(db: web::Data<Db>, txn: IncomingCall, name: web::Path<String>) -> Result<String, AppError> {
    let mut tx = txn.begin(&db).await?;
    let insert = diesel::insert_into(reservations::table).values(reservations::name.eq(&*name));
    if insert.on_conflict_do_nothing().execute(&mut tx).await? == 0 {
        return Err(AppError::OutOfStock);
    }
    tx.end();
    Ok("reserved".to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn with_diesel_and_actix_web() -> Result<(), BoxError> {
    let (_server, url, coordinator) = start().await?;
    let (synod, caller) = (coordinator.participant().await?, coordinator.participant().await?);
    let address = "127.0.0.1:0";

    let manager = synod::stores::diesel_async::manager(&url); // In place of `AsyncDieselConnectionManager::new`.
    let pool = Pool::builder(manager).max_size(17).build()?;
    let store = PostgresDatabase::open(&url).await?;
    let db: Db = synod.attach(DriverDatabase::open(store, pool).await?).await?;

    let middleware = synod.actix_middleware().joining(&["POST /reservations/{name}"]);
    let application = move || {
        App::new()
            .app_data(web::Data::new(db.clone()))
            .route("/reservations/{name}", web::post().to(reserve))
            .wrap(middleware.clone())
    };
    let server = HttpServer::new(application).bind(address)?;

    let route = format!("http://{}/reservations/bolt", server.addrs()[0]);
    let server = server.disable_signals().run();
    let handle = server.handle();
    tokio::spawn(server);
    let http = reqwest::Client::builder().no_proxy().build()?;
    for status in [200, 422] {
        let txn = caller.begin();
        assert_eq!(txn.send(http.post(&route)).await?.status(), status);
        assert_eq!(txn.commit().await.is_ok(), status == 200);
    }
    handle.stop(false).await;
    assert_eq!(query(&url, "SELECT name FROM reservations").await?, ["bolt"]);
    Ok(())
}

diesel::table! {
    reservations (name) {
        name -> Text,
    }
}

#[expect(unreachable_pub, reason = "SeaORM requires it")]
mod reservation {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "reservations")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub name: String,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}
