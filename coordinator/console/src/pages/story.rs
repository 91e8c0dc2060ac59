//! The steps and the messages on a transaction's page.

use maud::{Html, Output, ToHtml, html};
use synod_proto::history::HistoryRecord;
use synod_proto::ids::Gtid;

use super::history::message_link;
use super::outboxes::message_detail;
use crate::state::ConsoleState;
use crate::story::{DeliveryState, MessageFlag, MessageStory, StepState, StepStory, Story, message_title};
use crate::widgets::{
    Column, Row, Tone, badge, capitalized, card, failure, notice, prose, query_value, sentence, table, time,
};

/// Renders the badge.
impl ToHtml for MessageFlag {
    fn append_html_to(&self, output: &mut Output) {
        output.push(match self {
            Self::DeadLetter => badge(Tone::Critical, "Dead letter"),
            Self::Overdue => badge(Tone::Warning, "Overdue"),
            Self::Discarded => badge(Tone::Critical, "Discarded"),
        });
    }
}

/// Warns of a message that is dead, overdue or discarded.
pub(super) fn warning(message: &MessageStory<'_>) -> Option<Html> {
    let (tone, predicate) = match message.flag()? {
        MessageFlag::DeadLetter => (Tone::Critical, "is a dead letter"),
        MessageFlag::Overdue => (Tone::Warning, "is overdue"),
        MessageFlag::Discarded => (Tone::Critical, "was discarded"),
    };
    let body = html! {
        strong { (capitalized(&message_title(&message.message))) " " (predicate) }
        p { @if let Some(at) = message.ended_at() { (time(at)) ": " } (message.reason()) }
    };
    Some(notice(tone, &body))
}

/// Names each database whose steps and messages are missing from the page.
pub(super) fn unreadable_databases(stories: &[(Gtid, Story<'_>)]) -> Html {
    html! {
        @for (source, error) in stories.iter().flat_map(|(_, story)| &story.unreadable) {
            (failure(&format!("the steps and messages of the database {}", source.name), error))
        }
    }
}

/// Renders the story of a transaction, which comes first, and those of its request's other attempts.
pub(super) async fn cards(
    console: &ConsoleState,
    stories: &[(Gtid, Story<'_>)],
    attempts: &[HistoryRecord],
    is_committed: bool,
) -> Html {
    let (mut steps, mut messages) = (Vec::new(), Vec::new());
    for (gtid, story) in stories {
        let attempt = attempts.iter().find(|one| one.gtid == *gtid);
        for step in &story.steps {
            steps.push(step_row(console, steps.len(), step, attempt, stories.len() > 1).await);
        }
        for message in &story.messages {
            messages.push(message_row(console, message).await);
        }
    }
    let step_columns = [
        Column::Text("Step"),
        Column::Short("Try"),
        Column::Short("Then"),
        Column::Short("Time"),
        Column::Number("State"),
    ];
    let message_columns = [
        Column::Text("Topic"),
        Column::Text("Consumer"),
        Column::Text("Message"),
        Column::Short("Time"),
        Column::Number("State"),
    ];
    html! {
        @if !steps.is_empty() {
            (card("steps", "Steps", "", &table(step_columns, steps.into_iter())))
        }
        @if !messages.is_empty() {
            (card("messages", "Messages", "Those that are stored, or whose delivery or discard is known", &table(message_columns, messages.into_iter())))
        } @else if is_committed {
            p.footnote id="messages" { "Messages: unknown. No delivery has been reported, and the transaction may have published none." }
        }
        @for note in stories.iter().flat_map(|(_, story)| &story.limits) { p.footnote { (prose(&sentence(note))) } }
    }
}

async fn step_row(
    console: &ConsoleState,
    index: usize,
    step: &StepStory<'_>,
    attempt: Option<&HistoryRecord>,
    names_attempt: bool,
) -> Row<5> {
    let error = step.try_span.and_then(|span| span.error.as_ref());
    let report = attempt.and_then(|one| one.report.as_ref());
    Row {
        id: format!("step-{index}"),
        cells: [
            html! {
                strong { @if step.name.is_empty() { "A step" } @else { (step.name) } }
                @if let (None, Some(message)) = (step.try_span, step.message()) { span.muted { " · in " (message.database) } }
                @if let (true, Some(report)) = (names_attempt, report) { span.muted { " · attempt " (report.attempt) } }
            },
            html! { @match (step.try_span, error) {
                (_, Some(_)) => { span.toned.critical { "Failed" } }
                (Some(_), None) if attempt.is_some_and(HistoryRecord::has_final_report) => { "Succeeded" }
                _ => { "Begun" }
            } },
            html! { @match step.state {
                StepState::Completed => { "needs no confirm" }
                _ => { (step.phase.unwrap_or("confirm or cancel")) }
            } },
            html! { @if let Some(at) = step.message().and_then(MessageStory::ended_at) { (time(at)) } },
            state_badge(step.flag(), step.state_name()),
        ],
        detail: html! {
            @if let Some(error) = error { p.muted { (error) } }
            @match &step.state {
                StepState::Message(message) => { (detail(console, message).await) }
                StepState::Open { .. } => { p.muted { "It waits for the outcome, the deadline, a later step's cancel, or a process of its service." } }
                StepState::Unknown => { p.muted { "No delivery has been reported. Check the step's provider, and the " a href="/audit" { "audit log" } "." } }
                StepState::Completed => {}
            }
        },
    }
}

async fn message_row(console: &ConsoleState, story: &MessageStory<'_>) -> Row<5> {
    let message = &story.message;
    Row {
        id: format!("message-{}/{}", message.id, query_value(&message.consumer)),
        cells: [
            html! { strong { (message.topic) } },
            html! { (message.consumer) },
            message_link(&message.id.to_string()),
            html! { @if let Some(at) = story.ended_at() { (time(at)) } },
            state_badge(story.flag(), story.state_name()),
        ],
        detail: detail(console, story).await,
    }
}

async fn detail(console: &ConsoleState, message: &MessageStory<'_>) -> Html {
    match &message.state {
        DeliveryState::Stored(source, row) => message_detail(console, source, false, row).await,
        DeliveryState::Delivered(_) | DeliveryState::Discarded(..) => html! {},
    }
}

fn state_badge(flag: Option<MessageFlag>, state: &str) -> Html {
    let tone = match state {
        "delivered" | "confirmed" | "completed" => Tone::Good,
        "pending" | "waiting" => Tone::Warning,
        _ => Tone::Neutral,
    };
    flag.map_or_else(|| badge(tone, &capitalized(state)), |flag| flag.to_html())
}
