//! What follows a transaction's outcome: the confirms and cancels of its steps, and its other messages. The coordinator
//! does not know them, so they are read from the services' databases. A transaction's page and `synod txn get` show them.

use futures::future::join_all;
use synod_proto::history::{HistoryRecord, SpanKind, TimelineSpan};
use synod_proto::ids::{Gtid, MessageId, ResourceId};
use synod_proto::session::{BranchStatus, Outcome};
use synod_proto::v1;

use crate::outbox::OutboxSource;

/// The steps and undelivered messages of one transaction.
#[derive(Debug, Default)]
pub struct Story<'a> {
    /// The tries in the timeline, followed by the steps that only a database knows of.
    pub steps: Vec<StepStory<'a>>,
    /// The messages that are not confirms or cancels.
    pub messages: Vec<SourcedMessage<'a>>,
    /// Why the above may be incomplete.
    pub notes: Vec<String>,
}

/// One execution of a step.
#[derive(Debug)]
pub struct StepStory<'a> {
    /// Empty if it is unknown.
    pub name: String,
    /// `None` if the timeline lacks it.
    pub try_span: Option<&'a TimelineSpan>,
    /// `confirm` or `cancel`; `None` without an outcome.
    pub phase: Option<String>,
    pub state: StepState<'a>,
}

/// How far a step's confirm or cancel has come.
#[derive(Debug)]
pub enum StepState<'a> {
    /// The step's database was not named, or could not be read.
    Unknown,
    /// Its message has not been queued yet.
    Open,
    Queued(Box<SourcedMessage<'a>>),
    /// The database has nothing left of it: it was delivered, or an operator has discarded it.
    Finished,
}

/// An undelivered message, and the database that has it.
#[derive(Debug)]
pub struct SourcedMessage<'a> {
    pub source: &'a OutboxSource,
    pub message: v1::StoredMessage,
}

/// What one database has left of the transaction's steps.
struct OpenTries {
    resource: Vec<u8>,
    /// The idempotency keys of the tries that no step of the story has taken yet.
    keys: Vec<MessageId>,
    /// Whether all its messages were listed.
    is_complete: bool,
}

impl<'a> Story<'a> {
    /// Reads the story of a transaction, followed by those of its request's other attempts that have run a step, since
    /// they can have left a cancel behind. `outcome` and `attempts` must have been read before, so that a missing step
    /// has ended.
    pub async fn read_request(
        sources: &'a [OutboxSource],
        gtid: Gtid,
        outcome: Option<Outcome>,
        attempts: &'a [HistoryRecord],
    ) -> Vec<(Gtid, Self)> {
        let record = attempts.iter().find(|record| record.gtid == gtid);
        let outcome = outcome.or(record.and_then(HistoryRecord::outcome));
        let mut stories = vec![(gtid, Self::read(sources, gtid, outcome, record).await)];
        for other in attempts.iter().rev().filter(|other| other.gtid != gtid) {
            if other
                .timeline()
                .is_some_and(|timeline| timeline.tries().next().is_some())
            {
                let story = Self::read(sources, other.gtid, other.outcome(), Some(other)).await;
                stories.push((
                    other.gtid,
                    Self {
                        notes: Vec::new(),
                        ..story
                    },
                ));
            }
        }
        stories
    }

    async fn read(
        sources: &'a [OutboxSource],
        gtid: Gtid,
        outcome: Option<Outcome>,
        record: Option<&'a HistoryRecord>,
    ) -> Self {
        // In this order, because a message replaces an open try.
        let read = async |source: &OutboxSource| {
            Ok::<_, String>((
                source.open_tries(Some(gtid)).await?,
                source.messages_of(gtid).await?,
            ))
        };
        let (mut story, mut databases) = (Self::default(), Vec::new());
        for (source, result) in sources.iter().zip(join_all(sources.iter().map(read)).await) {
            match result {
                Ok((tries, page)) => {
                    let is_complete = page.next_after.is_none();
                    if !is_complete {
                        story
                            .notes
                            .push(format!("the database {} may have more messages", source.name));
                    }
                    databases.push(OpenTries {
                        resource: tries.resource.to_vec(),
                        keys: Vec::from_iter(
                            tries
                                .tries
                                .iter()
                                .map(|one| MessageId(one.key[..].try_into().unwrap_or_default())),
                        ),
                        is_complete,
                    });
                    story.messages.extend(
                        page.messages
                            .into_iter()
                            .map(|message| SourcedMessage { source, message }),
                    );
                }
                Err(error) => story
                    .notes
                    .push(format!("cannot read the database {}: {error}", source.name)),
            }
        }
        let known = record.iter().flat_map(|record| &record.databases);
        let unread = known.filter(|one| databases.iter().all(|read| read.resource != one.id.0));
        let unread = Vec::from_iter(unread.map(|one| one.name_or_id()));
        if !unread.is_empty() && story.notes.is_empty() {
            story.notes.push(format!(
                "the steps and messages in {} are not shown; name each database with `--database` or `--service`",
                unread.join(", ")
            ));
        }
        story.add_steps(outcome, record, &mut databases);
        story
    }

