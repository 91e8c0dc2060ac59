//! The steps and the messages that `synod txn get` shows.

use crate::output::{printable, table};
use serde::Serialize;
use std::collections::BTreeMap;
use synod_console::story::{MessageFlag, MessageStory, Story};
use synod_console::text::utc;
use synod_proto::ids::{Gtid, UnixMillis};

#[derive(Default)]
pub(super) struct StoryRows {
    pub(super) steps: Vec<StepRow>,
    pub(super) messages: Vec<MessageRow>,
    pub(super) notes: Vec<String>,
    flag_counts: BTreeMap<MessageFlag, usize>,
}

#[derive(Serialize)]
pub(super) struct StepRow {
    /// The attempt that ran the step.
    gtid: Gtid,
    name: String,
    try_error: Option<String>,
    phase: Option<&'static str>,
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
    ended_at_unix_ms: Option<u64>,
    reason: String,
}

impl StoryRows {
    /// Takes the story of a transaction, and those of its request's other attempts.
    pub(super) fn new(stories: Vec<(Gtid, Story<'_>)>) -> Self {
        let mut rows = Self::default();
        for (gtid, story) in stories {
            rows.steps.extend(story.steps.iter().map(|step| StepRow {
                gtid,
                name: step.name.clone(),
                try_error: step.try_span.and_then(|span| span.error.clone()),
                phase: step.phase,
                state: step.state_name().to_owned(),
                message: step.message().map(MessageRow::from),
            }));
            rows.messages.extend(story.messages.iter().map(MessageRow::from));
            for flag in story.flags() {
                *rows.flag_counts.entry(flag).or_default() += 1;
            }
            rows.notes.extend(story.notes());
        }
        rows
    }

    /// Returns the lines that follow the outcome, which alone would suggest that nothing is left to do.
    pub(super) fn render_headline(&self) -> String {
        let line = |(flag, count): (&MessageFlag, &usize)| match flag {
            MessageFlag::DeadLetter => format!("dead letters: {count}\n"),
            MessageFlag::Overdue => format!("overdue: {count}\n"),
            MessageFlag::Discarded => format!("discarded: {count}\n"),
        };
        self.flag_counts.iter().map(line).collect()
    }

    pub(super) fn render(&self) -> String {
        let step = |step: &StepRow| {
            let reason = step
                .message
                .as_ref()
                .map(|message| &message.reason)
                .filter(|reason| !reason.is_empty())
                .or(step.try_error.as_ref());
            let phase = step.phase.unwrap_or("-");
            let cells = [
                &*step.name,
                &step.gtid.to_string(),
                phase,
                &step.state,
                &step.message.as_ref().map(MessageRow::time).unwrap_or_default(),
                reason.map_or("", String::as_str),
            ];
            Vec::from(cells.map(str::to_owned))
        };
        let message = |one: &MessageRow| {
            Vec::from(
                [
                    &one.id,
                    &one.topic,
                    &one.consumer,
                    &one.state,
                    &one.time(),
                    &one.reason,
                ]
                .map(String::clone),
            )
        };
        let mut text = String::new();
        if !self.steps.is_empty() {
            text += &table(
                &["STEP", "ATTEMPT", "THEN", "STATE", "TIME", "REASON"],
                self.steps.iter().map(step),
            );
        }
        if !self.messages.is_empty() {
            text += &table(
                &["MESSAGE", "TOPIC", "CONSUMER", "STATE", "TIME", "REASON"],
                self.messages.iter().map(message),
            );
        }
        self.notes
            .iter()
            .fold(text, |text, note| text + &printable(note) + "\n")
    }
}

impl MessageRow {
    fn time(&self) -> String {
        self.ended_at_unix_ms.map(UnixMillis).map(utc).unwrap_or_default()
    }
}

impl From<&MessageStory<'_>> for MessageRow {
    fn from(story: &MessageStory<'_>) -> Self {
        Self {
            database: story.database.clone(),
            id: story.message.id.to_string(),
            consumer: story.message.consumer.clone(),
            topic: story.message.topic.clone(),
            state: story.state_name().to_owned(),
            ended_at_unix_ms: story.ended_at().map(|at| at.0),
            reason: story.reason().to_owned(),
        }
    }
}
