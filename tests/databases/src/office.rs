//! A branch office of a bank in its own process, which the tests kill. Its database is PostgreSQL, MariaDB or a redb
//! file: `office LISTEN DATABASE COORDINATORS`.

use sqlx::{MySqlConnection, PgConnection};
use synod::resource::ResourceManager;
use synod::stores::mariadb::MariaDbResource;
use synod::stores::postgres::PostgresResource;
use synod::stores::redb::{Inserted, RedbResource, RedbTransaction};
use synod::{BoxError, Participant, Resource};
use synod_processes::bank::bank_server::{Bank, BankServer};
use synod_processes::bank::{LookReply, LookRequest, MoveReply, MoveRequest, TransferReply, TransferRequest};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// A database that has the tables of an office.
trait Books: ResourceManager<Transaction: std::ops::DerefMut<Target = Self::Connection>> {
    type Connection: Send;

    /// Writes the transfer, and returns the account's new balance.
    fn book(
        tx: &mut Self::Connection,
        asked: &MoveRequest,
    ) -> impl Future<Output = Result<i64, BoxError>> + Send;
}

impl Books for PostgresResource {
    type Connection = PgConnection;

    async fn book(tx: &mut PgConnection, asked: &MoveRequest) -> Result<i64, BoxError> {
        let insert = sqlx::query("INSERT INTO transfers VALUES ($1, $2, $3)");
        insert
            .bind(&asked.transfer)
            .bind(&asked.account)
            .bind(asked.amount)
            .execute(&mut *tx)
            .await?;
        let update = sqlx::query_scalar(
            "UPDATE accounts SET balance = balance + $1 WHERE name = $2 RETURNING balance",
        );
        Ok(update
            .bind(asked.amount)
            .bind(&asked.account)
            .fetch_one(tx)
            .await?)
    }
}

impl Books for MariaDbResource {
    type Connection = MySqlConnection;

    async fn book(tx: &mut MySqlConnection, asked: &MoveRequest) -> Result<i64, BoxError> {
        let insert = sqlx::query("INSERT INTO transfers VALUES (?, ?, ?)");
        insert
            .bind(&asked.transfer)
            .bind(&asked.account)
            .bind(asked.amount)
            .execute(&mut *tx)
            .await?;
        let update = sqlx::query("UPDATE accounts SET balance = balance + ? WHERE name = ?");
        update
            .bind(asked.amount)
            .bind(&asked.account)
            .execute(&mut *tx)
            .await?;
        let look = sqlx::query_scalar("SELECT balance FROM accounts WHERE name = ?");
        Ok(look.bind(&asked.account).fetch_one(tx).await?)
    }
}

impl Books for RedbResource {
    type Connection = RedbTransaction;

    async fn book(tx: &mut RedbTransaction, asked: &MoveRequest) -> Result<i64, BoxError> {
        if tx
            .insert("transfers", &*asked.transfer, asked.amount.to_be_bytes().to_vec())
            .await?
            == Inserted::Before
        {
            return Err("the transfer is booked already".into());
        }
        let balance = tx
            .get_u64_for_update("accounts", &asked.account)
            .await?
            .unwrap_or_default();
        let balance = balance
            .checked_add_signed(asked.amount)
            .ok_or("not that much there")?;
        tx.put_u64("accounts", &asked.account, balance).await?;
        Ok(balance.cast_signed())
    }
}

struct Office<B: Books>(Resource<B>);

#[tonic::async_trait]
impl<B: Books> Bank for Office<B> {
    async fn r#move(&self, request: Request<MoveRequest>) -> Result<Response<MoveReply>, Status> {
        let work = async |mut tx: synod::BranchTransaction<B>, asked: MoveRequest| {
            let balance = B::book(&mut tx, &asked).await?;
            let balance = u64::try_from(balance).map_err(|_| Status::out_of_range("not that much there"))?;
            Ok(MoveReply { balance })
        };
        self.0.branch(request, work).await
    }

    async fn transfer(&self, _: Request<TransferRequest>) -> Result<Response<TransferReply>, Status> {
        Err(Status::unimplemented("the test begins the transfers"))
    }

    async fn look(&self, _: Request<LookRequest>) -> Result<Response<LookReply>, Status> {
        Err(Status::unimplemented("the test looks into the database"))
    }
}

async fn serve<B: Books>(participant: &Participant, database: B, listen: &str) -> Result<(), BoxError> {
    let office = Office(participant.attach(database).await?);
    println!("listening {listen}");
    Server::builder()
        .layer(participant.layer())
        .add_service(BankServer::new(office))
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
    let mut next = || arguments.next().ok_or("office LISTEN DATABASE COORDINATORS");
    let (listen, database, coordinators) = (next()?, next()?, next()?);
    let coordinators = coordinators.split(',').map(|address| format!("http://{address}"));
    let participant = Participant::builder().coordinators(coordinators).connect_lazy()?;
    if database.starts_with("postgres:") {
        serve(&participant, PostgresResource::open(&database).await?, &listen).await
    } else if database.starts_with("mysql:") {
        serve(&participant, MariaDbResource::open(&database).await?, &listen).await
    } else {
        serve(&participant, RedbResource::open(&database)?, &listen).await
    }
}
