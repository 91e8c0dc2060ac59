//! Coverage counters: how often a run reached each named point in the system. A single run may miss a point,
//! but a thousand runs must reach every point in `REQUIRED`.

use crate::host::{Host, HostOutput};
use crate::workloads;
use std::collections::BTreeMap;
use synod_coordinator_core::effects::Notice;
use synod_coordinator_core::paxos::{HandshakeResult, PeerMessage};
use synod_coordinator_core::replica::IgnoreReason;
use synod_proto::session::{Decision, InquiryResult, Outcome, Rejection, SessionResponse, TransactionStatus};

/// A coverage point: its group and name.
pub type CoveragePoint = (&'static str, &'static str);

/// The coverage points that any thousand seeds must reach, in addition to those of the workloads.
const REQUIRED: &[CoveragePoint] = &[
    ("fault", "crash"),
    ("fault", "leader crash"),
    ("fault", "service crash"),
    ("fault", "start"),
    ("fault", "drain"),
    ("fault", "pause"),
    ("fault", "one-way cut"),
    ("fault", "partition"),
    ("fault", "leader isolated in one direction"),
    ("fault", "partition healed"),
    ("fault", "network conditions changed"),
    ("fault", "replica clock skew"),
    ("fault", "service clock skew"),
    ("fault", "slow disk"),
    ("fault", "data directory rolled back"),
    ("fault", "data directories swapped"),
    ("sent", "hello"),
    ("sent", "hello response"),
    ("sent", "hello response with a contradiction"),
    ("sent", "hello response to a second process"),
    ("sent", "hello response with a start counter"),
    ("sent", "hello response to a rejected replica"),
    ("sent", "pre-vote"),
    ("sent", "pre-vote granted"),
    ("sent", "pre-vote denied"),
    ("sent", "paxos prepare"),
    ("sent", "promise"),
    ("sent", "promise with accepted values"),
    ("sent", "promise with unreadable slots"),
    ("sent", "accept"),
    ("sent", "accepted"),
    ("sent", "nack"),
    ("sent", "heartbeat"),
    ("sent", "heartbeat response"),
    ("sent", "catch up"),
    ("sent", "decided values"),
    ("sent", "repair request"),
    ("sent", "repair response"),
    ("sent", "state digest"),
    ("sent", "snapshot chunk"),
    ("sent", "snapshot chunk request"),
    ("request", "proposal with a report"),
    ("request", "progress of a slow transaction"),
    ("request", "report of delivered messages"),
    ("request", "inquiry about a cancelled step"),
    ("request", "shared branches with a report"),
    ("response", "attached"),
    ("response", "decided committed"),
    ("response", "decided aborted"),
    ("response", "inquiry committed"),
    ("response", "inquiry aborted"),
    ("response", "inquiry undecided"),
    ("response", "deliver committed"),
    ("response", "deliver aborted"),
    ("response", "delivered"),
    ("response", "decided mismatch"),
    ("response", "decided expired"),
    ("response", "status committed"),
    ("response", "status aborted"),
    ("response", "status undecided"),
    ("response", "status expired"),
    ("response", "rejected: read-only"),
    ("response", "prepare"),
    ("response", "listed"),
    ("response", "listed in doubt"),
    ("response", "settled"),
    ("response", "members changed"),
    ("response", "lock response"),
    ("response", "watermark"),
    ("response", "initiator lost"),
    ("response", "deadlock"),
    ("outcome", "aborted for a lost initiator"),
    ("response", "rejected: overloaded"),
    ("response", "rejected: from the future"),
    ("response", "rejected: not the leader"),
    ("request", "acknowledgement below the watermark"),
    ("notice", "leading"),
    ("notice", "following"),
    ("notice", "admitted"),
    ("notice", "not admitted"),
    ("notice", "peer contradicted"),
    ("notice", "duplicate process excluded"),
    ("notice", "duplicate peer process excluded"),
    ("notice", "hazard"),
    ("notice", "slot repaired"),
    ("notice", "corrupt checkpoint"),
    ("notice", "snapshot download started"),
    ("notice", "snapshot installed"),
    ("notice", "protocol version raised"),
    (
        "stepped down",
        "another replica is the leader with a higher ballot",
    ),
    ("stepped down", "another replica has promised a higher ballot"),
    (
        "stepped down",
        "another replica is a candidate with a higher ballot",
    ),
    ("stepped down", "a quorum is unreachable"),
    ("stepped down", "log writes are stalled"),
    ("stepped down", "the log is not writable"),
    ("stepped down", "the process is shutting down"),
    ("ignored", "unknown process"),
    ("ignored", "stale ballot"),
    ("ignored", "stale response"),
    ("ignored", "stale slot"),
    ("ignored", "not leading"),
    ("ignored", "not admitted"),
    ("ignored", "not writable"),
    ("ignored", "unknown delivery"),
    ("ignored", "unknown vote"),
    ("ignored", "discontinuous"),
    ("disk", "write"),
    ("disk", "read for a lagging replica"),
    ("disk", "permanent failure"),
    ("disk", "space recovered"),
    ("checkpoint", "written"),
    ("checkpoint", "log compacted"),
    ("checkpoint", "verified"),
    ("checkpoint", "read for a peer"),
    ("checkpoint", "chunk from a peer stored"),
    ("checkpoint", "crash during a task"),
    ("disk fault", "a sync failed"),
    ("disk fault", "a write failed"),
    ("disk fault", "the disk is full"),
    ("disk fault", "every write hits a full disk"),
    ("disk fault", "every write fails"),
    ("disk fault", "read for a peer hit corruption"),
    ("disk fault", "record corrupted"),
    ("disk fault", "checkpoint corrupted"),
    ("disk fault", "all checkpoints corrupted"),
    ("disk fault", "bit flip"),
    ("disk fault", "crash at an operation"),
    ("disk fault", "crash during recovery"),
    ("disk fault", "misdirected write"),
    ("disk fault", "restored from backup"),
    ("disk fault", "swapped data directory rejected"),
    ("disk fault", "truncated file"),
    ("disk fault", "two replicas each lacked a record"),
    ("disk fault", "wiped"),
    ("election", "candidate waited for readable reports"),
    ("triggered fault", "decided record lost with its leader"),
    (
        "triggered fault",
        "decided record lost with its leader, conflicting value present",
    ),
    ("triggered fault", "leader received acceptances of a lost write"),
    ("burst", "decided"),
    ("network", "stalled client link released"),
    ("network", "stalled peer link released"),
    ("network", "message between services dropped by a cut"),
    ("network", "message dropped by a client link cut"),
    ("network", "paused service resumed with a backlog"),
    ("network", "broken session undetected for 2 s"),
    ("network", "stream severed silently"),
    ("network", "connection of running peers closed"),
    ("network", "address of an exited peer refuses"),
    ("partition", "chain"),
    ("partition", "star"),
    ("partition", "star with a lagging hub"),
    ("partition", "one replica isolated"),
    ("partition", "disconnected groups"),
    ("machine", "clone ran alongside its original"),
    ("machine", "replica paused for more than 1.5 s"),
    ("clock", "replica clock drift above 10%"),
    ("clock", "service clock drift above 10%"),
    ("majority heal", "left isolated"),
    ("majority heal", "left send-only"),
    ("majority heal", "left down"),
    ("majority heal", "left receive-only"),
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    counts: BTreeMap<CoveragePoint, u64>,
}

