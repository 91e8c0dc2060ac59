//! Tests of `synod bench` against a real cluster.

use crate::cli::{dev, directory, run_json};
use std::time::Duration;

/// Every transaction completes, none aborts, and no delivery remains pending at the leader.
#[tokio::test]
async fn bench_leaves_no_unfinished_transactions() {
    let data = directory();
    let (cluster, addresses) = dev(data.path()).await;
    for branches in ["0", "2"] {
        let load = [
            "bench",
            "--sessions",
            "3",
            "--in-flight",
            "10",
            "--branches",
            branches,
        ];
        let span = ["--seconds", "0.5", "--warm-up", "0.1"];
        let measured = run_json(&[&load[..], &span].concat(), &addresses).await;
        assert!(measured["transactions"].as_u64() > Some(0), "{measured}");
        let (aborted, resent) = (&measured["aborted"], &measured["resent"]);
        assert_eq!((aborted, resent), (&0.into(), &0.into()), "{measured}");
        assert_eq!(measured["rejected"], 0, "{measured}");
    }
    // The last acknowledgements are still being replicated.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let status = run_json(&["status"], &addresses).await;
    for replica in status.as_array().expect("a list") {
        assert_eq!(replica["unfinished_count"], 0, "{status}");
    }
    assert_eq!(cluster.terminate().await, Some(0));
}
