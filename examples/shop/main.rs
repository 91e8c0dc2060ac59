//! Starts the shop on one machine: its database servers, a coordinator and the four services. See `README.md`. The code
//! to copy is in `services`, and depends on nothing in this file.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitCode, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use rustix::process::{Signal, getpid, kill_process};
use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection, PgConnection};
use synod::BoxError;
use synod::grpc::{AdminAccess, AdminService};
use synod::stores::{mysql::MySqlOptions, postgres::PostgresOptions};
use synod_conformance::PrivateServer;
use synod_console::{ConnectionFlags, Console, ConsoleListener, OutboxSource};
use synod_examples::cluster::Cluster;
use synod_examples::process::{self, Process};
use synod_examples::replica;
use synod_examples::runner::{self, RunDirectory};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::OnceCell;

// In an application, each is a binary. They are subcommands here, because `cargo run` builds only one binary.
mod services {
    pub(crate) mod inventory;
    pub(crate) mod orders;
    pub(crate) mod payments;
    pub(crate) mod shipping;
}
#[cfg(feature = "opentelemetry")]
mod traces;

const PORTS: [(&str, u16); 4] = [("orders", 7480), ("inventory", 7481), ("payments", 7482), ("shipping", 7483)];

/// Each agent listens this much above its service.
const AGENT_PORT_OFFSET: u16 = 4;

const MIXED_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/shop/mixed/run");

/// Runs a shop of four HTTP services, with their databases and a coordinator, until Ctrl-C.
#[derive(Parser)]
#[command(name = "shop", version, args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
struct ShopCli {
    #[command(flatten)]
    options: ShopOptions,
    #[command(subcommand)]
    role: Option<ShopRole>,
}

#[derive(Args)]
struct ShopOptions {
    /// Create the databases shop_orders, shop_payments and shop_shipping on this PostgreSQL server [default: start a
    /// temporary one]
    #[arg(long, value_name = "URL", env = "SHOP_POSTGRES", hide_env_values = true)]
    postgres: Option<String>,
    /// Create the database shop_inventory on this MySQL or MariaDB server [default: start a temporary one]
    #[arg(long, value_name = "URL", env = "SHOP_MYSQL", hide_env_values = true)]
    mysql: Option<String>,
    /// The address on which the services listen, at the ports 7480 to 7483
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    host: IpAddr,
    /// Run the services in Java, Go, TypeScript and Python, each with its agent, which also use the ports 7484 to 7487
    #[arg(long)]
    mixed: bool,
}

#[derive(Debug, Subcommand)]
enum ShopRole {
    /// Run a coordinator replica
    #[command(hide = true)]
    Replica(replica::ReplicaArgs),
    /// Run a service
    #[command(hide = true)]
    Service { name: String },
    /// Run a service of the mixed shop, or its agent
    #[command(hide = true)]
    Mixed { name: String },
}

fn main() -> ExitCode {
    let cli: ShopCli = runner::parse_arguments();
    runner::exit(match cli.role {
        Some(ShopRole::Replica(args)) => runner::child_result(replica::main("shop", &args)),
        Some(ShopRole::Service { name }) => run_service(&name).map(|()| true),
        Some(ShopRole::Mixed { name }) => run_mixed(&name),
        None => launch(cli.options).map(|()| true),
    })
}

/// Runs a service's `main`, and sends it SIGTERM when the launcher closes its stdin or exits.
fn run_service(name: &str) -> Result<(), BoxError> {
    process::announce(std::env::var("LISTEN")?.parse()?)?;
    let stopped = process::shutdown_token();
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    std::thread::spawn(move || {
        runtime.block_on(stopped.cancelled());
        kill_process(getpid(), Signal::TERM)
    });
    #[cfg(feature = "opentelemetry")]
    let _export = traces::export(name)?;
    match name {
        "orders" => services::orders::main(),
        "inventory" => services::inventory::main(),
        "payments" => services::payments::main(),
        "shipping" => services::shipping::main(),
        _ => Err(format!("there is no service `{name}`").into()),
    }
}

