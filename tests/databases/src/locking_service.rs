//! A service that locks a row and keeps its transaction busy, so that a test can pause it at any time. Usage:
//! `locking_service DATABASE branch|inbox DEADLINE_SECONDS`. With a deadline of 0 it locks nothing, and is only
//! another instance of the service.

use std::time::Duration;

use sqlx::Executor;
use synod::inbox::Inbox;
use synod::outbox::{Consumer, Message, Outbox};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::{BoxError, Participant, TransactionOptions};

/// Runs the service on a resource manager. A macro, because sqlx's connection types share no suitable trait.
macro_rules! serve {
    ($store:expr, $mode:expr, $deadline:expr) => {{
        let (store, deadline) = ($store, $deadline);
        // Each statement restarts the server's idle timeout.
        macro_rules! hold_lock {
            ($tx:ident) => {{
                $tx.execute("UPDATE items SET count = count - 1 WHERE name = 'bolt'")
                    .await?;
                println!("ready");
                loop {
                    $tx.execute("SELECT 1").await?;
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
            }};
        }
        if $mode == "inbox" {
            let inbox = Inbox::builder(&store, "shop").handler_timeout(deadline);
            let inbox = inbox.handle("sales", async |_, mut tx| hold_lock!(tx));
            let inbox = inbox.open().await?;
            if deadline.is_zero() {
                return idle().await;
            }
            let consumer = Consumer::new("shop", inbox);
            let outbox = Outbox::builder(&store)
                .consumer(consumer.topic("sales"))
                .open_without_relay()
                .await?;
            let mut tx = store.pool().begin().await?;
            outbox
                .publish(&mut tx, Message::new("sales", "1").key("bolt"))
                .await?;
            tx.commit().await?;
            match outbox.run_relay().await {}
        } else {
            let coordinator = std::env::var("COORDINATOR")?;
            let participant = Participant::builder()
                .coordinators([coordinator])
                .connect()
                .await?;
            let database = participant.attach(store).await?;
            if deadline.is_zero() {
                return idle().await;
            }
            let txn = participant
                .begin_with(TransactionOptions::default().deadline(deadline))
                .unwrap();
            let mut tx = txn.begin(&database).await?;
            hold_lock!(tx)
        }
    }};
}

async fn idle() -> Result<(), BoxError> {
    println!("ready");
    std::future::pending().await
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    synod_rigs::log_to_stderr();
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [database, mode, seconds] = &arguments[..] else {
        return Err("usage: locking_service DATABASE branch|inbox DEADLINE_SECONDS".into());
    };
    let deadline = Duration::from_secs(seconds.parse()?);
    if database.starts_with("postgres:") {
        serve!(PostgresDatabase::open(database).await?, mode, deadline)
    } else {
        serve!(MySqlDatabase::open(database).await?, mode, deadline)
    }
}
