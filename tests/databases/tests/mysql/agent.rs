//! An agent whose scripts a test runs itself.

use serde_json::json;
use synod::BoxError;
use synod::steps::StepId;
use synod_rigs::STEP_TIMEOUT;
use synod_rigs::process::{ChildProcess, command};
use synod_sdk_tests::wire::Wire;
use tempfile::TempDir;

use crate::branch;

pub(super) struct Agent {
    _process: ChildProcess,
    directory: TempDir,
}

impl Agent {
    pub(super) async fn start(url: &str) -> Result<Self, BoxError> {
        Self::start_with(url, &[]).await
    }

    pub(super) async fn start_with(url: &str, arguments: &[&str]) -> Result<Self, BoxError> {
        let directory = tempfile::tempdir()?;
        let mut agent = command("synod");
        agent.args(["agent", "--name", "shop", "--database", url, "--listen"]);
        agent.arg(directory.path().join("socket")).args(arguments);
        let mut process = ChildProcess::start("agent", agent, directory.path());
        process.line("listening").await;
        Ok(Self {
            _process: process,
            directory,
        })
    }

    pub(super) async fn connect(&self) -> std::io::Result<Wire> {
        Wire::connect(&self.directory.path().join("socket")).await
    }

    /// Returns the connection that keeps a new barrier open, and the scripts that begin and end its transaction.
    pub(super) async fn begin_barrier(&self) -> Result<(Wire, [String; 2]), BoxError> {
        let mut wire = self.connect().await?;
        let id = StepId {
            branch: branch(STEP_TIMEOUT).branch,
            number: 1,
        };
        wire.request(&json!({ "op": "barrier", "id": id, "phase": "try", "input": "null" }))
            .await?;
        let reply = wire.request(&json!({ "op": "branch" })).await?;
        let statements = |name: &str| serde_json::from_value::<Vec<String>>(reply[name].clone());
        Ok((
            wire,
            [statements("begin")?.join(";"), statements("end")?.join(";")],
        ))
    }
}
