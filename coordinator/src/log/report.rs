//! The findings of log recovery. They are only logged, and affect no decision.

use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;
use synod_coordinator_core::paxos::Slot;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    pub segment_count: u64,
    pub batch_count: u64,
    /// The torn write that was truncated.
    pub torn: Option<TornTail>,
    /// Corruption of previously synced data, in log order.
    pub corrupt: Vec<LogCorruption>,
    /// Errors encountered while reading checkpoints. Their state is recovered from the previous checkpoint or
    /// from a peer.
    pub checkpoint_problems: Vec<String>,
    /// Names of partially created segments. They never held a batch, and recovery removes them.
    pub unfinished: Vec<String>,
}

/// A torn write at the end of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct TornTail {
    pub segment: u64,
    /// Offset of the first invalid byte in the segment.
    pub offset: u64,
    /// Length of the truncated range, in bytes.
    pub bytes: u64,
}

/// The location and kind of a corruption of previously synced data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogCorruption {
    pub segment: u64,
    /// Offset of the first corrupt byte in the segment.
    pub offset: u64,
    pub kind: LogCorruptionKind,
}

/// The kind of data that is corrupt, and the slots affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogCorruptionKind {
    /// A segment's header. No value is lost.
    SegmentHeader,
    /// Bytes outside any batch. The chain of batches shows that none is missing.
    Unused,
    Value {
        slot: Slot,
    },
    Batches {
        count: u64,
        /// The first slot whose latest record may have been in the lost batches.
        first: Slot,
        /// The last such slot, inclusive.
        up_to: Slot,
    },
}

impl RecoveryReport {
    /// Logs the report: one summary line, and a warning for each corruption.
    pub fn log(&self) {
        tracing::info!(
            segments = self.segment_count,
            batches = self.batch_count,
            "log opened"
        );
        if let Some(TornTail {
            segment,
            offset,
            bytes,
        }) = self.torn
        {
            tracing::info!(
                segment,
                offset,
                bytes,
                "truncated a torn write left by the previous run"
            );
        }
        for problem in &self.checkpoint_problems {
            tracing::warn!(problem, "a checkpoint is corrupt");
        }
        for name in &self.unfinished {
            tracing::info!(
                name,
                "removed a partially created segment left by the previous run"
            );
        }
        for LogCorruption {
            segment,
            offset,
            kind,
        } in &self.corrupt
        {
            tracing::warn!(segment, offset, %kind, "found corruption in the log");
        }
    }
}

impl fmt::Display for LogCorruptionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SegmentHeader => f.write_str("the segment's header; no value is lost"),
            Self::Unused => f.write_str("bytes that belong to no batch; no value is lost"),
            Self::Value { slot } => write!(f, "the value of slot {slot}"),
            Self::Batches { count, first, up_to } if first > up_to => {
                write!(f, "{count} batches, all of whose slots were written again later")
            }
            Self::Batches { count, first, up_to } => {
                write!(f, "{count} batches, which may have held slots {first} to {up_to}")
            }
        }
    }
}

impl LogCorruptionKind {
    /// Narrows the slot range to exclude slots that a later record repaired.
    pub(super) fn narrow(&mut self, lost: &BTreeSet<Slot>) {
        if let Self::Batches { first, up_to, .. } = self
            && first <= up_to
        {
            let mut still_lost = lost.range(*first..=*up_to);
            if let Some(lowest) = still_lost.next() {
                let highest = still_lost.next_back().unwrap_or(lowest);
                (*first, *up_to) = (*lowest, *highest);
            } else {
                *up_to = Slot(first.0.saturating_sub(1));
            }
        }
    }
}
