//! `synod console`: serves the web console with the operator's credentials.

use crate::client::{self, Endpoints};
use crate::database_admin::{LocationArgs, Store};
use crate::exit::{CliError, ExitKind};
use crate::output::announce;
use crate::signals::shut_down_on_signal;
use std::sync::Arc;
use std::{env, fmt};
use synod_console::text::shell_word;
use synod_console::{ConnectionFlags, Console, ConsoleListener, OutboxSource};
use synod_proto::secrets;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;

#[derive(clap::Args)]
pub(super) struct ConsoleArgs {
    /// The port on 127.0.0.1; 0 selects any free port [default: 7400, or any if that is taken].
    #[arg(long)]
    port: Option<u16>,
    /// Show the messages in this PostgreSQL, MySQL or MariaDB database, as for `synod outbox`. Can be repeated
    /// [env: SYNOD_DATABASE_URL].
    #[arg(long, value_name = "URL")]
    database: Vec<String>,
    /// The schema of Synod's tables in the PostgreSQL databases [default: synod].
    #[arg(long, value_name = "NAME")]
    schema: Option<String>,
    /// Show the messages of a service whose store is redb, at HOST:PORT. Can be repeated [env: SYNOD_SERVICE].
    #[arg(long, value_name = "ADDR")]
    service: Vec<String>,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// Omits the URLs, which may contain passwords.
impl fmt::Debug for ConsoleArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsoleArgs").finish_non_exhaustive()
    }
}

pub(super) fn run(args: &ConsoleArgs) -> Result<ExitKind, CliError> {
    let or_variable = |values: &[String], name: &str| match values {
        [] => Vec::from_iter(env::var(name).ok().filter(|value| !value.is_empty())),
        values => values.to_vec(),
    };
    client::block_on(async {
        let mut console = Console {
            endpoints: args.endpoints.addresses()?,
            connector: args.endpoints.tls.connector()?,
            flags: ConnectionFlags {
                text: args.endpoints.flags(),
                is_authenticated: args.endpoints.tls.is_enabled(),
            },
            outboxes: Vec::new(),
        };
        for url in or_variable(&args.database, "SYNOD_DATABASE_URL") {
            console.outboxes.push(database(&url, args.schema.as_deref())?);
        }
        for address in or_variable(&args.service, "SYNOD_SERVICE") {
            console.outboxes.push(service(&address, &args.endpoints)?);
        }
        let shutdown = CancellationToken::new();
        shut_down_on_signal(shutdown.clone())?;
        let served = shutdown.run_until_cancelled(serve(console, args.port)).await;
        served.transpose().map(|_| ExitKind::Success)
    })
}

/// Announces the console's address, and serves it until the future is dropped.
pub(super) async fn serve(console: Console, port: Option<u16>) -> Result<(), CliError> {
    let listener = ConsoleListener::bind(port).await.map_err(|error| {
        let text = format!("cannot listen on 127.0.0.1: {error}; choose another port with --port");
        CliError::new(ExitKind::Address, text)
    })?;
    announce(format!("console {}\n", listener.url()));
    console.serve(listener).await;
    Ok(())
}

fn database(argument: &str, schema: Option<&str>) -> Result<OutboxSource, CliError> {
    let usage = |text: String| CliError::new(ExitKind::Usage, text);
    let url = secrets::read_url(argument).map_err(usage)?;
    // An open redb file would keep its service from starting.
    let Some((scheme, rest)) = url.split_once("://") else {
        let text = "--database takes a `postgres://` or `mysql://` URL; for redb, use --service";
        return Err(usage(text.to_owned()));
    };
    // `read_url` has checked that a password can only precede the last `@` or be a parameter.
    let location = rest.split(['?', '#']).next().unwrap_or_default();
    let name = location.rsplit('@').next().unwrap_or_default().to_owned();
    // Commands name a file that holds the URL, but never the URL itself.
    let mut flags = ConnectionFlags::default();
    let shown = if argument.starts_with('@') {
        argument
    } else {
        "URL"
    };
    flags.text = format!(" --database {}", shell_word(shown));
    let schema = schema.filter(|_| scheme.starts_with("postgres"));
    flags
        .text
        .extend(schema.map(|schema| format!(" --schema {}", shell_word(schema))));
    let location = LocationArgs::new(url, schema.map(str::to_owned));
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

fn service(address: &str, endpoints: &Endpoints) -> Result<OutboxSource, CliError> {
    let connector = endpoints.tls.connector()?;
    let address = client::parse_address(&connector, "--service", address)?;
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| CliError::new(ExitKind::Usage, format!("`{address}` is not HOST:PORT: {error}")))?
        .http2_keep_alive_interval(client::REPLICA_TIMEOUT);
    let flags = ConnectionFlags {
        text: format!(" --service {}{}", shell_word(&address), endpoints.tls.flags()),
        is_authenticated: endpoints.tls.is_enabled(),
    };
    Ok(OutboxSource::service(
        address,
        flags,
        connector.connect_lazy(&endpoint),
    ))
}
