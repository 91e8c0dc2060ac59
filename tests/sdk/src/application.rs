//! The least that an application does with its agent, for the tests and benchmarks that run many agents.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base64::Engine as _;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::sql::{Sql, join_script};
use crate::wire::Wire;

type BoxError = Box<dyn Error + Send + Sync>;

const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// The table in which handlers record their messages, in the order of their inserts.
pub fn effects_table(url: &str) -> &'static str {
    match url.starts_with("postgres") {
        true => "CREATE TABLE effects (position BIGSERIAL PRIMARY KEY, body VARCHAR(40) NOT NULL)",
        false => {
            "CREATE TABLE effects (position BIGINT AUTO_INCREMENT PRIMARY KEY, body VARCHAR(40) NOT NULL)"
        }
    }
}

/// Returns the script that publishes these numbers in one transaction. The message `N` has the key `N % key_count`.
pub fn publish_script(url: &str, topic: &str, numbers: std::ops::Range<u32>, key_count: u32) -> String {
    let publish = |number| match (url.starts_with("postgres"), number % key_count) {
        (true, key) => format!("SELECT synod.publish('{topic}', '{number}'::text, '{key}');"),
        (false, key) => format!("CALL synod_publish('{topic}', '{number}', '{key}', NULL, NULL);"),
    };
    format!("BEGIN; {} COMMIT", String::from_iter(numbers.map(publish)))
}

/// Checks that the messages of [`publish_script`] below `count` have each taken effect once, and in order per key.
pub async fn check_effects(url: &str, count: u32, key_count: u32) -> Result<(), BoxError> {
    let select = "SELECT body FROM effects ORDER BY position";
    let bodies = Sql::connect(url).await?.run(select).await?;
    let mut applied = bodies
        .iter()
        .map(|body| body.parse())
        .collect::<Result<Vec<u32>, _>>()?;
    let mut expected = Vec::from_iter(0..count);
    for numbers in [&mut applied, &mut expected] {
        numbers.sort_by_key(|number| number % key_count);
    }
    match applied == expected {
        true => Ok(()),
        false => Err(format!("messages were lost, repeated or reordered; by key: {applied:?}").into()),
    }
}

/// A job that a worker has received.
#[derive(Clone, Debug)]
pub struct Job {
    /// The socket of its agent.
    pub socket: PathBuf,
    /// A message's body, or a step's input.
    pub content: String,
    pub received_at: Instant,
}

/// An instance of a service with one database.
#[derive(Clone, Debug)]
pub struct Application {
    socket: PathBuf,
    url: String,
}

/// Runs transactions, one at a time.
#[derive(Debug)]
pub struct Client {
    wire: Wire,
    sql: Sql,
}

impl Application {
    #[must_use]
    pub fn new(socket: &Path, url: &str) -> Self {
        Self {
            socket: socket.to_owned(),
            url: url.to_owned(),
        }
    }

    async fn wire(&self) -> Result<Wire, BoxError> {
        Ok(Wire::connect(&self.socket).await?)
    }

    pub async fn client(&self) -> Result<Client, BoxError> {
        Ok(Client {
            wire: self.wire().await?,
            sql: Sql::connect(&self.url).await?,
        })
    }

    /// Subscribes a worker with the fields of the request `subscribe`, and adds it to `workers`. It reports each job, and then
    /// takes `duration` for it. It connects to the database at its first message, which it records in the
    /// [`effects_table`].
    pub async fn start_worker(
        &self,
        workers: &mut JoinSet<()>,
        mut subscription: Value,
        duration: Duration,
        jobs: &mpsc::UnboundedSender<Job>,
    ) -> Result<(), BoxError> {
        subscription["op"] = "subscribe".into();
        let mut first = Some(self.subscribe(&subscription).await?);
        let (application, jobs) = (self.clone(), jobs.clone());
        workers.spawn(async move {
            loop {
                let wire = match first.take() {
                    Some(wire) => Ok(wire),
                    None => application.subscribe(&subscription).await,
                };
                if let Ok(wire) = wire {
                    _ = application.work(wire, duration, &jobs).await;
                }
                tokio::time::sleep(RECONNECT_DELAY).await;
            }
        });
        Ok(())
    }

