//! The spans in which a relay sends a run. Each message has its own, because each belongs to its publisher's trace.

use tracing::Span;

use super::{Delivery, SendError};
use crate::trace::{PendingSpan, spans};

tokio::task_local! {
    /// The enabled spans of the run in progress, with their messages' ids. [`Sink`](super::Sink) has no argument for them.
    static RUN: Vec<(String, Span)>;
}

pub(super) struct SendSpans {
    spans: Vec<PendingSpan>,
    by_id: Vec<(String, Span)>,
}

impl SendSpans {
    pub(super) fn start(consumer: &str, run: &[Delivery]) -> Self {
        let started = run
            .iter()
            .map(|message| (message, spans::send(consumer, message)));
        let enabled = started.take_while(|(_, span)| !span.is_disabled());
        let by_id: Vec<_> = enabled
            .map(|(message, span)| (message.id.clone(), span))
            .collect();
        let spans = by_id
            .iter()
            .map(|(_, span)| PendingSpan::new(span.clone()))
            .collect();
        Self { spans, by_id }
    }

    /// Awaits the sink, and gives each span the result of its message.
    pub(super) async fn run(
        self,
        sending: impl Future<Output = Result<(), SendError>>,
    ) -> Result<(), SendError> {
        let sent = RUN.scope(self.by_id, sending).await;
        for (index, mut span) in self.spans.into_iter().enumerate() {
            match &sent {
                Err(error) if index == error.delivered_count => span.fail(error),
                Err(error) if index > error.delivered_count => {
                    span.fail(&"an earlier message of the key failed");
                }
                _ => span.succeed(),
            }
        }
        sent
    }
}

/// Returns the span of a message of the run in progress, or a disabled one.
pub(super) fn span_of(message: &Delivery) -> Span {
    let found = RUN.try_with(|run| Some(run.iter().find(|(id, _)| *id == message.id)?.1.clone()));
    found.ok().flatten().unwrap_or_else(Span::none)
}
