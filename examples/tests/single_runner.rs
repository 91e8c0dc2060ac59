//! End-to-end test of the `single_runner` binary.

use std::time::Duration;

use crate::support;

/// Timeout for one run, with margin for a machine that is busy compiling.
const RUN_TIMEOUT: Duration = Duration::from_secs(240);

/// I1, I2: another worker takes over from a killed runner and from one paused beyond its lease, and fencing
/// tokens only increase.
#[tokio::test]
async fn one_worker_runs_despite_crashes_and_pauses() {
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
