//! Counts how often a run reached each named point of the system. A single run may miss a point. A thousand runs must
//! reach each point in [`REQUIRED`].

use crate::host::{Host, Output};
use crate::workloads;
use std::collections::BTreeMap;
use synod_coordinator_core::effects::Notice;
use synod_coordinator_core::paxos::{Finding, Message};
use synod_coordinator_core::replica::Ignored;
use synod_proto::session::{Answer, Decision, Outcome, Refusal, Response, TransactionStatus};

/// A point: its group and its name.
pub type Point = (&'static str, &'static str);

/// The points that any thousand seeds must reach, beside those that the workloads name.
const REQUIRED: &[Point] = &[
    ("fault", "a crash"),
    ("fault", "a crash of the leader"),
    ("fault", "a crash of a service"),
    ("fault", "a start"),
    ("fault", "a drain"),
    ("fault", "a pause"),
    ("fault", "a cut in one direction"),
    ("fault", "a partition"),
    ("fault", "a leader that is not heard, or hears nobody"),
    ("fault", "a network that is mended"),
    ("fault", "other weather"),
    ("fault", "another wall clock"),
    ("fault", "another wall clock of a service"),
    ("fault", "a slow disk"),
    ("fault", "a directory rolled back"),
    ("fault", "swapped directories"),
    ("sent", "hello"),
    ("sent", "hello answer"),
    ("sent", "hello answer with a contradiction"),
    ("sent", "hello answer to a second process"),
    ("sent", "hello answer with a count of starts"),
    ("sent", "hello answer to a refused replica"),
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
    ("sent", "heartbeat answer"),
    ("sent", "catch up"),
    ("sent", "decided values"),
    ("sent", "recall"),
    ("sent", "recalled record"),
    ("sent", "state"),
    ("sent", "piece of a checkpoint"),
    ("sent", "next piece of a checkpoint"),
    ("told", "attached"),
    ("told", "decided committed"),
    ("told", "decided aborted"),
    ("told", "answered committed"),
    ("told", "answered aborted"),
    ("told", "answered undecided"),
    ("told", "deliver committed"),
    ("told", "deliver aborted"),
    ("told", "delivered"),
    ("told", "decided mismatch"),
    ("told", "decided expired"),
    ("told", "status committed"),
    ("told", "status aborted"),
    ("told", "status undecided"),
    ("told", "status expired"),
    ("told", "refused: read-only"),
    ("told", "prepare"),
    ("told", "listed"),
    ("told", "listed in doubt"),
    ("told", "settled"),
    ("told", "members changed"),
    ("told", "about locks"),
    ("told", "watermark"),
    ("told", "refused: overloaded"),
    ("told", "refused: from the future"),
    ("told", "refused: not the leader"),
    ("asked", "acknowledged behind the watermark"),
    ("notice", "leading"),
    ("notice", "following"),
    ("notice", "admitted"),
    ("notice", "not admitted"),
    ("notice", "peer contradicted"),
    ("notice", "kept out"),
    ("notice", "peer kept out"),
    ("notice", "hazard"),
    ("notice", "restored"),
    ("notice", "a checkpoint is damaged"),
    ("notice", "taking over a checkpoint"),
    ("notice", "took over a checkpoint"),
    ("notice", "the log reaches a newer version"),
    ("stepped down", "another replica leads in a higher ballot"),
    ("stepped down", "another replica has promised a higher ballot"),
    ("stepped down", "another replica stands with a higher ballot"),
    ("stepped down", "no quorum was heard"),
    ("stepped down", "the log takes nothing for now"),
    ("stepped down", "the log cannot be written"),
    ("stepped down", "the process is about to end"),
    ("ignored", "unknown process"),
    ("ignored", "stale ballot"),
    ("ignored", "stale answer"),
    ("ignored", "stale slot"),
    ("ignored", "not leading"),
    ("ignored", "not admitted"),
    ("ignored", "not writable"),
    ("ignored", "unknown delivery"),
    ("ignored", "unknown vote"),
    ("ignored", "discontinuous"),
    ("disk", "write"),
    ("disk", "read for a lagging replica"),
    ("disk", "failed for good"),
    ("disk", "room again"),
    ("checkpoint", "written"),
    ("checkpoint", "records given up"),
    ("checkpoint", "read again"),
    ("checkpoint", "read for a peer"),
    ("checkpoint", "a piece of a peer's kept"),
    ("checkpoint", "the machine stopped meanwhile"),
    ("disk fault", "a sync failed"),
    ("disk fault", "a write failed"),
    ("disk fault", "the disk is full"),
    ("disk fault", "no write fits any more"),
    ("disk fault", "no write succeeds any more"),
    ("disk fault", "a read for a peer came upon rot"),
    ("disk fault", "a record rotted"),
    ("disk fault", "a checkpoint rotted"),
    ("disk fault", "all checkpoints rotted"),
    ("disk fault", "bit flip"),
    ("disk fault", "crash at an operation"),
    ("disk fault", "crash during recovery"),
    ("disk fault", "misdirected write"),
    ("disk fault", "put back"),
    ("disk fault", "swapped directory refused"),
    ("disk fault", "truncated file"),
    ("disk fault", "two replicas lacked a record each"),
    ("disk fault", "wiped"),
    ("standing", "a candidate waited for readable reports"),
    ("ambush", "a decided record was lost with its leader"),
    (
        "ambush",
        "a decided record was lost with its leader, beside another value",
    ),
    ("ambush", "a leader heard who had accepted what it forgot"),
    ("rush", "decided"),
    ("network", "a clogged line to a replica delivered what it held"),
    ("network", "a clogged link delivered what it held"),
    ("network", "a cut between two services lost what was said"),
    ("network", "a cut line to a replica lost what it carried"),
    ("network", "a paused service woke to what had come"),
    ("network", "a session broke and nobody noticed for 2 s"),
    ("network", "a stream went silent and nobody said so"),
    ("partition", "a chain"),
    ("partition", "a hub between the others"),
    ("partition", "a hub that is behind the others"),
    ("partition", "one replica alone"),
    ("partition", "sides that do not hear each other"),
    ("machine", "a copy ran beside its original"),
    ("machine", "a replica paused for more than 1.5 s"),
    ("clock", "a replica's clock is off by more than a tenth"),
    ("clock", "a service's clock is off by more than a tenth"),
    ("core", "left cut off"),
    ("core", "left deaf"),
    ("core", "left down"),
    ("core", "left mute"),
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Points {
    counts: BTreeMap<Point, u64>,
}

impl Points {
    /// After every turn of a replica.
    pub(super) fn after_turn(&mut self, host: &Host, output: &Output) {
        for envelope in &output.envelopes {
            self.pass("sent", name_of_message(&envelope.message));
        }
        for told in &output.told {
            self.pass("told", name_of_response(&told.response));
        }
        for notice in &output.notices {
            match notice {
                Notice::SteppedDown { reason } => self.pass("stepped down", reason),
                other => self.pass("notice", name_of_notice(other)),
            }
        }
        if host
            .replica()
            .is_some_and(|replica| replica.lacks_readable().is_some())
        {
            self.pass("standing", "a candidate waited for readable reports");
        }
        for reason in host.replica().into_iter().flat_map(|replica| replica.ignored()) {
            self.pass("ignored", name_of_ignored(*reason));
        }
        for (is_passed, name) in [
            (output.write_began, "write"),
            (!output.fetches.is_empty(), "read for a lagging replica"),
            (output.is_over, "failed for good"),
            (output.has_room_again, "room again"),
        ] {
            if is_passed {
                self.pass("disk", name);
            }
        }
    }

    /// Counts a disk fault that took effect: a plan may hold faults that find no occasion in its run.
    pub(crate) fn on_disk_fault(&mut self, name: &'static str) {
        self.pass("disk fault", name);
    }

    pub fn count(&mut self, group: &'static str, name: &'static str, count: u64) {
        *self.counts.entry((group, name)).or_default() += count;
    }

    pub(crate) fn pass(&mut self, group: &'static str, name: &'static str) {
        *self.counts.entry((group, name)).or_default() += 1;
    }

    pub fn add(&mut self, other: &Self) {
        for (point, count) in &other.counts {
            *self.counts.entry(*point).or_default() += count;
        }
    }

    /// Every named point and every other that was reached, with its count.
    pub fn counts(&self) -> BTreeMap<Point, u64> {
        let mut counts: BTreeMap<Point, u64> = required().map(|point| (point, 0)).collect();
        counts.extend(&self.counts);
        counts
    }

    /// The required points that were never reached.
    pub fn missing(&self) -> Vec<Point> {
        required()
            .filter(|point| !self.counts.contains_key(point))
            .collect()
    }
}

/// Every point that a thousand seeds must reach.
fn required() -> impl Iterator<Item = Point> {
    REQUIRED.iter().copied().chain(workloads::required())
}

fn name_of_message(message: &Message) -> &'static str {
    match message {
        Message::Hello { .. } => "hello",
        Message::HelloAnswer { finding, .. } => match finding {
            Finding::Consistent => "hello answer",
            Finding::KeptOut => "hello answer to a second process",
            Finding::Applies => "hello answer to a refused replica",
            Finding::AppliesAnew => "hello answer to a replica that is no member",
            Finding::Outlives(_) => "hello answer with a count of starts",
            Finding::Contradiction(_) => "hello answer with a contradiction",
        },
        Message::PreVote { .. } => "pre-vote",
        Message::PreVoteAnswer { granted: true, .. } => "pre-vote granted",
        Message::PreVoteAnswer { granted: false, .. } => "pre-vote denied",
        Message::Prepare { .. } => "paxos prepare",
        Message::Promise { unreadable, .. } if !unreadable.is_empty() => "promise with unreadable slots",
        Message::Promise { accepted, .. } if !accepted.is_empty() => "promise with accepted values",
        Message::Promise { .. } => "promise",
        Message::Accept { .. } => "accept",
        Message::Accepted { .. } => "accepted",
        Message::Nack { .. } => "nack",
        Message::Heartbeat { .. } => "heartbeat",
        Message::HeartbeatAnswer { .. } => "heartbeat answer",
        Message::CatchUp { .. } => "catch up",
        Message::Recall { .. } => "recall",
        Message::Recalled { .. } => "recalled record",
        Message::State { .. } => "state",
        Message::Decided { .. } => "decided values",
        Message::Piece(_) => "piece of a checkpoint",
        Message::NextPiece(_) => "next piece of a checkpoint",
        Message::TooOld(_) => "too old to read a checkpoint",
    }
}