impl Coverage {
    /// Counts the points that a replica reached in one turn.
    pub(super) fn after_turn(&mut self, host: &Host, output: &HostOutput) {
        for envelope in &output.envelopes {
            self.hit("sent", name_of_message(&envelope.message));
        }
        for sent in &output.responses {
            self.hit("response", name_of_response(&sent.response));
        }
        for notice in &output.notices {
            match notice {
                Notice::SteppedDown { reason } => self.hit("stepped down", reason),
                other => self.hit("notice", name_of_notice(other)),
            }
        }
        if host
            .replica()
            .is_some_and(|replica| replica.lacks_readable().is_some())
        {
            self.hit("election", "candidate waited for readable reports");
        }
        for reason in host.replica().into_iter().flat_map(|replica| replica.ignored()) {
            self.hit("ignored", name_of_ignored(*reason));
        }
        for (is_hit, name) in [
            (output.write_began, "write"),
            (!output.fetches.is_empty(), "read for a lagging replica"),
            (output.has_exited, "permanent failure"),
            (output.space_recovered, "space recovered"),
        ] {
            if is_hit {
                self.hit("disk", name);
            }
        }
    }

    /// Counts a disk fault that took effect; a plan can contain faults that never apply in its run.
    pub(crate) fn on_disk_fault(&mut self, name: &'static str) {
        self.hit("disk fault", name);
    }

