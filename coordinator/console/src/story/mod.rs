//! What follows a transaction's outcome: the confirms and cancels of its steps, and its other messages. A transaction's
//! page and `synod txn get` show them.
//!
//! Each state rests on a positive answer: a row in a service's database, a record in its audit log, or a delivery that was
//! reported to the history. Without any of them, the state is unknown.

use std::collections::BTreeSet;

use futures::future::join_all;
use synod_proto::history::{
    HistoryEvent, HistoryRecord, MAX_SIMILAR_EVENTS, MessagePurpose, PublishedMessage, SpanKind,
    TimelineSpan, step_of_topic,
};
use synod_proto::ids::{Gtid, MessageId, ResourceId, UnixMillis};
use synod_proto::session::{BranchStatus, Outcome};
use synod_proto::v1;

use crate::outbox::{OutboxSource, is_overdue};
use crate::responses::decode;

/// The steps and messages of one transaction.
#[derive(Debug, Default)]
pub struct Story<'a> {
    /// The tries in the timeline, followed by the steps that it lacks.
    pub steps: Vec<StepStory<'a>>,
    /// The messages that are not confirms or cancels.
    pub messages: Vec<MessageStory<'a>>,
    /// The databases that are missing from the above, each with its error.
    pub(crate) unreadable: Vec<(&'a OutboxSource, String)>,
    /// The other reasons why the above may be incomplete.
    pub(crate) limits: Vec<String>,
}

/// One execution of a step.
#[derive(Debug)]
pub struct StepStory<'a> {
    /// Empty if it is unknown.
    pub name: String,
    /// `None` if the timeline lacks it.
    pub try_span: Option<&'a TimelineSpan>,
    /// `confirm` or `cancel`; `None` if it is unknown, or neither follows.
    pub phase: Option<&'static str>,
    pub state: StepState<'a>,
}

/// How far a step's confirm or cancel has come.
#[derive(Debug)]
pub enum StepState<'a> {
    Unknown,
    /// Its message has not been queued yet.
    Open {
        is_overdue: bool,
    },
    Message(Box<MessageStory<'a>>),
    /// The step has no confirm, and its try is part of the commit.
    Completed,
}

/// One consumer's copy of a message.
#[derive(Debug)]
pub struct MessageStory<'a> {
    resource: ResourceId,
    /// The name under which the database was given, or else its display name.
    pub database: String,
    pub message: PublishedMessage,
    pub state: DeliveryState<'a>,
}

#[derive(Debug)]
pub enum DeliveryState<'a> {
    /// It is scheduled, pending or dead.
    Stored(&'a OutboxSource, Box<v1::StoredMessage>),
    Delivered(UnixMillis),
    /// With the text of the audit record, which has the operator and the reason.
    Discarded(UnixMillis, String),
}

/// A state that a transaction's outcome alone would hide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MessageFlag {
    DeadLetter,
    Overdue,
    Discarded,
}

/// What one database knows of a transaction.
struct DatabaseStory<'a> {
    resource: ResourceId,
    tries: Vec<v1::OpenTry>,
    stored: Vec<MessageStory<'a>>,
    discarded: Vec<MessageStory<'a>>,
    is_complete: bool,
}

impl<'a> Story<'a> {
    /// Reads the story of a transaction, followed by those of its request's other attempts that have run a step, since
    /// they can have left a cancel behind. `events` are those of all attempts.
    pub async fn read_request(
        sources: &'a [OutboxSource],
        gtid: Gtid,
        outcome: Option<Outcome>,
        attempts: &'a [HistoryRecord],
        events: &[HistoryEvent],
    ) -> Vec<(Gtid, Self)> {
        let record = attempts.iter().find(|record| record.gtid == gtid);
        let outcome = outcome.or(record.and_then(HistoryRecord::outcome));
        let mut sources = Vec::from_iter(sources);
        let mut stories = vec![(
            gtid,
            Self::read(&mut sources, gtid, outcome, record, events).await,
        )];
        for other in attempts.iter().rev().filter(|other| other.gtid != gtid) {
            if other
                .timeline()
                .is_some_and(|timeline| timeline.tries().next().is_some())
            {
                let mut story =
                    Self::read(&mut sources, other.gtid, other.outcome(), Some(other), events).await;
                story.limits.clear();
                stories.push((other.gtid, story));
            }
        }
        stories
    }

