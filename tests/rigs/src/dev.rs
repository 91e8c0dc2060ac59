//! Runs `synod dev`, and reads what it prints at startup.

use std::collections::BTreeMap;
use std::path::Path;

use crate::STARTUP_TIMEOUT;
use crate::process::{ChildProcess, command};

/// What `synod dev` has printed by the time its cluster, its console and its agents are ready.
#[derive(Debug, Default)]
pub struct DevOutput {
    /// Separated by commas.
    pub coordinators: String,
    pub console_url: String,
    /// The exported variables. Their values are quoted for a shell where necessary.
    pub variables: BTreeMap<String, String>,
}

impl DevOutput {
    /// `services` are those that its command names. It must run at least one agent.
    pub async fn read(dev: &mut ChildProcess, services: &[&str]) -> Self {
        let mut output = Self::default();
        while !output.is_complete(services) {
            let line = dev.line_within(STARTUP_TIMEOUT, "").await;
            match line.split_once(' ') {
                Some(("ready", addresses)) => output.coordinators = addresses.to_owned(),
                Some(("console", url)) => output.console_url = url.to_owned(),
                Some(("export", assignment)) => {
                    let (name, value) = assignment.split_once('=').unwrap();
                    output.variables.insert(name.to_owned(), value.to_owned());
                }
                _ => {}
            }
        }
        output
    }

    /// Returns the lines that a reader pastes into a shell.
    pub fn exports(&self) -> String {
        let lines = self
            .variables
            .iter()
            .map(|(name, value)| format!("export {name}={value}"));
        Vec::from_iter(lines).join("\n")
    }

    fn is_complete(&self, services: &[&str]) -> bool {
        let agents = self.variables.keys().filter(|name| name.ends_with("SYNOD_AGENT"));
        // The first named service also has the variable without a prefix.
        let has_all_agents = agents.count() > services.len();
        has_all_agents && !self.coordinators.is_empty() && !self.console_url.is_empty()
    }
}

/// `synod dev --postgres`, with which every quickstart begins, on free ports.
pub struct DevCluster {
    pub output: DevOutput,
    _process: ChildProcess,
}

impl DevCluster {
    /// Keeps its log in `directory`.
    pub async fn start(directory: &Path, services: &[&str]) -> Self {
        let mut dev = command("synod");
        dev.args(["dev", "--postgres", "--ports=0,0,0", "--listen=127.0.0.1:0"]);
        dev.args(services);
        let mut dev = ChildProcess::start("dev", dev, directory);
        Self {
            output: DevOutput::read(&mut dev, services).await,
            _process: dev,
        }
    }

    /// Returns the URL of the first service's database.
    pub fn database_url(&self) -> &str {
        &self.output.variables["DATABASE_URL"]
    }

    /// Returns the URL of another database on its server.
    pub fn url_of(&self, database: &str) -> String {
        with_database(self.database_url(), database)
    }
}

pub fn with_database(url: &str, database: &str) -> String {
    format!("{}/{database}", url.rsplit_once('/').unwrap().0)
}
