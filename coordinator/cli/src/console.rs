//! `synod console`: serves the web console with the operator's credentials.

use crate::client::{self, Endpoints};
use crate::database_admin::{LocationArgs, Store, read_location};
use crate::exit::{CliError, ExitKind};
use crate::output::announce;
use crate::signals::shut_down_on_signal;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{env, fmt, io};
use synod_console::text::shell_word;
use synod_console::{
    ConnectionFlags, Console, ConsoleListener, DEFAULT_PORT, HistoryLimits, HistoryStore, OutboxSource,
    ReverseProxy,
};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;

#[derive(Debug, clap::Args)]
pub(super) struct ConsoleArgs {
    /// The port; 0 selects any free port [default: 7400, or on loopback any if that is taken].
    #[arg(long)]
    port: Option<u16>,
    /// The address to listen on. Any other than the default needs --public-url.
    #[arg(long, value_name = "IP", default_value_t = Ipv4Addr::LOCALHOST.into())]
    host: IpAddr,
    /// Serve only an authenticating reverse proxy, which users open at this URL. It must send the secret in
    /// SYNOD_CONSOLE_SECRET with each request, in the header `synod-console-secret`.
    #[arg(long, value_name = "URL")]
    public_url: Option<String>,
    /// Show the bodies of dead letters, which include the input and output of steps.
    #[arg(long)]
    show_bodies: bool,
    /// Keep the history of transactions in this directory. Otherwise, the latest 12,000 or so are kept in memory.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Delete transactions from the history after this many days.
    #[arg(long, value_name = "N", default_value_t = 7, requires = "data", value_parser = clap::value_parser!(u16).range(1..))]
    history_days: u16,
    /// Delete the oldest transactions to keep the history's file below this many MiB.
    #[arg(long, value_name = "N", default_value_t = 4096, requires = "data", value_parser = clap::value_parser!(u32).range(16..))]
    history_mib: u32,
    #[command(flatten)]
    sources: SourceArgs,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// The services' databases whose steps and messages are shown.
#[derive(clap::Args)]
pub(super) struct SourceArgs {
    /// Show the steps and messages in this PostgreSQL, MySQL or MariaDB database, as for `synod outbox`. Can be repeated
    /// [env: SYNOD_DATABASE_URL].
    #[arg(long, value_name = "URL")]
    database: Vec<String>,
    /// The schema of Synod's tables in the PostgreSQL databases [default: synod].
    #[arg(long, value_name = "NAME")]
    schema: Option<String>,
    /// The database role that the service's logins share, if it has several.
    #[arg(long, env = "SYNOD_ROLE", value_name = "NAME")]
    role: Option<String>,
    /// Show those of a service whose store is redb, at HOST:PORT. Can be repeated [env: SYNOD_SERVICE].
    #[arg(long, value_name = "ADDR")]
    service: Vec<String>,
}

/// Omits the URLs, which may contain passwords.
impl fmt::Debug for SourceArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SourceArgs").finish_non_exhaustive()
    }
}

impl SourceArgs {
    /// Checks the arguments, without connecting. Needs a runtime.
    pub(super) fn open(&self, endpoints: &Endpoints) -> Result<Vec<OutboxSource>, CliError> {
        let or_variable = |values: &[String], name: &str| match values {
            [] => Vec::from_iter(env::var(name).ok().filter(|value| !value.is_empty())),
            values => values.to_vec(),
        };
        let mut urls = or_variable(&self.database, "SYNOD_DATABASE_URL");
        // For `synod database`, the variable may name a redb file.
        urls.retain(|url| !self.database.is_empty() || !Path::new(url).is_file());
        let addresses = or_variable(&self.service, "SYNOD_SERVICE");
        let (schema, role) = (self.schema.as_deref(), self.role.as_deref());
        let allows_data_loss = false;
        let databases = urls
            .iter()
            .map(|url| database(url, schema, role, allows_data_loss));
        databases
            .chain(addresses.iter().map(|address| service(address, endpoints)))
            .collect()
    }
}

pub(super) fn run(args: &ConsoleArgs) -> Result<ExitKind, CliError> {
    let proxy = args
        .proxy()
        .map_err(|text| CliError::new(ExitKind::Usage, text))?;
    let limits = HistoryLimits {
        max_age: Duration::from_secs(u64::from(args.history_days) * 86_400),
        max_bytes: u64::from(args.history_mib) << 20,
    };
    client::block_on(async {
        let history = args.data.as_deref().map(|data| HistoryStore::open(data, limits));
        let endpoints = args.endpoints.addresses()?;
        let console = Console {
            flags: ConnectionFlags::server(
                "--endpoints",
                &endpoints.join(","),
                args.endpoints.tls.is_enabled(),
            ),
            endpoints,
            connector: args.endpoints.tls.connector()?,
            outboxes: args.sources.open(&args.endpoints)?,
            history: history
                .transpose()
                .map_err(|text| CliError::new(ExitKind::Configuration, text))?,
            shows_bodies: args.show_bodies,
        };
        let listener = match proxy {
            Some(proxy) => {
                ConsoleListener::bind_for(proxy, (args.host, args.port.unwrap_or(DEFAULT_PORT)).into()).await
            }
            None => ConsoleListener::bind(args.port).await,
        };
        let shutdown = CancellationToken::new();
        shut_down_on_signal(shutdown.clone())?;
        let failure = shutdown.run_until_cancelled(serve(console, listener)).await;
        failure.map_or(Ok(ExitKind::Success), Err)
    })
}