    /// Returns all reasons why the story may be incomplete.
    pub fn notes(&self) -> impl Iterator<Item = String> {
        let unreadable = self.unreadable.iter();
        let errors =
            unreadable.map(|(source, error)| format!("cannot read the database {}: {error}", source.name));
        errors.chain(self.limits.iter().cloned())
    }

    /// Returns all messages, including those of steps.
    pub fn all_messages(&self) -> impl Iterator<Item = &MessageStory<'a>> {
        self.steps
            .iter()
            .filter_map(StepStory::message)
            .chain(&self.messages)
    }

    /// Returns a flag for each step and message that has one.
    pub fn flags(&self) -> impl Iterator<Item = MessageFlag> {
        let steps = self.steps.iter().filter_map(StepStory::flag);
        steps.chain(self.messages.iter().filter_map(MessageStory::flag))
    }

    /// Removes the sources that cannot be read, so that the request's other attempts do not wait for them again.
    async fn read(
        sources: &mut Vec<&'a OutboxSource>,
        gtid: Gtid,
        outcome: Option<Outcome>,
        record: Option<&'a HistoryRecord>,
        events: &[HistoryEvent],
    ) -> Self {
        let mut story = Self::default();
        let mut databases = Vec::new();
        let results = join_all(sources.iter().map(|source| DatabaseStory::read(source, gtid))).await;
        for (source, result) in std::mem::take(sources).into_iter().zip(results) {
            match result {
                Ok(database) => {
                    if !database.is_complete {
                        story
                            .limits
                            .push(format!("the database {} may have more messages", source.name));
                    }
                    databases.push(database);
                    sources.push(source);
                }
                Err(error) => story.unreadable.push((source, error)),
            }
        }
        let known = record.iter().flat_map(|record| &record.databases);
        let unread = known.filter(|one| databases.iter().all(|read| read.resource != one.id));
        let unread = Vec::from_iter(unread.map(|one| one.name_or_id()));
        if !unread.is_empty() && story.notes().next().is_none() {
            story.limits.push(format!(
                "the undelivered messages in {} are unknown; name each database with `--database` or `--service`",
                unread.join(", ")
            ));
        }
        story.add_messages(
            &mut databases,
            events.iter().filter(|event| event.kind.gtid() == gtid),
        );
        story.add_steps(
            outcome,
            record,
            databases.into_iter().flat_map(|one| one.tries).collect(),
        );
        story
    }

    /// A stored row comes first, because it will be sent again or needs an operator. A delivery comes before a discard,
    /// which does not stop a message in flight.
    fn add_messages<'e>(
        &mut self,
        databases: &mut [DatabaseStory<'a>],
        events: impl Iterator<Item = &'e HistoryEvent>,
    ) {
        let delivered = Vec::from_iter(events.filter_map(MessageStory::delivered));
        if delivered.len() >= MAX_SIMILAR_EVENTS {
            self.limits.push(format!(
                "the history keeps only {MAX_SIMILAR_EVENTS} deliveries from each database"
            ));
        }
        self.messages
            .extend(databases.iter_mut().flat_map(|one| one.stored.drain(..)));
        self.messages.extend(delivered);
        self.messages
            .extend(databases.iter_mut().flat_map(|one| one.discarded.drain(..)));
        let mut seen = BTreeSet::new();
        self.messages
            .retain(|one| seen.insert((one.resource, one.message.id, one.message.consumer.clone())));
    }

    /// Moves the confirms and cancels from the messages to their steps.
    fn add_steps(
        &mut self,
        outcome: Option<Outcome>,
        record: Option<&'a HistoryRecord>,
        mut tries: Vec<v1::OpenTry>,
    ) {
        let has_final_report = record.is_some_and(HistoryRecord::has_final_report);
        let timeline = record.and_then(HistoryRecord::timeline);
        for (span, can_commit) in timeline.into_iter().flat_map(|timeline| timeline.tries()) {
            let is_committed = match outcome {
                Some(Outcome::Committed) if has_final_report => Some(can_commit),
                Some(Outcome::Aborted) => Some(false),
                _ => None,
            };
            let is_own_try = |open: &mut v1::OpenTry| {
                open.key[..]
                    .try_into()
                    .is_ok_and(|key| span.is_try_of(MessageId(key)))
            };
            let open = tries.extract_if(.., is_own_try).last();
            let message = self.messages.extract_if(.., |one| one.ends(span)).next();
            let expected = is_committed.map(|is_committed| if is_committed { "confirm" } else { "cancel" });
            let (phase, state) = match (message, open) {
                (Some(message), _) => (phase_of(&message.message), StepState::Message(Box::new(message))),
                _ if is_committed == Some(true) && span.needs_no_confirm => (None, StepState::Completed),
                (None, Some(open)) => (expected, StepState::open(&open)),
                (None, None) => (expected, StepState::Unknown),
            };
            self.steps.push(StepStory {
                name: span.name.clone(),
                try_span: Some(span),
                phase,
                state,
            });
        }
        for own in self
            .messages
            .extract_if(.., |one| phase_of(&one.message).is_some())
        {
            self.steps.push(StepStory {
                name: step_name(&own.message).to_owned(),
                try_span: None,
                phase: phase_of(&own.message),
                state: StepState::Message(Box::new(own)),
            });
        }
        self.steps.extend(tries.iter().map(|open| StepStory {
            name: String::new(),
            try_span: None,
            phase: None,
            state: StepState::open(open),
        }));
    }
}

