//! Tests of `synod bench` against a real cluster.

use crate::cli::{dev, directory, run_json};
use synod_rigs::eventually;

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
        let ballot = async || run_json(&["status"], &addresses).await[0]["ballot"].clone();
        // On a busy machine, a run may meet an election, which resends requests.
        let measured = eventually("a run commits under one leader", async || {
            let before = ballot().await;
            let measured = run_json(&[&load[..], &span].concat(), &addresses).await;
            (measured["transactions"].as_u64() > Some(0) && ballot().await == before).then_some(measured)
        })
        .await;
        let (aborted, resent) = (&measured["aborted"], &measured["resent"]);
        assert_eq!((aborted, resent), (&0.into(), &0.into()), "{measured}");
        assert_eq!(measured["rejected"], 0, "{measured}");
    }
    eventually("the last acknowledgements are replicated", async || {
        let status = run_json(&["status"], &addresses).await;
        status
            .as_array()?
            .iter()
            .all(|replica| replica["unfinished_count"] == 0)
            .then_some(())
    })
    .await;
    assert_eq!(cluster.terminate().await, Some(0));
}
