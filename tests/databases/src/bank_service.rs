//! One instance of the bank service on PostgreSQL, MariaDB or a redb file, in its own process so that tests can kill
//! it. Usage: `bank_service grpc|http|steps LISTEN DATABASE COORDINATORS`.
//!
//! With `http`, the requests of `bank.proto` are posted to `/move` and `/transfer`. With `steps`, a call to `/step`
//! also runs a [`Payment`].

use std::marker::PhantomData;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use prost::Message as _;
use synod::resource::ResourceManager;
use synod::steps::StepStore;
use synod::steps::{Step, StepContext, Steps};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::stores::redb::RedbDatabase;
use synod::{BoxError, BranchTransaction, Error, IncomingCall, Participant, Transaction};
use synod_rigs::bank::bank_server::BankServer;
use synod_rigs::bank::{MoveRequest, TransferRequest, TransferResponse};
use synod_rigs::bank_handler::{BankHandler, BankHost, record_in_redb, respond, wait_at};
use tokio::net::TcpListener;
use tonic::Status;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    synod_rigs::log_to_stderr();
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [mode, listen, database, coordinators] = &arguments[..] else {
        return Err("usage: bank_service grpc|http|steps LISTEN DATABASE COORDINATORS".into());
    };
    let builder = Participant::builder().coordinators(coordinators.split(','));
    // With a lazy connection, the first calls are rejected until the database is attached in the background.
    let participant = match &**mode {
        "steps" => builder.connect().await?,
        _ => builder.connect_lazy()?,
    };
    match database.split(':').next() {
        Some("postgres") => serve(participant, PostgresDatabase::open(database).await?, mode, listen).await,
        Some("mysql") => serve(participant, MySqlDatabase::open(database).await?, mode, listen).await,
        _ => serve(participant, RedbDatabase::open(database)?, mode, listen).await,
    }
}

async fn serve<S: BankStore>(
    participant: Participant,
    store: S,
    mode: &str,
    listen: &str,
) -> Result<(), BoxError> {
    // reqwest would reuse a silent connection, which is not the library's concern.
    let http = reqwest::Client::builder().no_proxy().pool_max_idle_per_host(0);
    let bank = BankHandler {
        database: participant.attach(store).await?,
        participant: participant.clone(),
        host: HttpHost::<S>(http.build()?, PhantomData),
    };
    let mut routes = Router::new().route("/move", post(book::<S>));
    if mode == "steps" {
        let steps = Steps::builder(&bank.database, "orders")
            .step(Payment)
            .open()
            .await?;
        routes = routes.route("/step", post(pay::<S>).with_state(steps));
    }
    let listener = TcpListener::bind(listen).await?;
    println!("listening {listen}");
    if mode == "grpc" {
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let server = Server::builder().layer(participant.grpc_layer());
        return Ok(server
            .serve_with_incoming(BankServer::new(bank), incoming)
            .await?);
    }
    let routes = routes
        .route_layer(participant.axum_layer())
        .route("/transfer", post(transfer::<S>));
    Ok(axum::serve(listener, routes.with_state(Arc::new(bank))).await?)
}

type SharedBank<S> = Arc<BankHandler<HttpHost<S>>>;