    pub fn count(&mut self, group: &'static str, name: &'static str, count: u64) {
        *self.counts.entry((group, name)).or_default() += count;
    }

    pub(crate) fn hit(&mut self, group: &'static str, name: &'static str) {
        *self.counts.entry((group, name)).or_default() += 1;
    }

    pub fn add(&mut self, other: &Self) {
        for (point, count) in &other.counts {
            *self.counts.entry(*point).or_default() += count;
        }
    }

    /// Returns the count of every required point and of every other point that was reached.
    pub fn counts(&self) -> BTreeMap<CoveragePoint, u64> {
        let mut counts: BTreeMap<CoveragePoint, u64> = required().map(|point| (point, 0)).collect();
        counts.extend(&self.counts);
        counts
    }

    /// Returns the required points that were never reached.
    pub fn missing(&self) -> Vec<CoveragePoint> {
        required()
            .filter(|point| !self.counts.contains_key(point))
            .collect()
    }
}

/// Returns every point that a thousand seeds must reach.
fn required() -> impl Iterator<Item = CoveragePoint> {
    REQUIRED.iter().copied().chain(workloads::required())
}

fn name_of_message(message: &PeerMessage) -> &'static str {
    match message {
        PeerMessage::Hello { .. } => "hello",
        PeerMessage::HelloResponse { result, .. } => match result {
            HandshakeResult::Consistent => "hello response",
            HandshakeResult::DuplicateProcess => "hello response to a second process",
            HandshakeResult::AwaitsReadmission => "hello response to a rejected replica",
            HandshakeResult::AwaitsAdmission => "hello response to a non-member",
            HandshakeResult::StartCounterBehind(_) => "hello response with a start counter",
            HandshakeResult::Contradiction(_) | HandshakeResult::NotAMember(_) => {
                "hello response with a contradiction"
            }
        },
        PeerMessage::PreVote { .. } => "pre-vote",
        PeerMessage::PreVoteResponse { granted: true, .. } => "pre-vote granted",
        PeerMessage::PreVoteResponse { granted: false, .. } => "pre-vote denied",
        PeerMessage::Prepare { .. } => "paxos prepare",
        PeerMessage::Promise { unreadable, .. } if !unreadable.is_empty() => "promise with unreadable slots",
        PeerMessage::Promise { accepted, .. } if !accepted.is_empty() => "promise with accepted values",
        PeerMessage::Promise { .. } => "promise",
        PeerMessage::Accept { .. } => "accept",
        PeerMessage::Accepted { .. } => "accepted",
        PeerMessage::Nack { .. } => "nack",
        PeerMessage::Heartbeat { .. } => "heartbeat",
        PeerMessage::HeartbeatResponse { .. } => "heartbeat response",
        PeerMessage::CatchUp { .. } => "catch up",
        PeerMessage::Repair { .. } => "repair request",
        PeerMessage::RepairResponse { .. } => "repair response",
        PeerMessage::StateDigest { .. } => "state digest",
        PeerMessage::Decided { .. } => "decided values",
        PeerMessage::Chunk(_) => "snapshot chunk",
        PeerMessage::NextChunk(_) => "snapshot chunk request",
        PeerMessage::TooOld(_) => "too old to read a snapshot",
    }
}