impl<'a> DatabaseStory<'a> {
    async fn read(source: &'a OutboxSource, gtid: Gtid) -> Result<Self, String> {
        // In this order, because a message replaces an open try, and an audit record a message.
        let tries = source.open_tries(Some(gtid)).await?;
        let page = source.messages_of(gtid).await?;
        let request = v1::ListAuditRecordsRequest {
            gtid: Some(gtid.into()),
            ..v1::ListAuditRecordsRequest::default()
        };
        let audit = source.audit_log(request).await?;

        let resource = ResourceId(
            tries.resource[..]
                .try_into()
                .map_err(|_| "it has an invalid id")?,
        );
        let story = |message, state| MessageStory {
            resource,
            database: source.name.clone(),
            message,
            state,
        };
        let mut stored = Vec::new();
        for row in page.messages {
            let message =
                published(gtid, &row).ok_or_else(|| format!("the message id `{}` is not a UUID", row.id))?;
            stored.push(story(message, DeliveryState::Stored(source, Box::new(row))));
        }
        let mut discarded = Vec::new();
        for record in audit.records {
            for message in record.deleted {
                let state =
                    DeliveryState::Discarded(UnixMillis(record.recorded_at_unix_ms), record.text.clone());
                discarded.push(story(decode(message)?, state));
            }
        }
        Ok(Self {
            resource,
            tries: tries.tries,
            stored,
            discarded,
            is_complete: page.next_after.is_none() && audit.next_before.is_none(),
        })
    }
}

impl StepState<'_> {
    fn open(open: &v1::OpenTry) -> Self {
        Self::Open {
            is_overdue: is_overdue(open.deadline_unix_ms),
        }
    }
}

impl<'a> StepStory<'a> {
    #[must_use]
    pub fn message(&self) -> Option<&MessageStory<'a>> {
        match &self.state {
            StepState::Message(message) => Some(message),
            _ => None,
        }
    }

    /// Returns `unknown`, `waiting`, `completed`, or the [state of its message](MessageStory::state_name).
    #[must_use]
    pub fn state_name(&self) -> &str {
        match &self.state {
            StepState::Unknown => "unknown",
            StepState::Open { .. } => "waiting",
            StepState::Message(message) => message.state_name(),
            StepState::Completed => "completed",
        }
    }

    pub(crate) fn flag(&self) -> Option<MessageFlag> {
        match self.state {
            StepState::Open { is_overdue: true } => Some(MessageFlag::Overdue),
            _ => self.message()?.flag(),
        }
    }
}

