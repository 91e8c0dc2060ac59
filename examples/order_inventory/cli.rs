//! Command-line interface. The driver starts its child processes from the same executable, using hidden
//! subcommands.

use std::ffi::OsString;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use clap::{Args, Parser, Subcommand, ValueEnum};
use serde::Serialize;
use synod_examples::replica::ReplicaArgs;

/// Maximum number of concurrent orders. Each order holds a prepared branch in both services, and the services
/// limit their prepared branches.
const MAX_IN_FLIGHT: u16 = 1024;

const EXAMPLES: &str = "\
Examples (with cargo: cargo run -p synod-examples --bin order_inventory -- FLAGS):
  order_inventory                                      400 bundled orders, three kills
  order_inventory --kill leader                        kill only the leader
  order_inventory --kill billing,relay,billing         kill a consumer and the relay
  order_inventory --no-kill                            kill nothing, as a baseline
  order_inventory --orders my.csv --stock stock.csv    use your own input files
  order_inventory --keep /tmp/shop                     keep databases and log files
  order_inventory --json | jq .kills                   print the summary as JSON
  order_inventory --console                            watch it in a browser (cargo run --features console ...)
  order_inventory --with-databases                     use PostgreSQL and MariaDB (cargo run --features databases ...)
  order_inventory --kafka localhost:9092               send the messages through Kafka (cargo run --features kafka ...)

Exit codes:
  0    every order was placed or rejected, and the databases are consistent
  1    a consistency check failed, or the run did not complete
  2    invalid arguments, input file, directory or database; nothing was started
  130  interrupted";

/// Places orders across two services, one distributed transaction per order, and notifies two more services
/// through a transactional outbox, while killing the coordinator's leader, a participant and the relay.
///
/// Three coordinator replicas and the `orders`, `inventory`, `notifications` and `billing` services run as
/// separate processes on loopback ports, each with its own files. At the end, the example reads the services'
/// databases and verifies every order, item, notification and invoice.
#[derive(Parser)]
#[command(name = "order_inventory", version, after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
#[command(override_usage = "order_inventory [OPTIONS]", disable_help_subcommand = true)]
// Child processes inherit the options' environment variables, which must not make other options required.
#[command(subcommand_negates_reqs = true)]
pub(crate) struct OrderInventoryCli {
    #[command(flatten)]
    pub(crate) run: RunOptions,
    #[command(subcommand)]
    pub(crate) role: Option<ChildRole>,
}

/// Options for a run of the example. Like the other types that hold a database URL, it does not implement `Debug`.
#[derive(Args)]
pub(crate) struct RunOptions {
    /// CSV file with the header `order_id,customer,sku,quantity` [default: 400 bundled orders]
    #[arg(long, value_name = "FILE")]
    pub(crate) orders: Option<PathBuf>,
    /// CSV file with the header `sku,quantity` [default: 25 bundled SKUs]
    #[arg(long, value_name = "FILE")]
    pub(crate) stock: Option<PathBuf>,
    /// Number of concurrent orders, 1 to 1024
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_IN_FLIGHT)))]
    pub(crate) in_flight: u16,
    /// Keep databases, replica data and log files in DIR, which must be new or empty [default: a temporary
    /// directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) keep: Option<PathBuf>,
    /// Print the summary to stdout as JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
    /// Processes to kill with SIGKILL and restart, in this order [default: leader,inventory,relay, plus
    /// postgres,mariadb if the example started them]
    #[arg(long, value_name = "PROCESS,...", value_enum, value_delimiter = ',')]
    pub(crate) kill: Vec<KillTarget>,
    /// Do not kill any process
    #[arg(long, conflicts_with = "kill")]
    pub(crate) no_kill: bool,
    /// Serve the web console, and repeat the orders and the kills until Ctrl-C
    #[arg(long, conflicts_with_all = ["json", "with_databases", "orders_db"])]
    pub(crate) console: bool,
    /// Store orders in PostgreSQL and inventory in MariaDB, using temporary servers started from the
    /// installed packages
    #[arg(long)]
    pub(crate) with_databases: bool,
    /// Store orders in an existing, empty PostgreSQL database: postgres://user:password@host/database. For a
    /// password, use the environment variable or @FILE, since other local users can see command lines
    #[arg(
        long,
        value_name = "URL",
        requires = "inventory_db",
        env = "ORDERS_DB",
        hide_env_values = true
    )]
    pub(crate) orders_db: Option<String>,
    /// Store inventory in an existing, empty MySQL or MariaDB database: mysql://user:password@host/database
    #[arg(
        long,
        value_name = "URL",
        requires = "orders_db",
        env = "INVENTORY_DB",
        hide_env_values = true
    )]
    pub(crate) inventory_db: Option<String>,
    /// Send the messages through a new topic of the Kafka cluster at this address
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) kafka: Option<String>,
}

