//! The cost of mutual TLS: decisions at 256 in flight, compared with plaintext and with etcd.

use crate::cluster::{ComparisonPaths, System};
use crate::results::ComparisonResults;
use crate::{ComparisonError, WORKLOADS, measure, run_alternating};
use serde_json::json;

/// Synod with TLS runs between the two systems that it is compared with.
const SYSTEMS: [System; 3] = [System::Synod, System::SynodTls, System::EtcdTls];

/// Runs the comparison and prints its results.
pub(crate) async fn compare(paths: &ComparisonPaths, quick: bool, json: bool) -> Result<(), ComparisonError> {
    let (round_count, seconds) = if quick { (3, 2.5) } else { (5, 4.0) };
    let load = WORKLOADS[2];
    let mut results = ComparisonResults::default();
    for round in 0..round_count {
        let runs = run_alternating(SYSTEMS.to_vec(), round, async |system| {
            let run = measure(paths, system, load, seconds).await?;
            eprintln!("{}: {}: {:.0}/s", load.name, system.name(), run[0]);
            Ok(run)
        });
        results.add(load, runs.await?);
    }
    let pairs = [System::Synod, System::EtcdTls].map(|other| [System::SynodTls, other]);
    print!("{}", results.table(&SYSTEMS, &pairs));
    if json {
        let [plaintext, etcd] = pairs.map(|pair| results.ratio(load, pair, 0).map(|ratio| ratio.median));
        println!(
            "{}",
            json!({ "tls_ratio_256": plaintext, "tls_etcd_ratio_256": etcd })
        );
    }
    Ok(())
}
