//! One instance of a bank service over PostgreSQL or MariaDB that both initiates transfers and takes part in
//! them. Usage: `chaos_service LISTEN DATABASE COORDINATORS [steps]`. With `steps`, it also runs a [`Payment`].
//!
//! A request can name a *gate*: an address to which the service connects, and then waits until the test
//! closes the connection. This holds a transaction at a known step without stopping the library's tasks.

use std::collections::BTreeMap;
use std::ops::DerefMut;
use std::time::Duration;

use axum::extract::State;
use axum::routing::post;
use axum::{Json, Router};
use sqlx::{AssertSqlSafe, MySqlConnection, PgConnection};
use synod::resource::ResourceManager;
use synod::steps::StepStore;
use synod::steps::{Step, StepContext, Steps};
use synod::stores::mysql::MySqlResource;
use synod::stores::postgres::PostgresResource;
use synod::{
    BoxError, Error, IncomingCall, Participant, Resource, Transaction, TransactionHandle, TransactionOptions,
};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};

/// The parameters of a request.
///
/// | key | of | meaning |
/// |---|---|---|
/// | `name`, `account`, `amount` | both | the transfer; the account has the same name in both databases |
/// | `deadline_ms` | transfer | the transaction's deadline |
/// | `debit`, `credit` | transfer | address of the instance that books the leg; without it, this instance does |
/// | `gate` | transfer | where to wait between the last leg and the decision |
/// | `abort` | transfer | abort instead of committing |
/// | `handler_gate` | leg | where the credit's handler waits between its writes and its vote |
/// | `shared` | leg | use a shared branch |
type Parameters = BTreeMap<String, String>;

trait SqlStore: ResourceManager<Transaction: DerefMut<Target = Self::Connection>> + StepStore {
    type Connection: Send;

    fn run(tx: &mut Self::Connection, sql: String) -> impl Future<Output = sqlx::Result<()>> + Send;
}

impl SqlStore for PostgresResource {
    type Connection = PgConnection;

    async fn run(tx: &mut PgConnection, sql: String) -> sqlx::Result<()> {
        sqlx::raw_sql(AssertSqlSafe(sql)).execute(tx).await.map(drop)
    }
}

impl SqlStore for MySqlResource {
    type Connection = MySqlConnection;

    async fn run(tx: &mut MySqlConnection, sql: String) -> sqlx::Result<()> {
        sqlx::raw_sql(AssertSqlSafe(sql)).execute(tx).await.map(drop)
    }
}

#[derive(Clone)]
struct Bank<S: SqlStore> {
    participant: Participant,
    database: Resource<S>,
    http: reqwest::Client,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .init();
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [listen, database, coordinators, ..] = &arguments[..] else {
        return Err("usage: chaos_service LISTEN DATABASE COORDINATORS [steps]".into());
    };
    let builder = Participant::builder().coordinators(coordinators.split(','));
    // With a lazy connection, the first calls are rejected until the database is attached in the background.
    let participant = match has_steps() {
        true => builder.connect().await?,
        false => builder.connect_lazy()?,
    };
    match database.starts_with("postgres:") {
        true => serve(participant, PostgresResource::open(database).await?, listen).await,
        false => serve(participant, MySqlResource::open(database).await?, listen).await,
    }
}

fn has_steps() -> bool {
    std::env::args().nth(4).is_some_and(|mode| mode == "steps")
}

async fn serve<S: SqlStore>(participant: Participant, store: S, listen: &str) -> Result<(), BoxError> {
    let database = participant.attach(store).await?;
    let mut routes = Router::new().route("/leg", post(leg::<S>));
    if has_steps() {
        let steps = Steps::builder(&database, "orders").step(Payment).open().await?;
        routes = routes.route("/step", post(pay::<S>).with_state(steps));
    }
    let routes = routes
        .route_layer(participant.axum_layer())
        .route("/transfer", post(transfer::<S>));
    let bank = Bank {
        database,
        participant,
        // reqwest would reuse a silent connection, which is not the library's concern.
        http: reqwest::Client::builder()
            .no_proxy()
            .pool_max_idle_per_host(0)
            .build()?,
    };
    let listener = TcpListener::bind(listen).await?;
    println!("listening {listen}");
    Ok(axum::serve(listener, routes.with_state(bank)).await?)
}

