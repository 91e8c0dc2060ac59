//! `synod outbox` and `synod inbox`: inspect and manage the messages stored in a service's database. They do not
//! contact the coordinator.

mod change;
mod list;
mod show;
mod status;
mod target;

use crate::audit_log;
use crate::client::block_on;
use crate::database_admin::LocationArgs;
use crate::exit::{CliError, ExitKind};
use synod::outbox::store::Side;
use synod_proto::v1;
use target::{Target, TargetArgs, call};

#[derive(Debug, clap::Subcommand)]
pub(super) enum OutboxSubcommand {
    #[command(flatten)]
    Shared(MessageSubcommand),
    /// Cancel a scheduled message, for all its consumers.
    Cancel(WithTarget<change::CancelArgs>),
    /// Keep a topic's messages for a consumer that has not started yet.
    Subscribe(WithTarget<change::SubscribeArgs>),
    /// Remove a retired consumer, or one of its topics, and delete its undelivered messages.
    Unsubscribe(WithTarget<change::UnsubscribeArgs>),
}

// The subcommands that the outbox and the inbox share.
#[derive(Debug, clap::Subcommand)]
pub(super) enum MessageSubcommand {
    /// Show the backlog, the relay and the errors of each consumer and topic.
    Status(TargetArgs),
    /// List the undelivered messages, with their states and errors.
    List(WithTarget<list::ListArgs>),
    /// Show the headers and body of a message.
    Show(WithTarget<MessageIdArgs>),
    /// Retry one dead letter, or all of a consumer's, with the attempt count reset.
    Requeue(WithTarget<change::RequeueArgs>),
    /// Delete a dead letter or a pending message, which unblocks the later messages of its key.
    Discard(WithTarget<change::DiscardArgs>),
    /// Show the database's audit log of operator actions, newest first.
    Audit(WithTarget<AuditArgs>),
}

#[derive(Debug, clap::Args)]
pub(super) struct WithTarget<T: clap::Args> {
    #[command(flatten)]
    args: T,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct MessageIdArgs {
    /// The message id, as shown by `list`.
    id: String,
    /// The sequence number, as shown by `list`. Required if different messages have the same id.
    #[arg(long, value_name = "N")]
    sequence: Option<u64>,
}

#[derive(Debug, clap::Args)]
pub(super) struct AuditArgs {
    /// Show at most N rows.
    #[arg(long, value_name = "N", default_value_t = 100)]
    count: usize,
}

pub(super) fn outbox(subcommand: OutboxSubcommand) -> Result<ExitKind, CliError> {
    let side = Side::Outbox;
    block_on(async {
        match subcommand {
            OutboxSubcommand::Shared(subcommand) => run(side, subcommand).await,
            OutboxSubcommand::Cancel(WithTarget { args, target }) => {
                change::cancel(&target.open(side).await?, args).await
            }
            OutboxSubcommand::Subscribe(WithTarget { args, target }) => {
                let target = match args.initialize {
                    true => target.open_with(side, LocationArgs::initialize).await?,
                    false => target.open(side).await?,
                };
                change::subscribe(&target, args).await
            }
            OutboxSubcommand::Unsubscribe(WithTarget { args, target }) => {
                change::unsubscribe(&target.open(side).await?, args).await
            }
        }
    })
}

pub(super) fn inbox(subcommand: MessageSubcommand) -> Result<ExitKind, CliError> {
    block_on(run(Side::Inbox, subcommand))
}

async fn run(side: Side, subcommand: MessageSubcommand) -> Result<ExitKind, CliError> {
    match subcommand {
        MessageSubcommand::Status(target) => status::run(&target.open(side).await?).await,
        MessageSubcommand::List(WithTarget { args, target }) => {
            list::run(&target.open(side).await?, args).await
        }
        MessageSubcommand::Show(WithTarget { args, target }) => {
            show::run(&target.open(side).await?, &args).await
        }
        MessageSubcommand::Requeue(WithTarget { args, target }) => {
            change::requeue(&target.open(side).await?, args).await
        }
        MessageSubcommand::Discard(WithTarget { args, target }) => {
            change::discard(&target.open(side).await?, args).await
        }
        MessageSubcommand::Audit(WithTarget { args, target }) => {
            let target = &target.open(side).await?;
            let page =
                async |request: v1::ListAuditRecordsRequest| call!(target, list_audit_records, request);
            audit_log::show(args.count, target.is_json, page).await
        }
    }
}

impl MessageIdArgs {
    fn selector(&self, target: &Target) -> v1::MessageSelector {
        v1::MessageSelector {
            id: Some(self.id.clone()),
            sequence: self.sequence,
            ..target.selector(None, None)
        }
    }
}
