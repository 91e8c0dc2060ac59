//! Timelines: where the time of a transaction or a call went.

use crate::ids::{MessageId, ResourceId};
use crate::text::truncate_to;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::fmt;
use serde::{Deserialize, Serialize};

/// Maximum size of a timeline, in bytes: about 40 spans.
pub(super) const MAX_TIMELINE_BYTES: usize = 2 << 10;

/// Maximum length of a span's name and of its error, in bytes.
const MAX_SPAN_TEXT_BYTES: usize = 120;

/// Upper bound on the size of a span without its strings, in protobuf and in a report.
const SPAN_BYTES: usize = 42;

/// The same for a span's `try_key` and `needs_no_confirm`.
const TRY_BYTES: usize = 20;

/// The error of a call that its caller has excluded from the transaction.
pub const DISCARDED: &str = "discarded by the caller";

/// The spans of a transaction or of one call, in order of start. Each call is followed by its nested spans.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Timeline {
    pub spans: Vec<TimelineSpan>,
    /// The number of spans that did not fit.
    pub omitted_count: u32,
}

/// A period that a transaction spent on one thing.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TimelineSpan {
    pub kind: SpanKind,
    /// The database of a branch, a prepare or a step's intent.
    pub resource: Option<ResourceId>,
    /// The target of a call or the name of a step or lock. Otherwise, the leader fills in the display name of the
    /// database, or else its id.
    pub name: String,
    /// The number of calls between the timeline's owner and the service that ran the span.
    pub depth: u8,
    /// Microseconds since the timeline began.
    pub start_us: u32,
    pub duration_us: u32,
    /// Why the span failed; `None` if it succeeded.
    pub error: Option<String>,
    /// The idempotency key of a try, which tells apart several executions of one step.
    pub try_key: Option<MessageId>,
    /// Whether this is the successful try of a step without a confirm.
    pub needs_no_confirm: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SpanKind {
    /// Work on a branch, including the waits for a connection and for locks.
    Branch,
    /// One call's work on a shared branch, including the wait for its turn.
    SharedBranch,
    Prepare,
    /// A call to another service.
    Call,
    /// The initiator's request waited for a leader, or for a response that never came.
    LeaderWait,
    /// The leader prepared the shared branches and replicated the outcome.
    Decision,
    /// The try of a step.
    Try,
    /// The prepare of a branch that only confirms steps.
    PrepareSteps,
    /// An agent's wait for a fenced lock.
    Lock,
}

impl fmt::Display for SpanKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Branch => "branch",
            Self::SharedBranch => "shared branch",
            Self::Prepare => "prepare",
            Self::Call => "call",
            Self::LeaderWait => "wait for a leader",
            Self::Decision => "decision",
            Self::Try => "try",
            Self::PrepareSteps => "prepare steps",
            Self::Lock => "lock",
        })
    }
}

impl TimelineSpan {
    /// Creates a successful span of the timeline's owner, without a database or a name.
    #[must_use]
    pub const fn new(kind: SpanKind, start_us: u32, duration_us: u32) -> Self {
        Self {
            kind,
            resource: None,
            name: String::new(),
            depth: 0,
            start_us,
            duration_us,
            error: None,
            try_key: None,
            needs_no_confirm: false,
        }
    }

    /// Returns whether this is the try of the step that has this idempotency key for one of its phases. Those keys differ
    /// only in their last two bits.
    #[must_use]
    pub fn is_try_of(&self, key: MessageId) -> bool {
        let step = |key: MessageId| u128::from_be_bytes(key.0) >> 2;
        self.try_key.map(step) == Some(step(key))
    }

    fn is_branch(&self) -> bool {
        matches!(self.kind, SpanKind::Branch | SpanKind::SharedBranch)
    }

    fn has_failed(&self) -> bool {
        self.error.as_ref().is_some_and(|error| error != DISCARDED)
    }