impl ConsoleArgs {
    fn proxy(&self) -> Result<Option<ReverseProxy>, String> {
        match (&self.public_url, env::var("SYNOD_CONSOLE_SECRET")) {
            (Some(url), Ok(secret)) => ReverseProxy::new(url, &secret).map(Some),
            (None, Err(_)) if self.host == Ipv4Addr::LOCALHOST => Ok(None),
            _ => Err("the console has no accounts, so it is shared only behind an authenticating reverse proxy: pass \
                      --public-url, and set SYNOD_CONSOLE_SECRET to a secret that the proxy sends in the header \
                      `synod-console-secret`"
                .to_owned()),
        }
    }
}

/// Announces the console's address, and serves it until the future is dropped or it fails.
pub(super) async fn serve(console: Console, listener: io::Result<ConsoleListener>) -> CliError {
    match listener {
        Ok(listener) => {
            announce(format!("console {}\n", listener.url()));
            let error = console.serve(listener).await;
            let kind = match error.kind() {
                io::ErrorKind::InvalidInput => ExitKind::Configuration,
                _ => ExitKind::Storage,
            };
            CliError::new(kind, error.to_string())
        }
        Err(error) => CliError::new(
            ExitKind::Address,
            format!("cannot listen: {error}; choose another port with --port"),
        ),
    }
}

pub(super) fn database(
    argument: &str,
    schema: Option<&str>,
    role: Option<&str>,
    allows_data_loss: bool,
) -> Result<OutboxSource, CliError> {
    let url = read_location(argument)?;
    // An open redb file would keep its service from starting.
    let Some((scheme, rest)) = url.split_once("://") else {
        let text = "--database takes a `postgres://` or `mysql://` URL; for redb, use --service";
        return Err(CliError::new(ExitKind::Usage, text));
    };
    // `read_url` has checked that a password can only precede the last `@` or be a parameter.
    let location = rest.split(['?', '#']).next().unwrap_or_default();
    let name = location.rsplit('@').next().unwrap_or_default().to_owned();
    let shown = portable_file(argument, &url).map_or_else(|| "URL".to_owned(), |path| format!("@{path}"));
    let mut flags = ConnectionFlags {
        text: format!(" --database {}", shell_word(&shown)),
        is_authenticated: false,
    };
    let schema = schema.filter(|_| scheme.starts_with("postgres"));
    flags
        .text
        .extend(schema.map(|schema| format!(" --schema {}", shell_word(schema))));
    flags
        .text
        .extend(role.map(|role| format!(" --role {}", shell_word(role))));
    let location = LocationArgs::new(
        argument.to_owned(),
        schema.map(str::to_owned),
        role.map(str::to_owned),
    )
    .allow_data_loss(allows_data_loss);
    location.check()?;
    let shared = Arc::new((location, OnceCell::new()));
    Ok(OutboxSource::database(name, flags, move || {
        let shared = shared.clone();
        async move {
            let (location, store) = &*shared;
            let store = store.get_or_try_init(|| location.open()).await;
            store.map(Store::admin_service).map_err(|error| error.message)
        }
    }))
}

/// Returns the absolute path of the file that holds a URL, if a command in another shell can use it. Pages never show the
/// URL itself.
fn portable_file(argument: &str, url: &str) -> Option<String> {
    let path = std::path::absolute(argument.strip_prefix('@')?).ok()?;
    let is_stream = !path.is_file()
        || ["/dev/stdin", "/dev/fd", "/proc"]
            .iter()
            .any(|own| path.starts_with(own));
    let mut parameters = url.split(['?', '&']).filter_map(|pair| pair.split_once('='));
    let has_relative_certificate = parameters.any(|(name, value)| {
        name.starts_with("ssl") && !name.ends_with("mode") && !value.starts_with(['/', '%'])
    });
    let is_portable = !is_stream && !has_relative_certificate;
    path.to_str().filter(|_| is_portable).map(str::to_owned)
}

fn service(address: &str, endpoints: &Endpoints) -> Result<OutboxSource, CliError> {
    let connector = endpoints.tls.connector()?;
    let address = client::parse_address(&connector, "--service", address)?;
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| CliError::new(ExitKind::Usage, format!("`{address}` is not HOST:PORT: {error}")))?
        .http2_keep_alive_interval(client::REPLICA_TIMEOUT);
    let flags = ConnectionFlags::server("--service", &address, endpoints.tls.is_enabled());
    Ok(OutboxSource::service(
        address,
        flags,
        connector.connect_lazy(&endpoint),
    ))
}

#[cfg(test)]
mod tests {
    use super::portable_file;

    #[test]
    fn command_names_a_url_file_only_if_it_works_in_another_shell() {
        let absolute = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        for (argument, url, expected) in [
            (
                "@Cargo.toml",
                "postgres://db/shop?sslmode=require",
                Some(absolute),
            ),
            (
                "@Cargo.toml",
                "mysql://db/shop?ssl-ca=/etc/ca.crt",
                Some(absolute),
            ),
            ("@Cargo.toml", "mysql://db/shop?ssl-ca=ca.crt", None),
            ("@/dev/stdin", "postgres://db/shop", None),
            ("postgres://db/shop", "postgres://db/shop", None),
        ] {
            assert_eq!(
                portable_file(argument, url).as_deref(),
                expected,
                "{argument} {url}"
            );
        }
    }
}
