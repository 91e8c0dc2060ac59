//! Fixed inputs and a readable layout for the snapshots of the SQL around the application's work.

use std::fmt::Write as _;

use synod_participant_core::step::StepId;
use synod_participant_core::step::barrier::StepState;
use synod_proto::ids::{BranchId, UnixMillis};

use super::branch_name::BranchName;
use super::scripts::{Record, Scripts};
use crate::inbox::Delivery;
use crate::steps::barrier_store::BarrierRow;
use crate::stores::sql::pool::work::{Enlistment, Fingerprint};

pub(in crate::stores) const LEFT_MS: u64 = 30_000;

pub(in crate::stores) const ENLISTMENT: Enlistment = Enlistment {
    tag: 0x7a9,
    fingerprint: Fingerprint {
        login: 1111,
        server: 2222,
    },
    left_ms: LEFT_MS,
};

pub(in crate::stores) fn branch() -> BranchId {
    step().branch
}

pub(in crate::stores) fn branch_name() -> BranchName {
    BranchName {
        global: "synod_RESOURCE_GTID".to_owned(),
        branch: "BRANCH".to_owned(),
    }
}

fn step() -> StepId {
    "01234567-89ab-7000-8000-000000000000/1/1/1".parse().unwrap()
}

/// Lists the agent's scripts for a branch, a read-only route, the handlers of a message and a batch, and a barrier's try.
pub(in crate::stores) fn list_scripts(
    branch: Scripts,
    read_only: Scripts,
    handler: impl Fn(Record<'_>) -> Scripts,
) -> String {
    let deliveries = [
        Delivery::new("orders", "17", "placed").with_time(Some(UnixMillis(4444))),
        Delivery::new("orders", "18's", "placed"),
    ];
    let row = BarrierRow {
        state: StepState::Tried,
        output: b"null".to_vec().into(),
        try_digest: vec![1].into(),
        end_digest: Vec::new().into(),
    };
    let mut listing = String::new();
    for (kind, scripts) in [
        ("A branch", branch),
        ("A read-only route", read_only),
        (
            "A message's handler",
            handler(Record::Messages("shop", &deliveries[..1])),
        ),
        (
            "A batch's handler",
            handler(Record::Messages("shop", &deliveries)),
        ),
        ("A barrier's try", handler(Record::Barrier("shop", step(), &row))),
    ] {
        listing += &list(&format!("{kind}: before the work"), &[scripts.begin.join(";")]);
        listing += &list(&format!("{kind}: after the work"), &[scripts.end.join(";")]);
        if let Some((first, rest)) = scripts.rollback.split_first() {
            listing += &list(
                &format!("{kind}: after a failure"),
                &[first.clone(), rest.join(";")],
            );
        }
    }
    listing
}

/// Lists one statement per line, and one assignment per line within `SET`. An empty line separates the round trips.
pub(in crate::stores) fn list(title: &str, round_trips: &[String]) -> String {
    let mut listing = format!("-- {title}\n");
    for script in round_trips {
        for statement in split(script, ';') {
            match statement.starts_with("SET ") && !statement.starts_with("SET STATEMENT") {
                true => {
                    let assignments = split(statement, ',').join(",\n  ");
                    writeln!(listing, "{};", assignments.replace(" WHEN ", "\n    WHEN ")).unwrap();
                }
                false => writeln!(listing, "{statement};").unwrap(),
            }
        }
        listing.push('\n');
    }
    listing
}

/// Splits SQL at the separators outside strings and parentheses.
fn split(sql: &str, separator: char) -> Vec<&str> {
    let mut is_quoted = false;
    let mut depth = 0;
    let parts = sql.split(|character| {
        match character {
            '\'' => is_quoted = !is_quoted,
            '(' if !is_quoted => depth += 1,
            ')' if !is_quoted => depth -= 1,
            _ => {}
        }
        character == separator && !is_quoted && depth == 0
    });
    parts.map(str::trim).filter(|part| !part.is_empty()).collect()
}