impl RunOptions {
    /// Rejects invalid combinations of options.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let wants_databases = self.with_databases || self.orders_db.is_some();
        if wants_databases && cfg!(not(feature = "databases")) {
            return Err(
                "this binary was built without database drivers; run\n  cargo run -p synod-examples --features databases \
                 --bin order_inventory -- --with-databases",
            );
        }
        if self.kafka.is_some() && cfg!(not(feature = "kafka")) {
            return Err(
                "this binary was built without the Kafka client; run\n  cargo run -p synod-examples --features kafka \
                 --bin order_inventory -- --kafka HOST:PORT",
            );
        }
        if self.console && cfg!(not(feature = "console")) {
            return Err(
                "this binary was built without the web console; run\n  cargo run -p synod-examples --features console \
                 --bin order_inventory -- --console",
            );
        }
        let is_server = |victim: &KillTarget| matches!(victim, KillTarget::Postgres | KillTarget::Mariadb);
        if self.kill.iter().any(is_server) && !self.starts_databases() {
            return Err(
                "--kill postgres and --kill mariadb require --with-databases: the example only kills \
                 servers that it started",
            );
        }
        Ok(())
    }

    fn starts_databases(&self) -> bool {
        self.with_databases && self.orders_db.is_none()
    }

    /// Returns the processes to kill, in order.
    pub(crate) fn kill_targets(&self) -> &[KillTarget] {
        const DEFAULT: [KillTarget; 5] = [
            KillTarget::Leader,
            KillTarget::Inventory,
            KillTarget::Relay,
            KillTarget::Postgres,
            KillTarget::Mariadb,
        ];
        match &self.kill[..] {
            [] if self.no_kill => &[],
            [] if self.starts_databases() => &DEFAULT,
            [] => &DEFAULT[..3],
            chosen => chosen,
        }
    }
}

/// A process that the example can kill and restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum KillTarget {
    /// The coordinator's current leader
    Leader,
    /// The inventory service, a participant
    Inventory,
    /// The orders service, a participant that also runs the outbox relay
    Relay,
    /// The billing service, a message consumer
    Billing,
    /// The PostgreSQL server of the orders service
    Postgres,
    /// The MariaDB server of the inventory service
    Mariadb,
}

/// Role of a child process started by the driver.
#[derive(Subcommand)]
pub(crate) enum ChildRole {
    /// Run a coordinator replica
    #[command(hide = true)]
    Replica(ReplicaArgs),
    /// Run the orders service
    #[command(hide = true)]
    OrdersService(OrdersArgs),
    /// Run the inventory service
    #[command(hide = true)]
    InventoryService(ParticipantArgs),
    /// Run the orders service on PostgreSQL
    #[cfg(feature = "databases")]
    #[command(hide = true)]
    OrdersSqlService(OrdersArgs),
    /// Run the inventory service on MySQL or MariaDB
    #[cfg(feature = "databases")]
    #[command(hide = true)]
    InventorySqlService(ParticipantArgs),
    /// Run the notifications service
    #[command(hide = true)]
    NotificationsService(ServiceArgs),
    /// Run the billing service
    #[command(hide = true)]
    BillingService(ServiceArgs),
}

/// Environment variable that holds a service's database path or URL. A URL may contain a password, which a
/// command line would expose.
pub(crate) const DATABASE: &str = "ORDER_INVENTORY_DATABASE";

/// Arguments common to all services.
#[derive(Args)]
pub(crate) struct ServiceArgs {
    /// Database file or URL
    #[arg(long, env = DATABASE, hide_env_values = true)]
    pub(crate) database: OsString,
    /// Listen address; a killed service restarts on the same port
    #[arg(long, default_value_t = SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))]
    pub(crate) listen: SocketAddr,
    /// The Kafka topic that carries the messages, as `HOST:PORT/TOPIC`
    #[arg(long)]
    pub(crate) kafka: Option<KafkaTopic>,
}

/// A topic of a Kafka cluster.
#[derive(Clone, Debug)]
pub(crate) struct KafkaTopic {
    pub(crate) address: String,
    pub(crate) name: String,
}

impl FromStr for KafkaTopic {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (address, name) = text.rsplit_once('/').ok_or("expected HOST:PORT/TOPIC")?;
        let (address, name) = (address.to_owned(), name.to_owned());
        Ok(Self { address, name })
    }
}

impl fmt::Display for KafkaTopic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.name)
    }
}

/// Arguments of a service that participates in global transactions.
#[derive(Args)]
pub(crate) struct ParticipantArgs {
    #[command(flatten)]
    pub(crate) service: ServiceArgs,
    /// Coordinator replica addresses, as `http://host:port`
    #[arg(long, value_delimiter = ',', required = true)]
    pub(crate) coordinators: Vec<String>,
}

/// Arguments of the orders service, which also publishes messages.
#[derive(Args)]
pub(crate) struct OrdersArgs {
    #[command(flatten)]
    pub(crate) participant: ParticipantArgs,
    /// Address of the notifications service, as `http://host:port`
    #[arg(long)]
    pub(crate) notifications: String,
    /// Address of the billing service, as `http://host:port`
    #[arg(long)]
    pub(crate) billing: String,
}
