//! The shipped alert rules and dashboard, with a real Prometheus that scrapes a cluster and its services.

mod deployment;
mod files;
mod server;

use std::collections::BTreeSet;
use std::time::Duration;

use synod_rigs::eventually;

use deployment::{Deployment, UNKNOWN_SKU};
use server::promtool;

/// Each incident starts with its alert inactive. Then the alert must name the database, and the console must name the
/// database or the message, and the cause.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alerts_and_console_explain_a_slow_branch_a_failing_message_and_a_stopped_service() {
    let mut shop = Deployment::start().await;
    explain_a_slow_branch(&shop).await;
    explain_a_failing_message(&shop).await;
    explain_a_stopped_service(&mut shop).await;
}

async fn explain_a_slow_branch(shop: &Deployment) {
    let alert = &[("alertname", "SynodSlowBranches"), ("database", "inventory")];
    let rate = r#"sum(rate(synod_participant_branch_duration_seconds_count{database="inventory"}[5m])) > 0"#;
    // On a loaded machine, some ordinary branches are slow too.
    eventually("Prometheus has seen mostly fast branches", async || {
        shop.order("fast").await;
        // Few fast branches, so that few slow ones exceed 5% of them.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let is_measured = !shop.prometheus.query(rate).await.is_empty();
        is_measured && shop.prometheus.alert(alert).await.is_none()
    })
    .await;

    let trigger = "CREATE TRIGGER slow BEFORE UPDATE ON stock FOR EACH ROW SET @slept = SLEEP(2)";
    shop.alter_inventory(trigger).await;
    let summary = eventually("SynodSlowBranches is active", async || {
        shop.order("slow").await;
        shop.prometheus.alert(alert).await
    })
    .await;
    assert_eq!(
        summary,
        "More than 5% of the branches on the database inventory take over 1 s."
    );
    let gtid = shop.order("o-17").await.to_string();
    shop.alter_inventory("DROP TRIGGER slow").await;

    let cause = "Branch in inventory took";
    shop.console
        .wait_for_page("/transactions?filter=slow&search=order%3Do-17", &[&gtid, cause])
        .await;
    shop.console
        .wait_for_page(&format!("/transactions/{gtid}"), &[cause])
        .await;
}

async fn explain_a_failing_message(shop: &Deployment) {
    let alert = &[("alertname", "SynodDeadLetters"), ("database", "checkout")];
    shop.prometheus
        .wait_for(r#"synod_outbox_dead_letters{database="checkout"} == 0"#)
        .await;
    assert_eq!(shop.prometheus.alert(alert).await, None);

    let id = shop.publish_invoice(-1).await.to_string();
    assert_eq!(
        shop.prometheus.wait_for_alert(alert).await,
        "The outbox of the database checkout has dead letters for billing."
    );
    let cause = "cents_are_positive";
    shop.console
        .wait_for_page("/outboxes", &["Dead letters of", "checkout", &id, cause])
        .await;
}

/// Both instances are killed after one of them has voted, so the commit waits for their database.
async fn explain_a_stopped_service(shop: &mut Deployment) {
    let alert = &[("alertname", "SynodServiceDown"), ("database", "inventory")];
    shop.prometheus
        .wait_for(r#"synod_database_sessions{database="inventory"} == 2"#)
        .await;
    assert_eq!(shop.prometheus.alert(alert).await, None);

    let committed = shop.commit_while_inventory_stops().await;
    assert_eq!(
        shop.prometheus.wait_for_alert(alert).await,
        "Commits wait for the database inventory, and no instance of its service is connected."
    );
    let (gtid, cause) = (
        committed.gtid().to_string(),
        "No service is connected to the database inventory",
    );
    shop.console.wait_for_page("/", &[cause]).await;
    shop.console
        .wait_for_page("/transactions?filter=in-doubt", &[&gtid, cause])
        .await;
    explain_calls_to_the_stopped_service(shop).await;

    shop.start_inventory();
    committed.completed(Duration::from_secs(30)).await.unwrap();
    eventually("SynodServiceDown resolves", async || {
        shop.prometheus.alert(alert).await.is_none()
    })
    .await;
}

/// Most stops leave no commit waiting. Then the only symptom is that new transactions abort.
async fn explain_calls_to_the_stopped_service(shop: &Deployment) {
    let alert = &[("alertname", "SynodHighAbortRate")];
    assert_eq!(shop.prometheus.alert(alert).await, None);
    eventually("SynodHighAbortRate is active", async || {
        shop.try_order("o-18", "nut").await.unwrap_err();
        shop.prometheus.alert(alert).await
    })
    .await;
    // The history has no paths, and a stopped service cannot name its route.
    let call = format!("POST http://{}/… failed", shop.inventory_address());
    shop.console
        .wait_for_page("/transactions?filter=aborted&search=order%3Do-18", &[&call])
        .await;
}

/// The unit tests of the rules make up their series, so only this test notices a misspelled or renamed metric.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_endpoint_passes_promtool_and_every_rule_and_dashboard_query_has_data() {
    let shop = Deployment::start().await;
    for query in files::dashboard_queries() {
        let query = query
            .replace("$cluster", "synod")
            .replace("$service", "(checkout|inventory|orders)")
            .replace("$__rate_interval", "1m");
        eventually(&format!("data for {query}"), async || {
            let values = shop.prometheus.query(&query).await;
            if values.iter().any(|value| value.is_finite()) {
                return Some(());
            }
            // Rates need a counter that grows between two scrapes.
            shop.order("committed").await;
            shop.try_order("aborted", UNKNOWN_SKU).await.unwrap_err();
            None
        })
        .await;
    }

    let rules = eventually("every rule has been evaluated", async || {
        let rules = shop.prometheus.rules().await;
        rules
            .iter()
            .all(|rule| rule["health"] != "unknown")
            .then_some(rules)
    })
    .await;
    assert_eq!(rules.len(), files::alert_names().len());
    for rule in &rules {
        assert_eq!(rule["health"], "ok", "{rule}");
        for metric in metric_names(rule["query"].as_str().unwrap()) {
            shop.prometheus.wait_for(metric).await;
        }
    }

    let reference = files::read(files::METRICS_REFERENCE);
    for address in shop.targets.iter().flat_map(|(_, addresses)| addresses) {
        let exposition = shop.get(&format!("http://{address}/metrics")).await.unwrap();
        promtool(&["check", "metrics"], &exposition).await;
        for declaration in exposition.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
            let (name, kind) = declaration.split_once(' ').unwrap();
            let row = format!("| `{name}` | {kind} |");
            assert!(reference.contains(&row), "the reference lacks {row}");
        }
    }
}

fn metric_names(query: &str) -> BTreeSet<&str> {
    let words = query.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    words.filter(|word| word.starts_with("synod_")).collect()
}
