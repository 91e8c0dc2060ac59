//! Error messages for failed RPCs. The caller adds the server's address.

use crate::exit::{CliError, ExitKind};
use std::error::Error;
use std::{io, iter};
use tonic::{Code, Status};

pub(crate) use synod_console::text::format_status;

/// Message for a server that does not implement an RPC that every replica serves.
pub(crate) const NOT_A_REPLICA: &str =
    "this gRPC server is not a coordinator replica; `--endpoints` takes the addresses of the replicas";

/// Formats the error of an RPC to a replica.
pub(crate) fn format_replica_error(status: &Status) -> String {
    match status.code() {
        Code::Unimplemented => NOT_A_REPLICA.to_owned(),
        _ => format_status(status),
    }
}

/// Returns the exit code for an RPC that every server should serve: a denial is final, and any other error may pass.
pub(crate) fn exit_kind(status: &Status) -> ExitKind {
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => ExitKind::Failed,
        _ => ExitKind::Unreachable,
    }
}

/// Converts the error of a connection attempt. Only its innermost cause is informative.
pub(crate) fn connect_error(error: &(dyn Error + 'static)) -> CliError {
    let cause = iter::successors(Some(error), |&error| error.source())
        .last()
        .unwrap_or(error);
    let exit = match cause.downcast_ref().map(io::Error::kind) {
        // The TLS handshake failed.
        Some(io::ErrorKind::InvalidData) => ExitKind::Failed,
        _ => ExitKind::Unreachable,
    };
    CliError::new(exit, cause.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_never_empty() {
        assert_eq!(format_replica_error(&Status::unimplemented("")), NOT_A_REPLICA);
        assert_eq!(
            format_replica_error(&Status::unavailable("")),
            "The service is currently unavailable"
        );
        assert_eq!(format_replica_error(&Status::internal("no")), "no");
        let refused = std::io::Error::other("connection refused");
        let status = Status::from_error(Box::new(refused));
        assert!(
            format_status(&status).contains("connection refused"),
            "{status:?}"
        );
    }
}
