//! The steps and the undelivered messages on a transaction's page.

use maud::{Markup, html};
use synod_proto::history::HistoryRecord;
use synod_proto::ids::Gtid;

use super::outboxes::message_detail;
use crate::ConsoleState;
use crate::story::{SourcedMessage, StepState, StepStory, Story};
use crate::widgets::{Column, Row, Tone, badge, card, prose, query_value, sentence, table};

/// Renders the story of a transaction, which comes first, and those of its request's other attempts.
pub(super) async fn cards(
    console: &ConsoleState,
    stories: &[(Gtid, Story<'_>)],
    attempts: &[HistoryRecord],
) -> Markup {
    let (mut steps, mut messages) = (Vec::new(), Vec::new());
    for (gtid, story) in stories {
        let attempt = attempts.iter().find(|one| one.gtid == *gtid && stories.len() > 1);
        for step in &story.steps {
            steps.push(step_row(console, steps.len(), step, attempt).await);
        }
        for message in &story.messages {
            messages.push(message_row(console, message).await);
        }
    }
    let step_columns = [
        Column::Text("Step"),
        Column::Short("Try"),
        Column::Short("Then"),
        Column::Number("State"),
    ];
    let message_columns = [
        Column::Text("Topic"),
        Column::Text("Consumer"),
        Column::Text("Message"),
        Column::Number("State"),
    ];
    html! {
        @if !steps.is_empty() {
            (card("steps", "Steps", "Done means delivered, unless an operator has discarded it", &table(step_columns, steps.into_iter())))
        }
        @if !messages.is_empty() {
            (card("messages", "Messages", "Delivered ones are deleted, and not shown", &table(message_columns, messages.into_iter())))
        }
        @for note in stories.iter().flat_map(|(_, story)| &story.notes) { p.footnote { (prose(&sentence(note))) } }
    }
}

/// `attempt` is present if several attempts have steps.
async fn step_row(
    console: &ConsoleState,
    index: usize,
    step: &StepStory<'_>,
    attempt: Option<&HistoryRecord>,
) -> Row<4> {
    let error = step.try_span.and_then(|span| span.error.as_ref());
    Row {
        id: format!("step-{index}"),
        cells: [
            html! {
                strong { @if step.name.is_empty() { "A step" } @else { (step.name) } }
                @if let Some(report) = attempt.and_then(|one| one.report.as_ref()) { span.muted { " · attempt " (report.attempt) } }
            },
            html! { @match (step.try_span, error) {
                (_, Some(_)) => { span.toned.critical { "Failed" } }
                (Some(_), None) if step.phase.is_some() => { "Succeeded" }
                _ => { "Begun" }
            } },
            html! { (step.phase.as_deref().unwrap_or("confirm or cancel")) },
            state_badge(step.state_name()),
        ],
        detail: html! {
            @if let Some(error) = error { p.muted { (error) } }
            @match &step.state {
                StepState::Queued(queued) => { (message_detail(console, queued.source, false, &queued.message).await) }
                StepState::Open => { p.muted { "It waits for the outcome, the deadline, a later step's cancel, or a process of its service." } }
                StepState::Unknown | StepState::Finished => {}
            }
        },
    }
}

async fn message_row(
    console: &ConsoleState,
    SourcedMessage { source, message }: &SourcedMessage<'_>,
) -> Row<4> {
    Row {
        id: format!("message-{}/{}", query_value(&source.name), message.sequence),
        cells: [
            html! { strong { (message.topic) } },
            html! { (message.consumer) },
            html! { code { (message.id) } },
            state_badge(&message.state),
        ],
        detail: message_detail(console, source, false, message).await,
    }
}

fn state_badge(state: &str) -> Markup {
    match state {
        "done" => badge(Tone::Good, "Done"),
        "dead" => badge(Tone::Critical, "Dead letter"),
        "pending" => badge(Tone::Warning, "Pending"),
        "waiting" => badge(Tone::Warning, "Waiting"),
        "scheduled" => badge(Tone::Neutral, "Scheduled"),
        _ => badge(Tone::Neutral, "Unknown"),
    }
}
