//! The PostgreSQL example from `participant/README.md`. It needs a coordinator and two databases with the tables that it modifies.

use std::time::Duration;
use synod::{BoxError, Participant, RetryOptions, stores::postgres::PostgresResource};

/// As you have it already.
async fn pay(database: &mut sqlx::PgConnection, customer: &str, cents: i64) -> sqlx::Result<()> {
    let pay = sqlx::query("UPDATE wallets SET cents = cents - $1 WHERE customer = $2");
    pay.bind(cents).bind(customer).execute(database).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let replicas = ["http://127.0.0.1:7401", "http://127.0.0.1:7402", "http://127.0.0.1:7403"];
    let participant = Participant::builder().coordinators(replicas).connect().await?;
    let wallets = PostgresResource::open("postgres://shop:secret@127.0.0.1/wallets").await?;
    let orders = PostgresResource::open("postgres://shop:secret@127.0.0.1/orders").await?;
    let (wallets, orders) = (participant.attach(wallets).await?, participant.attach(orders).await?);

    let buying = synod::retry(&participant, RetryOptions::default(), async |txn| {
        txn.branch(&wallets, async |mut tx| Ok(pay(&mut tx, "ada", 450).await?)).await?;
        let order = sqlx::query("INSERT INTO orders (customer, item) VALUES ('ada', 'bolt')");
        Ok(txn.branch(&orders, async |mut tx| Ok(order.execute(&mut *tx).await?)).await?)
    });
    let (_, committed) = buying.await?; // Both databases change, or neither does.
    committed.delivered(Duration::from_secs(5)).await?;
    participant.shutdown().await;
    Ok(())
}
