//! The cluster at a glance: health, warnings, charts, replicas and databases.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use maud::{Html, html};
use synod_proto::environment::WallClock;
use synod_proto::v1::{DatabaseStatus, StatusResponse};

use super::respond;
use super::selection::search_field;
use crate::chart::charts;
use crate::commands::{ConnectionFlags, action, command};
use crate::health::{Health, is_stalled};
use crate::layout;
use crate::poller::{ClusterView, ReplicaView};
use crate::state::ConsoleState;
use crate::text::{age, uuid};
use crate::widgets::{
    Column, Row, Tone, badge, card, counted, database_name, empty, highlighted, is_blank, notice, number,
    prose, sentence, table,
};

pub(crate) async fn page(State(console): State<Arc<ConsoleState>>) -> Response {
    let cluster = console.poller.cluster().await;
    let health = Health::of(&cluster);
    let body = html! {
        div id="health" role="status" { (notice(health.tone, &html! {
            @for statement in &health.statements {
                p { (prose(&sentence(&statement.text))) @if let Some((title, path)) = &statement.link { " " a href=(path) { (title) } } }
            }
        })) }
        div.toolbar id="toolbar" { form action="/transactions" role="search" autocomplete="off" { (search_field("")) } }
        (warnings(&cluster, &console.flags))
        (charts(&cluster.samples))
        (replicas(&cluster))
        @if let Some((_, leader)) = cluster.leader().ok().filter(|(_, leader)| !leader.redacted) {
            (databases(leader, &console.flags))
        }
    };
    respond(layout::OVERVIEW.page(
        &cluster,
        "The coordinator's replicas, and the databases that use it.",
        &body,
    ))
}

fn warnings(cluster: &ClusterView, flags: &ConnectionFlags) -> Html {
    let notices = html! { @for (replica, text) in cluster.warnings() { (warning(replica, text, flags)) } };
    html! { @if !is_blank(&notices) { (card("warnings", "Warnings", "", &notices)) } }
}

/// Renders a replica's warning, followed by the commands that it suggests. The text keeps only their subcommands, because it
/// lacks the connection flags. It can contain a database's name, so only known commands are offered.
fn warning(replica: u32, text: &str, flags: &ConnectionFlags) -> Html {
    let known = [
        "clock confirm --reason WHY",
        &format!("member add {replica} --reason WHY"),
        &format!("member readmit {replica} --reason WHY"),
        "restore check",
        "restore release --reason WHY",
        "txn list --in-doubt",
        "txn list --unfinished",
    ];
    let lines = known.map(|arguments| format!("synod {arguments}"));
    let suggested = lines.iter().filter(|line| text.contains(&format!("`{line}`")));
    let text = text.replace("`synod ", "`").replace(" --reason WHY`", "`");
    let body = html! {
        p { strong { "Replica " (replica) ": " } (prose(&sentence(&text))) }
        @for line in suggested { (command(&flags.complete(line))) }
    };
    notice(Tone::Warning, &body)
}

fn replicas(cluster: &ClusterView) -> Html {
    let columns = [
        Column::Short("Replica"),
        Column::Short("Role"),
        Column::Text("Address"),
        Column::Short("Version"),
        Column::Number("Applied slot"),
        Column::Number("Sessions"),
    ];
    let now_unix_ms = WallClock::system().now().0;
    let changed_at = cluster.leader_changed_at_unix_ms;
    let caption = changed_at.map(|unix_ms| format!("The leader changed {}", age(now_unix_ms, unix_ms)));
    let rows = cluster
        .replicas
        .iter()
        .map(|replica| replica_row(cluster, replica));
    card(
        "replicas",
        "Replicas",
        &caption.unwrap_or_default(),
        &table(columns, rows),
    )
}

