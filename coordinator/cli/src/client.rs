//! The connection flags, and calls to one server or, through the library's [`LeaderClient`], to the leader.

use super::exit::{CliError, ExitKind};
use super::output;
use super::service::AuditInfoArgs;
use crate::errors;
use crate::tls::TlsArgs;
use clap::CommandFactory as _;
use serde_json::Value;
use std::error::Error as _;
use std::future::pending;
use std::time::Duration;
use synod::grpc::{LeaderClient, LeaderConnection, LeaderError};
use synod::{Participant, ParticipantBuilder};
use synod_console::text::shell_word;
use synod_proto::net::Connector;
use synod_proto::v1;
use synod_proto::v1::admin_client::AdminClient;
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
    pub(super) admin: AdminClient<Channel>,
}

impl ReplicaClient {
    pub(super) fn new(channel: Channel) -> Self {
        let coordinator = CoordinatorClient::new(channel.clone());
        Self {
            coordinator: coordinator.max_decoding_message_size(MAX_MESSAGE_BYTES),
            admin: AdminClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES),
            locks: LocksClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES),
        }
    }
}

/// Default endpoints: those of `synod dev`, and of a trial cluster on one machine.
const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403";

/// Options that locate the coordinator, and authenticate to it.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct Endpoints {
    /// Comma-separated replica addresses, each as HOST:PORT.
    #[arg(
        long = "endpoints",
        alias = "endpoint",
        env = "SYNOD_ENDPOINTS",
        value_name = "LIST",
        value_delimiter = ',',
        default_value = DEFAULT_ENDPOINTS
    )]
    list: Vec<String>,
    /// Timeout for finding the leader and receiving its response, in milliseconds [default: 10000]. For
    /// `status`, the timeout for each replica [default: 2000].
    #[arg(long, env = "SYNOD_TIMEOUT_MS", value_name = "MS")]
    timeout_ms: Option<u64>,
    #[command(flatten)]
    pub(super) tls: TlsArgs,
}

impl Endpoints {
    pub(super) fn timeout_or(&self, default: Duration) -> Duration {
        self.timeout_ms.map_or(default, Duration::from_millis)
    }

    /// Returns each replica's `HOST:PORT`.
    pub(super) fn addresses(&self) -> Result<Vec<String>, CliError> {
        let connector = self.tls.connector()?;
        let parse = |address: &String| parse_address(&connector, "--endpoints", address);
        self.list.iter().map(parse).collect()
    }

    pub(super) fn leader_client(&self, timeout: Duration) -> Result<LeaderClient, CliError> {
        let client = LeaderClient::new(self.addresses()?, timeout);
        Ok(match self.tls.load()? {
            Some(tls) => client.tls(tls),
            None => client,
        })
    }

    /// Returns a builder whose session starts at `leader`, if it is known. A session tries its addresses in
    /// order, and would wait for a silent one that precedes the leader.
    pub(super) fn participant(&self, leader: Option<String>) -> Result<ParticipantBuilder, CliError> {
        let mut addresses = self.addresses()?;
        addresses.retain(|address| Some(address) != leader.as_ref());
        let builder = Participant::builder()
            .for_tool()
            .coordinators(leader.into_iter().chain(addresses));
        Ok(match self.tls.load()? {
            Some(tls) => builder.tls(tls),
            None => builder,
        })
    }

    /// Returns the flags that another command needs to reach the same coordinator, each preceded by a space.
    fn flags(&self) -> String {
        let list = self.list.join(",");
        match list == DEFAULT_ENDPOINTS {
            true => self.tls.flags(),
            false => format!(" --endpoints {}{}", shell_word(&list), self.tls.flags()),
        }
    }

    /// Adapts each command quoted in `text` to these options, so that it can be copied and run.
    pub(super) fn adapt_commands(&self, text: &str) -> String {
        let flags = self.flags();
        let quoted = text.split('`').enumerate().map(|(index, part)| {
            match index % 2 == 1 && contacts_coordinator(part) {
                true if part.contains("--reason") && !self.tls.is_enabled() => {
                    format!("{part} --author WHO{flags}")
                }
                true => format!("{part}{flags}"),
                false => part.to_owned(),
            }
        });
        quoted.collect::<Vec<_>>().join("`")
    }
}

/// Returns whether a text starts with a subcommand that accepts `--endpoints`.
fn contacts_coordinator(text: &str) -> bool {
    let Some(words) = text.strip_prefix("synod ") else {
        return false;
    };
    let root = crate::Cli::command();
    let mut command = &root;
    for word in words.split(' ') {
        command = command.find_subcommand(word).unwrap_or(command);
    }
    command
        .get_arguments()
        .any(|argument| argument.get_long() == Some("endpoints"))
}

/// Parses the value of an address flag into `HOST:PORT`. clap cannot, because `https` is valid only with TLS.
pub(super) fn parse_address(connector: &Connector, flag: &str, address: &str) -> Result<String, CliError> {
    let invalid = |problem| format!("invalid value `{address}` for {flag}: {problem}");
    let parsed = connector.host_and_port(address);
    parsed.map_err(|problem| CliError::new(ExitKind::Usage, invalid(problem)))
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
        output::show(self.json, found, &self.endpoints.adapt_commands(text))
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

impl OperatorArgs {
    /// See [`AuditInfoArgs::author`].
    pub(super) fn author(&self) -> Result<String, CliError> {
        self.audit.author(self.client.endpoints.tls.is_enabled())
    }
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

/// Connects to one server. The exit code is [`ExitKind::Unreachable`], unless the TLS handshake was rejected.
pub(super) async fn connect(
    connector: &Connector,
    address: &str,
    within: Duration,
) -> Result<Channel, CliError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| CliError::new(ExitKind::Usage, format!("`{address}` is not HOST:PORT: {error}")))?
        .tcp_nodelay(true);
    let connected = timeout(within, connector.connect(&endpoint)).await;
    connected
        .map_err(|_| timed_out(within))?
        .map_err(|error| errors::connect_error(&error))
}

