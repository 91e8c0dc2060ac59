//! The connection flags, and calls to one server or, through the library's [`LeaderClient`], to the leader.

use super::exit::{CliError, ExitKind};
use super::output;
use super::service::AuditInfoArgs;
use crate::errors;
use serde_json::Value;
use std::error::Error;
use std::time::Duration;
use synod::grpc::{LeaderClient, LeaderConnection, LeaderError};
use synod_proto::environment::host_and_port;
use synod_proto::v1;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_proto::v1::locks_client::LocksClient;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// Timeout for a request to one replica.
pub(super) const REPLICA_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for finding the leader and receiving its response.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum response size. It exceeds the coordinator's largest response, a page of a list.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// A connection to one replica.
#[derive(Clone, Debug)]
pub(super) struct ReplicaClient {
    pub(super) coordinator: CoordinatorClient<Channel>,
    pub(super) locks: LocksClient<Channel>,
}

impl ReplicaClient {
    pub(super) fn new(channel: Channel) -> Self {
        let coordinator = CoordinatorClient::new(channel.clone());
        Self {
            coordinator: coordinator.max_decoding_message_size(MAX_MESSAGE_BYTES),
            locks: LocksClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES),
        }
    }
}

/// Default endpoints: those of `synod dev`, and of a trial cluster on one machine.
const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403";

/// Options that locate the coordinator.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct Endpoints {
    /// Comma-separated replica addresses, each as HOST:PORT.
    #[arg(
        long = "endpoints",
        alias = "endpoint",
        env = "SYNOD_ENDPOINTS",
        value_name = "LIST",
        value_delimiter = ',',
        value_parser = host_and_port,
        default_value = DEFAULT_ENDPOINTS
    )]
    pub(super) list: Vec<String>,
    /// Timeout for finding the leader and receiving its response, in milliseconds [default: 10000]. For
    /// `status`, the timeout for each replica [default: 2000].
    #[arg(long, env = "SYNOD_TIMEOUT_MS", value_name = "MS")]
    timeout_ms: Option<u64>,
}

impl Endpoints {
    pub(super) fn timeout_or(&self, default: Duration) -> Duration {
        self.timeout_ms.map_or(default, Duration::from_millis)
    }

    fn leader_client(&self) -> LeaderClient {
        LeaderClient::new(&self.list, self.timeout_or(LEADER_TIMEOUT))
    }

    /// Appends these endpoints to each command quoted in `text`, so that it can be copied and run.
    fn append_to_commands(&self, text: &str) -> String {
        let list = self.list.join(",");
        if list == DEFAULT_ENDPOINTS {
            return text.to_owned();
        }
        let quoted = text.split('`').enumerate().map(|(index, part)| {
            match index % 2 == 1 && part.starts_with("synod ") {
                true => format!("{part} --endpoints {list}"),
                false => part.to_owned(),
            }
        });
        quoted.collect::<Vec<_>>().join("`")
    }
}

/// Options common to most subcommands that call the coordinator.
#[derive(Debug, clap::Args)]
pub(super) struct ClientArgs {
    #[command(flatten)]
    pub(super) endpoints: Endpoints,
    /// Print JSON.
    #[arg(long)]
    pub(super) json: bool,
}

impl ClientArgs {
    /// Prints a result, as [`output::show`] does.
    pub(super) fn show(&self, found: &Value, text: &str) -> Result<ExitKind, CliError> {
        output::show(self.json, found, &self.endpoints.append_to_commands(text))
    }
}

/// Options of the subcommands that perform an audited operator action.
#[derive(Debug, clap::Args)]
pub(super) struct OperatorArgs {
    #[command(flatten)]
    pub(super) audit: AuditInfoArgs,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

pub(super) fn block_on<T>(subcommand: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| {
            CliError::new(
                ExitKind::Failed,
                format!("cannot start the async runtime: {error}"),
            )
        })?
        .block_on(subcommand)
}

