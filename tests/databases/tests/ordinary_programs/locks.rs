//! A lock that is granted after a branch has taken its snapshot (T32).

use std::ops::DerefMut;
use std::time::Duration;

use sqlx::{Connection, Executor};
use synod::resource::ResourceManager;
use synod::stores::mysql::{Isolation, MySqlDatabase};
use synod::{Attached, BoxError, Participant};

use super::Shop;

/// Returns whether a transaction can require a lock that was granted before its branch, after its begin, and after its first
/// statement.
async fn accepted_locks<R, C>(synod: &Participant, db: &Attached<R>) -> Result<[bool; 3], BoxError>
where
    R: ResourceManager<Transaction: DerefMut<Target = C>>,
    C: Connection,
    for<'c> &'c mut C: Executor<'c, Database = C::Database>,
{
    let lease = synod.lease(Duration::from_secs(60)).await?;
    let txn = synod.begin();
    let before = lease.lock("before").await?;
    let mut tx = txn.begin(db).await?;
    let after_begin = lease.lock("after-begin").await?;
    tx.execute("SELECT 1").await?;
    let after_statement = lease.lock("after-statement").await?;
    let is_accepted = |lock| {
        let required = txn.require(lock);
        required
            .inspect_err(|error| assert!(error.to_string().contains("snapshot"), "{error}"))
            .is_ok()
    };
    Ok([&before, &after_begin, &after_statement].map(is_accepted))
}

#[tokio::test] // Covers T32.
async fn lock_must_precede_the_begin_of_a_snapshot_on_postgres() -> Result<(), BoxError> {
    let shop = Shop::start().await?;
    assert_eq!(accepted_locks(&shop.synod, &shop.orders).await?, [true; 3]);
    let strict = shop.orders.with(|db| db.isolation(Isolation::RepeatableRead));
    assert_eq!(accepted_locks(&shop.synod, &strict).await?, [true, false, false]);
    Ok(())
}

#[tokio::test] // Covers T32.
async fn lock_must_precede_the_first_statement_of_a_snapshot_on_mysql() -> Result<(), BoxError> {
    let (shop, mysql) = (Shop::start().await?, crate::start_mysql()?);
    let store = MySqlDatabase::open(&mysql.create_database("orders")?).await?;
    let orders = shop.synod.attach(store).await?;
    assert_eq!(accepted_locks(&shop.synod, &orders).await?, [true; 3]);
    let strict = orders.with(|db| db.isolation(Isolation::RepeatableRead));
    assert_eq!(accepted_locks(&shop.synod, &strict).await?, [true, true, false]);
    Ok(())
}
