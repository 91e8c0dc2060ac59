//! The CLI's gRPC client, which calls either one replica or the leader.

use super::exit::{CliError, ExitKind};
use super::output;
use super::service::AuditInfoArgs;
use crate::errors;
use serde_json::Value;
use std::collections::VecDeque;
use std::error::Error;
use std::time::Duration;
use synod_proto::environment::host_and_port;
use synod_proto::v1;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_proto::v1::locks_client::LocksClient;
use synod_proto::wire::LEADER_METADATA_KEY;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// Timeout for a request to one replica.
pub(super) const REPLICA_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for finding the leader and receiving its response.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Idle time before a keep-alive ping is sent, and also the timeout of that ping.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Delay between two passes over all replicas.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of redirects followed in one pass.
const MAX_REDIRECTS: u32 = 3;

/// Maximum response size. It exceeds the coordinator's largest response, a page of a list.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// A connection to one replica.
#[derive(Clone, Debug)]
pub(super) struct ReplicaClient {
    pub(super) coordinator: CoordinatorClient<Channel>,
    pub(super) locks: LocksClient<Channel>,
}

impl ReplicaClient {
    fn new(channel: Channel) -> Self {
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
        value_name = "LIST",
        value_delimiter = ',',
        value_parser = host_and_port,
        default_value = DEFAULT_ENDPOINTS
    )]
    pub(super) list: Vec<String>,
    /// Timeout for finding the leader and receiving its response, in milliseconds [default: 10000]. For
    /// `status`, the timeout for each replica [default: 2000].
    #[arg(long, value_name = "MS")]
    timeout_ms: Option<u64>,
}

impl Endpoints {
    pub(super) fn timeout_or(&self, default: Duration) -> Duration {
        self.timeout_ms.map_or(default, Duration::from_millis)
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
        // A backup or a watch only reads, so without pings it would not detect that the replica's host has
        // died.
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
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

/// Connects to the current leader. The error explains why none was found.
pub(super) async fn leader(endpoints: &[String]) -> Result<ReplicaClient, String> {
    let mut reason = "no replica is the leader".to_owned();
    for endpoint in endpoints {
        match fetch_status(endpoint, REPLICA_TIMEOUT).await {
            Ok((client, status)) if status.role == "leader" => return Ok(client),
            Ok(_) => {}
            Err(error) => reason = format!("{endpoint}: {error}"),
        }
    }
    Err(reason)
}

/// Connects to one replica and requests its status, with one timeout for both.
pub(super) async fn fetch_status(
    endpoint: &str,
    within: Duration,
) -> Result<(ReplicaClient, v1::StatusResponse), String> {
    let result = async {
        let mut client = ReplicaClient::new(connect(endpoint, within).await?);
        let reply = client.coordinator.status(v1::StatusRequest {}).await;
        let reply = reply.map_err(|status| errors::format_replica_error(&status))?;
        Ok((client, reply.into_inner()))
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
        Ok((_, status)) => format!(
            "{address}: the replica runs version {}, which does not support this request; use the \
             matching version of `synod`, or upgrade the replica",
            status.version
        ),
        Err(reason) => format!("{address}: {reason}"),
    }
}

/// Calls the leader, searching for it until the timeout expires. The call may be retried, which is safe
/// because the coordinator's requests are idempotent.
pub(super) async fn call_leader<T>(
    endpoints: &Endpoints,
    call: impl AsyncFn(&mut ReplicaClient) -> Result<tonic::Response<T>, Status>,
) -> Result<T, CliError> {
    let within = endpoints.timeout_or(LEADER_TIMEOUT);
    let deadline = Instant::now() + within;
    let connect_timeout = REPLICA_TIMEOUT.min(within);
    let mut next: VecDeque<String> = endpoints.list.iter().cloned().collect();
    let mut last = String::from("no endpoint specified");
    let mut redirect_count = 0;
    loop {
        let Some(endpoint) = next.pop_front() else {
            if Instant::now() >= deadline {
                let text = format!("no leader found at {}: {last}", endpoints.list.join(", "));
                return Err(CliError::new(ExitKind::Unreachable, text));
            }
            sleep(RETRY_DELAY).await;
            redirect_count = 0;
            next.extend(endpoints.list.iter().cloned());
            continue;
        };
        let mut client = match connect(&endpoint, connect_timeout).await {
            Ok(channel) => ReplicaClient::new(channel),
            Err(error) => {
                last = format!("{endpoint}: {error}");
                continue;
            }
        };
        let left = deadline
            .saturating_duration_since(Instant::now())
            .max(connect_timeout);
        let status = match timeout(left, call(&mut client)).await {
            Ok(Ok(result)) => return Ok(result.into_inner()),
            Ok(Err(status)) => status,
            Err(_) => Status::deadline_exceeded("the request timed out and its result is unknown; retry it"),
        };
        let leader = status
            .metadata()
            .get(LEADER_METADATA_KEY)
            .and_then(|value| value.to_str().ok());
        match (status.code(), leader) {
            // During an election, two replicas may redirect to each other.
            (_, Some(leader)) if redirect_count < MAX_REDIRECTS => {
                redirect_count += 1;
                next.push_front(leader.to_owned());
            }
            (Code::FailedPrecondition, Some(_)) | (Code::Unavailable, None) => {}
            (Code::DeadlineExceeded, None) => {
                return Err(CliError::new(ExitKind::Unreachable, status.message()));
            }
            (Code::Unimplemented, _) => {
                let text = explain_unimplemented(&endpoint).await;
                return Err(CliError::new(ExitKind::Failed, text));
            }
            // The connection failed before the coordinator responded.
            _ if status.source().is_some() => {}
            _ => {
                let text = endpoints.append_to_commands(&errors::format_status(&status));
                return Err(CliError::new(ExitKind::Failed, text));
            }
        }
        last = format!("{endpoint}: {}", errors::format_status(&status));
    }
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