impl MessageStory<'_> {
    /// Returns `scheduled`, `pending`, `dead`, `discarded`, or after a delivery `delivered`, `confirmed` or `cancelled`.
    #[must_use]
    pub fn state_name(&self) -> &str {
        match (&self.state, self.message.purpose) {
            (DeliveryState::Stored(_, row), _) => &row.state,
            (DeliveryState::Delivered(_), MessagePurpose::Application) => "delivered",
            (DeliveryState::Delivered(_), MessagePurpose::Confirm) => "confirmed",
            (DeliveryState::Delivered(_), MessagePurpose::Cancel) => "cancelled",
            (DeliveryState::Discarded(..), _) => "discarded",
        }
    }

    /// Returns when it was delivered or discarded.
    #[must_use]
    pub fn ended_at(&self) -> Option<UnixMillis> {
        match self.state {
            DeliveryState::Stored(..) => None,
            DeliveryState::Delivered(at) | DeliveryState::Discarded(at, _) => Some(at),
        }
    }

    /// Returns why its last attempt failed, or who has discarded it and why. May be empty.
    #[must_use]
    pub fn reason(&self) -> &str {
        match &self.state {
            DeliveryState::Stored(_, row) => &row.reason,
            DeliveryState::Delivered(_) => "",
            DeliveryState::Discarded(_, text) => text,
        }
    }

    pub(crate) fn flag(&self) -> Option<MessageFlag> {
        match &self.state {
            DeliveryState::Stored(_, row) => MessageFlag::of(row),
            DeliveryState::Delivered(_) => None,
            DeliveryState::Discarded(..) => Some(MessageFlag::Discarded),
        }
    }

    fn delivered(event: &HistoryEvent) -> Option<Self> {
        Some(Self {
            resource: event.database.id,
            database: event.database.name_or_id(),
            message: event.kind.message()?.clone(),
            state: DeliveryState::Delivered(event.at),
        })
    }

    /// Returns whether this is the confirm or cancel of a try. Only the step's own database can say so.
    fn ends(&self, span: &TimelineSpan) -> bool {
        phase_of(&self.message).is_some()
            && span.resource == Some(self.resource)
            && span.is_try_of(self.message.id)
    }
}

impl MessageFlag {
    pub(crate) fn of(row: &v1::StoredMessage) -> Option<Self> {
        match &*row.state {
            "dead" => Some(Self::DeadLetter),
            "pending" if row.time_unix_ms.is_some_and(is_overdue) => Some(Self::Overdue),
            _ => None,
        }
    }
}

/// Returns whether a branch of a commit only confirms steps. The timeline has no ids of branches, so this picks among a
/// database's branches only if they are in the same state.
#[must_use]
pub fn is_branch_of_steps(branches: &[BranchStatus], index: usize, record: Option<&HistoryRecord>) -> bool {
    let (branch, spans) = (
        &branches[index],
        record.and_then(HistoryRecord::timeline).map(|one| &one.spans),
    );
    let is_here = |id: Option<ResourceId>| id == Some(branch.resource.id);
    let prepares = spans
        .into_iter()
        .flatten()
        .filter(|one| one.kind == SpanKind::PrepareSteps && is_here(one.resource));
    let is_sibling = |one: &&BranchStatus| is_here(Some(one.resource.id));
    branches
        .iter()
        .filter(is_sibling)
        .all(|one| one.completion == branch.completion)
        && branches[index..].iter().filter(is_sibling).count() <= prepares.count()
}

/// Names a message by its step and phase, or else by its topic and consumer.
pub(crate) fn message_title(message: &PublishedMessage) -> String {
    match phase_of(message) {
        Some(phase) => format!("the {phase} of the step {}", step_name(message)),
        None => format!("the message {} for {}", message.topic, message.consumer),
    }
}

/// Describes a transaction's row in the outbox. Returns `None` if its id is not one of Synod's.
pub(crate) fn published(gtid: Gtid, row: &v1::StoredMessage) -> Option<PublishedMessage> {
    PublishedMessage::of_row(gtid, &row.id, &row.consumer, &row.topic, &row.key)
}

fn phase_of(message: &PublishedMessage) -> Option<&'static str> {
    match message.purpose {
        MessagePurpose::Application => None,
        MessagePurpose::Confirm => Some("confirm"),
        MessagePurpose::Cancel => Some("cancel"),
    }
}

fn step_name(message: &PublishedMessage) -> &str {
    step_of_topic(&message.topic).unwrap_or_default()
}

#[cfg(test)]
mod tests;
