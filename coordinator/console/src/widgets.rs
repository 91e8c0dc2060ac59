//! The elements that pages are built from. `assets/console.css` styles them.

use maud::{Html, Output, ToHtml, html};
use synod_proto::ids::UnixMillis;

use crate::text;

/// The meaning that an element's color conveys. Its text always conveys the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    Neutral,
    Accent,
    Good,
    Warning,
    Critical,
}

/// A table column with its heading.
#[derive(Clone, Copy)]
pub(crate) enum Column {
    /// Text of any length, which wraps.
    Text(&'static str),
    /// Text of a bounded length, which does not wrap.
    Short(&'static str),
    Number(&'static str),
}

/// A table row.
pub(crate) struct Row<const N: usize> {
    /// Identifies the row across refreshes.
    pub(crate) id: String,
    pub(crate) cells: [Html; N],
    /// Shown below the cells, across the whole table. May be empty.
    pub(crate) detail: Html,
}

/// Renders the CSS class.
impl ToHtml for Tone {
    fn append_html_to(&self, output: &mut Output) {
        output.push(match self {
            Self::Neutral => "neutral",
            Self::Accent => "accent",
            Self::Good => "good",
            Self::Warning => "warning",
            Self::Critical => "critical",
        });
    }
}

pub(crate) fn is_blank(html: &Html) -> bool {
    html.clone().into_string().is_empty()
}

impl Column {
    fn class_and_heading(self) -> (&'static str, &'static str) {
        match self {
            Self::Text(heading) => ("text", heading),
            Self::Short(heading) => ("short", heading),
            Self::Number(heading) => ("number", heading),
        }
    }
}

pub(crate) fn table<const N: usize>(columns: [Column; N], rows: impl Iterator<Item = Row<N>>) -> Html {
    let columns = columns.map(Column::class_and_heading);
    html! {
        table {
            thead { tr { @for (class, heading) in columns { th class=(class) scope="col" { (heading) } } } }
            @for row in rows {
                tbody id=(row.id) {
                    tr {
                        @for ((class, heading), cell) in columns.iter().zip(&row.cells) {
                            td class=(class) data-label=(heading) { (cell) }
                        }
                    }
                    @if !is_blank(&row.detail) { tr.detail { td colspan=(N) { (row.detail) } } }
                }
            }
        }
    }
}

/// Renders a titled section. `id` identifies it across refreshes.
pub(crate) fn card(id: &str, title: &str, caption: &str, body: &Html) -> Html {
    html! { section.card id=(id) { header { h2 { (title) } span { (caption) } } (body) } }
}

pub(crate) fn notice(tone: Tone, body: &Html) -> Html {
    let symbol = match tone {
        Tone::Good => "m5.5 8.2 1.8 1.8 3.2-3.7",
        Tone::Neutral | Tone::Accent => "M8 7.5V11M8 5v.1",
        Tone::Warning | Tone::Critical => "M8 5v3.5M8 11v.1",
    };
    let circle = "M8 1.5a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13";
    html! { div.notice.(tone) { (icon(&format!("{circle}M0 0{symbol}"))) div { (body) } } }
}

/// Renders the reason why `what` could not be loaded.
pub(crate) fn failure(what: &str, error: &str) -> Html {
    let body = html! {
        strong { "Cannot load " (what) }
        p { (prose(&sentence(error))) " This page retries automatically." }
    };
    notice(Tone::Critical, &body)
}

/// Renders the placeholder of an empty list, which says what would appear in it.
pub(crate) fn empty(title: &str, explanation: &str) -> Html {
    html! { div.empty { h3 { (title) } p { (prose(explanation)) } } }
}

pub(crate) fn badge(tone: Tone, text: &str) -> Html {
    html! { span.badge.(tone) { (text) } }
}

/// Renders a path on a grid of 16 by 16.
pub(crate) fn icon(path: &str) -> Html {
    html! { svg.icon viewBox="0 0 16 16" aria-hidden="true" { path d=(path) {} } }
}

/// Renders a message in which backticks enclose code.
pub(crate) fn prose(message: &str) -> Html {
    html! {
        @for (index, part) in message.split('`').enumerate() {
            @if index % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// Renders a time in UTC, as in the logs. The script shows the local time on hover.
pub(crate) fn time(at: UnixMillis) -> Html {
    html! { span.time data-unix-ms=(at.0) { (text::utc(at)) } }
}

/// Renders a count that is normally zero, and highlights any other.
pub(crate) fn highlighted(count: u64, tone: Tone) -> Html {
    html! { @if count == 0 { span.muted { "0" } } @else { span.toned.(tone) { (number(count)) } } }
}

/// Formats a number with thousands separators.
pub(crate) fn number(value: u64) -> String {
    match value {
        ..1000 => value.to_string(),
        _ => format!("{},{:03}", number(value / 1000), value % 1000),
    }
}

/// Formats a count with a noun whose plural ends in "s".
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", number(count), if count == 1 { "" } else { "s" })
}

/// Formats a measured duration, with two or three significant digits.
pub(crate) fn elapsed(duration_us: u64) -> String {
    let ms = duration_us as f64 / 1000.0;
    match duration_us {
        ..1_000 => format!("{ms:.2} ms"),
        1_000..10_000 => format!("{ms:.1} ms"),
        10_000..1_000_000 => format!("{ms:.0} ms"),
        1_000_000..60_000_000 => format!("{:.1} s", ms / 1000.0),
        _ => text::duration(duration_us / 1000),
    }
}

/// Turns an error message into a sentence.
pub(crate) fn sentence(message: &str) -> String {
    capitalized(message.trim_end_matches('.')) + "."
}

pub(crate) fn capitalized(text: &str) -> String {
    let mut characters = text.chars();
    let first = characters.next().into_iter().flat_map(char::to_uppercase);
    first.chain(characters).collect()
}

/// Returns a database's name, or its id if it has none.
pub(crate) fn database_name(id: &[u8], name: &str) -> String {
    match name {
        "" => text::uuid(id),
        name => name.to_owned(),
    }
}

/// Percent-encodes the value of a query parameter.
pub(crate) fn query_value(value: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    value.bytes().map(encode).collect()
}
