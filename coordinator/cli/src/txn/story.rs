//! The steps and the undelivered messages that `synod txn get` shows.

use crate::output::{printable, table};
use serde::Serialize;
use synod_console::OutboxSource;
use synod_console::story::{SourcedMessage, Story};
use synod_proto::history::HistoryRecord;
use synod_proto::ids::Gtid;
use synod_proto::session::Outcome;

#[derive(Default)]
pub(super) struct StoryRows {
    pub(super) steps: Vec<StepRow>,
    pub(super) messages: Vec<MessageRow>,
    pub(super) notes: Vec<String>,
    dead_letter_count: usize,
}

#[derive(Serialize)]
pub(super) struct StepRow {
    /// The attempt that ran the step.
    gtid: Gtid,
    name: String,
    try_error: Option<String>,
    phase: Option<String>,
    state: String,
    message: Option<MessageRow>,
}

#[derive(Serialize)]
pub(super) struct MessageRow {
    database: String,
    id: String,
    consumer: String,
    topic: String,
    state: String,
    reason: String,
}

impl StoryRows {
    /// Reads the story of a transaction, and the steps of its request's other attempts.
    pub(super) async fn read(
        sources: &[OutboxSource],
        (gtid, outcome): (Gtid, Option<Outcome>),
        attempts: &[HistoryRecord],
    ) -> Self {
        let mut rows = Self::default();
        for (gtid, story) in Story::read_request(sources, gtid, outcome, attempts).await {
            rows.steps.extend(story.steps.iter().map(|step| StepRow {
                gtid,
                name: step.name.clone(),
                try_error: step.try_span.and_then(|span| span.error.clone()),
                phase: step.phase.clone(),
                state: step.state_name().to_owned(),
                message: step.message().map(MessageRow::from),
            }));
            rows.messages.extend(story.messages.iter().map(MessageRow::from));
            rows.dead_letter_count += story.dead_letters().count();
            rows.notes.extend(story.notes);
        }
        rows
    }

    /// Returns the line that follows the outcome, which alone would suggest that nothing is left to do.
    pub(super) fn render_headline(&self) -> String {
        match self.dead_letter_count {
            0 => String::new(),
            count => format!("dead letters: {count}\n"),
        }
    }

    pub(super) fn render(&self) -> String {
        let step = |step: &StepRow| {
            let reason = step
                .message
                .as_ref()
                .map(|message| &message.reason)
                .or(step.try_error.as_ref());
            let phase = step.phase.as_deref().unwrap_or("-");
            let cells = [
                &*step.name,
                &step.gtid.to_string(),
                phase,
                &step.state,
                reason.map_or("", String::as_str),
            ];
            Vec::from(cells.map(str::to_owned))
        };
        let message = |one: &MessageRow| {
            Vec::from([&one.id, &one.topic, &one.consumer, &one.state, &one.reason].map(String::clone))
        };
        let mut text = String::new();
        if !self.steps.is_empty() {
            text += &table(
                &["STEP", "ATTEMPT", "THEN", "STATE", "REASON"],
                self.steps.iter().map(step),
            );
        }
        if !self.messages.is_empty() {
            text += &table(
                &["MESSAGE", "TOPIC", "CONSUMER", "STATE", "REASON"],
                self.messages.iter().map(message),
            );
        }
        self.notes
            .iter()
            .fold(text, |text, note| text + &printable(note) + "\n")
    }
}

impl From<&SourcedMessage<'_>> for MessageRow {
    fn from(sourced: &SourcedMessage<'_>) -> Self {
        let message = sourced.message.clone();
        Self {
            database: sourced.database().to_owned(),
            id: message.id,
            consumer: message.consumer,
            topic: message.topic,
            state: message.state,
            reason: message.reason,
        }
    }
}
