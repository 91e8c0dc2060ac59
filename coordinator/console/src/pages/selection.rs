//! The query parameters of the list of transactions, and the controls that set them.

use std::ops::RangeInclusive;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use maud::{Html, html};
use synod_proto::ids::{Gtid, UnixMillis};

use crate::store::LabelPattern;
use crate::widgets::{icon, query_value};

#[derive(Clone, Default, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Selection {
    /// A gtid; or a label as `KEY=VALUE`, the value of any label, or a prefix of either.
    search: String,
    pub(super) filter: Filter,
    /// The earliest begin, in UTC, as in `2026-03-01T14:00`.
    from: String,
    /// The latest begin.
    to: String,
    /// The last gtid of the previous page.
    after: String,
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
                "Transactions with a dead letter, or with an overdue message, step or branch, newest first."
            }
            Self::Aborted => "Aborts and their causes, newest first.",
            Self::Slow => "Transactions that took at least 1 s with their earlier attempts, newest first.",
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

    pub(super) fn after(&self) -> Option<Gtid> {
        self.after.parse().ok()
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
        html! {
            div.toolbar id="toolbar" {
                nav aria-label="Filters" {
                    @for filter in [Filter::All, Filter::Attention, Filter::Aborted, Filter::Slow, Filter::InDoubt] {
                        a href=(self.url(filter)) aria-current=[(filter == self.filter).then_some("true")] { (filter.names().1) }
                    }
                }
                form.wide action="/transactions" role="search" {
                    (search_field(&self.search))
                    @if self.filter != Filter::InDoubt {
                        input type="hidden" name="filter" value=(self.filter.names().0);
                        label { "From (UTC)" input type="datetime-local" name="from" step="any" value=(self.from); }
                        label { "To (UTC)" input type="datetime-local" name="to" step="any" value=(self.to); }
                    }
                    button { "Search" }
                }
            }
        }
    }

    pub(super) fn next_page(&self, last: Gtid) -> Html {
        html! { a href={ (self.url(self.filter)) "&after=" (last.to_string()) } { "Next page" } }
    }

    /// Says how the search text was matched, so that another order is not taken for the one that was asked for.
    pub(super) fn explain(&self, label: Option<&LabelPattern>) -> Html {
        let by_prefix = Self {
            search: format!("{}*", self.text()),
            ..self.clone()
        };
        html! { @match label {
            Some(LabelPattern::Exact(_)) => {
                p.footnote { "Exact matches. " a href=(by_prefix.url(self.filter)) { "Search by this prefix" } }
            }
            Some(LabelPattern::Prefix(prefix)) => {
                p.footnote { @if prefix == self.text() { "No exact match. " } "Labels that start with " code { (prefix) } }
            }
            None => {}
        } }
    }

    pub(super) fn empty_title(&self) -> &'static str {
        match self.filter {
            _ if self.after().is_some() => "No more transactions",
            _ if self.conditions().next().is_some() => "The history has no such transaction",
            Filter::Attention => "No transaction in the history is known to need attention",
            Filter::Slow => "The history has no slow transactions",
            Filter::Aborted => "No recent aborts",
            Filter::All | Filter::InDoubt => "No recent transactions",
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
        input id="search" type="search" name="search" value=(text) aria-label="Search by label, prefix or gtid"
            placeholder="Find o-17, order=o-1* or a gtid" autocomplete="off" spellcheck="false";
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
