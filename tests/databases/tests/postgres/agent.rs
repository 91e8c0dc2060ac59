//! An agent in the test's process, whose scripts the test runs itself.

use std::sync::Arc;

use serde_json::{Value, json};
use sqlx::PgConnection;
use synod::agent::{Agent, Client, ConnectionSettings, DatabaseSettings, MIN_CONNECTIONS, Running};
use synod::inbox::Inbox;
use synod::steps::StepId;
use synod::testing::Coordinator;
use synod_rigs::STEP_TIMEOUT;
use synod_sdk_tests::sql::join_script;
use synod_sdk_tests::wire::{VERSION, Wire};
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;

use super::run;
use crate::branch;

pub(super) const TOPIC: &str = "orders";

pub(super) struct InProcessAgent {
    agent: Arc<Agent>,
    /// Passes messages to the workers of [`TOPIC`].
    pub(super) inbox: Inbox,
    _coordinator: Coordinator,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScopeKind {
    Branch,
    ReadOnlyRoute,
    Barrier,
}

/// An open scope, with the scripts of its local transaction.
pub(super) struct ScriptedScope {
    wire: Wire,
    scripts: Value,
}

impl ScopeKind {
    pub(super) const ALL: [Self; 3] = [Self::Branch, Self::ReadOnlyRoute, Self::Barrier];
}

impl InProcessAgent {
    pub(super) async fn start(url: &str) -> Self {
        let coordinator = Coordinator::start().await.unwrap();
        let participant = coordinator.participant().await.unwrap();
        let agent = Agent::new("shop", Some(participant), CancellationToken::new());
        let settings = DatabaseSettings {
            name: None,
            connection: ConnectionSettings {
                url: url.to_owned(),
                schema: None,
                role: None,
                max_connections: MIN_CONNECTIONS,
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
            agent: Arc::new(agent),
            _coordinator: coordinator,
        }
    }

    /// A barrier ignores the deadline.
    pub(super) async fn open(&self, kind: ScopeKind, deadline_ms: u64) -> ScriptedScope {
        let opening = match kind {
            ScopeKind::Branch => json!({ "op": "begin", "deadline_ms": deadline_ms }),
            ScopeKind::ReadOnlyRoute => {
                json!({ "op": "begin", "deadline_ms": deadline_ms, "mode": "read_only" })
            }
            ScopeKind::Barrier => {
                let branch = branch(STEP_TIMEOUT).branch;
                let id = StepId { branch, number: 1 };
                json!({ "op": "barrier", "id": id, "phase": "try", "input": "null" })
            }
        };
        let mut wire = self.connect().await;
        request(&mut wire, opening).await;
        ScriptedScope::new(wire).await
    }

    pub(super) async fn subscribe(&self) -> Wire {
        let mut wire = self.connect().await;
        request(&mut wire, json!({ "op": "subscribe", "topic": TOPIC })).await;
        wire
    }

    async fn connect(&self) -> Wire {
        let (near, far) = UnixStream::pair().unwrap();
        let agent = self.agent.clone();
        tokio::spawn(async move {
            let client = Client::accept(Box::new(far), None).await.unwrap();
            agent.serve(client).await;
        });
        let mut wire = Wire::new(near);
        request(&mut wire, json!({ "op": "hello", "version": VERSION })).await;
        wire
    }
}

impl ScriptedScope {
    pub(super) async fn of_next_message(mut worker: Wire) -> Self {
        while request(&mut worker, json!({ "op": "next" })).await["messages"].is_null() {}
        Self::new(worker).await
    }

    async fn new(mut wire: Wire) -> Self {
        let scripts = request(&mut wire, json!({ "op": "branch" })).await;
        Self { wire, scripts }
    }

    pub(super) async fn run_begin(&self, connection: &mut PgConnection) -> sqlx::Result<()> {
        let script = join_script(&self.scripts, &self.scripts["begin"], false);
        run(connection, &format!("BEGIN; {script}")).await
    }

    pub(super) async fn run_end(&self, connection: &mut PgConnection) -> sqlx::Result<()> {
        run(
            connection,
            &join_script(&self.scripts, &self.scripts["end"], true),
        )
        .await
    }

    /// Runs the `end` script, and has the agent verify it. Returns the connection to the agent.
    pub(super) async fn commit(mut self, connection: &mut PgConnection) -> Wire {
        self.run_end(connection).await.unwrap();
        request(&mut self.wire, json!({ "op": "end" })).await;
        self.wire
    }
}

async fn request(wire: &mut Wire, request: Value) -> Value {
    let reply = wire.request(&request).await.unwrap();
    assert!(reply["error"].is_null(), "{request}: {reply}");
    reply
}
