//! The links between the pages of a list.
//!
//! The coordinator and the databases can continue a list only forwards. So a page's address repeats the parameter `after`
//! with the cursor of each page that led to it, and the previous page is the same address without the last one.

use maud::{Html, html};

use super::PAGE_SIZE;
use crate::widgets::query_value;

/// An address drops its oldest cursors beyond this size, because proxies reject long ones. It holds about 50 gtids.
const MAX_CURSOR_BYTES: usize = 2_000;

/// The position in a list, from the query parameters.
#[derive(serde::Deserialize)]
#[serde(from = "Vec<(String, String)>")]
pub(crate) struct Pager {
    /// The current page's is the last. That of the first page is empty.
    cursors: Vec<String>,
}

impl From<Vec<(String, String)>> for Pager {
    fn from(parameters: Vec<(String, String)>) -> Self {
        let own = parameters.into_iter().filter(|(name, _)| name == "after");
        let mut cursors = Vec::from_iter(own.map(|(_, cursor)| cursor));
        if cursors.is_empty() {
            cursors.push(String::new());
        }
        Self { cursors }
    }
}

impl Pager {
    /// Returns what the current page begins after, or `None` on the first page.
    pub(super) fn cursor(&self) -> Option<&str> {
        self.cursors
            .last()
            .map(String::as_str)
            .filter(|cursor| !cursor.is_empty())
    }

    /// Renders the links to the other pages. `next` is the cursor of the next page, if that has a row.
    pub(super) fn links(&self, first_page: &str, next: Option<String>) -> Html {
        let previous = &self.cursors[..self.cursors.len() - 1];
        let next = next.map(|cursor| [&self.cursors[..], &[cursor]].concat());
        html! {
            @if self.cursor().is_some() || next.is_some() {
                nav.pager aria-label="Pages" {
                    @if self.cursor().is_some() { a href=(first_page) { "First page" } }
                    @if !previous.is_empty() { a rel="prev" href=(address(first_page, previous)) { "Previous page" } }
                    @if let Some(next) = next { a rel="next" href=(address(first_page, &next)) { "Next page" } }
                }
            }
        }
    }
}

/// Cuts a list to one page. Returns the page's last row if more follow, so the list must have been read with one row to spare.
pub(super) fn cut_to_page<T>(rows: &mut Vec<T>) -> Option<&T> {
    let has_more = rows.len() > PAGE_SIZE as usize;
    rows.truncate(PAGE_SIZE as usize);
    rows.last().filter(|_| has_more)
}

fn address(first_page: &str, cursors: &[String]) -> String {
    let mut query = String::new();
    for cursor in cursors.iter().rev() {
        query.insert_str(0, &format!("&after={}", query_value(cursor)));
        if query.len() > MAX_CURSOR_BYTES {
            break;
        }
    }
    match first_page.contains('?') {
        true => format!("{first_page}{query}"),
        false => format!("{first_page}?{}", &query[1..]),
    }
}
