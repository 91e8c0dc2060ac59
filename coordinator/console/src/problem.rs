//! A problem that the console reports on its overview.

/// Time after which an unacknowledged commit or a pending message is a problem. Each normally takes milliseconds.
pub(crate) const OVERDUE_MS: u64 = 10_000;

#[derive(Clone)]
pub(crate) struct Problem {
    pub(crate) text: String,
    /// The title and the address of a page with details.
    pub(crate) link: Option<(&'static str, String)>,
}

impl Problem {
    pub(crate) fn in_outboxes(text: String) -> Self {
        let link = Some(("Show the messages", "/outboxes".to_owned()));
        Self { text, link }
    }
}
