//! Checks that initiators' reports never enter the replicated log. `queues` checks the bound of the history.

use super::{CheckKind, require};
use crate::host::HostOutput;
use synod_coordinator_core::paxos::PeerMessage;
use synod_proto::history::{EncodedReport, Label, TransactionReport};
use synod_proto::session::SessionRequest;

/// The value of a label in every simulated report, which occurs in no command.
const MARKER: &str = "not-for-the-log";

/// Returns the report that a simulated service sends with a proposal.
#[must_use]
pub fn report() -> EncodedReport {
    let report = TransactionReport {
        labels: Vec::from_iter(Label::new("marker", MARKER)),
        attempt: 1,
        ..TransactionReport::default()
    };
    report.encode(1_000)
}

/// Returns the coverage point of a request that is sent for the history, or has a report.
pub(super) fn on_request(request: &SessionRequest) -> Option<&'static str> {
    let (report, point) = match request {
        SessionRequest::Decide { report, .. } => (report, "proposal with a report"),
        SessionRequest::PrepareAndDecide { report, .. } => (report, "shared branches with a report"),
        SessionRequest::Progress(progress) => (&progress.report, "progress of a slow transaction"),
        SessionRequest::MessagesDelivered { .. } => return Some("report of delivered messages"),
        SessionRequest::Inquire { branch, .. } if *branch == branch.gtid.placeholder_branch() => {
            return Some("inquiry about a cancelled step");
        }
        _ => return None,
    };
    has_marker(report.as_bytes()).then_some(point)
}

/// Checks the values that a replica proposes to its peers.
pub(super) fn after_turn(output: &HostOutput) -> CheckKind {
    output
        .envelopes
        .iter()
        .try_for_each(|envelope| match &envelope.message {
            PeerMessage::Accept { slot, value, .. } => require(!has_marker(value), || {
                format!("the value for {slot:?} contains a report")
            }),
            _ => Ok(()),
        })
}

fn has_marker(bytes: &[u8]) -> bool {
    let marker = MARKER.as_bytes();
    bytes
        .windows(marker.len())
        .any(|window| window[0] == marker[0] && window == marker)
}
