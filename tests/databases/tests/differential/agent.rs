//! Runs the programs between the agent's scripts, as an SDK does. This file is a submodule of both `postgres` and `mysql`.

use std::sync::Arc;

use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Executor as _, Row as _};
use synod::agent::{Agent, Client, ConnectionSettings, DatabaseSettings, Running};
use synod::inbox::{Delivery, Inbox};
use synod::outbox::Sink as _;
use synod::steps::StepId;
use synod::{BoxError, Participant};
use synod_rigs::STEP_TIMEOUT;
use synod_sdk_tests::sql::join_script;
use synod_sdk_tests::wire::{VERSION, Wire};
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;

use super::runs::{Report, Run, report, report_with_record};
use super::{Connection, connect_as_sdk};
use crate::branch;
use crate::differential::GROUP_LEN;

const TOPIC: &str = "agent-programs";

/// An agent, and an application that uses it.
pub(super) struct AgentSubject {
    url: String,
    agent: Arc<Agent>,
    inbox: Inbox,
}

impl AgentSubject {
    pub(super) async fn new(participant: Participant, url: &str) -> Self {
        let agent = Agent::new("agent", Some(participant), CancellationToken::new());
        let settings = DatabaseSettings {
            name: None,
            connection: ConnectionSettings {
                url: url.to_owned(),
                schema: None,
                role: None,
                // Every second connection above the minimum is for work, so each concurrent run gets its own. On a
                // busy machine, they could time out in the queue for a shared one.
                max_connections: synod::agent::MIN_CONNECTIONS + 2 * u32::try_from(GROUP_LEN).unwrap(),
            },
            is_optional: false,
            consumers: Vec::new(),
            subscriptions: Vec::new(),
        };
        agent.set_databases(vec![settings]);
        // The test is the source, so there is nothing to open.
        let source = agent.add_source(
            None,
            TOPIC,
            Box::new(|_| Box::pin(async { Ok(Box::new(()) as Running) })),
        );
        Self {
            inbox: source.await.unwrap(),
            url: url.to_owned(),
            agent: Arc::new(agent),
        }
    }

    /// Every other run has no receipt, as if its driver could not join statements.
    pub(super) async fn run_branch(&self, run: &Run) -> Report {
        let mut wire = self.begin().await;
        if run.id.is_multiple_of(2) {
            return report(self.run_with_receipt(&mut wire, run).await);
        }
        let worked = self.work(&mut wire, run).await;
        report(end(&mut wire, worked).await)
    }

    async fn begin(&self) -> Wire {
        let mut wire = self.connect().await;
        request(&mut wire, &json!({ "op": "begin" })).await.unwrap();
        wire
    }

    async fn run_with_receipt(&self, wire: &mut Wire, run: &Run) -> Result<(), BoxError> {
        let (mut connection, scripts) = match self.begin_and_work(wire, run).await {
            Ok(begun) => begun,
            Err(error) => return end(wire, Err(error)).await,
        };
        let database = scripts["database"].as_str().unwrap();
        let branches = match read_receipt(&mut connection, &scripts, &scripts["end"]).await {
            Ok(receipt) => json!({ database: { "receipt": receipt } }),
            Err(error) => return end(wire, Err(error)).await,
        };
        request(wire, &json!({ "op": "end", "branches": branches }))
            .await
            .map(drop)
    }

    pub(super) async fn run_handler(&self, run: &Run) -> Report {
        let mut wire = self.connect().await;
        request(&mut wire, &json!({ "op": "subscribe", "topic": TOPIC }))
            .await
            .unwrap();
        let delivery = Delivery::new("test".to_owned(), run.id.to_string(), TOPIC.to_owned());
        let handling = async {
            while request(&mut wire, &json!({ "op": "next" })).await.unwrap()["messages"].is_null() {}
            let worked = self.work(&mut wire, run).await;
            let result = worked.as_ref().copied().map_err(|error| error.to_string().into());
            end(&mut wire, worked).await.unwrap();
            result
        };
        // The agent acknowledges a message only if it finds its deduplication row.
        let (acknowledged, result) = tokio::join!(self.inbox.send(vec![delivery]), handling);
        match acknowledged {
            Ok(()) => report_with_record(result, false, true),
            // The agent's result counts (T24). After a failed `COPY`, sqlx can miss the error of the `end` script.
            Err(error) => report(Err(error.into())),
        }
    }

    pub(super) async fn run_barrier(&self, run: &Run) -> Report {
        let branch = branch(STEP_TIMEOUT).branch;
        let id = StepId { branch, number: 1 };
        let barrier = json!({ "op": "barrier", "id": id, "phase": "try", "input": "null" });
        let mut wire = self.connect().await;
        request(&mut wire, &barrier).await.unwrap();
        let worked = self.work(&mut wire, run).await;
        let result = end(&mut wire, worked).await;
        let duplicate = request(&mut wire, &barrier).await.unwrap();
        report_with_record(result, false, duplicate["output"].is_string())
    }

    async fn connect(&self) -> Wire {
        let (near, far) = UnixStream::pair().unwrap();
        let agent = self.agent.clone();
        tokio::spawn(async move {
            let client = Client::accept(Box::new(far), None).await.unwrap();
            agent.serve(client).await;
        });
        let mut wire = Wire::new(near);
        request(&mut wire, &json!({ "op": "hello", "version": VERSION }))
            .await
            .unwrap();
        wire
    }

    async fn work(&self, wire: &mut Wire, run: &Run) -> Result<(), BoxError> {
        let (mut connection, scripts) = self.begin_and_work(wire, run).await?;
        run_script(&mut connection, &scripts["end"]).await
    }

    /// Each run has a new connection, because a program's settings stay on the connections of an application.
    async fn begin_and_work(&self, wire: &mut Wire, run: &Run) -> Result<(Connection, Value), BoxError> {
        let scripts = request(wire, &json!({ "op": "branch" })).await?;
        let mut connection = connect_as_sdk(&self.url).await?;
        connection
            .execute(AssertSqlSafe(join_script(&scripts, &scripts["begin"], false)))
            .await?;
        run.clone().execute_all(&mut connection).await?;
        Ok((connection, scripts))
    }
}

async fn read_receipt(
    connection: &mut Connection,
    scripts: &Value,
    script: &Value,
) -> Result<String, BoxError> {
    let rows = connection
        .fetch_all(AssertSqlSafe(join_script(scripts, script, true)))
        .await?;
    Ok(rows
        .last()
        .ok_or("the script returned no receipt")?
        .try_get_unchecked(0)?)
}

async fn run_script(connection: &mut Connection, script: &Value) -> Result<(), BoxError> {
    for text in script.as_array().unwrap() {
        connection.execute(AssertSqlSafe(text.as_str().unwrap())).await?;
    }
    Ok(())
}

async fn end(wire: &mut Wire, worked: Result<(), BoxError>) -> Result<(), BoxError> {
    let error = worked.err().map(|error| json!({ "message": error.to_string() }));
    request(wire, &json!({ "op": "end", "error": error }))
        .await
        .map(drop)
}

async fn request(wire: &mut Wire, request: &Value) -> Result<Value, BoxError> {
    let reply = wire.request(request).await.unwrap();
    match reply["error"].is_null() {
        true => Ok(reply),
        false => Err(reply.to_string().into()),
    }
}
