//! Maps a rejection to a gRPC status. The code says whether to retry, and the message says what to do.

use crate::peer_transport::PeerRegistry;
use synod_proto::session::Rejection;
use synod_proto::wire::LEADER_METADATA_KEY;
use tonic::Status;
use tonic::metadata::MetadataValue;

pub(super) fn status(rejection: &Rejection, addresses: &PeerRegistry) -> Status {
    let text = rejection.to_string();
    match rejection {
        Rejection::NotLeader { leader } => {
            let address = leader.and_then(|leader| addresses.address(leader));
            let Some(address) = address else {
                return Status::unavailable(text);
            };
            let mut status = Status::failed_precondition(format!(
                "this replica is not the leader; the leader is at {address}"
            ));
            if let Ok(value) = MetadataValue::try_from(address.as_str()) {
                status.metadata_mut().insert(LEADER_METADATA_KEY, value);
            }
            status
        }
        Rejection::Overloaded { .. } => Status::resource_exhausted(text),
        Rejection::Invalid { .. } => Status::invalid_argument(text),
        Rejection::FromFuture { .. } => Status::out_of_range(text),
        Rejection::ClocksUnconfirmed { .. } | Rejection::ForeignClusterId { .. } => {
            Status::failed_precondition(text)
        }
        Rejection::NotFound { .. } => Status::not_found(text),
        Rejection::ReadOnly { .. } => Status::unavailable(text),
        Rejection::Denied { .. } => Status::permission_denied(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_proto::ids::{ClusterId, ReplicaId};
    use tonic::Code;

    /// J8: the status code alone determines whether a client should retry, and where.
    #[test] // Covers J8.
    fn every_rejection_has_its_status_code() {
        let addresses = PeerRegistry::new(&[(ReplicaId(2), "b:7401".to_owned())].into());
        let (leader, text) = (Some(ReplicaId(2)), || "said".to_owned());
        let expected = ClusterId([1; 16]);
        for (rejection, code) in [
            (Rejection::NotLeader { leader }, Code::FailedPrecondition),
            (Rejection::NotLeader { leader: None }, Code::Unavailable),
            (Rejection::Overloaded { what: text() }, Code::ResourceExhausted),
            (Rejection::Invalid { text: text() }, Code::InvalidArgument),
            (Rejection::FromFuture { ahead_ms: 1 }, Code::OutOfRange),
            (
                Rejection::ClocksUnconfirmed { ahead_ms: 1 },
                Code::FailedPrecondition,
            ),
            (Rejection::ForeignClusterId { expected }, Code::FailedPrecondition),
            (Rejection::NotFound { text: text() }, Code::NotFound),
            (Rejection::ReadOnly { text: text() }, Code::Unavailable),
            (Rejection::Denied { text: text() }, Code::PermissionDenied),
        ] {
            let status = status(&rejection, &addresses);
            assert_eq!(status.code(), code, "{rejection:?}");
            let address = status.metadata().get(LEADER_METADATA_KEY);
            let expected = (rejection == Rejection::NotLeader { leader }).then_some(&b"b:7401"[..]);
            assert_eq!(address.map(MetadataValue::as_bytes), expected, "{rejection:?}");
        }
    }
}
