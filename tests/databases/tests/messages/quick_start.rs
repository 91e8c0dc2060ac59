//! The quick start in the documentation of `synod::outbox`: an existing pool, and neither a coordinator nor settings for
//! two-phase commit.

use std::time::Duration;

use sqlx::{MySqlPool, PgPool};
use synod::BoxError;
use synod::outbox::{Consumer, Message, Outbox, sink_fn};
use synod::stores::mysql::MySqlOptions;
use synod::stores::postgres::PostgresOptions;
use synod_conformance::PrivateServer;

/// A macro, because sqlx's pools share no suitable trait.
macro_rules! quick_start {
    ($options:ty, $pool:expr) => {{
        let pool = $pool;
        sqlx::query("CREATE TABLE orders (id INT)").execute(&pool).await?;
        let (mailbox, mut mail) = tokio::sync::mpsc::unbounded_channel();

        let db = <$options>::default().open_pool(&pool).await?;
        let mailer = sink_fn(move |message| {
            mailbox.send(message).unwrap();
            async { Ok(()) }
        });
        let consumer = Consumer::new("mailer", mailer).topic("orders");
        let outbox = Outbox::builder(&db).consumer(consumer).open().await?;

        let mut tx = pool.begin().await?;
        sqlx::query("INSERT INTO orders (id) VALUES (17)")
            .execute(&mut *tx)
            .await?;
        let message = Message::new("orders", "order 17 was placed").key("customer-7");
        let id = outbox.publish(&mut tx, message).await?;
        tx.commit().await?;

        let message = tokio::time::timeout(Duration::from_secs(60), mail.recv())
            .await?
            .unwrap();
        assert_eq!(
            (message.id, message.body),
            (id.to_string(), "order 17 was placed".into())
        );
        Ok(())
    }};
}

#[tokio::test]
async fn postgres_needs_no_prepared_transactions() -> Result<(), BoxError> {
    let server = PrivateServer::postgres()?;
    // PostgreSQL's defaults.
    server.start_with(&[("max_prepared_transactions", "0"), ("lock_timeout", "0")])?;
    quick_start!(
        PostgresOptions,
        PgPool::connect(&server.create_database("shop")?).await?
    )
}

#[tokio::test]
async fn mysql_needs_only_a_pool() -> Result<(), BoxError> {
    let url = super::mysql::SERVER.create_database("quick_start")?;
    quick_start!(MySqlOptions, MySqlPool::connect(&url).await?)
}
