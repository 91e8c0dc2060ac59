//! The query parameters of the list of transactions, and the controls that set them.

use std::ops::RangeInclusive;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use maud::{Html, html};
use synod_proto::ids::UnixMillis;

use crate::store::{MAX_ERROR_SCAN, TextPattern};
use crate::text::{TRUNCATED_LABEL_WARNING, utc};
use crate::widgets::{Tone, icon, notice, number, query_value, sentence};

#[derive(Clone, Default, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Selection {
    /// A gtid; or a label as `KEY=VALUE`, the value of any label, or a prefix of either; or a part of an error.
    search: String,
    pub(super) filter: Filter,
    /// The earliest begin, in UTC, as in `2026-03-01T14:00`.
    from: String,
    /// The latest begin.
    to: String,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Filter {
    #[default]
    All,
    Attention,
    Aborted,
    Slow,
    /// Comes from the leader instead of the history, so it cannot be searched.
    InDoubt,
}

impl Filter {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::All => "One row for each request, with its last attempt, newest first.",
            Self::Attention => {
                "Requests with a dead letter, or with an overdue message, step or branch, newest first."
            }
            Self::Aborted => "Requests whose last attempt aborted, with its cause, newest first.",
            Self::Slow => "Requests that took at least 1 s with all their attempts, newest first.",
            Self::InDoubt => "Transactions that a database has prepared and not finished, oldest first.",
        }
    }

    /// Returns the value of the query parameter, and the title.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::All => ("all", "All"),
            Self::Attention => ("attention", "Needs attention"),
            Self::Aborted => ("aborted", "Aborted"),
            Self::Slow => ("slow", "Slow"),
            Self::InDoubt => ("in-doubt", "In doubt"),
        }
    }
}

impl Selection {
    pub(super) fn text(&self) -> &str {
        self.search.trim()
    }

    pub(super) fn period(&self) -> Result<RangeInclusive<UnixMillis>, String> {
        let from = parse_time(&self.from)?.map_or(UnixMillis(0), |from| *from.start());
        let to = parse_time(&self.to)?.map_or(UnixMillis(u64::MAX), |to| *to.end());
        match from <= to {
            true => Ok(from..=to),
            false => Err("the time range ends before it begins".to_owned()),
        }
    }

    pub(super) fn toolbar(&self) -> Html {
        let from = field_value(&self.from, RangeInclusive::start);
        let to = field_value(&self.to, RangeInclusive::end);
        html! {
            div.toolbar id="toolbar" {
                nav aria-label="Filters" {
                    @for filter in [Filter::All, Filter::Attention, Filter::Aborted, Filter::Slow, Filter::InDoubt] {
                        a href=(self.url(filter)) aria-current=[(filter == self.filter).then_some("true")] { (filter.names().1) }
                    }
                }
                form.wide action="/transactions" role="search" autocomplete="off" {
                    (search_field(&self.search))
                    @if self.filter != Filter::InDoubt {
                        input type="hidden" name="filter" value=(self.filter.names().0);
                        label { "From (UTC)" input type="datetime-local" name="from" step="any" value=(from); }
                        label { "To (UTC)" input type="datetime-local" name="to" step="any" value=(to); }
                    }
                    button { "Search" }
                }
            }
        }
    }

    pub(super) fn first_page(&self) -> String {
        self.url(self.filter)
    }

    /// Says how the search text was matched, so that another order is not taken for the one that was asked for.
    pub(super) fn explain(&self, pattern: Option<&TextPattern>) -> Html {
        let partial = Self {
            search: format!("{}*", self.text()),
            ..self.clone()
        };
        html! { @match pattern {
            Some(TextPattern::Exact(_)) => {
                p.footnote { "Exact matches. " a href=(partial.first_page()) { "Search by this prefix, and in errors" } }
            }
            Some(TextPattern::Truncated(_)) => { (notice(Tone::Warning, &html! {
                strong { "Only the beginning matches" }
                p { (sentence(TRUNCATED_LABEL_WARNING)) }
            })) }
            Some(TextPattern::Partial(text)) => {
                p.footnote {
                    @if text == self.text() { "No exact match. " }
                    "Labels that start with " code { (text) } ", and recent errors that contain it."
                }
            }
            None => {}
        } }
    }