pub(super) async fn connect(address: &str, within: Duration) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| format!("`{address}` is not HOST:PORT: {error}"))?
        .connect_timeout(within)
        .tcp_nodelay(true);
    match timeout(within, endpoint.connect()).await {
        Ok(connected) => connected.map_err(|error| {
            let mut cause: &dyn Error = &error;
            while let Some(source) = cause.source() {
                cause = source;
            }
            cause.to_string()
        }),
        Err(_) => Err(timeout_message(within)),
    }
}

/// Connects to one replica and requests its status, with one timeout for both.
pub(super) async fn fetch_status(endpoint: &str, within: Duration) -> Result<v1::StatusResponse, String> {
    let result = async {
        let mut client = ReplicaClient::new(connect(endpoint, within).await?);
        let reply = client.coordinator.status(v1::StatusRequest {}).await;
        let reply = reply.map_err(|status| errors::format_replica_error(&status))?;
        Ok(reply.into_inner())
    };
    let result = timeout(within, result).await;
    result.unwrap_or_else(|_| Err(timeout_message(within)))
}

fn timeout_message(within: Duration) -> String {
    format!("no response within {} ms", within.as_millis())
}

/// Returns a message that explains why a server does not implement an RPC.
async fn explain_unimplemented(address: &str) -> String {
    match fetch_status(address, REPLICA_TIMEOUT).await {
        Ok(status) => format!(
            "{address}: the replica runs version {}, which does not support this request; use the \
             matching version of `synod`, or upgrade the replica",
            status.version
        ),
        Err(reason) => format!("{address}: {reason}"),
    }
}

/// Connects to the leader, searching for it until the timeout expires.
pub(super) async fn find_leader(endpoints: &Endpoints) -> Result<LeaderConnection, CliError> {
    match endpoints.leader_client().find().await {
        Ok(leader) => Ok(leader),
        Err(error) => Err(explain(endpoints, error).await),
    }
}

/// Calls the leader, as [`LeaderClient::call`] does.
pub(super) async fn call_leader<T>(
    endpoints: &Endpoints,
    call: impl AsyncFn(&mut ReplicaClient) -> Result<tonic::Response<T>, Status>,
) -> Result<T, CliError> {
    let call = async |channel| call(&mut ReplicaClient::new(channel)).await;
    match endpoints.leader_client().call(call).await {
        Ok(response) => Ok(response.into_inner()),
        Err(error) => Err(explain(endpoints, error).await),
    }
}

async fn explain(endpoints: &Endpoints, error: LeaderError) -> CliError {
    let (exit, text) = match error {
        LeaderError::Unavailable(_) => (ExitKind::Unreachable, error.to_string()),
        LeaderError::NotAReplica { address } => {
            (ExitKind::Failed, format!("{address}: {}", errors::NOT_A_REPLICA))
        }
        LeaderError::Rejected { address, status } => match status.code() {
            Code::Unimplemented => (ExitKind::Failed, explain_unimplemented(&address).await),
            Code::DeadlineExceeded => (ExitKind::Unreachable, errors::format_status(&status)),
            _ => (ExitKind::Failed, errors::format_status(&status)),
        },
    };
    CliError::new(exit, endpoints.append_to_commands(&text))
}

#[cfg(test)]
mod tests {
    use super::{DEFAULT_ENDPOINTS, Endpoints};

    #[test]
    fn suggested_commands_include_the_endpoints() {
        let named = |list: &str| {
            let list = list.split(',').map(str::to_owned).collect();
            let endpoints = Endpoints {
                list,
                timeout_ms: None,
            };
            endpoints.append_to_commands("raise `max_outcomes`, or `synod member list` shows it")
        };
        assert_eq!(
            named(DEFAULT_ENDPOINTS),
            "raise `max_outcomes`, or `synod member list` shows it"
        );
        assert_eq!(
            named("a:1,b:1"),
            "raise `max_outcomes`, or `synod member list --endpoints a:1,b:1` shows it"
        );
    }
}