fn name_of_response(response: &Response) -> &'static str {
    match response {
        Response::Attached { .. } => "attached",
        Response::Recorded { decision, .. } => match decision {
            Decision::Committed => "decided committed",
            Decision::Aborted(_) => "decided aborted",
            Decision::Mismatch => "decided mismatch",
            Decision::Expired => "decided expired",
            Decision::Done => "settled",
        },
        Response::Answered { answer, .. } => match answer {
            Answer::Committed => "answered committed",
            Answer::Aborted => "answered aborted",
            Answer::Undecided => "answered undecided",
        },
        Response::Deliver {
            outcome: Outcome::Committed,
            ..
        } => "deliver committed",
        Response::Deliver {
            outcome: Outcome::Aborted,
            ..
        } => "deliver aborted",
        Response::Prepare { .. } => "prepare",
        Response::Watermark { .. } => "watermark",
        Response::Prove { .. } => "prove",
        Response::Status { status, .. } => match status {
            TransactionStatus::Undecided => "status undecided",
            TransactionStatus::Committed { .. } => "status committed",
            TransactionStatus::Aborted(_) => "status aborted",
            TransactionStatus::Expired => "status expired",
        },
        Response::Delivered { .. } => "delivered",
        Response::Listed { .. } => "listed",
        Response::ListedInDoubt { .. } => "listed in doubt",
        Response::MembersChanged { .. } => "members changed",
        Response::Locks { .. } => "about locks",
        Response::Refused { refusal, .. } => match refusal {
            Refusal::NotLeader { .. } => "refused: not the leader",
            Refusal::Overloaded { .. } => "refused: overloaded",
            Refusal::Invalid { .. } => "refused: invalid",
            Refusal::FromFuture { .. } => "refused: from the future",
            Refusal::ClocksUnconfirmed { .. } => "refused: clocks unconfirmed",
            Refusal::ForeignLineage { .. } => "refused: foreign lineage",
            Refusal::NotFound { .. } => "refused: not found",
            Refusal::ReadOnly { .. } => "refused: read-only",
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
        Notice::NoMember { .. } => "a replica that is no member",
        Notice::PeerContradicted { .. } => "peer contradicted",
        Notice::KeptOut { .. } => "kept out",
        Notice::PeerKeptOut { .. } => "peer kept out",
        Notice::CannotApply { .. } => "cannot apply",
        Notice::PeerDiffers { .. } => "a peer differs",
        Notice::Intervention { .. } => "an operator intervened",
        Notice::RaisingVersion(_) => "the log reaches a newer version",
        Notice::Conflict { .. } => "conflict",
        Notice::Restored { .. } => "restored",
        Notice::CheckpointDamaged => "a checkpoint is damaged",
        Notice::TakingOver { .. } => "taking over a checkpoint",
        Notice::TookOver { .. } => "took over a checkpoint",
        Notice::ClockLeapt { .. } => "clock leapt",
        Notice::ClocksUnconfirmed { .. } => "clocks unconfirmed",
        Notice::Hazard { .. } => "hazard",
    }
}

fn name_of_ignored(reason: Ignored) -> &'static str {
    match reason {
        Ignored::OtherCluster => "another cluster's replica",
        Ignored::UnknownReplica => "unknown replica",
        Ignored::UnknownProcess => "unknown process",
        Ignored::OwnPlace => "a vote on one's own place",
        Ignored::NotApplied => "not applied yet",
        Ignored::NotAdmitted => "not admitted",
        Ignored::NotWritable => "not writable",
        Ignored::StaleBallot => "stale ballot",
        Ignored::StaleAnswer => "stale answer",
        Ignored::StaleSlot => "stale slot",
        Ignored::TooFarAhead => "too far ahead",
        Ignored::LostSlot => "an accept for a lost record",
        Ignored::Discontinuous => "discontinuous",
        Ignored::NotLeading => "not leading",
        Ignored::UnknownDelivery => "unknown delivery",
        Ignored::ForeignLineage => "foreign lineage",
        Ignored::UnknownVote => "unknown vote",
        Ignored::Conflict => "conflict",
        Ignored::Malformed => "malformed",
        _ => "a reason without a name",
    }
}
