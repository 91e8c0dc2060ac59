//! The database or service that a subcommand works on. Both are called through the admin service's interface: for a
//! database, the service runs in this process.

use crate::client::{self, REPLICA_TIMEOUT};
use crate::database_admin::{LocationArgs, Store};
use crate::errors;
use crate::exit::{CliError, ExitKind};
use crate::output::{self, printable};
use crate::tls::TlsArgs;
use serde_json::Value;
use std::error::Error as _;
use std::time::Duration;
use std::{env, fmt};
use synod::grpc::AdminService;
use synod::outbox::store::Side;
use synod_proto::net::Connector;
use synod_proto::v1;
use synod_proto::v1::message_admin_client::MessageAdminClient;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

// The environment is read in `open`, because clap would report a conflict between a flag and the other flag's
// variable.
#[derive(clap::Args)]
pub(crate) struct TargetArgs {
    /// The service's PostgreSQL, MySQL or MariaDB database, as for `synod database` [env: SYNOD_DATABASE_URL].
    #[arg(long, value_name = "URL")]
    database: Option<String>,
    /// The PostgreSQL schema of Synod's tables [default: synod].
    #[arg(long, value_name = "NAME")]
    schema: Option<String>,
    /// The database role that the service's logins share, if it has several.
    #[arg(long, env = "SYNOD_ROLE", value_name = "NAME")]
    role: Option<String>,
    /// Address of a service whose store is redb, as HOST:PORT [env: SYNOD_SERVICE].
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["database", "schema"])]
    service: Option<String>,
    /// Request timeout in milliseconds. A large backlog may need a longer one.
    #[arg(long, env = "SYNOD_TIMEOUT_MS", value_name = "MS", default_value_t = 10_000)]
    timeout_ms: u64,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    tls: TlsArgs,
}

pub(super) struct Target {
    pub(super) backend: Backend,
    pub(super) side: Side,
    pub(super) is_json: bool,
    timeout: Duration,
}

pub(super) enum Backend {
    Database {
        service: AdminService,
        /// Keeps the database open.
        _store: Box<Store>,
    },
    Service {
        client: Box<MessageAdminClient<Channel>>,
        address: String,
        connector: Connector,
        is_tls: bool,
    },
}

/// Calls a method of the admin service, and returns its response or a [`CliError`].
macro_rules! call {
    ($target:expr, $method:ident, $request:expr) => {{
        use synod_proto::v1::message_admin_server::MessageAdmin as _;
        use $crate::messages::target::Backend;
        let request = tonic::Request::new($request);
        let response = async {
            match &$target.backend {
                Backend::Database { service, .. } => service.$method(request).await,
                Backend::Service { client, .. } => client.clone().$method(request).await,
            }
        };
        $target.await_response(response).await
    }};
}
pub(super) use call;

impl TargetArgs {
    pub(super) async fn open(self, side: Side) -> Result<Target, CliError> {
        self.open_with(side, LocationArgs::open).await
    }

    /// Like [`open`](Self::open), but calls `open_store` if the target is a database.
    pub(super) async fn open_with(
        self,
        side: Side,
        open_store: impl AsyncFnOnce(&LocationArgs) -> Result<Store, CliError>,
    ) -> Result<Target, CliError> {
        let usage = |text: String| CliError::new(ExitKind::Usage, text);
        let timeout = Duration::from_millis(self.timeout_ms);
        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        let location = match (self.database, self.service) {
            (None, None) => (variable("SYNOD_DATABASE_URL"), variable("SYNOD_SERVICE")),
            flags => flags,
        };
        let backend = match location {
            (Some(database), None) => {
                Backend::of(open_store(&LocationArgs::new(database, self.schema, self.role)).await?)
            }
            (None, Some(address)) => Backend::connect(&self.tls, &address, timeout).await?,
            _ => {
                let text = "specify `--database URL` for a database server, or `--service ADDR` for redb; or set \
                            exactly one of SYNOD_DATABASE_URL and SYNOD_SERVICE";
                return Err(usage(text.to_owned()));
            }
        };
        Ok(Target {
            backend,
            side,
            is_json: self.json,
            timeout,
        })
    }
}

/// Omits the URL, which may contain a password.
impl fmt::Debug for TargetArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TargetArgs").finish_non_exhaustive()
    }
}

impl Backend {
    fn of(store: Store) -> Self {
        let service = store.admin_service();
        let _store = Box::new(store);
        Self::Database { service, _store }
    }

    async fn connect(tls: &TlsArgs, address: &str, timeout: Duration) -> Result<Self, CliError> {
        let connector = tls.connector()?;
        let address = client::parse_address(&connector, "--service", address)?;
        let channel = client::connect(&connector, &address, timeout).await;
        let channel = channel.map_err(|CliError { exit, message }| {
            let advice = match exit {
                ExitKind::Unreachable => "; check the address and that the service is running",
                _ => "",
            };
            CliError::new(
                exit,
                format!("cannot connect to a service at {address}: {message}{advice}"),
            )
        })?;
        // Only its broker limits the size of a parked message.
        let client = Box::new(MessageAdminClient::new(channel).max_decoding_message_size(usize::MAX));
        Ok(Self::Service {
            client,
            address,
            connector,
            is_tls: tls.is_enabled(),
        })
    }
}

impl Target {
    pub(super) fn selector(&self, consumer: Option<String>, topic: Option<String>) -> v1::MessageSelector {
        v1::MessageSelector {
            is_inbox: self.side == Side::Inbox,
            consumer,
            topic,
            id: None,
            sequence: None,
        }
    }

    /// Returns whether the target knows the operator's identity. A database knows only the service's role.
    pub(super) fn is_authenticated(&self) -> bool {
        matches!(self.backend, Backend::Service { is_tls: true, .. })
    }

    /// Prints a result, as [`output::show`] does.
    pub(super) fn show(&self, found: &Value, text: &str) -> Result<ExitKind, CliError> {
        output::show(self.is_json, found, text)
    }

    pub(super) async fn await_response<T>(
        &self,
        response: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, CliError> {
        match timeout(self.timeout, response).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(CliError::new(
                ExitKind::Failed,
                printable(&self.explain(&status).await),
            )),
            Err(_) => {
                let peer = match &self.backend {
                    Backend::Database { .. } => "the database",
                    Backend::Service { address, .. } => address.as_str(),
                };
                let text = format!(
                    "no response from {peer} within {} ms; it is safe to retry with a longer --timeout-ms",
                    self.timeout.as_millis()
                );
                Err(CliError::new(ExitKind::Unreachable, text))
            }
        }
    }

    async fn explain(&self, status: &Status) -> String {
        let Backend::Service {
            address, connector, ..
        } = &self.backend
        else {
            return status.message().to_owned();
        };
        if status.code() != Code::Unimplemented {
            // Include the address if no server responded.
            return match status.source() {
                Some(_) => format!("{address}: {}", errors::format_status(status)),
                None => errors::format_status(status),
            };
        }
        match client::fetch_status(connector, address, REPLICA_TIMEOUT).await {
            Ok(_) => format!(
                "{address} is a coordinator replica, which has no outbox or inbox; `--service` takes the address \
                 of the service that owns the messages"
            ),
            Err(_) => format!(
                "the service at {address} has no admin service; for PostgreSQL, MySQL or MariaDB use `--database URL`, \
                 and for redb add `admin_server()` to the service's gRPC server"
            ),
        }
    }
}
