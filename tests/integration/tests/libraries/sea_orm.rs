//! SeaORM, and what only it has.

use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use sea_orm::{
    ActiveModelTrait as _, ConnectionTrait as _, DatabaseConnection, DatabaseTransaction, EntityTrait as _,
    IsolationLevel, QueryOrder as _, Set, Statement, TransactionTrait as _,
};
use synod::inbox::HandlerTransaction;
use synod::outbox::{Message, Outbox};
use synod::resource::ResourceError;
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::stores::sea_orm::Savepoint;
use synod::{BoxError, BranchTransaction};
use synod_conformance::PrivateServer;

use crate::fixture::{Shop, insert};
use crate::library::{Block, Library, Session, Settings, Work};

macro_rules! library {
    ($name:ident, $store:ty) => {
        pub(crate) struct $name;

        impl Library for $name {
            type Store = $store;
            type Database = $store;

            fn open(store: $store, _: &str, _: u32) -> BoxFuture<'_, Result<$store, ResourceError>> {
                Box::pin(async { Ok(store) })
            }

            fn branch(tx: &mut BranchTransaction<$store>) -> &mut dyn Session {
                tx
            }

            fn handler(tx: &mut HandlerTransaction<$store>) -> &mut dyn Session {
                tx
            }

            fn connect(database: &$store) -> BoxFuture<'_, Result<Box<dyn Session>, BoxError>> {
                let connection = DatabaseConnection::from(database.pool().clone());
                Box::pin(async { Ok(Box::new(connection) as Box<dyn Session>) })
            }

            fn publish_locally<'a>(
                database: &'a $store,
                outbox: &'a Outbox<$store>,
                message: Message,
                commits: bool,
            ) -> Work<'a> {
                Box::pin(async move {
                    let tx = DatabaseConnection::from(database.pool().clone())
                        .begin()
                        .await?;
                    outbox.publish_in(&tx, message).await?;
                    match commits {
                        true => Ok(tx.commit().await?),
                        false => Ok(tx.rollback().await?),
                    }
                })
            }
        }

        impl_session!(BranchTransaction<$store>, HandlerTransaction<$store>);
    };
}

macro_rules! impl_session {
    ($($connection:ty),*) => {$(
        impl Session for $connection {
            fn run<'a>(&'a mut self, sql: &'a str) -> Work<'a> {
                Box::pin(async move { Ok(self.execute_unprepared(sql).await.map(drop)?) })
            }

            fn run_prepared<'a>(&'a mut self, sql: &'a str) -> Work<'a> {
                let statement = Statement::from_string(self.get_database_backend(), sql);
                Box::pin(async move { Ok(self.execute_raw(statement).await.map(drop)?) })
            }

            fn atomically(&mut self, block: Block) -> Work<'_> {
                Box::pin(async move {
                    let mut tx = (*self).begin().await?;
                    block(&mut tx).await?;
                    Ok(tx.commit().await?)
                })
            }
        }
    )*};
}

impl_session!(DatabaseConnection, DatabaseTransaction, Savepoint);
library!(OnPostgres, PostgresDatabase);
library!(OnMySql, MySqlDatabase);

#[expect(unreachable_pub, reason = "SeaORM requires it")]
mod effect {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "effects")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub name: String,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

fn effect(name: &str) -> effect::ActiveModel {
    effect::ActiveModel {
        name: Set(name.to_owned()),
    }
}

async fn start() -> Shop<OnPostgres> {
    Shop::start(PrivateServer::postgres().unwrap().into(), Settings::DEFAULT).await
}

#[tokio::test]
async fn entities_streams_and_sqlx_share_a_guard() -> Result<(), BoxError> {
    let shop = start().await;
    let txn = shop.synod.begin();
    let mut tx = txn.begin(&shop.orders.attached).await?;
    tokio::try_join!(effect("bolt").insert(&tx), effect("nut").insert(&tx))?;
    sqlx::query("INSERT INTO effects VALUES ('screw')")
        .execute(&mut *tx)
        .await?;
    let duplicate = tx.transaction(|tx| Box::pin(effect("bolt").insert(tx)));
    duplicate.await.unwrap_err();

    let all = || effect::Entity::find().order_by_asc(effect::Column::Name);
    let first = all().stream(&tx).await?.try_next().await?;
    assert_eq!(first.unwrap().name, "bolt");
    let names: Vec<_> = all()
        .stream(&tx)
        .await?
        .map_ok(|row| row.name)
        .try_collect()
        .await?;
    assert_eq!(names, ["bolt", "nut", "screw"]);
    tx.end();
    assert!(shop.orders.effects().await.is_empty());
    txn.commit().await?;
    assert_eq!(shop.orders.effects().await, names);
    Ok(())
}

#[tokio::test]
async fn savepoint_cannot_outlive_its_guard_or_raise_the_isolation_level() -> Result<(), BoxError> {
    let shop = start().await;
    let txn = shop.synod.begin();
    let tx = txn.begin(&shop.orders.attached).await?;
    let stricter = tx
        .begin_with_config(Some(IsolationLevel::Serializable), None)
        .await;
    assert!(
        stricter
            .unwrap_err()
            .to_string()
            .contains("the store's `isolation`")
    );

    let savepoint = tx.begin().await?;
    savepoint.execute_unprepared(&insert("early")).await?;
    tx.end();
    txn.commit().await.unwrap_err();
    savepoint.execute_unprepared(&insert("late")).await.unwrap_err();
    savepoint.commit().await.unwrap_err();
    assert!(shop.orders.effects().await.is_empty());
    Ok(())
}
