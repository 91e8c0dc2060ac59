//! One module per page. A page whose data is unavailable says why, and still has the status 200: the console itself
//! works, and the next refresh may succeed.

pub(crate) mod audit;
mod history;
pub(crate) mod locks;
pub(crate) mod outboxes;
pub(crate) mod overview;
mod pager;
mod selection;
mod story;
mod timeline;
pub(crate) mod transaction;
pub(crate) mod transactions;
mod undecided;

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use maud::{Html, html};

use crate::layout;
use crate::state::ConsoleState;
use crate::widgets::empty;

/// Number of rows per page of a list.
const PAGE_SIZE: u32 = 50;

pub(crate) async fn not_found(State(console): State<Arc<ConsoleState>>) -> Response {
    let cluster = console.poller.cluster().await;
    let content = html! {
        header { h1 { "Page not found" } }
        section.card { (empty("There is no page at this address", "Check the address, or choose a section.")) }
    };
    let page = layout::OVERVIEW.document(&cluster, "Page not found", &content);
    (StatusCode::NOT_FOUND, respond(page)).into_response()
}

fn respond(page: Html) -> Response {
    axum::response::Html(page.into_string()).into_response()
}
