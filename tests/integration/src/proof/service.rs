//! The part of `proof_service` that does not depend on the broker.
//!
//! Some messages are *slow*: a process announces them in a file, and pauses at the worst moment for a crash. A relay
//! pauses after the broker's acknowledgement, and a consumer between the handler's write and the commit.

use std::fs::File;
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use synod::inbox::{Inbox, InboxError};
use synod::outbox::{Consumer, Delivery, Outbox, SendError, Sink};
use synod::stores::postgres::PostgresDatabase;
use synod::{BoxError, Participant};
use tokio::time::sleep;

use super::TOPIC;

/// A message is slow if its number is a multiple of this.
const SLOW_INTERVAL: i64 = 40;

const PAUSE: Duration = Duration::from_millis(200);

/// A message whose number is a multiple of this fails until it has been parked. No slow message does.
const FAILURE_INTERVAL: i64 = 37;

/// One instance of a relay or a consumer.
pub struct Service {
    store: PostgresDatabase,
    announcements: Arc<File>,
}

/// Adds the pause for slow messages to a sink.
struct PausingSink<S> {
    sink: S,
    announcements: Arc<File>,
}

impl Service {
    /// Opens the database, and the file for announcements.
    pub async fn open(database: &str, announcements: &str) -> Result<Self, BoxError> {
        Ok(Self {
            store: PostgresDatabase::open(database).await?,
            announcements: Arc::new(File::options().append(true).open(announcements)?),
        })
    }

    /// Relays the outbox to `sink`, until stdin is closed.
    pub async fn relay(self, sink: impl Sink) -> Result<(), BoxError> {
        let announcements = self.announcements;
        let consumer = Consumer::new("broker", PausingSink { sink, announcements }).topic(TOPIC);
        // Some messages are from global transactions, whose completion only the coordinator knows.
        let participant = Participant::from_env()?.connect().await?;
        let database = participant.attach(self.store).await?;
        serve(Outbox::builder(&database).consumer(consumer).open().await?).await
    }

    /// Opens the inbox and the source, which feeds it, until stdin is closed.
    pub async fn consume<T>(
        self,
        open_source: impl AsyncFnOnce(&Inbox) -> Result<T, InboxError>,
    ) -> Result<(), BoxError> {
        let announcements = self.announcements;
        let inbox = Inbox::builder(&self.store, "proof").handle(TOPIC, move |delivery, mut tx| {
            let announcements = announcements.clone();
            async move {
                let number = number_of(&delivery);
                let insert = sqlx::query("INSERT INTO applied (key, number) VALUES ($1, $2)");
                let key = std::str::from_utf8(&delivery.key)?;
                insert.bind(key).bind(number).execute(&mut *tx).await?;
                if number % SLOW_INTERVAL == 0 {
                    pause(&announcements, number).await;
                } else if number % FAILURE_INTERVAL == 0 && delivery.attempt == 1 {
                    return Err("the first attempt fails".into());
                }
                Ok(())
            }
        });
        serve(open_source(&inbox.open().await?).await?).await
    }
}

impl<S: Sink> Sink for PausingSink<S> {
    async fn send(&self, run: Vec<Delivery>) -> Result<(), SendError> {
        let slow = run
            .iter()
            .map(number_of)
            .find(|number| number % SLOW_INTERVAL == 0);
        self.sink.send(run).await?;
        if let Some(number) = slow {
            pause(&self.announcements, number).await;
        }
        Ok(())
    }

    async fn ready(&self, topic: &str) -> Result<(), BoxError> {
        self.sink.ready(topic).await
    }

    fn max_concurrent_runs(&self) -> usize {
        self.sink.max_concurrent_runs()
    }
}

/// Keeps an outbox or a source running until stdin is closed.
async fn serve<T>(running: T) -> Result<(), BoxError> {
    let (close, closed) = tokio::sync::oneshot::channel();
    std::thread::spawn(|| close.send(std::io::stdin().lines().count()));
    println!("ready");
    closed.await?;
    drop(running);
    // Lets the client leave the broker in the background.
    sleep(Duration::from_millis(500)).await;
    Ok(())
}

async fn pause(mut announcements: &File, number: i64) {
    // A single write, so that the lines of several processes do not mix.
    let line = format!("{} {number}\n", std::process::id());
    announcements.write_all(line.as_bytes()).unwrap();
    sleep(PAUSE).await;
}

fn number_of(delivery: &Delivery) -> i64 {
    std::str::from_utf8(&delivery.body).unwrap().parse().unwrap()
}
