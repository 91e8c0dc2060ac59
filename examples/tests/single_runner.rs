//! `single_runner` as a user runs it.

use std::time::Duration;

use crate::support;

/// For one run, on a machine that is busy building.
const RUN_TIMEOUT: Duration = Duration::from_secs(240);

/// I1, I2: a runner that was killed, and one that stood still past its time, are followed by others, and tokens only rise.
#[tokio::test]
async fn one_worker_runs_whoever_dies_or_stands_still() {
    let (code, summary) = support::summary(env!("CARGO_BIN_EXE_single_runner"), &[], RUN_TIMEOUT).await;
    assert_eq!(
        (code, &summary["problems"]),
        (Some(0), &serde_json::json!([])),
        "{summary}"
    );
    let runners = summary["runners"].as_array().unwrap();
    assert!(runners.len() >= 3, "{summary}");
    assert!(runners[0]["worker"] != runners[1]["worker"], "{summary}");
    assert!(runners[1]["worker"] != runners[2]["worker"], "{summary}");
}
