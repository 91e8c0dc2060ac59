//! A refusal as a gRPC status: the code says whether to send again, the text what to do.

use crate::peer_transport::Linked;
use synod_proto::session::Refusal;
use synod_proto::wire::LEADER_METADATA_KEY;
use tonic::Status;
use tonic::metadata::MetadataValue;

pub(super) fn status(refusal: &Refusal, addresses: &Linked) -> Status {
    let text = refusal.to_string();
    match refusal {
        Refusal::NotLeader { leader } => {
            let address = leader.and_then(|leader| addresses.address(leader));
            let Some(address) = address else {
                return Status::unavailable(text);
            };
            let mut status = Status::failed_precondition(format!(
                "this replica does not lead; the leader is at {address}"
            ));
            if let Ok(value) = MetadataValue::try_from(address.as_str()) {
                status.metadata_mut().insert(LEADER_METADATA_KEY, value);
            }
            status
        }
        Refusal::Overloaded { .. } => Status::resource_exhausted(text),
        Refusal::Invalid { .. } => Status::invalid_argument(text),
        Refusal::FromFuture { .. } => Status::out_of_range(text),
        Refusal::ClocksUnconfirmed { .. } | Refusal::ForeignLineage { .. } => {
            Status::failed_precondition(text)
        }
        Refusal::NotFound { .. } => Status::not_found(text),
        Refusal::ReadOnly { .. } => Status::unavailable(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_proto::ids::{Lineage, ReplicaId};
    use tonic::Code;

    /// J8: the code alone tells a client whether to send again, and where.
    #[test]
    fn every_refusal_has_its_code() {
        let addresses = Linked::new(&[(ReplicaId(2), "b:7401".to_owned())].into());
        let (leader, text) = (Some(ReplicaId(2)), || "said".to_owned());
        let expected = Lineage([1; 16]);
        for (refusal, code) in [
            (Refusal::NotLeader { leader }, Code::FailedPrecondition),
            (Refusal::NotLeader { leader: None }, Code::Unavailable),
            (Refusal::Overloaded { what: text() }, Code::ResourceExhausted),
            (Refusal::Invalid { text: text() }, Code::InvalidArgument),
            (Refusal::FromFuture { ahead_ms: 1 }, Code::OutOfRange),
            (
                Refusal::ClocksUnconfirmed { ahead_ms: 1 },
                Code::FailedPrecondition,
            ),
            (Refusal::ForeignLineage { expected }, Code::FailedPrecondition),
            (Refusal::NotFound { text: text() }, Code::NotFound),
            (Refusal::ReadOnly { text: text() }, Code::Unavailable),
        ] {
            let status = status(&refusal, &addresses);
            assert_eq!(status.code(), code, "{refusal:?}");
            let address = status.metadata().get(LEADER_METADATA_KEY);
            let expected = (refusal == Refusal::NotLeader { leader }).then_some(&b"b:7401"[..]);
            assert_eq!(address.map(MetadataValue::as_bytes), expected, "{refusal:?}");
        }
    }
}
