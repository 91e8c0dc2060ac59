//! The [program](super::service) of a service that embeds the Rust library, with its default settings.

use super::service::{SERVICE, now};
use crate::ComparisonError;
use std::env::var;
use synod::BoxError;
use synod::inbox::{Delivery, HandlerTransaction, Inbox};
use synod::outbox::{Consumer, Message, Outbox};
use synod::stores::postgres::PostgresDatabase;
use tokio::task::block_in_place;

const NUMBER_DIGITS: usize = 10;
const UPDATE: &str =
    "UPDATE counters SET applied_count = applied_count + 1, number_sum = number_sum + $1 WHERE id = $2";

pub(crate) async fn run() -> Result<(), ComparisonError> {
    let (database, topic) = (
        PostgresDatabase::open(&var("DATABASE_URL")?).await?,
        var("TOPIC")?,
    );
    let inbox = Inbox::builder(&database, SERVICE);
    let inbox = match &*var("HANDLER")? {
        "batch" => inbox.handle_batch(&topic, apply),
        _ => inbox.handle(&topic, |delivery, tx| apply(vec![delivery], tx)),
    };
    let consumer = Consumer::new(&topic, inbox.open().await?).topic(&topic);
    let outbox = Outbox::builder(&database).consumer(consumer).open().await?;
    println!("ready");

    while let Some(line) = block_in_place(|| std::io::stdin().lines().next()).transpose()? {
        let ["publish", count, key_count, body_bytes] = Vec::from_iter(line.split(' '))[..] else {
            return Err(format!("unknown command `{line}`").into());
        };
        let key_count: u32 = key_count.parse()?;
        let filler = "x".repeat(body_bytes.parse::<usize>()? - NUMBER_DIGITS);
        let start = now();
        let mut tx = database.pool().begin().await?;
        for number in 0..count.parse::<u32>()? {
            let message = Message::new(&topic, format!("{number:0NUMBER_DIGITS$}{filler}"));
            let key = (number % key_count).to_string();
            outbox.publish(&mut tx, message.key(key)).await?;
        }
        tx.commit().await?;
        println!("{:?}", [start, now()]);
    }
    Ok(())
}

async fn apply(
    deliveries: Vec<Delivery>,
    mut tx: HandlerTransaction<PostgresDatabase>,
) -> Result<(), BoxError> {
    for delivery in deliveries {
        let number: i64 = str::from_utf8(&delivery.body[..NUMBER_DIGITS])?.parse()?;
        let key: i32 = str::from_utf8(&delivery.key)?.parse()?;
        sqlx::query(UPDATE)
            .bind(number)
            .bind(key)
            .execute(&mut *tx)
            .await?;
    }
    Ok(())
}