fn name_of_response(response: &SessionResponse) -> &'static str {
    match response {
        SessionResponse::Attached { .. } => "attached",
        SessionResponse::Recorded { decision, .. } => match decision {
            Decision::Committed => "decided committed",
            Decision::Aborted(_) => "decided aborted",
            Decision::Mismatch => "decided mismatch",
            Decision::Expired => "decided expired",
            Decision::Done => "settled",
        },
        SessionResponse::InquiryResponse { result, .. } => match result {
            InquiryResult::Committed => "inquiry committed",
            InquiryResult::Aborted => "inquiry aborted",
            InquiryResult::Undecided => "inquiry undecided",
        },
        SessionResponse::Deliver {
            outcome: Outcome::Committed,
            ..
        } => "deliver committed",
        SessionResponse::Deliver {
            outcome: Outcome::Aborted,
            ..
        } => "deliver aborted",
        SessionResponse::Prepare { .. } => "prepare",
        SessionResponse::Watermark { .. } => "watermark",
        SessionResponse::Prove { .. } => "prove",
        SessionResponse::LossVerdicts(_) => "loss verdicts",
        SessionResponse::InitiatorLost { .. } => "initiator lost",
        SessionResponse::Deadlock { .. } => "deadlock",
        SessionResponse::Status { status, .. } => match status {
            TransactionStatus::Undecided => "status undecided",
            TransactionStatus::Committed { .. } => "status committed",
            TransactionStatus::Aborted(_) => "status aborted",
            TransactionStatus::Expired => "status expired",
        },
        SessionResponse::Delivered { .. } => "delivered",
        SessionResponse::Listed { .. } => "listed",
        SessionResponse::ListedInDoubt { .. } => "listed in doubt",
        SessionResponse::ListedHistory { .. } => "listed history",
        SessionResponse::MembersChanged { .. } => "members changed",
        SessionResponse::Locks { .. } => "lock response",
        SessionResponse::Rejected { rejection, .. } => match rejection {
            Rejection::NotLeader { .. } => "rejected: not the leader",
            Rejection::Overloaded { .. } => "rejected: overloaded",
            Rejection::Invalid { .. } => "rejected: invalid",
            Rejection::FromFuture { .. } => "rejected: from the future",
            Rejection::ClocksUnconfirmed { .. } => "rejected: clocks unconfirmed",
            Rejection::ForeignClusterId { .. } => "rejected: foreign cluster id",
            Rejection::NotFound { .. } => "rejected: not found",
            Rejection::ReadOnly { .. } => "rejected: read-only",
            Rejection::Denied { .. } => "rejected: denied",
        },
    }
}

fn name_of_notice(notice: &Notice) -> &'static str {
    match notice {
        Notice::Leading(_) => "leading",
        Notice::SteppedDown { reason } => reason,
        Notice::Following(_) => "following",
        Notice::Admitted => "admitted",
        Notice::NotAdmitted { .. } => "not admitted",
        Notice::NonMemberConnected { .. } => "not a member",
        Notice::PeerContradicted { .. } => "peer contradicted",
        Notice::DuplicateProcess { .. } => "duplicate process excluded",
        Notice::DuplicatePeerProcess { .. } => "duplicate peer process excluded",
        Notice::CannotApply { .. } => "cannot apply",
        Notice::PeerDiverged { .. } => "peer state diverged",
        Notice::Intervention { .. } => "operator intervention",
        Notice::RaisingVersion(_) => "protocol version raised",
        Notice::Conflict { .. } => "conflict",
        Notice::SlotRepaired { .. } => "slot repaired",
        Notice::CheckpointCorrupt => "corrupt checkpoint",
        Notice::ReceivingSnapshot { .. } => "snapshot download started",
        Notice::SnapshotInstalled { .. } => "snapshot installed",
        Notice::ElectionTimeoutChanged { .. } => "election timeout changed",
        Notice::ClockJumped { .. } => "clock jumped",
        Notice::ClocksUnconfirmed { .. } => "clocks unconfirmed",
        Notice::Hazard { .. } => "hazard",
        Notice::Loss(_) => "lost commits",
        Notice::Denied { .. } => "denied",
    }
}

fn name_of_ignored(reason: IgnoreReason) -> &'static str {
    match reason {
        IgnoreReason::OtherCluster => "replica of another cluster",
        IgnoreReason::UnknownReplica => "unknown replica",
        IgnoreReason::UnknownProcess => "unknown process",
        IgnoreReason::OwnAdmission => "vote on own membership",
        IgnoreReason::NotApplied => "not applied yet",
        IgnoreReason::NotAdmitted => "not admitted",
        IgnoreReason::NotWritable => "not writable",
        IgnoreReason::StaleBallot => "stale ballot",
        IgnoreReason::StaleResponse => "stale response",
        IgnoreReason::StaleSlot => "stale slot",
        IgnoreReason::TooFarAhead => "too far ahead",
        IgnoreReason::LostSlot => "accept for a lost record",
        IgnoreReason::Discontinuous => "discontinuous",
        IgnoreReason::NotLeading => "not leading",
        IgnoreReason::UnknownDelivery => "unknown delivery",
        IgnoreReason::ForeignClusterId => "foreign cluster id",
        IgnoreReason::UnknownVote => "unknown vote",
        IgnoreReason::Conflict => "conflict",
        IgnoreReason::Malformed => "malformed",
        _ => "other reason",
    }
}
