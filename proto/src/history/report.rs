//! The report that an initiator sends beside its proposal, and its encoding.

use super::timeline::{MAX_TIMELINE_BYTES, SpanKind, Timeline, TimelineSpan};
use crate::codec;
use crate::ids::{Gtid, ResourceId};
use crate::limits::MAX_TEXT_BYTES;
use crate::text::{TRUNCATION_SUFFIX, truncate_text, truncate_to};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use core::str::FromStr;
use serde::{Deserialize, Serialize};

/// Maximum number of labels on a transaction.
pub const MAX_LABELS: usize = 8;

const MAX_KEY_BYTES: usize = 32;
const MAX_VALUE_BYTES: usize = 128;

/// Maximum size of an encoded report, in bytes. The leader ignores a larger one.
pub const MAX_REPORT_BYTES: usize = 4 << 10;

const _: () = assert!(
    MAX_LABELS * (MAX_KEY_BYTES + MAX_VALUE_BYTES + 3) + MAX_TEXT_BYTES + MAX_TIMELINE_BYTES + 128
        <= MAX_REPORT_BYTES,
    "a report with every field at its limit must fit"
);

/// The first byte of an encoded report. The leader ignores a report with another one.
const FORMAT: u8 = 1;

/// A key and a value by which operators find a transaction, such as `order=o-17`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Label {
    key: String,
    value: String,
}

impl Label {
    /// Creates a label, truncating the value to 128 bytes. Returns `None` unless the key has 1 to 32 bytes and no
    /// `=`.
    #[must_use]
    pub fn new(key: impl Into<String>, value: impl Into<String>) -> Option<Self> {
        let (key, value) = (key.into(), truncate_to(value.into(), MAX_VALUE_BYTES));
        let is_valid = (1..=MAX_KEY_BYTES).contains(&key.len()) && !key.contains('=');
        is_valid.then_some(Self { key, value })
    }

    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    #[must_use]
    pub fn value(&self) -> &str {
        &self.value
    }

    /// Returns whether the value was truncated. Different values may then have become the same label.
    #[must_use]
    pub fn is_truncated(&self) -> bool {
        self.value.ends_with(TRUNCATION_SUFFIX)
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.key, self.value)
    }
}

impl FromStr for Label {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let label = text
            .split_once('=')
            .and_then(|(key, value)| Self::new(key, value));
        label.ok_or_else(|| format!("expected KEY=VALUE with a key of 1 to {MAX_KEY_BYTES} bytes"))
    }
}

/// What an initiator knows about its transaction when it proposes an outcome, or while it is slow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TransactionReport {
    /// At most [`MAX_LABELS`].
    pub labels: Vec<Label>,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// The gtid of the previous attempt.
    pub previous: Option<Gtid>,
    /// Microseconds from the begin of the first attempt until the begin of this one.
    pub earlier_attempts_us: u64,
    /// Why the initiator aborts; empty for a commit. The log has another cause if another abort was decided first.
    pub abort_reason: String,
    pub timeline: Timeline,
}

impl TransactionReport {
    /// Returns the report of a first attempt that has one label and calls one service for each of these databases.
    /// The benchmarks send it, so that they measure the history as well.
    #[must_use]
    pub fn typical(databases: impl IntoIterator<Item = ResourceId>) -> EncodedReport {
        let (mut timeline, mut now_us) = (Timeline::default(), 0);
        for database in databases {
            let mut nested = Timeline::default();
            for (kind, start_us) in [(SpanKind::Branch, 50), (SpanKind::Prepare, 450)] {
                let resource = Some(database);
                let span = TimelineSpan {
                    resource,
                    ..TimelineSpan::new(kind, start_us, 400)
                };
                nested.insert(span, Timeline::default());
            }
            let name = "/shop.inventory.v1.Inventory/Reserve".into();
            timeline.insert(
                TimelineSpan {
                    name,
                    ..TimelineSpan::new(SpanKind::Call, now_us, 1_000)
                },
                nested,
            );
            now_us += 1_000;
        }
        let report = Self {
            labels: Vec::from_iter(Label::new("source", "synod-bench")),
            attempt: 1,
            timeline,
            ..Self::default()
        };
        report.encode(now_us)
    }

