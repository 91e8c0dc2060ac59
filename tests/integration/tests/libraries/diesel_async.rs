//! diesel-async, and what only it has.

use std::ops::DerefMut;

use diesel::prelude::{ExpressionMethods as _, QueryDsl as _};
use diesel_async::pooled_connection::{AsyncDieselConnectionManager, bb8, deadpool};
use diesel_async::{
    AsyncConnection, AsyncMysqlConnection, AsyncPgConnection, RunQueryDsl as _, SimpleAsyncConnection as _,
};
use futures::future::BoxFuture;
use synod::inbox::HandlerTransaction;
use synod::outbox::{Message, Outbox};
use synod::resource::ResourceError;
use synod::stores::diesel_async::manager;
use synod::stores::driver::{Driver, DriverDatabase};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::{BoxError, BranchTransaction};
use synod_conformance::PrivateServer;

use crate::fixture::Shop;
use crate::library::{Block, Library, Session, Settings, Work};

macro_rules! library {
    ($name:ident, $store:ty, $pool:ty, |$url:ident, $size:ident| $build:expr) => {
        pub(crate) struct $name;

        impl Library for $name {
            type Store = $store;
            type Database = DriverDatabase<$store, $pool>;

            fn open(
                store: $store,
                $url: &str,
                $size: u32,
            ) -> BoxFuture<'_, Result<Self::Database, ResourceError>> {
                Box::pin(async move { DriverDatabase::open(store, $build.unwrap()).await })
            }

            fn branch(tx: &mut BranchTransaction<Self::Database>) -> &mut dyn Session {
                tx
            }

            fn handler(tx: &mut HandlerTransaction<Self::Database>) -> &mut dyn Session {
                tx
            }

            fn connect(database: &Self::Database) -> BoxFuture<'_, Result<Box<dyn Session>, BoxError>> {
                Box::pin(async {
                    Ok(Box::new(PooledSession(database.pool().acquire().await?)) as Box<dyn Session>)
                })
            }

            fn publish_locally<'a>(
                database: &'a Self::Database,
                outbox: &'a Outbox<Self::Database>,
                message: Message,
                commits: bool,
            ) -> Work<'a> {
                Box::pin(async move {
                    let mut connection = database.pool().get().await?;
                    let publishing = connection.transaction(async |tx| {
                        outbox.publish(tx, message).await?;
                        commits.then_some(()).ok_or(BoxError::from("rolled back"))
                    });
                    publishing
                        .await
                        .or_else(|error| match error.to_string() == "rolled back" {
                            true => Ok(()),
                            false => Err(error),
                        })
                })
            }
        }

        impl_session!(BranchTransaction<DriverDatabase<$store, $pool>>);
        impl_session!(HandlerTransaction<DriverDatabase<$store, $pool>>);
    };
}

macro_rules! impl_session {
    ($connection:ty) => {
        impl Session for $connection {
            fn run<'a>(&'a mut self, sql: &'a str) -> Work<'a> {
                Box::pin(async move { Ok(self.batch_execute(sql).await?) })
            }

            fn run_prepared<'a>(&'a mut self, sql: &'a str) -> Work<'a> {
                Box::pin(async move { Ok(diesel::sql_query(sql).execute(self).await.map(drop)?) })
            }

            fn atomically(&mut self, block: Block) -> Work<'_> {
                Box::pin(async move { self.transaction(async |tx| block(tx).await).await })
            }
        }
    };
}

impl_session!(AsyncPgConnection);
impl_session!(AsyncMysqlConnection);

library!(
    OnPostgres,
    PostgresDatabase,
    deadpool::Pool<AsyncPgConnection>,
    |url, size| {
        deadpool::Pool::builder(manager(url))
            .max_size(size as usize)
            .build()
    }
);
library!(
    OnMySql,
    MySqlDatabase,
    deadpool::Pool<AsyncMysqlConnection>,
    |url, size| {
        deadpool::Pool::builder(manager(url))
            .max_size(size as usize)
            .build()
    }
);
library!(
    OnMySqlWithBb8,
    MySqlDatabase,
    bb8::Pool<AsyncMysqlConnection>,
    |url, size| { bb8::Pool::builder().max_size(size).build(manager(url)).await }
);

struct PooledSession<P>(P);

impl<P: DerefMut<Target: Session> + Send> Session for PooledSession<P> {
    fn run<'a>(&'a mut self, sql: &'a str) -> Work<'a> {
        self.0.run(sql)
    }

    fn run_prepared<'a>(&'a mut self, sql: &'a str) -> Work<'a> {
        self.0.run_prepared(sql)
    }

    fn atomically(&mut self, block: Block) -> Work<'_> {
        self.0.atomically(block)
    }
}

diesel::table! {
    effects (name) {
        name -> Text,
    }
}

#[tokio::test]
async fn query_builder_and_functions_for_connections_accept_a_guard() -> Result<(), BoxError> {
    async fn record(connection: &mut AsyncPgConnection, name: &str) -> diesel::QueryResult<usize> {
        let insert = diesel::insert_into(effects::table).values(effects::name.eq(name));
        connection.transaction(async |tx| insert.execute(tx).await).await
    }

    let shop = Shop::<OnPostgres>::start(PrivateServer::postgres()?.into(), Settings::DEFAULT).await;
    let txn = shop.synod.begin();
    let mut tx = txn.begin(&shop.orders.attached).await?;
    record(&mut tx, "bolt").await?;
    record(&mut tx, "bolt").await.unwrap_err();
    record(&mut tx, "nut").await?;
    let names: Vec<String> = effects::table
        .select(effects::name)
        .order(effects::name)
        .load(&mut tx)
        .await?;
    assert_eq!(names, ["bolt", "nut"]);
    tx.end();
    assert!(shop.orders.effects().await.is_empty());
    txn.commit().await?;
    assert_eq!(shop.orders.effects().await, names);
    Ok(())
}

#[tokio::test]
async fn pool_without_the_guard_is_rejected() -> Result<(), BoxError> {
    let server = PrivateServer::postgres()?;
    let url = server.create_database("orders")?;
    let store = PostgresDatabase::open(&url).await?;
    let plain =
        deadpool::Pool::builder(AsyncDieselConnectionManager::<AsyncPgConnection>::new(&url)).build()?;
    let untested = bb8::Pool::builder().test_on_check_out(false);
    let untested = untested.build(manager::<AsyncPgConnection>(&url)).await?;
    for error in [
        DriverDatabase::open(store.clone(), plain).await.unwrap_err(),
        DriverDatabase::open(store, untested).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("diesel_async::manager"), "{error}");
    }
    Ok(())
}