    /// `others` must be in order of start.
    fn is_half_covered_by<'a>(&self, others: impl IntoIterator<Item = &'a Self>) -> bool {
        let end_us = |span: &Self| span.start_us.saturating_add(span.duration_us);
        let (mut covered_us, mut position_us) = (0, self.start_us);
        for other in others {
            let start_us = position_us.max(other.start_us);
            position_us = position_us.max(end_us(self).min(end_us(other)));
            covered_us += position_us.saturating_sub(start_us);
        }
        covered_us >= self.duration_us / 2
    }

    fn size_bytes(&self) -> usize {
        SPAN_BYTES
            + self.try_key.map_or(0, |_| TRY_BYTES)
            + self.name.len()
            + self.error.as_ref().map_or(0, String::len)
    }

    fn truncate_strings(mut self) -> Self {
        self.name = truncate_to(self.name, MAX_SPAN_TEXT_BYTES);
        self.error = self.error.map(|error| truncate_to(error, MAX_SPAN_TEXT_BYTES));
        self
    }
}

/// Formats what the span was spent on, such as `branch stock` or `call POST /reserve`.
impl fmt::Display for TimelineSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.is_empty() {
            true => write!(f, "{}", self.kind),
            false => write!(f, "{} {}", self.kind, self.name),
        }
    }
}

impl Timeline {
    /// Adds a finished span and, for a call, the callee's timeline. The two clocks are unrelated, so the callee's
    /// timeline is taken to begin with the call, and is cut off at its end.
    pub fn insert(&mut self, span: TimelineSpan, nested: Self) {
        let (start_us, duration_us) = (span.start_us, span.duration_us);
        let shifted = nested.spans.into_iter().map(|one| {
            let offset_us = one.start_us.min(duration_us);
            TimelineSpan {
                depth: one.depth.saturating_add(1),
                start_us: start_us.saturating_add(offset_us),
                duration_us: one.duration_us.min(duration_us - offset_us),
                ..one
            }
        });
        let is_later = |one: &TimelineSpan| one.depth == 0 && one.start_us > start_us;
        let index = self.spans.iter().position(is_later).unwrap_or(self.spans.len());
        let added = [span].into_iter().chain(shifted);
        self.spans
            .splice(index..index, added.map(TimelineSpan::truncate_strings));
        self.omitted_count = self.omitted_count.saturating_add(nested.omitted_count);
        self.shrink_to(MAX_TIMELINE_BYTES);
    }

    /// Replaces the error of each of the owner's own spans that `is_selected`.
    pub fn set_errors(&mut self, error: &str, is_selected: impl Fn(&TimelineSpan) -> bool) {
        for span in self
            .spans
            .iter_mut()
            .filter(|one| one.depth == 0 && is_selected(one))
        {
            span.error = Some(truncate_to(error.into(), MAX_SPAN_TEXT_BYTES));
        }
        self.shrink_to(MAX_TIMELINE_BYTES);
    }

    /// Omits spans until those that remain encode in `max_bytes`: successful ones before failed ones and tries, and the
    /// shortest first.
    pub fn shrink_to(&mut self, max_bytes: usize) {
        let mut size_bytes = self.size_bytes();
        while size_bytes > max_bytes {
            let spans = self.spans.iter().enumerate();
            let is_notable = |one: &TimelineSpan| one.error.is_some() || one.kind == SpanKind::Try;
            let least = spans.min_by_key(|(_, one)| (is_notable(one), one.duration_us, Reverse(one.depth)));
            let Some((index, _)) = least else { return };
            size_bytes -= self.spans.remove(index).size_bytes();
            self.omitted_count = self.omitted_count.saturating_add(1);
        }
    }

