//! Tests of TLS, authentication and authorization, from the position of an attacker.

mod client;
mod handshakes;
mod matrix;
mod openssl;
mod ownership;
mod peers;
mod rotation;

use synod_rigs::certificates::Certificates;
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::process::run;

/// The certificates of a fixture's two services.
const SERVICES: [&str; 2] = ["service/here", "service/there"];

/// The log message of a replica whose peer connection has ended.
const PEER_LOST: &str = "lost the connection to a peer";

/// Issues the certificates of a fixture's replicas and services.
fn issue_all(certificates: &Certificates) {
    certificates.issue_replicas(&REPLICAS);
    for name in SERVICES {
        certificates.issue(name, &[]);
    }
}

/// Runs a `synod` subcommand with the named certificate, or without TLS. Returns its output, as the error if it fails.
async fn cli(cluster: &Cluster, certificate: Option<&str>, arguments: &[&str]) -> Result<String, String> {
    let output = run(cluster.cli_command(certificate, arguments)).await;
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}

/// Returns how often each replica has logged `message`.
fn replica_log_counts(cluster: &Cluster, message: &str) -> [usize; 3] {
    REPLICAS.map(|id| cluster.log_output(id).matches(message).count())
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected: {expected}\nfound: {text}");
}
