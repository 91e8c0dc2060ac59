//! A bank service that runs in its own process so that tests can kill it. Its database is PostgreSQL, MariaDB
//! or a redb file. Usage: `bank_service LISTEN DATABASE COORDINATORS`.

use sqlx::{MySqlConnection, PgConnection};
use synod::resource::ResourceManager;
use synod::stores::mysql::MySqlResource;
use synod::stores::postgres::PostgresResource;
use synod::stores::redb::{InsertResult, RedbResource, RedbTransaction};
use synod::{BoxError, IncomingCall, Participant, Resource};
use synod_processes::bank::bank_server::{Bank, BankServer};
use synod_processes::bank::{
    InspectRequest, InspectResponse, MoveRequest, MoveResponse, TransferRequest, TransferResponse,
};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// A resource manager whose database has the bank service's tables.
trait BankStore: ResourceManager<Transaction: std::ops::DerefMut<Target = Self::Connection>> {
    type Connection: Send;

    /// Records the transfer and returns the account's new balance.
    fn record_transfer(
        tx: &mut Self::Connection,
        leg: &MoveRequest,
    ) -> impl Future<Output = Result<i64, BoxError>> + Send;
}

impl BankStore for PostgresResource {
    type Connection = PgConnection;

    async fn record_transfer(tx: &mut PgConnection, leg: &MoveRequest) -> Result<i64, BoxError> {
        let insert = sqlx::query("INSERT INTO transfers VALUES ($1, $2, $3)");
        insert
            .bind(&leg.transfer)
            .bind(&leg.account)
            .bind(leg.amount)
            .execute(&mut *tx)
            .await?;
        let update = sqlx::query_scalar(
            "UPDATE accounts SET balance = balance + $1 WHERE name = $2 RETURNING balance",
        );
        Ok(update.bind(leg.amount).bind(&leg.account).fetch_one(tx).await?)
    }
}

impl BankStore for MySqlResource {
    type Connection = MySqlConnection;

    async fn record_transfer(tx: &mut MySqlConnection, leg: &MoveRequest) -> Result<i64, BoxError> {
        let insert = sqlx::query("INSERT INTO transfers VALUES (?, ?, ?)");
        insert
            .bind(&leg.transfer)
            .bind(&leg.account)
            .bind(leg.amount)
            .execute(&mut *tx)
            .await?;
        let update = sqlx::query("UPDATE accounts SET balance = balance + ? WHERE name = ?");
        update
            .bind(leg.amount)
            .bind(&leg.account)
            .execute(&mut *tx)
            .await?;
        let query = sqlx::query_scalar("SELECT balance FROM accounts WHERE name = ?");
        Ok(query.bind(&leg.account).fetch_one(tx).await?)
    }
}

impl BankStore for RedbResource {
    type Connection = RedbTransaction;

    async fn record_transfer(tx: &mut RedbTransaction, leg: &MoveRequest) -> Result<i64, BoxError> {
        if tx
            .insert("transfers", &*leg.transfer, leg.amount.to_be_bytes().to_vec())
            .await?
            == InsertResult::AlreadyExists
        {
            return Err("the transfer is already recorded".into());
        }
        let balance = tx
            .get_u64_for_update("accounts", &leg.account)
            .await?
            .unwrap_or_default();
        let balance = balance
            .checked_add_signed(leg.amount)
            .ok_or("insufficient funds")?;
        tx.put_u64("accounts", &leg.account, balance).await?;
        Ok(balance.cast_signed())
    }
}

struct SqlBankService<B: BankStore>(Resource<B>);

#[tonic::async_trait]
impl<B: BankStore> Bank for SqlBankService<B> {
    async fn r#move(&self, request: Request<MoveRequest>) -> Result<Response<MoveResponse>, Status> {
        let txn = IncomingCall::of(&request)?;
        let mut tx = txn.begin(&self.0).await?;
        let balance = B::record_transfer(&mut tx, request.get_ref()).await;
        let balance = balance.map_err(synod::grpc::status)?;
        let balance = u64::try_from(balance).map_err(|_| Status::out_of_range("insufficient funds"))?;
        tx.end();
        Ok(Response::new(MoveResponse { balance }))
    }

    async fn transfer(&self, _: Request<TransferRequest>) -> Result<Response<TransferResponse>, Status> {
        Err(Status::unimplemented("transfers are initiated by the test"))
    }

    async fn inspect(&self, _: Request<InspectRequest>) -> Result<Response<InspectResponse>, Status> {
        Err(Status::unimplemented("the test reads the database directly"))
    }
}

async fn serve<B: BankStore>(participant: &Participant, database: B, listen: &str) -> Result<(), BoxError> {
    let service = SqlBankService(participant.attach(database).await?);
    println!("listening {listen}");
    Server::builder()
        .layer(participant.grpc_layer())
        .add_service(BankServer::new(service))
        .serve(listen.parse()?)
        .await?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .init();
    let mut arguments = std::env::args().skip(1);
    let mut next = || {
        arguments
            .next()
            .ok_or("usage: bank_service LISTEN DATABASE COORDINATORS")
    };
    let (listen, database, coordinators) = (next()?, next()?, next()?);
    let coordinators = coordinators.split(',').map(|address| format!("http://{address}"));
    let participant = Participant::builder().coordinators(coordinators).connect_lazy()?;
    if database.starts_with("postgres:") {
        serve(&participant, PostgresResource::open(&database).await?, &listen).await
    } else if database.starts_with("mysql:") {
        serve(&participant, MySqlResource::open(&database).await?, &listen).await
    } else {
        serve(&participant, RedbResource::open(&database)?, &listen).await
    }
}