    async fn subscribe(&self, subscription: &Value) -> Result<Wire, BoxError> {
        let mut wire = self.wire().await?;
        request(&mut wire, subscription.clone()).await?;
        Ok(wire)
    }

    async fn work(
        &self,
        mut wire: Wire,
        duration: Duration,
        jobs: &mpsc::UnboundedSender<Job>,
    ) -> Result<(), BoxError> {
        let mut connection = None;
        loop {
            let job = request(&mut wire, json!({ "op": "next" })).await?;
            let message = &job["messages"][0];
            let content = match (message["body"].as_str(), job["step"]["input"].as_str()) {
                (Some(body), _) => {
                    String::from_utf8(base64::engine::general_purpose::STANDARD.decode(body)?)?
                }
                (None, Some(input)) => input.to_owned(),
                (None, None) => continue,
            };
            _ = jobs.send(Job {
                socket: self.socket.clone(),
                content: content.clone(),
                received_at: Instant::now(),
            });
            tokio::time::sleep(duration).await;
            let mut end = json!({ "op": "end" });
            if message.is_object()
                && let Err(error) = self.apply(&mut wire, &mut connection, &content).await
            {
                end["error"] = json!({ "message": error.to_string(), "retryable": true });
            }
            request(&mut wire, end).await?;
        }
    }

    /// After an error, the connection is closed.
    async fn apply(&self, wire: &mut Wire, connection: &mut Option<Sql>, body: &str) -> Result<(), BoxError> {
        let mut sql = match connection.take() {
            Some(sql) => sql,
            None => Sql::connect(&self.url).await?,
        };
        let scripts = request(wire, json!({ "op": "branch" })).await?;
        run_work(
            &mut sql,
            &scripts,
            &format!("INSERT INTO effects (body) VALUES ('{body}')"),
        )
        .await?;
        *connection = Some(sql);
        Ok(())
    }
}

impl Client {
    /// Commits a statement in a global transaction. After an error, the client is unusable.
    pub async fn commit(&mut self, statement: &str) -> Result<(), BoxError> {
        let opened = request(&mut self.wire, json!({ "op": "begin" })).await?;
        let offers = opened["branches"]
            .as_object()
            .ok_or("the reply has no branches")?;
        let (name, offer) = offers.iter().next().ok_or("the agent has no database")?;
        let scripts = match offer {
            Value::Null => request(&mut self.wire, json!({ "op": "branch" })).await?,
            offer => offer.clone(),
        };
        let receipt = run_work(&mut self.sql, &scripts, statement).await?;
        let end = json!({ "op": "end", "branches": { name: { "receipt": receipt } } });
        request(&mut self.wire, end).await.map(drop)
    }
}

/// Sends a request, and turns an error in its reply into one.
pub async fn request(wire: &mut Wire, request: Value) -> Result<Value, BoxError> {
    let reply = wire.request(&request).await?;
    match reply["error"].is_null() {
        true => Ok(reply),
        false => Err(format!("{request} failed: {reply}").into()),
    }
}

/// Runs the `begin` script and the statement.
pub async fn begin_work(sql: &mut Sql, scripts: &Value, statement: &str) -> sqlx::Result<()> {
    let prefix = if scripts["engine"] == "postgres" {
        "BEGIN; "
    } else {
        ""
    };
    sql.run(&(prefix.to_owned() + &join_script(scripts, &scripts["begin"], false)))
        .await?;
    sql.run(statement).await.map(drop)
}

/// Runs a statement between the scripts, and returns the receipt.
pub async fn run_work(sql: &mut Sql, scripts: &Value, statement: &str) -> sqlx::Result<Option<String>> {
    begin_work(sql, scripts, statement).await?;
    Ok(sql.run(&join_script(scripts, &scripts["end"], true)).await?.pop())
}
