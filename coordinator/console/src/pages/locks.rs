//! Locks with their holders, and leases.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::response::Response;
use maud::{Html, html};
use synod_proto::v1;

use super::pager::{Pager, cut_to_page};
use super::{PAGE_SIZE, respond};
use crate::commands::{ConnectionFlags, action};
use crate::layout;
use crate::poller::{ClusterView, leader_response};
use crate::state::ConsoleState;
use crate::text::{duration, lock_mode, uuid};
use crate::widgets::{
    Column, Row, Tone, badge, card, counted, empty, failure, highlighted, query_value, table,
};

pub(crate) async fn page(State(console): State<Arc<ConsoleState>>, Query(pager): Query<Pager>) -> Response {
    let cluster = console.poller.cluster().await;
    let body = match tokio::try_join!(
        locks(&cluster, &console.flags, &pager),
        leases(&cluster, &console.flags)
    ) {
        Ok((locks, leases)) => html! { (locks) (leases) },
        Err(error) => failure("the locks and leases", &error),
    };
    respond(layout::LOCKS.page(
        &cluster,
        "Locks and elections, and the leases that hold them.",
        &body,
    ))
}

async fn locks(cluster: &ClusterView, flags: &ConnectionFlags, pager: &Pager) -> Result<Html, String> {
    let request = v1::ListLocksRequest {
        prefix: String::new(),
        after: pager.cursor().unwrap_or_default().to_owned(),
    };
    let mut locks = leader_response(cluster.admin()?.list_locks(request)).await?.locks;
    let next = cut_to_page(&mut locks).map(|last| last.name.clone());
    let row = |lock: &v1::LockStatus| Row {
        id: format!("lock-{}", query_value(&lock.name)),
        cells: [
            html! { strong { (lock.name) } },
            html! { @for holder in &lock.holders { div { (holder_name(holder)) } } },
            html! { @for holder in &lock.holders { div { (lock_mode(holder)) } } },
            html! { @for holder in &lock.holders { div { (holder.token) } } },
            highlighted(lock.waiting_count.into(), Tone::Accent),
        ],
        detail: html! {
            details {
                summary { "Release" }
                (action(
                    "Revokes the lock. Only resources that check fencing tokens are protected from a holder that \
                     keeps running.",
                    &flags.action("lock release", &lock.name, &[("force", None)]),
                ))
            }
        },
    };
    let columns = [
        Column::Text("Name"),
        Column::Text("Holder"),
        Column::Short("Mode"),
        Column::Number("Fencing token"),
        Column::Number("Waiting"),
    ];
    let body = html! {
        @if locks.is_empty() {
            @let title = if pager.cursor().is_some() { "No more locks" } else { "No lock is held" };
            (empty(title, "A lock appears here while it has a holder or a waiter."))
        } @else {
            (table(columns, locks.iter().map(row)))
        }
        (pager.links("/locks", next))
    };
    Ok(card("locks", "Locks", "", &body))
}

fn holder_name(holder: &v1::LockHolder) -> Html {
    html! {
        (holder.holder)
        @if holder.pin_count > 0 {
            " " (badge(Tone::Warning, &format!("Pinned by {}", counted(holder.pin_count.into(), "commit"))))
        }
    }
}

async fn leases(cluster: &ClusterView, flags: &ConnectionFlags) -> Result<Html, String> {
    let request = v1::ListLeasesRequest::default();
    let leases = leader_response(cluster.admin()?.list_leases(request))
        .await?
        .leases;
    let (shown, rest) = leases.split_at(leases.len().min(PAGE_SIZE as usize));
    let row = |lease: &v1::LeaseStatus| Row {
        id: format!("lease-{}", uuid(&lease.lease)),
        cells: [
            html! { code { (uuid(&lease.lease)) } },
            html! { (lease.holder) },
            match lease.expired {
                true => badge(Tone::Warning, "Expired, in lock delay"),
                false => html! {
                    span { (duration(lease.remaining_ms.into())) span.muted { " of " (duration(lease.ttl_ms.into())) } }
                },
            },
            html! { (lease.claim_count) },
        ],
        detail: html! {},
    };
    let columns = [
        Column::Short("Lease"),
        Column::Text("Holder"),
        Column::Number("Remaining"),
        Column::Number("Locks"),
    ];
    let body = html! {
        @if shown.is_empty() {
            (empty("No leases", "A process holds its locks through a lease, and loses them if it stops renewing it."))
        } @else {
            (table(columns, shown.iter().map(row)))
        }
        @if !rest.is_empty() {
            (action("There are more leases. This command lists all.", &flags.complete("synod lease list")))
        }
    };
    Ok(card("leases", "Leases", "", &body))
}
