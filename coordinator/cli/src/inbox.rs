//! `synod inbox`: lists the outboxes that have delivered to a service, and forgets decommissioned ones. It
//! calls the admin service of that service's inbox.

use super::audit_log::{self, ServiceAuditArgs};
use super::client::block_on;
use super::exit::{CliError, ExitKind};
use super::output::{Listing, printable, show, table};
use super::service::{self, AuditInfoArgs, ServiceEndpointArgs, uuid};
use serde_json::{Value, json};
use synod_proto::ids::ResourceId;
use synod_proto::v1;
use synod_proto::v1::inbox_admin_client::InboxAdminClient;
use tonic::Status;
use tonic::transport::Channel;

#[derive(Debug, clap::Subcommand)]
pub(super) enum InboxSubcommand {
    /// List the outboxes that have delivered to the service, and their progress.
    Senders(ServiceEndpointArgs),
    /// Forget a decommissioned outbox. If it returns, messages whose acknowledgement it has not received are
    /// applied again.
    Forget(ForgetArgs),
    /// Show the audit log of the service's inbox and outbox, newest first.
    Audit(ServiceAuditArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct ForgetArgs {
    /// Id of the outbox's database, as shown by `synod inbox senders`.
    source: ResourceId,
    /// The consumer name that the outbox uses for this service.
    #[arg(long, value_name = "NAME")]
    consumer: String,
    #[command(flatten)]
    audit: AuditInfoArgs,
    #[command(flatten)]
    service: ServiceEndpointArgs,
}

pub(super) fn run(subcommand: InboxSubcommand) -> Result<ExitKind, CliError> {
    match subcommand {
        InboxSubcommand::Senders(service) => block_on(senders(&service)),
        InboxSubcommand::Forget(args) => block_on(forget(args)),
        InboxSubcommand::Audit(args) => block_on(async {
            let mut client = connect(&args.service).await?;
            let page =
                async |request| await_response(&args.service, client.list_audit_records(request)).await;
            audit_log::show(args.count, args.service.json, page).await
        }),
    }
}

async fn connect(service: &ServiceEndpointArgs) -> Result<InboxAdminClient<Channel>, CliError> {
    Ok(InboxAdminClient::new(service::connect(service).await?))
}

async fn await_response<T>(
    service: &ServiceEndpointArgs,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, CliError> {
    service::await_response(service, "inbox", call).await
}

async fn senders(service: &ServiceEndpointArgs) -> Result<ExitKind, CliError> {
    let mut client = connect(service).await?;
    let page = async |after, max_count| {
        let request = v1::InboxSendersRequest { max_count, ..after };
        let senders = await_response(service, client.list_senders(request))
            .await?
            .senders;
        let next = senders.last().map(|last| v1::InboxSendersRequest {
            after_source: Some(last.source.clone()),
            after_consumer: last.consumer.clone(),
            max_count,
        });
        Ok((senders, next))
    };
    let senders = Listing::collect(usize::MAX, v1::InboxSendersRequest::default(), page).await?;
    let json = |sender: &v1::InboxSender| {
        json!({
            "source": uuid(&sender.source),
            "consumer": sender.consumer,
            "watermark": sender.watermark,
            "row_count": sender.row_count,
            "highest_applied": sender.highest_applied,
            "connected": sender.is_connected,
        })
    };
    let row = |sender: &v1::InboxSender| {
        vec![
            uuid(&sender.source),
            sender.consumer.clone(),
            sender.watermark.to_string(),
            sender.row_count.to_string(),
            sender.highest_applied.to_string(),
            if sender.is_connected { "yes" } else { "no" }.to_owned(),
        ]
    };
    let header = [
        "SOURCE",
        "CONSUMER",
        "WATERMARK",
        "ROWS",
        "HIGHEST APPLIED",
        "CONNECTED",
    ];
    let found = senders.rows.iter().map(json).collect::<Value>();
    show(
        service.json,
        &found,
        &table(&header, senders.rows.iter().map(row)),
    )
}

async fn forget(forget: ForgetArgs) -> Result<ExitKind, CliError> {
    let ForgetArgs {
        source,
        consumer,
        audit,
        service,
    } = forget;
    let request = v1::InboxForgetRequest {
        source: source.into(),
        consumer: consumer.clone(),
        author: audit.author,
        reason: audit.reason,
    };
    let mut client = connect(&service).await?;
    let count = await_response(&service, client.forget(request)).await?.count;
    let text = format!(
        "{source}: forgotten for {}, along with {count} messages received from it\n",
        printable(&consumer)
    );
    let found = json!({ "action": "forgotten", "source": source, "consumer": consumer, "count": count });
    show(service.json, &found, &text)
}