    fn add_steps(
        &mut self,
        outcome: Option<Outcome>,
        record: Option<&'a HistoryRecord>,
        databases: &mut [OpenTries],
    ) {
        for (span, can_commit) in record
            .and_then(HistoryRecord::timeline)
            .into_iter()
            .flat_map(|one| one.tries())
        {
            let phase = outcome.map(|outcome| match outcome == Outcome::Committed && can_commit {
                true => "confirm",
                false => "cancel",
            });
            let own = self.messages.iter().position(|SourcedMessage { message, .. }| {
                message.step.is_some() && message.id.parse().is_ok_and(|key| span.is_try_of(key))
            });
            let is_open = databases
                .iter_mut()
                .any(|one| one.keys.extract_if(.., |key| span.is_try_of(*key)).count() > 0);
            let database = databases
                .iter()
                .find(|one| span.resource.is_some_and(|id| one.resource == id.0));
            let state = match (own, database) {
                (Some(index), _) => StepState::Queued(Box::new(self.messages.remove(index))),
                (None, _) if is_open => StepState::Open,
                (None, Some(database)) if database.is_complete => StepState::Finished,
                (None, _) => StepState::Unknown,
            };
            self.steps
                .push(StepStory::new(&span.name, Some(span), phase, state));
        }
        for queued in self.messages.extract_if(.., |one| one.message.step.is_some()) {
            self.steps.push(StepStory::new(
                "",
                None,
                None,
                StepState::Queued(Box::new(queued)),
            ));
        }
        for _ in databases.iter().flat_map(|one| &one.keys) {
            self.steps.push(StepStory::new("", None, None, StepState::Open));
        }
    }

    /// Returns the dead letters, including those of steps.
    pub fn dead_letters(&self) -> impl Iterator<Item = &v1::StoredMessage> {
        let queued = self
            .steps
            .iter()
            .filter_map(StepStory::message)
            .chain(&self.messages);
        queued
            .map(|one| &one.message)
            .filter(|message| message.state == "dead")
    }
}

impl<'a> StepStory<'a> {
    fn new(
        name: &str,
        try_span: Option<&'a TimelineSpan>,
        phase: Option<&str>,
        state: StepState<'a>,
    ) -> Self {
        let stored = match &state {
            StepState::Queued(queued) => queued.message.step.as_ref(),
            _ => None,
        };
        Self {
            name: stored.map_or(name, |step| &step.name).to_owned(),
            try_span,
            phase: stored.map(|step| &*step.phase).or(phase).map(str::to_owned),
            state,
        }
    }

    #[must_use]
    pub fn message(&self) -> Option<&SourcedMessage<'a>> {
        match &self.state {
            StepState::Queued(queued) => Some(queued),
            _ => None,
        }
    }

    /// Returns `unknown`, `waiting`, `pending`, `dead` or `done`.
    #[must_use]
    pub fn state_name(&self) -> &str {
        match &self.state {
            StepState::Unknown => "unknown",
            StepState::Open => "waiting",
            StepState::Queued(queued) => &queued.message.state,
            StepState::Finished => "done",
        }
    }
}

impl SourcedMessage<'_> {
    /// Returns the name under which the database was given.
    #[must_use]
    pub fn database(&self) -> &str {
        &self.source.name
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
#[must_use]
pub fn message_title(message: &v1::StoredMessage) -> String {
    match &message.step {
        Some(step) => format!("the {} of the step {}", step.phase, step.name),
        None => format!("the message {} for {}", message.topic, message.consumer),
    }
}
