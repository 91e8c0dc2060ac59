//! `synod database accept`: records that an operator accepts a named risk.

use super::location::{LocationArgs, Store};
use crate::exit::{CliError, ExitKind};
use crate::output;
use crate::service::AuditInfoArgs;
use clap::builder::NonEmptyStringValueParser;
use synod::outbox::{Admin, AdminError};
use synod::stores::Risk;

const RISKS: &str = "`async-standby`, `mariadb-replicas`, `online-alter` or `fsync-off`; with --topic, `compacted-topic`, \
    `single-copy` or `unverified-topic`; or with --topic and --consumer, `second-consumer`";

#[derive(Debug, clap::Args)]
pub(crate) struct AcceptArgs {
    #[command(flatten)]
    location: LocationArgs,
    #[arg(long, value_name = "NAME", help = format!("The risk: {RISKS}"))]
    risk: String,
    /// The topic that has the risk. For a risk of Kafka, this is the Kafka topic.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    topic: Option<String>,
    /// The name of the agent or inbox that may handle the topic too.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    consumer: Option<String>,
    /// Create or migrate Synod's tables first, as a starting service does. Use the service's login.
    #[arg(long)]
    initialize: bool,
    #[command(flatten)]
    audit: AuditInfoArgs,
}

pub(super) async fn run(args: AcceptArgs) -> Result<ExitKind, CliError> {
    let Some(risk) = Risk::from_name(&args.risk, args.topic.as_deref(), args.consumer.as_deref()) else {
        return Err(CliError::new(ExitKind::Usage, format!("--risk must be {RISKS}")));
    };
    let author = args.audit.author(false)?;
    let location = args.location.allow_data_loss(risk == Risk::FsyncOff);
    let store = match args.initialize {
        true => location.initialize().await?,
        false => location.open().await?,
    };
    let admin = match &store {
        Store::Postgres(store) => Admin::outbox(store),
        Store::MySql(store) => Admin::outbox(store),
        Store::Redb(store) => Admin::outbox(store),
    };
    let accepted = admin.accept(&risk, &author, &args.audit.reason).await;
    let is_new = accepted.map_err(|error| match error {
        AdminError::Resource(error) => error.into(),
        error => CliError::new(ExitKind::Usage, error.to_string()),
    })?;
    let risk = output::printable(&risk.to_string());
    output::print(&match is_new {
        true => format!("accepted the risk {risk}\n"),
        false => format!("the risk {risk} was accepted already\n"),
    })?;
    Ok(ExitKind::Success)
}