fn replica_row(cluster: &ClusterView, replica: &ReplicaView) -> Row<6> {
    let status = replica.status.as_ref().ok();
    let role = match status {
        None if cluster.is_obsolete(replica) => badge(Tone::Neutral, "Not a member"),
        None => badge(Tone::Critical, "Unreachable"),
        Some(status) if !status.read_only.is_empty() => badge(Tone::Critical, "Read-only"),
        Some(status) if status.admission != "admitted" => badge(Tone::Warning, "Not admitted"),
        Some(status) if status.role == "leader" => badge(Tone::Accent, "Leader"),
        Some(status) if status.role == "candidate" => badge(Tone::Warning, "Candidate"),
        Some(status) if is_learner(status) => badge(Tone::Neutral, "Learner"),
        Some(_) => badge(Tone::Neutral, "Follower"),
    };
    let details = status.filter(|status| !status.redacted);
    Row {
        id: format!("replica-{}", replica.address),
        cells: [
            html! { strong { @if let Some(id) = replica.id { "Replica " (id) } @else { "Unknown" } } },
            role,
            html! { code { (replica.address) } },
            html! { @if let Some(status) = status { (status.version) } },
            html! { @if let Some(status) = details { (number(status.applied_up_to)) } },
            html! { @if let Some(status) = details { (number(status.session_count)) } },
        ],
        detail: html! { @if let Err(error) = &replica.status { p.muted { (sentence(error)) } } },
    }
}

fn is_learner(status: &StatusResponse) -> bool {
    status
        .members
        .iter()
        .any(|member| member.replica == status.replica && member.role == "learner")
}

fn databases(leader: &StatusResponse, flags: &ConnectionFlags) -> Html {
    let columns = [
        Column::Text("Database"),
        Column::Short("State"),
        Column::Short("Id"),
        Column::Number("Sessions"),
        Column::Number("Unacknowledged"),
        Column::Number("Hazards"),
    ];
    let omitted_count = leader
        .database_count
        .saturating_sub(leader.databases.len() as u64);
    // The leader sorts by backlog, which would reorder the rows at every refresh.
    let mut databases: Vec<_> = leader.databases.iter().collect();
    databases.sort_by_key(|&one| {
        (
            one.hazard_count == 0,
            !is_stalled(one),
            &one.resource_name,
            &one.resource,
        )
    });
    let body = html! {
        @if databases.is_empty() {
            (empty("No database is connected", "A database appears here when a service attaches it to the coordinator."))
        } @else {
            (table(columns, databases.iter().map(|database| database_row(database, flags))))
        }
        @if omitted_count > 0 {
            p.footnote { "And " (counted(omitted_count, "other database")) ", with no more hazards or unacknowledged commits." }
        }
    };
    card("databases", "Databases", "", &body)
}

fn database_row(database: &DatabaseStatus, flags: &ConnectionFlags) -> Row<6> {
    let id = uuid(&database.resource);
    let state = match (database.hazard_count, database.session_count) {
        (1.., _) => badge(Tone::Critical, "Hazard"),
        (_, 0) => badge(Tone::Warning, "No service"),
        _ => badge(Tone::Good, "Connected"),
    };
    let in_doubt = html! { a href="/transactions?filter=in-doubt" { "Show the transactions" } };
    Row {
        id: format!("database-{id}"),
        cells: [
            html! {
                strong { (database_name(&database.resource, &database.resource_name)) }
                @if !database.owner.is_empty() { div.muted { (database.owner) } }
            },
            state,
            html! { code.muted { (id) } },
            html! { (number(database.session_count)) },
            html! { (number(database.unacknowledged_count)) },
            highlighted(database.hazard_count, Tone::Critical),
        ],
        detail: html! {
            @if database.hazard_count > 0 {
                p.muted { "A committed branch was lost or finished manually. " (in_doubt) }
            } @else if is_stalled(database) {
                p.muted { "Its rows stay locked until a service that uses it starts. " (in_doubt) }
                details {
                    summary { "Recover or forget" }
                    (action(
                        "Finishes the prepared branches without the service. Add --schema and --role if the service sets them.",
                        &flags.complete("synod database recover URL"),
                    ))
                    (action(
                        "Counts the deliveries to a permanently lost database. With --yes, settles them.",
                        &flags.action("txn forget", &id, &[]),
                    ))
                }
            }
        },
    }
}
