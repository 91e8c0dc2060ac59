//! The files in `coordinator/deploy/monitoring`, and the tests that need no running Prometheus.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::server::promtool;

pub(crate) const RULES: &str = "coordinator/deploy/monitoring/alerts.yaml";
pub(crate) const METRICS_REFERENCE: &str = "coordinator/docs/metrics.md";
const RUNBOOK: &str = "coordinator/docs/operate/alerts.md";
const RULE_TESTS: &str = "coordinator/deploy/monitoring/alerts.test.yaml";
const DASHBOARD: &str = "coordinator/deploy/monitoring/dashboard.json";

#[tokio::test]
async fn every_rule_is_valid_and_fires_in_a_unit_test() {
    promtool(
        &["check", "rules", "--lint-fatal", path(RULES).to_str().unwrap()],
        "",
    )
    .await;
    promtool(&["test", "rules", path(RULE_TESTS).to_str().unwrap()], "").await;
    // A case that expects no alert is written on one line, in braces.
    let tests = read(RULE_TESTS);
    for name in alert_names() {
        assert!(
            tests.contains(&format!("- alertname: {name}\n")),
            "{name} never fires"
        );
        assert!(
            tests.contains(&format!("{{ alertname: {name},")),
            "{name} always fires"
        );
    }
}

#[test]
fn every_rule_links_to_its_own_section_of_the_runbook() {
    let names = alert_names();
    assert_eq!(values(&read(RUNBOOK), "## "), names);
    let repository = values(&read("Cargo.toml"), "repository = ").remove(0);
    let repository = repository.trim_matches('"');
    let page = format!("{repository}/blob/main/{RUNBOOK}");
    let urls = names.iter().map(|name| format!("{page}#{}", name.to_lowercase()));
    assert_eq!(values(&read(RULES), "runbook_url: "), Vec::from_iter(urls));
    assert_eq!(dashboard()["links"][0]["url"], page);
}

#[test]
fn dashboard_panels_fill_their_rows_without_overlapping() {
    let (mut next_x, mut next_y) = (0, 0);
    for panel in dashboard()["panels"].as_array().unwrap() {
        let [x, y, width, height] = ["x", "y", "w", "h"].map(|key| panel["gridPos"][key].as_u64().unwrap());
        assert_eq!((x, y), (next_x, next_y), "{}", panel["title"]);
        (next_x, next_y) = if x + width == 24 {
            (0, y + height)
        } else {
            (x + width, y)
        };
    }
    assert_eq!(next_x, 0);
}

pub(crate) fn alert_names() -> Vec<String> {
    let names = values(&read(RULES), "- alert: ");
    assert!(names.len() > 20, "parsed only {names:?}");
    names
}

/// Returns the queries of the panels, and the selectors of the variables.
pub(crate) fn dashboard_queries() -> Vec<String> {
    let dashboard = dashboard();
    let mut queries = Vec::new();
    for variable in dashboard["templating"]["list"].as_array().unwrap() {
        if variable["type"] == "query" {
            let arguments = variable["query"].as_str().unwrap().strip_prefix("label_values(");
            queries.push(arguments.unwrap().strip_suffix(", job)").unwrap().to_owned());
        }
    }
    for panel in dashboard["panels"].as_array().unwrap() {
        if panel["type"] != "row" {
            let targets = panel["targets"].as_array().unwrap();
            queries.extend(
                targets
                    .iter()
                    .map(|target| target["expr"].as_str().unwrap().to_owned()),
            );
        }
    }
    assert!(queries.len() > 30, "parsed only {queries:?}");
    queries
}

/// Resolves a path from the root of the repository.
pub(crate) fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file)
}

pub(crate) fn read(file: &str) -> String {
    std::fs::read_to_string(path(file)).unwrap()
}

fn dashboard() -> Value {
    serde_json::from_str(&read(DASHBOARD)).unwrap()
}

/// Returns the rest of each line that starts with `prefix`, after its indentation.
fn values(text: &str, prefix: &str) -> Vec<String> {
    let rests = text
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix(prefix));
    rests.map(str::to_owned).collect()
}
