//! Code shared by `synod outbox` and `synod inbox`: calls to a service's admin endpoint, and their error
//! messages.

use super::client::{self, REPLICA_TIMEOUT};
use super::exit::{CliError, ExitKind};
use super::output::printable;
use crate::errors;
use std::error::Error as _;
use std::time::Duration;
use synod_proto::environment::host_and_port;
use synod_proto::ids::ResourceId;
use synod_proto::limits::MAX_TEXT_BYTES;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Maximum response size. A page of messages fits, since their keys and reasons are bounded.
pub(super) const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// Options that locate a service.
#[derive(Debug, clap::Args)]
pub(super) struct ServiceEndpointArgs {
    /// Address of the service that owns the outbox or inbox, as HOST:PORT.
    #[arg(long = "service", env = "SYNOD_SERVICE", value_name = "ADDR", value_parser = host_and_port)]
    address: String,
    /// Request timeout in milliseconds. Subcommands that scan all stored messages may need a longer one.
    #[arg(long, env = "SYNOD_TIMEOUT_MS", value_name = "MS", default_value_t = 10_000)]
    timeout_ms: u64,
    /// Print JSON.
    #[arg(long)]
    pub(super) json: bool,
}

/// The author and reason of an operator action.
#[derive(Debug, clap::Args)]
pub(super) struct AuditInfoArgs {
    /// Your name, for the audit log.
    #[arg(long, value_parser = audit_text)]
    pub(super) author: String,
    /// The reason, for the audit log.
    #[arg(long, value_parser = audit_text)]
    pub(super) reason: String,
}

/// Checks an author or a reason here, because the server's error would name a protocol field.
fn audit_text(text: &str) -> Result<String, String> {
    match text.trim().is_empty() || text.len() > MAX_TEXT_BYTES {
        true => Err(format!(
            "the audit log requires a text of 1 to {MAX_TEXT_BYTES} bytes"
        )),
        false => Ok(text.to_owned()),
    }
}

pub(super) async fn connect(service: &ServiceEndpointArgs) -> Result<Channel, CliError> {
    let address = &service.address;
    let connected = client::connect(address, Duration::from_millis(service.timeout_ms)).await;
    connected.map_err(|_| {
        let text = format!(
            "cannot connect to a service at {address}; check the address and that the service is running"
        );
        CliError::new(ExitKind::Unreachable, text)
    })
}

/// Awaits a response from the admin service of `part`, which is the outbox or the inbox.
pub(super) async fn await_response<T>(
    service: &ServiceEndpointArgs,
    part: &str,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, CliError> {
    let address = &service.address;
    match timeout(Duration::from_millis(service.timeout_ms), call).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            let text = if client::fetch_status(address, REPLICA_TIMEOUT).await.is_ok() {
                format!(
                    "{address} is a coordinator replica, which has no {part}; `--service` takes the \
                     address of the service that owns the {part}"
                )
            } else {
                format!(
                    "the service at {address} does not expose its {part}'s admin service; add it to \
                     the gRPC server"
                )
            };
            Err(CliError::new(ExitKind::Failed, text))
        }
        Ok(Err(status)) => {
            // Include the address if no server responded.
            let message = errors::format_status(&status);
            let text = match status.source() {
                Some(_) => format!("{address}: {message}"),
                None => message,
            };
            Err(CliError::new(ExitKind::Failed, printable(&text)))
        }
        Err(_) => Err(CliError::new(
            ExitKind::Unreachable,
            format!(
                "no response from {address} within {} ms; it is safe to retry with a longer \
                 --timeout-ms",
                service.timeout_ms
            ),
        )),
    }
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Formats an id as a UUID.
pub(super) fn uuid(bytes: &[u8]) -> String {
    <[u8; 16]>::try_from(bytes).map_or_else(|_| hex(bytes), |id| ResourceId(id).to_string())
}
