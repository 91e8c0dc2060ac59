//! An ordinary Rust program with default settings commits atomically, or fails loudly, and keeps its users' data out of what
//! operators and clients see.

mod locks;
mod pools;
mod privacy;
mod savepoints;

use axum::Router;
use sqlx::Executor as _;
use synod::stores::postgres::PostgresDatabase;
use synod::testing::Coordinator;
use synod::{Attached, BoxError, Participant};
use synod_conformance::PrivateServer;
use tokio_util::task::AbortOnDropHandle;

type Db = Attached<PostgresDatabase>;

const CREATE: &str = "CREATE TABLE effects (name VARCHAR(100) PRIMARY KEY)";
const INSERT: &str = "INSERT INTO effects VALUES ($1)";

/// A service with two databases.
struct Shop {
    synod: Participant,
    orders: Db,
    stock: Db,
    server: PrivateServer,
    _coordinator: Option<Coordinator>,
}

impl Shop {
    async fn start() -> Result<Self, BoxError> {
        let coordinator = Coordinator::start().await?;
        Self::start_with(coordinator.participant().await?, Some(coordinator)).await
    }

    async fn start_with(synod: Participant, coordinator: Option<Coordinator>) -> Result<Self, BoxError> {
        let server = PrivateServer::postgres()?;
        let attach = async |name| {
            let store = PostgresDatabase::open(&server.create_database(name)?).await?;
            store.pool().execute(CREATE).await?;
            Ok::<_, BoxError>(synod.attach(store).await?)
        };
        Ok(Self {
            orders: attach("orders").await?,
            stock: attach("stock").await?,
            synod,
            server,
            _coordinator: coordinator,
        })
    }
}

async fn effects(db: &PostgresDatabase) -> Vec<String> {
    let select = sqlx::query_scalar("SELECT name FROM effects ORDER BY name");
    select.fetch_all(db.pool()).await.unwrap()
}

/// An HTTP server, and a client for it.
struct Server {
    url: String,
    http: reqwest::Client,
    _serving: AbortOnDropHandle<std::io::Result<()>>,
}

impl Server {
    async fn start(routes: Router) -> Result<Self, BoxError> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        Ok(Self {
            url: format!("http://{}", listener.local_addr()?),
            http: reqwest::Client::builder().no_proxy().build()?,
            _serving: AbortOnDropHandle::new(tokio::spawn(axum::serve(listener, routes).into_future())),
        })
    }

    fn post(&self, path: &str) -> reqwest::RequestBuilder {
        self.http.post(format!("{}{path}", self.url))
    }
}
