//! tokio-postgres, and what only it has.

use deadpool_postgres::tokio_postgres::NoTls;
use deadpool_postgres::{Client, Manager, Pool, PoolBuilder, Transaction};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use synod::inbox::HandlerTransaction;
use synod::outbox::{Message, Outbox};
use synod::resource::ResourceError;
use synod::stores::driver::DriverDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::{BoxError, BranchTransaction};
use synod_conformance::PrivateServer;

use crate::fixture::{Shop, insert};
use crate::library::{Block, Library, Session, Settings, Work};

pub(crate) struct WithDeadpool;

type Database = DriverDatabase<PostgresDatabase, Pool>;

fn builder(url: &str) -> PoolBuilder {
    Pool::builder(Manager::new(url.parse().unwrap(), NoTls))
}

impl Library for WithDeadpool {
    type Store = PostgresDatabase;
    type Database = Database;

    fn open(store: PostgresDatabase, url: &str, size: u32) -> BoxFuture<'_, Result<Database, ResourceError>> {
        let builder = synod::stores::tokio_postgres::guard(builder(url).max_size(size as usize));
        DriverDatabase::open(store, builder.build().unwrap()).boxed()
    }

    fn branch(tx: &mut BranchTransaction<Database>) -> &mut dyn Session {
        tx
    }

    fn handler(tx: &mut HandlerTransaction<Database>) -> &mut dyn Session {
        tx
    }

    fn connect(database: &Database) -> BoxFuture<'_, Result<Box<dyn Session>, BoxError>> {
        Box::pin(async { Ok(Box::new(database.pool().get().await?) as Box<dyn Session>) })
    }

    fn publish_locally<'a>(
        database: &'a Database,
        outbox: &'a Outbox<Database>,
        message: Message,
        commits: bool,
    ) -> Work<'a> {
        Box::pin(async move {
            let mut client = database.pool().get().await?;
            let tx = client.transaction().await?;
            outbox.publish_in(&tx, message).await?;
            match commits {
                true => Ok(tx.commit().await?),
                false => Ok(tx.rollback().await?),
            }
        })
    }
}

macro_rules! statements {
    () => {
        fn run<'a>(&'a mut self, sql: &'a str) -> Work<'a> {
            Box::pin(async move { Ok(self.batch_execute(sql).await?) })
        }

        fn run_prepared<'a>(&'a mut self, sql: &'a str) -> Work<'a> {
            Box::pin(async move { Ok(self.execute(sql, &[]).await.map(drop)?) })
        }
    };
}

macro_rules! impl_session_for_guards {
    ($($guard:ty),*) => {$(
        impl Session for $guard {
            statements!();

            fn atomically(&mut self, block: Block) -> Work<'_> {
                Box::pin(self.transaction(async |client: &mut Client| block(&mut InSavepoint(client)).await))
            }
        }
    )*};
}

impl_session_for_guards!(BranchTransaction<Database>, HandlerTransaction<Database>);

macro_rules! impl_session_for_clients {
    ($($client:ty),*) => {$(
        impl Session for $client {
            statements!();

            fn atomically(&mut self, block: Block) -> Work<'_> {
                Box::pin(async {
                    let mut tx = self.transaction().await?;
                    block(&mut tx).await?;
                    Ok(tx.commit().await?)
                })
            }
        }
    )*};
}

impl_session_for_clients!(Client, Transaction<'_>);

/// The client inside a guard's `transaction`, where a further savepoint takes SQL.
struct InSavepoint<'c>(&'c mut Client);

impl Session for InSavepoint<'_> {
    fn run<'a>(&'a mut self, sql: &'a str) -> Work<'a> {
        self.0.run(sql)
    }

    fn run_prepared<'a>(&'a mut self, sql: &'a str) -> Work<'a> {
        self.0.run_prepared(sql)
    }

    fn atomically(&mut self, block: Block) -> Work<'_> {
        Box::pin(async {
            self.run("SAVEPOINT inner_block").await?;
            let mut savepoint = RollbackOnDrop(Some(self.0));
            block(&mut InSavepoint(savepoint.0.as_mut().unwrap())).await?;
            savepoint.0.take().unwrap().run("RELEASE inner_block").await
        })
    }
}

/// Does what the savepoints of tokio-postgres do when they are dropped. The first poll sends the statements.
struct RollbackOnDrop<'c>(Option<&'c mut Client>);

impl Drop for RollbackOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(client) = &self.0 {
            client
                .batch_execute("ROLLBACK TO inner_block; RELEASE inner_block")
                .now_or_never();
        }
    }
}

#[tokio::test]
async fn pool_without_the_guard_is_rejected() {
    let server = PrivateServer::postgres().unwrap();
    let url = server.create_database("orders").unwrap();
    let store = PostgresDatabase::open(&url).await.unwrap();
    let error = DriverDatabase::open(store, builder(&url).build().unwrap())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("tokio_postgres::guard"), "{error}");
}

#[tokio::test]
async fn clients_own_transaction_commits_nothing() {
    let shop =
        Shop::<WithDeadpool>::start(PrivateServer::postgres().unwrap().into(), Settings::DEFAULT).await;
    let result = shop.synod.transaction(async |txn| {
        let mut tx = txn.begin(&shop.orders.attached).await?;
        tx.batch_execute(&insert("before")).await?;
        let client: &mut Client = &mut tx;
        let nested = client.transaction().await?;
        nested.batch_execute(&insert("nested")).await?;
        let _ignored = nested.commit().await;
        let _ignored = tx.batch_execute(&insert("after")).await;
        tx.end();
        Ok::<_, BoxError>(())
    });
    assert!(!synod::is_retryable(&result.await.unwrap_err()));
    assert!(shop.orders.effects().await.is_empty());
}