/// Connects to one replica and requests its status, with one timeout for both. The exit code is
/// [`ExitKind::Unreachable`], unless either side rejected the other.
pub(super) async fn fetch_status(
    connector: &Connector,
    address: &str,
    within: Duration,
) -> Result<v1::StatusResponse, CliError> {
    let result = async {
        let mut client = ReplicaClient::new(connect(connector, address, within).await?);
        let reply = client.coordinator.status(v1::StatusRequest {}).await;
        let reply = reply.map_err(|status| {
            CliError::new(errors::exit_kind(&status), errors::format_replica_error(&status))
        })?;
        Ok(reply.into_inner())
    };
    let result = timeout(within, result).await;
    result.unwrap_or_else(|_| Err(timed_out(within)))
}

fn timed_out(within: Duration) -> CliError {
    CliError::new(
        ExitKind::Unreachable,
        format!("no response within {} ms", within.as_millis()),
    )
}

/// Returns a message that explains why a server does not implement an RPC.
async fn explain_unimplemented(endpoints: &Endpoints, address: &str) -> String {
    let status = async { fetch_status(&endpoints.tls.connector()?, address, REPLICA_TIMEOUT).await };
    match status.await {
        Ok(status) => format!(
            "{address}: the replica runs version {}, which does not support this request; use the \
             matching version of `synod`, or upgrade the replica",
            status.version
        ),
        Err(error) => format!("{address}: {}", error.message),
    }
}

/// Connects to the leader, searching for it until the timeout expires.
pub(super) async fn find_leader(endpoints: &Endpoints) -> Result<LeaderConnection, CliError> {
    let client = endpoints.leader_client(endpoints.timeout_or(LEADER_TIMEOUT))?;
    match client.find().await {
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
    let client = endpoints.leader_client(endpoints.timeout_or(LEADER_TIMEOUT))?;
    match client.call(call).await {
        Ok(response) => Ok(response.into_inner()),
        Err(error) => Err(explain(endpoints, error).await),
    }
}

/// Resolves only if the coordinator would deny this process a session. The library retries a denied session,
/// because a service's certificate may be renewed at any time, but a command should fail.
pub(super) async fn session_denial(endpoints: &Endpoints) -> CliError {
    let client = match endpoints.leader_client(endpoints.timeout_or(LEADER_TIMEOUT)) {
        Ok(client) => client,
        Err(error) => return error,
    };
    // This needs the same roles as a session, and changes nothing.
    let probe = async |channel| {
        let name = "synod".to_owned();
        LocksClient::new(channel)
            .get_value(v1::GetValueRequest { name })
            .await
    };
    let is_denial =
        |status: &Status| status.source().is_some() || errors::exit_kind(status) == ExitKind::Failed;
    match client.call(probe).await {
        Err(LeaderError::Rejected { address, status }) if is_denial(&status) => {
            explain(endpoints, LeaderError::Rejected { address, status }).await
        }
        _ => pending().await,
    }
}

async fn explain(endpoints: &Endpoints, error: LeaderError) -> CliError {
    let (exit, text) = match error {
        LeaderError::Unavailable(_) => (ExitKind::Unreachable, error.to_string()),
        LeaderError::NotAReplica { address } => {
            (ExitKind::Failed, format!("{address}: {}", errors::NOT_A_REPLICA))
        }
        LeaderError::Rejected { address, status } => match status.code() {
            Code::Unimplemented => (ExitKind::Failed, explain_unimplemented(endpoints, &address).await),
            Code::DeadlineExceeded => (ExitKind::Unreachable, errors::format_status(&status)),
            // No server responded: the TLS handshake failed.
            _ if status.source().is_some() => (
                ExitKind::Failed,
                format!("{address}: {}", errors::connect_error(&*status).message),
            ),
            _ => (ExitKind::Failed, errors::format_status(&status)),
        },
        _ => (ExitKind::Failed, error.to_string()),
    };
    CliError::new(exit, endpoints.adapt_commands(&text))
}

#[cfg(test)]
mod tests {
    use super::{DEFAULT_ENDPOINTS, Endpoints, TlsArgs};

    #[test]
    fn suggested_commands_include_the_connection_flags() {
        let adapted = |list: &str, tls_dir: Option<&str>| {
            let endpoints = Endpoints {
                list: list.split(',').map(str::to_owned).collect(),
                timeout_ms: None,
                tls: TlsArgs {
                    tls_dir: tls_dir.map(Into::into),
                    ..TlsArgs::default()
                },
            };
            endpoints.adapt_commands("see `peers` and `synod cert`, or `synod member add 4 --reason WHY`")
        };
        assert_eq!(
            adapted(DEFAULT_ENDPOINTS, None),
            "see `peers` and `synod cert`, or `synod member add 4 --reason WHY --author WHO`"
        );
        assert_eq!(
            adapted("a:1,b:1", None),
            "see `peers` and `synod cert`, or `synod member add 4 --reason WHY --author WHO --endpoints a:1,b:1`"
        );
        assert_eq!(
            adapted("a:1", Some("my certs")),
            "see `peers` and `synod cert`, or `synod member add 4 --reason WHY --endpoints a:1 --tls-dir 'my certs'`"
        );
    }
}
