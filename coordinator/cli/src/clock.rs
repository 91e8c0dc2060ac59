//! `synod clock`: lets an operator confirm that the replicas' clocks are correct.

use super::client::{self, Endpoints};
use super::exit::{CliError, ExitKind};
use super::output::print;
use super::service::AuditInfoArgs;
use synod_proto::v1;

#[derive(Debug, clap::Subcommand)]
pub(super) enum ClockSubcommand {
    /// Confirm that the replicas' clocks are correct when they are more than a week ahead of log time, or at
    /// least 20 minutes behind it. Check the clocks first: if they are ahead of real time, new transactions
    /// will be rejected.
    Confirm {
        #[command(flatten)]
        audit: AuditInfoArgs,
        #[command(flatten)]
        endpoints: Endpoints,
    },
}

pub(super) fn run(subcommand: ClockSubcommand) -> Result<ExitKind, CliError> {
    let ClockSubcommand::Confirm { audit, endpoints } = subcommand;
    let request = v1::ConfirmClocksRequest {
        author: audit.author(endpoints.tls.is_enabled())?,
        reason: audit.reason,
    };
    client::block_on(client::call_leader(&endpoints, async |client| {
        client.admin.confirm_clocks(request.clone()).await
    }))?;
    print("the clocks are confirmed\n")?;
    Ok(ExitKind::Success)
}
