//! A Prometheus server that evaluates the shipped rules, and `promtool`.

use std::path::Path;
use std::process::Stdio;

use serde_json::{Value, json};
use synod_rigs::process::{ChildProcess, ReservedPort, command_in_path};
use synod_rigs::{STEP_TIMEOUT, eventually};

use crate::files;

pub(crate) struct Prometheus {
    _process: ChildProcess,
    port: ReservedPort,
    http: reqwest::Client,
}

impl Prometheus {
    /// Scrapes the addresses of each job, and returns once it has reached all of them.
    pub(crate) async fn start(jobs: &[(&str, Vec<String>)], directory: &Path) -> Self {
        let job = |(name, targets): &(_, _)| json!({ "job_name": name, "static_configs": [{ "targets": targets }] });
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": [files::path(files::RULES)],
            "scrape_configs": Vec::from_iter(jobs.iter().map(job)),
        });
        // JSON is valid YAML.
        std::fs::write(directory.join("prometheus.yml"), config.to_string()).unwrap();
        let port = ReservedPort::take();
        let mut start = command_in_path("prometheus");
        start.current_dir(directory).args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=prometheus",
            &format!("--web.listen-address={}", port.address()),
        ]);
        let prometheus = Self {
            _process: ChildProcess::start("prometheus", start, directory),
            port,
            http: reqwest::Client::builder().no_proxy().build().unwrap(),
        };
        let ready = prometheus.url("/-/ready");
        eventually("Prometheus is ready", async || {
            prometheus
                .http
                .get(&ready)
                .send()
                .await
                .ok()?
                .error_for_status()
                .ok()
        })
        .await;
        let target_count: usize = jobs.iter().map(|(_, targets)| targets.len()).sum();
        prometheus.wait_for(&format!("sum(up) == {target_count}")).await;
        prometheus
    }

    /// Returns the current value of each series in the result. Panics if the query is invalid.
    pub(crate) async fn query(&self, query: &str) -> Vec<f64> {
        let series = self.series(query).await;
        let value = |series: &Value| series["value"][1].as_str().unwrap().parse().unwrap();
        series.iter().map(value).collect()
    }

    /// Waits until the query returns a series.
    pub(crate) async fn wait_for(&self, query: &str) {
        eventually(query, async || self.series(query).await.pop()).await;
    }

    /// Returns the summary of a pending or firing alert that has these labels.
    pub(crate) async fn alert(&self, labels: &[(&str, &str)]) -> Option<String> {
        let alerts = self.get("/api/v1/alerts", &[]).await;
        let is_match = |alert: &&Value| labels.iter().all(|(name, value)| alert["labels"][name] == *value);
        let alert = alerts["alerts"].as_array().unwrap().iter().find(is_match)?;
        Some(alert["annotations"]["summary"].as_str().unwrap().to_owned())
    }

    pub(crate) async fn wait_for_alert(&self, labels: &[(&str, &str)]) -> String {
        eventually(&format!("the alert {labels:?}"), async || {
            self.alert(labels).await
        })
        .await
    }

    /// Returns the rules, each with its query and the health of its last evaluation.
    pub(crate) async fn rules(&self) -> Vec<Value> {
        let groups = self.get("/api/v1/rules", &[]).await;
        let groups = groups["groups"].as_array().unwrap().iter();
        groups
            .flat_map(|group| group["rules"].as_array().unwrap().clone())
            .collect()
    }

    async fn series(&self, query: &str) -> Vec<Value> {
        let data = self.get("/api/v1/query", &[("query", query)]).await;
        data["result"].as_array().unwrap().clone()
    }

    async fn get(&self, path: &str, parameters: &[(&str, &str)]) -> Value {
        let url = reqwest::Url::parse_with_params(&self.url(path), parameters).unwrap();
        let body = self.http.get(url).send().await.unwrap().text().await.unwrap();
        let mut response: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(response["status"], "success", "{parameters:?}: {body}");
        response["data"].take()
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.port.address())
    }
}

/// Runs `promtool` with `input` on its stdin, and panics unless it succeeds.
pub(crate) async fn promtool(arguments: &[&str], input: &str) {
    let mut promtool = command_in_path("promtool");
    promtool.args(arguments).stderr(Stdio::piped());
    let mut process = ChildProcess::spawn("promtool", promtool);
    if !input.is_empty() {
        process.write_line(input.trim_end()).await;
    }
    let output = process.output(STEP_TIMEOUT).await;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(
        output.status.success(),
        "promtool {arguments:?}:\n{stdout}{stderr}"
    );
}
