//! Output to stdout, as JSON or as human-readable tables.

use super::exit::{CliError, ExitKind};
use serde_json::Value;
use std::io::Write as _;
use std::sync::{LazyLock, mpsc};
use std::thread;
use synod_coordinator::stderr;
use synod_proto::environment::WallClock;

pub(super) use synod_console::text::{age, duration};

/// Writes text to stdout. A closed pipe, as in `synod txn list | head`, is not an error.
pub(super) fn print(text: &str) -> Result<(), CliError> {
    print_bytes(text.as_bytes()).map(drop)
}

/// Like [`print`], for arbitrary bytes. Returns `false` if the pipe is closed.
pub(super) fn print_bytes(bytes: &[u8]) -> Result<bool, CliError> {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(CliError::new(
            ExitKind::Failed,
            format!("cannot write to stdout: {error}"),
        )),
    }
}

/// Writes a line to stdout from a background thread, so that a replica never blocks on the reader.
pub(super) fn announce(line: String) {
    static LINES: LazyLock<mpsc::Sender<String>> = LazyLock::new(|| {
        let (lines, written) = mpsc::channel::<String>();
        thread::spawn(move || written.iter().for_each(|line| drop(print(&line))));
        lines
    });
    let _ = LINES.send(line);
}

/// Prints a subcommand's result: as JSON if `is_json`, otherwise as text.
pub(super) fn show(is_json: bool, found: &Value, text: &str) -> Result<ExitKind, CliError> {
    match is_json {
        true => print(&format!("{found:#}\n"))?,
        false => print(text)?,
    }
    Ok(ExitKind::Success)
}

/// Maps an empty wire string to `None`, which is null in JSON.
pub(super) fn present(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Maximum number of rows requested per page.
const MAX_PAGES: u32 = 500;

/// The rows of a paginated listing.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Listing<T> {
    pub(super) rows: Vec<T>,
    has_more: bool,
}

impl<T> Listing<T> {
    /// Fetches pages until there are `count` rows, plus one to detect truncation. `page` takes a cursor and a
    /// row limit, and returns the rows and the next cursor, or `None` at the end of the list.
    pub(super) async fn collect<P>(
        count: usize,
        mut cursor: P,
        mut page: impl AsyncFnMut(P, u32) -> Result<(Vec<T>, Option<P>), CliError>,
    ) -> Result<Self, CliError> {
        let mut rows = Vec::new();
        loop {
            let wanted = count.saturating_add(1) - rows.len();
            let wanted = u32::try_from(wanted).unwrap_or(MAX_PAGES);
            let (more, next) = page(cursor, wanted.min(MAX_PAGES)).await?;
            rows.extend(more);
            match next {
                Some(next) if rows.len() <= count => cursor = next,
                _ => break,
            }
        }
        let has_more = rows.len() > count;
        rows.truncate(count);
        Ok(Self { rows, has_more })
    }

    /// Like [`show`], but also reports truncation: as `more` in JSON, and with an `--after` hint in text.
    pub(super) fn show(
        &self,
        is_json: bool,
        mut found: Value,
        text: &str,
        after: impl FnOnce(&T) -> Option<String>,
    ) -> Result<ExitKind, CliError> {
        found["more"] = self.has_more.into();
        let exit = show(is_json, &found, text)?;
        if self.has_more && !is_json {
            let after = self.rows.last().and_then(after);
            let after = after.map_or_else(String::new, |cursor| {
                format!("; `--after {cursor}` continues the list")
            });
            stderr::write_line(&format!(
                "synod: the list is truncated: `--count N` shows N rows{after}"
            ));
        }
        Ok(exit)
    }
}

/// Replaces control characters, so that text from another process cannot inject line breaks or terminal
/// escape sequences.
pub(super) fn printable(text: &str) -> String {
    text.chars()
        .map(|character| {
            if character.is_control() {
                '\u{fffd}'
            } else {
                character
            }
        })
        .collect()
}

/// Formats rows as aligned columns, passing every cell through [`printable`].
pub(super) fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let rows: Vec<_> = rows.into_iter().collect();
    let mut widths: Vec<usize> = header.iter().map(|cell| cell.len()).collect();
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut text = String::new();
    let mut line = |cells: &mut dyn Iterator<Item = &str>| {
        let mut line = String::new();
        for (cell, width) in cells.zip(&widths) {
            line.push_str(&format!("{:width$}  ", printable(cell)));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    };
    line(&mut header.iter().copied());
    for row in &rows {
        line(&mut row.iter().map(String::as_str));
    }
    text
}

/// Returns the local wall-clock time in milliseconds since the Unix epoch.
pub(super) fn now_unix_ms() -> u64 {
    WallClock::system().now().0
}

/// Joins names as in `1, 2, 3`.
pub(super) fn join(names: impl Iterator<Item = String>) -> String {
    names.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn truncation_is_detected() {
        for (count, has_more) in [(0, true), (2, true), (3, false), (usize::MAX, false)] {
            let page = async |cursor: usize, _| Ok((vec![cursor], Some(cursor + 1).filter(|next| *next < 3)));
            let listed = Listing::collect(count, 0, page).await.expect("three pages");
            assert_eq!((listed.rows.len(), listed.has_more), (count.min(3), has_more));
        }
    }
}