    /// Returns whether [`insert`](Self::insert) could have built a timeline of this size.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let fits = |one: &TimelineSpan| {
            one.name.len().max(one.error.as_ref().map_or(0, String::len)) <= MAX_SPAN_TEXT_BYTES
        };
        self.size_bytes() <= MAX_TIMELINE_BYTES && self.spans.iter().all(fits)
    }

    /// Returns the likeliest bottleneck: the longest span that is not half covered by spans that it waited for.
    ///
    /// A branch lasts as long as its local transaction is open, even while the service waits for another database. So
    /// a branch is followed by the service's other branches that were open for at least half of that time.
    pub(super) fn bottlenecks(&self) -> Vec<&TimelineSpan> {
        let candidates = (0..self.spans.len()).filter(|index| !self.is_explained(*index));
        let Some(index) = candidates.max_by_key(|index| self.spans[*index].duration_us) else {
            return Vec::new();
        };
        let span = &self.spans[index];
        let others = self
            .siblings(index)
            .filter(|one| span.is_branch() && one.is_branch() && span.is_half_covered_by([*one]));
        [span].into_iter().chain(others).collect()
    }

    /// Returns whether the spans may account for half of a period that began with the timeline.
    pub(super) fn covers_half_of(&self, duration_us: u64) -> bool {
        let period = TimelineSpan::new(SpanKind::Call, 0, duration_us.try_into().unwrap_or(u32::MAX));
        self.omitted_count > 0 || period.is_half_covered_by(self.spans.iter().filter(|one| one.depth == 0))
    }

    /// Follows the first call that failed down to the service in which the failure began.
    pub(super) fn root_failure(&self) -> Option<&TimelineSpan> {
        let (mut root, mut spans) = (None, &self.spans[..]);
        for depth in 0..=u8::MAX {
            let is_failed = |one: &TimelineSpan| one.depth == depth && one.has_failed();
            let Some(index) = spans
                .iter()
                .position(|one| is_failed(one) && one.kind == SpanKind::Call)
            else {
                // The initiator knows its own failures, and has put the one that matters into the cause.
                return root.map(|call| spans.iter().rfind(|one| is_failed(one)).unwrap_or(call));
            };
            root = Some(&spans[index]);
            let following = &spans[index + 1..];
            spans = &following[..following.iter().take_while(|one| one.depth > depth).count()];
        }
        root
    }

    /// Returns each try, and whether it can be part of a commit: neither it nor a call around it has an error.
    pub fn tries(&self) -> impl Iterator<Item = (&TimelineSpan, bool)> {
        let mut excluded_depth = None;
        self.spans.iter().filter_map(move |span| {
            excluded_depth = excluded_depth
                .filter(|depth| *depth < span.depth)
                .or(span.error.is_some().then_some(span.depth));
            (span.kind == SpanKind::Try).then_some((span, excluded_depth.is_none()))
        })
    }

    /// Returns whether half of a branch was spent in calls, tries and locks, or half of a call in one nested span.
    fn is_explained(&self, index: usize) -> bool {
        let span = &self.spans[index];
        if span.is_branch() {
            let is_remote =
                |one: &&TimelineSpan| matches!(one.kind, SpanKind::Call | SpanKind::Try | SpanKind::Lock);
            return span.is_half_covered_by(self.siblings(index).filter(is_remote));
        }
        let following = self.spans[index + 1..].iter();
        let mut nested = following.take_while(|one| one.depth > span.depth);
        nested.any(|one| span.is_half_covered_by([one]))
    }

    /// Returns the other spans of the same handler, or of the initiator, in order of start.
    fn siblings(&self, index: usize) -> impl Iterator<Item = &TimelineSpan> {
        let depth = self.spans[index].depth;
        let parent = self.spans[..index].iter().rposition(|one| one.depth < depth);
        let earlier = &self.spans[parent.map_or(0, |parent| parent + 1)..index];
        let later = self.spans[index + 1..]
            .iter()
            .take_while(move |one| one.depth >= depth);
        earlier.iter().chain(later).filter(move |one| one.depth == depth)
    }

    fn size_bytes(&self) -> usize {
        self.spans.iter().map(TimelineSpan::size_bytes).sum()
    }
}