/// Replaces this process with the script's.
fn run_mixed(name: &str) -> Result<bool, BoxError> {
    process::announce(std::env::var("LISTEN")?.parse()?)?;
    Err(Command::new(MIXED_SCRIPT).arg(name).exec().into())
}

#[tokio::main]
async fn launch(options: ShopOptions) -> Result<(), BoxError> {
    if options.mixed && !Command::new(MIXED_SCRIPT).arg("build").status()?.success() {
        return Err("cannot build the mixed shop; without --mixed, the shop needs only Rust".into());
    }
    let mut ctrl_c = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?;
    let addresses = PORTS.map(|(name, port)| (name, SocketAddr::new(options.host, port)));
    for (_, address) in addresses {
        let bound = TcpListener::bind(address).await;
        let advice = "stop the process that uses the port, or on Linux try --host 127.0.0.2";
        bound.map_err(|error| format!("cannot listen on {address}: {error}; {advice}"))?;
    }
    let directory = RunDirectory::choose("shop", None, "launcher.txt")?;
    let (_postgres, postgres_url) = server(options.postgres, "--postgres", PrivateServer::postgres)?;
    let (_mysql, mysql_url) = server(options.mysql, "--mysql", mariadb_or_mysql)?;
    let cluster = Cluster::start(&directory.data, &directory.log_dir).await?;
    let coordinators = cluster.coordinators().join(",");
    eprintln!("{:<12} {coordinators}", "coordinator");

    let url = |index: usize| format!("http://{}", addresses[index].1);
    let agent_address = |service: SocketAddr| SocketAddr::new(options.host, service.port() + AGENT_PORT_OFFSET);
    let (sockets, mut services, mut outboxes) = (tempfile::tempdir()?, Vec::new(), Vec::new());
    for (name, address) in addresses {
        let server_url = if name == "inventory" { &mysql_url } else { &postgres_url };
        let mut database = create_database(server_url, &format!("shop_{name}")).await?;
        let mut processes = vec![(name.to_owned(), address)];
        if options.mixed {
            processes.insert(0, (format!("{name}-agent"), agent_address(address)));
        }
        for (process, address) in processes {
            let environment = [
                ("LISTEN", address.to_string().into()),
                ("DATABASE_URL", database.as_str().into()),
                ("SYNOD_ENDPOINTS", coordinators.clone().into()),
                ("SYNOD_AGENT", format!("unix://{}", sockets.path().join(name).display()).into()),
                ("INVENTORY_URL", url(1).into()),
                ("PAYMENTS_URL", url(2).into()),
                ("SHIPPING_URL", url(3).into()),
                ("EVENTS_URL", format!("http://{}", agent_address(addresses[3].1)).into()),
                ("NO_COLOR", "1".into()),
            ];
            let args = vec![if options.mixed { "mixed" } else { "service" }.into(), (&process).into()];
            let mut service = Process::start_with(&process, args, &environment, &directory.log_dir).await?;
            tokio::select! {
                () = wait_until_listening(address) => {}
                error = service.unexpected_exit() => return Err(error.into()),
                _ = ctrl_c.recv() => return Ok(()),
            }
            services.push(service);
        }
        outboxes.push(outbox_source(name, database.as_str()));
        _ = database.set_password(None);
        database.set_query(None);
        eprintln!("{name:<12} http://{address}  pid {}  {database}", services[services.len() - 1].id);
    }
    let (endpoints, listener) =
        (cluster.processes().map(|one| one.address.to_string()), ConsoleListener::bind(None).await?);
    eprintln!("{:<12} {}", "console", listener.url());
    tokio::spawn(Console::plaintext(endpoints.collect(), outboxes).serve(listener));
    eprintln!("{:<12} {}", "logs", directory.log_dir.display());

    let curl = r"curl -w ' %{http_code}\n'";
    let order = r#"{"id":"A1","sku":"bolt","quantity":2,"card":"tok_visa"}"#;
    println!("The shop is running. Stop it with Ctrl-C. In another terminal, try:");
    println!("  {curl} --json '{order}' {}/orders", url(0));
    for (index, path) in ["orders/A1", "stock/bolt", "ledger/A1", "shipments/A1"].iter().enumerate() {
        println!("  {curl} {}/{path}", url(index));
    }

    let exits = futures::future::select_all(services.iter_mut().map(|service| Box::pin(service.unexpected_exit())));
    tokio::select! {
        (error, ..) = exits => return Err(error.into()),
        _ = ctrl_c.recv() => {}
    }
    services.sort_by_key(|service| service.name.ends_with("-agent"));
    for service in &mut services {
        service.stop_with(|status| status.success() || options.mixed && reports_sigterm(status)).await?;
    }
    Ok(cluster.stop().await?)
}