    /// Encodes the report, truncated to its limits. The transaction began `work_us` microseconds ago.
    #[must_use]
    pub fn encode(mut self, work_us: u32) -> EncodedReport {
        self.labels.truncate(MAX_LABELS);
        self.timeline.shrink_to(MAX_TIMELINE_BYTES);
        let summary = ReportSummary {
            previous: self.previous,
            earlier_attempts_us: self.earlier_attempts_us,
            work_us,
            leader_wait_us: 0,
        };
        let details = (self.attempt, truncate_text(self.abort_reason), self.timeline);
        EncodedReport(codec::encode(&(FORMAT, summary, self.labels, details)))
    }

    /// Decodes a report. Returns `None` if it is malformed or exceeds a limit.
    #[must_use]
    pub fn decode(encoded: &[u8]) -> Option<Self> {
        let (summary, rest) = ReportSummary::split(encoded)?;
        let (labels, attempt, abort_reason, timeline): (Vec<Label>, u32, String, Timeline) =
            codec::decode(rest).ok()?;
        let is_valid = |label: &Label| Label::new(label.key(), label.value()).as_ref() == Some(label);
        let is_within_limits = labels.len() <= MAX_LABELS
            && labels.iter().all(is_valid)
            && abort_reason.len() <= MAX_TEXT_BYTES
            && timeline.is_within_limits();
        is_within_limits.then_some(Self {
            labels,
            attempt,
            previous: summary.previous,
            earlier_attempts_us: summary.earlier_attempts_us,
            abort_reason,
            timeline,
        })
    }

    /// Returns whether an encoded report has all of these labels, without decoding its timeline.
    #[must_use]
    pub fn has_labels(encoded: &[u8], wanted: &[Label]) -> bool {
        let labels = ReportSummary::split(encoded)
            .and_then(|(_, mut rest)| codec::take::<Vec<(&str, &str)>>(&mut rest).ok())
            .unwrap_or_default();
        let is_present = |label: &Label| labels.contains(&(label.key(), label.value()));
        wanted.iter().all(is_present)
    }
}

/// The beginning of an encoded report: all that the leader reads of it before a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportSummary {
    pub previous: Option<Gtid>,
    pub earlier_attempts_us: u64,
    /// Microseconds from the begin until the initiator proposed an outcome, or so far.
    pub work_us: u32,
    /// Microseconds from then until this copy of the request was sent.
    pub leader_wait_us: u32,
}

impl ReportSummary {
    /// Reads the summary of an encoded report, and returns the remaining bytes too. Does not allocate.
    #[must_use]
    pub fn split(encoded: &[u8]) -> Option<(Self, &[u8])> {
        let mut rest = encoded.strip_prefix(&[FORMAT])?;
        Some((codec::take(&mut rest).ok()?, rest))
    }
}

/// A [`TransactionReport`] in transit: at most [`MAX_REPORT_BYTES`] untrusted bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct EncodedReport(pub(crate) Bytes);

impl EncodedReport {
    /// The proposer reports nothing.
    pub const NONE: Self = Self(Bytes::new());

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the report for a request that is sent, or sent again, after a further wait.
    #[must_use]
    pub fn delayed_by(&self, wait_us: u64) -> Self {
        let split = (wait_us > 0).then(|| ReportSummary::split(&self.0));
        let Some((mut summary, rest)) = split.flatten() else {
            return self.clone();
        };
        let wait_us = u32::try_from(wait_us).unwrap_or(u32::MAX);
        summary.leader_wait_us = summary.leader_wait_us.saturating_add(wait_us);
        let mut encoded = Vec::new();
        codec::append(&(FORMAT, summary), &mut encoded);
        encoded.extend_from_slice(rest);
        Bytes::from(encoded).into()
    }
}

/// Drops an oversized report instead of failing, because it must not cost the proposal.
impl From<Bytes> for EncodedReport {
    fn from(bytes: Bytes) -> Self {
        match bytes.len() <= MAX_REPORT_BYTES {
            true => Self(bytes),
            false => Self::NONE,
        }
    }
}
