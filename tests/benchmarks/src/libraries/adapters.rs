//! The statements of a purchase in each library. All of them are prepared once per connection.

use super::Side;
use crate::ComparisonError;
use crate::purchases::engine::Engine;
use crate::shop::CUSTOMER_COUNT;
use deadpool_postgres::tokio_postgres::NoTls;
use diesel::prelude::{ExpressionMethods as _, QueryDsl as _};
use diesel_async::pooled_connection::deadpool::Pool as DieselPool;
use diesel_async::{
    AsyncConnection as _, AsyncMysqlConnection, AsyncPgConnection, RunQueryDsl as _,
    SimpleAsyncConnection as _,
};
use sea_orm::{ConnectionTrait, Database, DatabaseTransaction, DbBackend, Statement, TransactionTrait as _};
use std::marker::PhantomData;
use synod::BranchTransaction;
use synod::resource::{Connection, ResourceManager};
use synod::stores::driver::DriverDatabase;
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;

/// One connection for each customer, and the one that Synod leaves to other work.
const POOL_SIZE: usize = CUSTOMER_COUNT as usize + 1;

type Written = Result<(), ComparisonError>;

pub(super) trait Library: 'static {
    const NAME: &str;
    type Engine: Engine;
    type Database: ResourceManager;
    /// A connection without Synod.
    type Connection: Send;

    async fn open(url: &str) -> Result<Self::Database, ComparisonError>;

    async fn connect(url: &str) -> Result<Self::Connection, ComparisonError>;

    fn run(connection: &mut Self::Connection, script: &str) -> impl Future<Output = Written> + Send;

    /// Runs the `INSERT` and the `UPDATE` of one database.
    fn write(
        connection: &mut Self::Connection,
        side: Side,
        customer: i32,
    ) -> impl Future<Output = Written> + Send;

    fn write_in_branch(
        tx: &mut BranchTransaction<Self::Database>,
        side: Side,
        customer: i32,
    ) -> impl Future<Output = Written> + Send;
}

/// Returns a database's two statements, with PostgreSQL's placeholders.
fn statements(side: Side) -> [&'static str; 2] {
    match side {
        Side::Sales => [
            "INSERT INTO orders (customer, item) VALUES ($1, $2)",
            "UPDATE customers SET spent = spent + 5 WHERE id = $1",
        ],
        Side::Warehouse => [
            "INSERT INTO movements (customer, item) VALUES ($1, $2)",
            "UPDATE stock SET quantity = quantity - 1 WHERE item = $1",
        ],
    }
}

pub(super) struct Sqlx<E>(PhantomData<E>);

impl<E: Engine> Library for Sqlx<E> {
    const NAME: &str = "sqlx";
    type Engine = E;
    type Database = E;
    type Connection = Connection<E>;

    async fn open(url: &str) -> Result<E, ComparisonError> {
        E::open_url(url).await
    }

    async fn connect(url: &str) -> Result<Connection<E>, ComparisonError> {
        Ok(E::connect(url).await?)
    }

    async fn run(connection: &mut Connection<E>, script: &str) -> Written {
        Ok(E::run(connection, script.to_owned()).await?)
    }

    async fn write(connection: &mut Connection<E>, side: Side, customer: i32) -> Written {
        match side {
            Side::Sales => Ok(E::sell(connection, customer, customer).await?),
            Side::Warehouse => Ok(E::remove_stock(connection, customer, customer).await?),
        }
    }

    async fn write_in_branch(tx: &mut BranchTransaction<E>, side: Side, customer: i32) -> Written {
        Self::write(tx, side, customer).await
    }
}

pub(super) struct SeaOrm<E>(PhantomData<E>);

impl<E: Engine> Library for SeaOrm<E>
where
    BranchTransaction<E>: ConnectionTrait,
{
    const NAME: &str = "sea_orm";
    type Engine = E;
    type Database = E;
    type Connection = DatabaseTransaction;

    async fn open(url: &str) -> Result<E, ComparisonError> {
        E::open_url(url).await
    }

    /// SeaORM keeps a connection only for a transaction. This ends one behind its back, and so keeps the connection.
    async fn connect(url: &str) -> Result<DatabaseTransaction, ComparisonError> {
        let connection = Database::connect(url).await?.begin().await?;
        connection.execute_unprepared("COMMIT").await?;
        Ok(connection)
    }

    async fn run(connection: &mut DatabaseTransaction, script: &str) -> Written {
        Ok(connection.execute_unprepared(script).await.map(drop)?)
    }

    async fn write(connection: &mut DatabaseTransaction, side: Side, customer: i32) -> Written {
        write_with_sea_orm(connection, side, customer).await
    }

    async fn write_in_branch(tx: &mut BranchTransaction<E>, side: Side, customer: i32) -> Written {
        write_with_sea_orm(tx, side, customer).await
    }
}