async fn book<S: BankStore>(
    State(bank): State<SharedBank<S>>,
    txn: IncomingCall,
    body: Bytes,
) -> Result<(), (StatusCode, String)> {
    let booked = bank.book(&txn, &MoveRequest::decode(body).unwrap()).await;
    booked
        .map(drop)
        .map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

async fn transfer<S: BankStore>(State(bank): State<SharedBank<S>>, body: Bytes) -> Vec<u8> {
    let request = TransferRequest::decode(body).unwrap();
    HttpHost::initiate(&bank, request).await.encode_to_vec()
}

/// Calls other instances over HTTP, and lets a test hold a transfer before its decision.
struct HttpHost<S>(reqwest::Client, PhantomData<S>);

#[tonic::async_trait]
impl<S: BankStore> BankHost for HttpHost<S> {
    type Store = S;

    async fn record(tx: &mut BranchTransaction<S>, leg: &MoveRequest) -> Result<u64, BoxError> {
        S::record(tx, leg).await
    }

    async fn call(
        &self,
        txn: &Transaction,
        _: &TransferRequest,
        address: &str,
        leg: MoveRequest,
    ) -> Result<(), BoxError> {
        let call = self.0.post(format!("http://{address}/move"));
        let response = txn.send(call.body(leg.encode_to_vec())).await?;
        match response.status().is_success() {
            true => Ok(()),
            false => Err(response.text().await?.into()),
        }
    }

    async fn initiate(bank: &BankHandler<Self>, request: TransferRequest) -> TransferResponse {
        let txn = bank.participant.begin_with(request.options()).unwrap();
        let gtid = txn.gtid();
        let result = async move {
            // Without retries, a statement that outlasts the deadline is the application's to cancel.
            tokio::time::timeout(request.deadline(), bank.work(&txn, &request)).await??;
            wait_at(&request.decision_gate).await;
            if request.aborts {
                return Err(format!("aborted with {:?}", txn.abort("requested").await).into());
            }
            Ok(txn.commit().await.map(drop)?)
        };
        respond(gtid, result.await).await
    }
}

/// A resource manager whose database has the bank's tables.
trait BankStore: ResourceManager + StepStore {
    fn record(
        tx: &mut BranchTransaction<Self>,
        leg: &MoveRequest,
    ) -> impl Future<Output = Result<u64, BoxError>> + Send;
}

impl BankStore for RedbDatabase {
    async fn record(tx: &mut BranchTransaction<Self>, leg: &MoveRequest) -> Result<u64, BoxError> {
        record_in_redb(tx, leg).await
    }
}

/// Implements [`BankStore`], given the database's first three parameter markers.
macro_rules! sql_bank_store {
    ($store:ty, $a:literal, $b:literal, $c:literal) => {
        impl BankStore for $store {
            async fn record(tx: &mut BranchTransaction<Self>, leg: &MoveRequest) -> Result<u64, BoxError> {
                // The account comes first, so that every branch that holds a lock holds one that the test can see.
                let update = concat!(
                    "UPDATE accounts SET balance = balance + ",
                    $a,
                    " WHERE name = ",
                    $b
                );
                let update = sqlx::query(update).bind(leg.amount).bind(&leg.account);
                update.execute(&mut **tx).await?;
                let insert = sqlx::query(concat!(
                    "INSERT INTO transfers VALUES (",
                    $a,
                    ",",
                    $b,
                    ",",
                    $c,
                    ")"
                ));
                let insert = insert
                    .bind(&leg.transfer)
                    .bind(&leg.account)
                    .bind(leg.amount);
                insert.execute(&mut **tx).await?;
                let select = sqlx::query_scalar(concat!("SELECT balance FROM accounts WHERE name = ", $a));
                let balance: i64 = select.bind(&leg.account).fetch_one(&mut **tx).await?;
                Ok(u64::try_from(balance).map_err(|_| Status::out_of_range("insufficient funds"))?)
            }
        }
    };
}

sql_bank_store!(PostgresDatabase, "$1", "$2", "$3");
sql_bank_store!(MySqlDatabase, "?", "?", "?");

/// A step whose try prints a line, and hangs if its input is `interrupted`. Its confirm and cancel always hang, which
/// leaves them to another instance.
struct Payment;

impl Step for Payment {
    const NAME: &str = "payment";
    type Input = String;
    type Output = String;
    type Error = Error;

    async fn on_try(&self, step: StepContext, name: &String) -> Result<String, Error> {
        println!("trying {name}");
        if name == "interrupted" {
            std::future::pending::<()>().await;
        }
        Ok(step.id.to_string())
    }

    async fn on_confirm(&self, _: StepContext, _: String, _: String) -> Result<(), BoxError> {
        std::future::pending().await
    }

    async fn on_cancel(&self, _: StepContext, _: String) -> Result<(), BoxError> {
        std::future::pending().await
    }
}

async fn pay<S: BankStore>(
    State(steps): State<Steps<S>>,
    txn: IncomingCall,
    name: String,
) -> Result<(), Error> {
    steps.run::<Payment>(&txn, &name).await.map(drop)
}
