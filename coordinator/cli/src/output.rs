//! Writing to stdout: JSON, or a table for people.

use super::exit::{Exit, Failure};
use serde_json::Value;
use std::io::Write as _;
use std::sync::{LazyLock, mpsc};
use std::thread;
use synod_coordinator::stderr;
use synod_proto::environment::WallClock;

/// Writes text to stdout. It is no failure if the reader has ended, as in `synod txn list | head`.
pub(super) fn print(text: &str) -> Result<(), Failure> {
    print_bytes(text.as_bytes()).map(drop)
}

/// As [`print`], whatever the bytes are. Returns whether there is still a reader.
pub(super) fn print_bytes(bytes: &[u8]) -> Result<bool, Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::new(
            Exit::Failed,
            format!("cannot write to stdout: {error}"),
        )),
    }
}

/// Writes a line to stdout from another thread, so that a replica does not wait for the reader.
pub(super) fn announce(line: String) {
    static LINES: LazyLock<mpsc::Sender<String>> = LazyLock::new(|| {
        let (lines, written) = mpsc::channel::<String>();
        thread::spawn(move || written.iter().for_each(|line| drop(print(&line))));
        lines
    });
    let _ = LINES.send(line);
}

/// Writes what a verb has found or done: as JSON if `is_json`, else as text for people.
pub(super) fn show(is_json: bool, found: &Value, text: &str) -> Result<Exit, Failure> {
    match is_json {
        true => print(&format!("{found:#}\n"))?,
        false => print(text)?,
    }
    Ok(Exit::Success)
}

/// An empty text on the wire becomes null in JSON.
pub(super) fn present(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// The longest page to ask for.
const PAGE_COUNT_MAX: u32 = 500;

/// The rows of a list that are shown.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Listed<T> {
    pub(super) rows: Vec<T>,
    has_more: bool,
}

impl<T> Listed<T> {
    /// Asks for pages until there are `count` rows, and one more, which tells whether any are left out. `page` gets the
    /// place to go on from and the number of rows; it returns rows, and the next place unless the list has ended.
    pub(super) async fn collect<P>(
        count: usize,
        mut place: P,
        mut page: impl AsyncFnMut(P, u32) -> Result<(Vec<T>, Option<P>), Failure>,
    ) -> Result<Self, Failure> {
        let mut rows = Vec::new();
        loop {
            let wanted = count.saturating_add(1) - rows.len();
            let wanted = u32::try_from(wanted).unwrap_or(PAGE_COUNT_MAX);
            let (more, next) = page(place, wanted.min(PAGE_COUNT_MAX)).await?;
            rows.extend(more);
            match next {
                Some(next) if rows.len() <= count => place = next,
                _ => break,
            }
        }
        let has_more = rows.len() > count;
        rows.truncate(count);
        Ok(Self { rows, has_more })
    }

    /// As [`show`]. Also says whether rows were left out: in JSON as `more`, and in text with an `--after` for the
    /// rest.
    pub(super) fn show(
        &self,
        is_json: bool,
        mut found: Value,
        text: &str,
        after: impl FnOnce(&T) -> Option<String>,
    ) -> Result<Exit, Failure> {
        found["more"] = self.has_more.into();
        let exit = show(is_json, &found, text)?;
        if self.has_more && !is_json {
            let after = self.rows.last().and_then(after);
            let after = after.map_or_else(String::new, |place| {
                format!("; `--after {place}` goes on behind them")
            });
            stderr::say(&format!(
                "synod: there are more than these: `--count N` shows N of them{after}"
            ));
        }
        Ok(exit)
    }
}

/// Replaces control characters: text from another program must not break a line or steer the terminal.
pub(super) fn printable(text: &str) -> String {
    text.chars()
        .map(|letter| if letter.is_control() { '\u{fffd}' } else { letter })
        .collect()
}

/// Lays out rows in columns, with every cell [`printable`].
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

/// This machine's clock, in milliseconds since 1970.
pub(super) fn now_unix_ms() -> u64 {
    WallClock::system().now().0
}

/// Joins names as in `1, 2, 3`.
pub(super) fn join(names: impl Iterator<Item = String>) -> String {
    names.collect::<Vec<_>>().join(", ")
}

/// How long ago something was, in the two largest units. 0 seconds if the other machine's clock is ahead of this one's.
pub(super) fn age(now_unix_ms: u64, then_unix_ms: u64) -> String {
    let seconds = now_unix_ms.saturating_sub(then_unix_ms) / 1000;
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
    if days > 0 {
        format!("{days}d {}h ago", hours % 24)
    } else if hours > 0 {
        format!("{hours}h {}m ago", minutes % 60)
    } else if minutes > 0 {
        format!("{minutes}m {}s ago", seconds % 60)
    } else {
        format!("{seconds}s ago")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_was_left_out_is_known() {
        for (count, has_more) in [(0, true), (2, true), (3, false), (usize::MAX, false)] {
            let page = async |place: usize, _| Ok((vec![place], Some(place + 1).filter(|next| *next < 3)));
            let listed = Listed::collect(count, 0, page).await.expect("three pages");
            assert_eq!((listed.rows.len(), listed.has_more), (count.min(3), has_more));
        }
    }
}