    /// Says what was searched without a result.
    pub(super) fn explain_empty(&self, is_first_page: bool) -> Html {
        let has_period = !self.from.is_empty() || !self.to.is_empty();
        let title = match self.filter {
            _ if !is_first_page => "No more transactions",
            Filter::All if self.conditions().next().is_some() => "The history has no such transaction",
            _ if self.conditions().next().is_some() => "No transaction matches under this filter",
            Filter::Attention => "No transaction in the history is known to need attention",
            Filter::Slow => "The history has no slow transactions",
            Filter::Aborted => "No recent request has ended in an abort",
            Filter::All | Filter::InDoubt => "No recent transactions",
        };
        html! {
            h3 { (title) }
            @if !self.text().is_empty() {
                p {
                    "The search covers whole gtids, labels and their prefixes, and errors: those of dead and overdue messages, and "
                    "those in the newest " (number(MAX_ERROR_SCAN as u64)) " transactions and aborts of the time range. It does not "
                    "cover the services' data, or the ids, keys and bodies of messages. A message that a local transaction has "
                    "published belongs to no transaction here, so look for its error in " a href="/outboxes" { "Outboxes" } "."
                }
                @if has_period || self.filter != Filter::All {
                    p { a href={ "/transactions?search=" (query_value(self.text())) } { "Search without the filter and the time range" } }
                }
            }
        }
    }

    /// Returns the address of the first page with this filter.
    fn url(&self, filter: Filter) -> String {
        let mut url = format!("/transactions?filter={}", filter.names().0);
        if filter != Filter::InDoubt {
            url.extend(
                self.conditions()
                    .map(|(name, value)| format!("&{name}={}", query_value(value))),
            );
        }
        url
    }

    /// Returns the parameters that narrow the filter.
    fn conditions(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let all = [("search", self.text()), ("from", &self.from), ("to", &self.to)];
        all.into_iter().filter(|(_, value)| !value.is_empty())
    }
}

pub(super) fn search_field(text: &str) -> Html {
    html! {
        (icon("M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9M10.3 10.3l3.2 3.2"))
        input id="search" type="search" name="search" value=(text) aria-label="Search by label, prefix, error or gtid"
            placeholder="Find o-17, order=o-1*, an error or a gtid" spellcheck="false";
    }
}

/// Returns the value of a time field. A browser would leave the field empty for a day or for a time with an offset, although
/// they apply, so those are shown as their `bound`.
fn field_value(text: &str, bound: fn(&RangeInclusive<UnixMillis>) -> &UnixMillis) -> String {
    match parse_time(text) {
        Ok(Some(period)) if !text.contains(':') || text.parse::<Timestamp>().is_ok() => {
            utc(*bound(&period)).replace(" UTC", "")
        }
        _ => text.to_owned(),
    }
}

/// Returns the period that a text names: a day, a minute or a second. With an offset, it names an instant.
fn parse_time(text: &str) -> Result<Option<RangeInclusive<UnixMillis>>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let (start, length_ms) = match text.parse::<Timestamp>() {
        Ok(instant) => (Ok(instant), 1),
        Err(_) => {
            let length_ms = match text.matches(':').count() {
                0 => 86_400_000,
                1 => 60_000,
                _ => 1_000,
            };
            (
                text.parse::<DateTime>()
                    .and_then(|time| Offset::UTC.to_timestamp(time)),
                length_ms,
            )
        }
    };
    let start = start.map_err(|_| format!("`{text}` is not a time such as `2026-03-01T14:00`"))?;
    let start = UnixMillis(start.as_millisecond().try_into().unwrap_or(0));
    Ok(Some(start..=start.plus(length_ms - 1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_covers_its_last_unit_and_respects_an_offset() {
        for (text, start, end) in [
            ("1970-01-01", 0, 86_399_999),
            ("1970-01-01T00:01", 60_000, 119_999),
            ("1970-01-01 00:00:02", 2_000, 2_999),
            ("1970-01-01T01:01+01:00", 60_000, 60_000),
        ] {
            assert_eq!(
                parse_time(text),
                Ok(Some(UnixMillis(start)..=UnixMillis(end))),
                "{text}"
            );
        }
        assert!(parse_time("yesterday").is_err());
    }
}
