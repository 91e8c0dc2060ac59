//! Checks of nested sqlx transactions within a branch, shared by both databases.

use std::ops::DerefMut;
use std::time::Duration;

use futures::FutureExt as _;
use sqlx::{AssertSqlSafe, Connection, Executor};
use synod::resource::{FinishResult, PrepareResult, ResourceManager};

use crate::branch;

const SELL: &str = "UPDATE items SET count = count - 1 WHERE name = 'bolt'";

/// Sells one bolt: the first nested transaction commits, and the second rolls back.
pub(crate) async fn check_nested_transaction_is_savepoint<S, C>(store: &S)
where
    S: ResourceManager<Transaction: DerefMut<Target = C>>,
    C: Connection,
    for<'c> &'c mut C: Executor<'c, Database = C::Database>,
{
    let context = branch(Duration::from_secs(60));
    let mut tx = store.begin(&context).await.unwrap();
    let mut inner = tx.begin().await.unwrap();
    inner.execute(AssertSqlSafe(SELL)).await.unwrap();
    inner.commit().await.unwrap();
    let mut inner = tx.begin().await.unwrap();
    inner.execute(AssertSqlSafe(SELL)).await.unwrap();
    inner.rollback().await.unwrap();
    let vote = store.prepare(&context, tx).await.unwrap();
    let PrepareResult::Durable = vote else {
        panic!("{vote:?}")
    };
    assert_eq!(
        store.commit(&context.branch).await.unwrap(),
        FinishResult::Applied
    );
}

/// Drops the future of `begin`, after which sqlx 0.9.1 rolls back more than the savepoint. The same
/// happens on PostgreSQL when `begin` follows a failed statement. No bolt may be sold.
pub(crate) async fn check_cancelled_savepoint_commits_nothing<S, C>(store: &S)
where
    S: ResourceManager<Transaction: DerefMut<Target = C>>,
    C: Connection,
    for<'c> &'c mut C: Executor<'c, Database = C::Database>,
{
    // The last count takes sqlx below any depth that it was made to assume.
    for count in [1, 3, 3, 40] {
        let context = branch(Duration::from_secs(60));
        let mut tx = store.begin(&context).await.unwrap();
        for number in 0..count {
            drop(tx.begin().now_or_never());
            if number % 2 == 1 {
                tx.execute(AssertSqlSafe("SELECT * FROM missing")).await.ok();
                tx.begin().await.ok();
            }
            tx.execute(AssertSqlSafe(SELL)).await.ok();
            if let Ok(mut inner) = tx.begin().await {
                inner.execute(AssertSqlSafe(SELL)).await.ok();
                inner.commit().await.ok();
            }
        }
        store.prepare(&context, tx).await.ok();
        store.abort(&context.branch).await.unwrap();
    }
}