async fn write_with_sea_orm(connection: &impl ConnectionTrait, side: Side, customer: i32) -> Written {
    let backend = connection.get_database_backend();
    for (sql, value_count) in statements(side).into_iter().zip([2, 1]) {
        let sql = match backend {
            DbBackend::Postgres => sql.to_owned(),
            _ => sql.replace("$1", "?").replace("$2", "?"),
        };
        let values = vec![customer.into(); value_count];
        connection
            .execute_raw(Statement::from_sql_and_values(backend, sql, values))
            .await?;
    }
    Ok(())
}

pub(super) struct TokioPostgres;

fn pool_builder(url: &str) -> Result<deadpool_postgres::PoolBuilder, ComparisonError> {
    let manager = deadpool_postgres::Manager::new(url.parse()?, NoTls);
    Ok(deadpool_postgres::Pool::builder(manager).max_size(POOL_SIZE))
}

impl Library for TokioPostgres {
    const NAME: &str = "tokio_postgres";
    type Engine = PostgresDatabase;
    type Database = DriverDatabase<PostgresDatabase, deadpool_postgres::Pool>;
    type Connection = deadpool_postgres::Client;

    async fn open(url: &str) -> Result<Self::Database, ComparisonError> {
        let pool = synod::stores::tokio_postgres::guard(pool_builder(url)?).build()?;
        Ok(DriverDatabase::open(PostgresDatabase::open(url).await?, pool).await?)
    }

    async fn connect(url: &str) -> Result<Self::Connection, ComparisonError> {
        Ok(pool_builder(url)?.build()?.get().await?)
    }

    async fn run(client: &mut Self::Connection, script: &str) -> Written {
        Ok(client.batch_execute(script).await?)
    }

    async fn write(client: &mut Self::Connection, side: Side, customer: i32) -> Written {
        let [insert, update] = statements(side);
        client
            .execute(&client.prepare_cached(insert).await?, &[&customer, &customer])
            .await?;
        client
            .execute(&client.prepare_cached(update).await?, &[&customer])
            .await?;
        Ok(())
    }

    async fn write_in_branch(
        tx: &mut BranchTransaction<Self::Database>,
        side: Side,
        customer: i32,
    ) -> Written {
        Self::write(tx, side, customer).await
    }
}

diesel::table! { orders (id) { id -> BigInt, customer -> Integer, item -> Integer } }
diesel::table! { customers (id) { id -> Integer, spent -> BigInt } }
diesel::table! { movements (id) { id -> BigInt, customer -> Integer, item -> Integer } }
diesel::table! { stock (item) { item -> Integer, quantity -> BigInt } }

pub(super) struct Diesel<E>(PhantomData<E>);

macro_rules! impl_library_for_diesel {
    ($store:ty, $connection:ty) => {
        impl Library for Diesel<$store> {
            const NAME: &str = "diesel_async";
            type Engine = $store;
            type Database = DriverDatabase<$store, DieselPool<$connection>>;
            type Connection = $connection;

            async fn open(url: &str) -> Result<Self::Database, ComparisonError> {
                let pool = DieselPool::builder(synod::stores::diesel_async::manager(url));
                Ok(DriverDatabase::open(
                    <$store>::open(url).await?,
                    pool.max_size(POOL_SIZE).build()?,
                )
                .await?)
            }

            async fn connect(url: &str) -> Result<$connection, ComparisonError> {
                Ok(<$connection>::establish(url).await?)
            }

            async fn run(connection: &mut $connection, script: &str) -> Written {
                Ok(connection.batch_execute(script).await?)
            }

            async fn write(connection: &mut $connection, side: Side, customer: i32) -> Written {
                match side {
                    Side::Sales => {
                        let order = (orders::customer.eq(customer), orders::item.eq(customer));
                        diesel::insert_into(orders::table)
                            .values(order)
                            .execute(connection)
                            .await?;
                        let update = diesel::update(customers::table.find(customer));
                        update
                            .set(customers::spent.eq(customers::spent + 5))
                            .execute(connection)
                            .await?;
                    }
                    Side::Warehouse => {
                        let movement = (
                            movements::customer.eq(customer),
                            movements::item.eq(customer),
                        );
                        diesel::insert_into(movements::table)
                            .values(movement)
                            .execute(connection)
                            .await?;
                        let update = diesel::update(stock::table.find(customer));
                        update
                            .set(stock::quantity.eq(stock::quantity - 1))
                            .execute(connection)
                            .await?;
                    }
                }
                Ok(())
            }

            async fn write_in_branch(
                tx: &mut BranchTransaction<Self::Database>,
                side: Side,
                customer: i32,
            ) -> Written {
                Self::write(tx, side, customer).await
            }
        }
    };
}

impl_library_for_diesel!(PostgresDatabase, AsyncPgConnection);
impl_library_for_diesel!(MySqlDatabase, AsyncMysqlConnection);