/// Runs one transaction. Responds with `committed`, `failed: …` if it has no effect, or `unknown: …`.
async fn transfer<S: SqlStore>(State(bank): State<Bank<S>>, Json(request): Json<Parameters>) -> String {
    let deadline = Duration::from_millis(request["deadline_ms"].parse().unwrap());
    let options = TransactionOptions::default().deadline(deadline);
    let txn = bank.participant.begin_with(options);
    // Outside `Participant::transaction`, a statement that outlasts the deadline is the application's to cancel.
    match tokio::time::timeout(deadline, book_legs(&bank, &txn, &request)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => return format!("failed: {error}"),
        Err(_) => return "failed: the deadline expired".to_owned(),
    }
    wait_at(request.get("gate")).await;
    if request.contains_key("abort") {
        return format!("failed: aborted with {:?}", txn.abort("requested").await);
    }
    let result = match txn.commit().await {
        Err(Error::InDoubt(in_doubt)) => in_doubt.resolve().await,
        result => result,
    };
    match result {
        Ok(_) => "committed".to_owned(),
        Err(error @ (Error::Unknown { .. } | Error::Mismatch { .. })) => format!("unknown: {error}"),
        Err(error) => format!("failed: {error}"),
    }
}

async fn book_legs<S: SqlStore>(
    bank: &Bank<S>,
    txn: &Transaction,
    request: &Parameters,
) -> Result<(), BoxError> {
    let mut debit = request.clone();
    debit.insert("amount".to_owned(), format!("-{}", request["amount"]));
    debit.remove("handler_gate");
    for (side, leg) in [("debit", &debit), ("credit", request)] {
        let Some(address) = request.get(side) else {
            book(bank, txn, leg).await?;
            continue;
        };
        let call = bank.http.post(format!("http://{address}/leg")).json(leg);
        let response = txn.send(call).await?;
        if !response.status().is_success() {
            return Err(response.text().await?.into());
        }
    }
    Ok(())
}

async fn leg<S: SqlStore>(
    State(bank): State<Bank<S>>,
    txn: IncomingCall,
    Json(leg): Json<Parameters>,
) -> Result<(), Error> {
    book(&bank, &txn, &leg).await
}

async fn book<S: SqlStore>(bank: &Bank<S>, txn: &TransactionHandle, leg: &Parameters) -> Result<(), Error> {
    let (name, account, amount) = (&leg["name"], &leg["account"], &leg["amount"]);
    let mut tx = match leg.contains_key("shared") {
        true => txn.begin_shared(&bank.database).await?,
        false => txn.begin(&bank.database).await?,
    };
    // The account comes first, so that every branch that holds a lock holds one that the test can see.
    let update = format!("UPDATE accounts SET balance = balance + ({amount}) WHERE name = '{account}'");
    let insert = format!("INSERT INTO transfers VALUES ('{name}', '{account}', {amount})");
    for sql in [update, insert] {
        let result = S::run(&mut tx, sql).await;
        result.map_err(synod::resource::ResourceError::from)?;
    }
    wait_at(leg.get("handler_gate")).await;
    tx.end();
    Ok(())
}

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

async fn pay<S: SqlStore>(
    State(steps): State<Steps<S>>,
    txn: IncomingCall,
    name: String,
) -> Result<(), Error> {
    steps.run::<Payment>(&txn, &name).await.map(drop)
}

async fn wait_at(gate: Option<&String>) {
    if let Some(gate) = gate
        && let Ok(mut gate) = TcpStream::connect(gate).await
    {
        let _is_closed = gate.read_u8().await;
    }
}