/// Lets the console read a service's steps and messages. An agent may not have created the tables yet, so the database is
/// opened on demand.
fn outbox_source(name: &str, url: &str) -> OutboxSource {
    let (url, admin) = (url.to_owned(), Arc::new(OnceCell::new()));
    let flags = ConnectionFlags { text: " --database URL".to_owned(), is_authenticated: false };
    OutboxSource::database(format!("shop_{name}"), flags, move || {
        let (url, admin) = (url.clone(), admin.clone());
        async move { admin.get_or_try_init(|| open_admin(&url)).await.cloned().map_err(|error| error.to_string()) }
    })
}

async fn open_admin(url: &str) -> Result<AdminService, BoxError> {
    Ok(match url.starts_with("postgres") {
        true => AdminService::new(&PostgresOptions::default().open_existing(url).await?, AdminAccess::Insecure),
        false => AdminService::new(&MySqlOptions::default().open_existing(url).await?, AdminAccess::Insecure),
    })
}

/// After a graceful shutdown, the JVM exits with 128 plus the signal's number, and uvicorn raises the signal again.
fn reports_sigterm(status: ExitStatus) -> bool {
    status.code() == Some(128 + Signal::TERM.as_raw()) || status.signal() == Some(Signal::TERM.as_raw())
}

/// Returns the user's URL, or starts a server that runs until it is dropped.
fn server(
    url: Option<String>,
    option: &str,
    start: fn() -> io::Result<PrivateServer>,
) -> Result<(Option<PrivateServer>, String), BoxError> {
    if let Some(url) = url {
        return Ok((None, synod_proto::secrets::read_url(&url).map_err(|error| format!("{option}: {error}"))?));
    }
    let server = start().map_err(|error| format!("{error}\nTo use a running server instead, pass {option} URL."))?;
    let url = server.url().to_owned();
    Ok((Some(server), url))
}

fn mariadb_or_mysql() -> io::Result<PrivateServer> {
    PrivateServer::mariadb().or_else(|error| PrivateServer::mysql().map_err(|_| error))
}

/// Creates a database and returns its URL. One from an earlier run cannot be used, because it is bound to that run's
/// coordinator.
async fn create_database(server_url: &str, name: &str) -> Result<reqwest::Url, BoxError> {
    let mut url = reqwest::Url::parse(server_url).map_err(|error| format!("invalid server URL: {error}"))?;
    let create = sqlx::raw_sql(AssertSqlSafe(format!("CREATE DATABASE {name}")));
    let created = async {
        match url.scheme().starts_with("postgres") {
            true => create.execute(&mut PgConnection::connect(server_url).await?).await.map(drop),
            false => create.execute(&mut MySqlConnection::connect(server_url).await?).await.map(drop),
        }
    };
    created.await.map_err(|error| format!("cannot create the database {name}, which must not exist yet: {error}"))?;
    url.set_path(name);
    Ok(url)
}

async fn wait_until_listening(address: SocketAddr) {
    while TcpStream::connect(address).await.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
