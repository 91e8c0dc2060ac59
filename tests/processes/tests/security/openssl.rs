//! Certificates that Synod did not issue.

use std::process::Stdio;

use synod_rigs::STEP_TIMEOUT;
use synod_rigs::certificates::{OPERATOR, write_roles};
use synod_rigs::fixture::{BankFixture, LogDirectory};
use synod_rigs::process::{ChildProcess, run};
use synod_snapshots::transcript;
use synod_tls::Tls;
use tokio::process::Command;

use super::{assert_contains, cli};

/// RSA keys, an intermediate CA, and DNS names as identities. The replicas share one certificate that lists all
/// their hosts, as the pods of a StatefulSet do. The operator's key is in PKCS #1 format, the others in PKCS #8.
const SCRIPT: &str = r#"
set -eu
mkdir -p tls && cd tls
printf '[req]\ndistinguished_name = name\n[name]\n' >empty.cnf
request() { openssl req -config empty.cnf -newkey rsa:2048 -nodes "$@"; }
sign() { # sign ISSUER EXTENSIONS
    openssl x509 -req -days 2 -CA "$1.crt" -CAkey "$1.key" -CAcreateserial -extfile <(printf "$2")
}
issue() { # issue DIRECTORY NAMES
    mkdir -p "$1"
    request -subj /CN=ignored -keyout "$1/tls.key" | sign intermediate "subjectAltName = $2" >"$1/tls.crt"
    cat intermediate.crt >>"$1/tls.crt"
    cp root.crt "$1/ca.crt"
}
request -x509 -days 2 -subj /CN=root -addext 'basicConstraints = critical, CA:true' -keyout root.key -out root.crt
request -subj /CN=intermediate -keyout intermediate.key |
    sign root 'basicConstraints = critical, CA:true' >intermediate.crt
issue replica/1 DNS:synod.example,IP:127.0.0.1,IP:127.0.0.2,IP:127.0.0.3
ln -s 1 replica/2 && ln -s 1 replica/3
issue service/here DNS:here.shop.example
issue service/there DNS:localhost,DNS:There.Shop.Example
issue operator/ada DNS:ada.ops.example
openssl rsa -traditional -in operator/ada/tls.key -out pkcs1.key && mv pkcs1.key operator/ada/tls.key
"#;

const ROLES: &str = r#"
replica = ["synod.example"]
service = ["*.shop.example"]
operator = ["ada.ops.example"]
"#;

#[tokio::test]
#[ignore = "needs openssl"]
async fn certificates_from_openssl_work() {
    let directory = LogDirectory::create();
    let mut bash = Command::new("bash");
    bash.args(["-o", "pipefail", "-c", SCRIPT])
        .current_dir(directory.path())
        .stderr(Stdio::piped());
    // The search for the primes of six RSA keys takes several seconds of CPU time, and more with bad luck.
    let output = ChildProcess::spawn("openssl", bash)
        .output(20 * STEP_TIMEOUT)
        .await;
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    write_roles(directory.path(), ROLES);

    let fixture = BankFixture::start_with_tls("openssl", directory).await;
    fixture.committed("first").await;
    let cluster = &fixture.cluster;
    let confirm = ["clock", "confirm", "--reason", "a test"];
    cli(cluster, Some(OPERATOR), &confirm).await.unwrap();
    let (_, audit) = cluster.cli(&["audit"]).await;
    assert_contains(&audit.to_string(), "\"ada.ops.example confirmed the clocks");
    let status = cluster.status(cluster.leader().await).await.unwrap();
    let mut owners: Vec<_> = status.databases.iter().map(|database| &database.owner).collect();
    owners.sort();
    assert_eq!(owners, ["here.shop.example", "there.shop.example"]);
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn unsupported_certificates_are_explained() {
    const ISSUE: &str = r#"
request() { openssl req -x509 -newkey ec -nodes -subj "/CN=$1" -keyout "$1.key" -out "$1.crt" "${@:2}"; }
request ca -pkeyopt "ec_paramgen_curve:$1"
request tls -pkeyopt "ec_paramgen_curve:$2" -CA ca.crt -CAkey ca.key "-$3" -addext "basicConstraints=CA:$4"
"#;
    let transcript = transcript!();
    for (case, arguments) in [
        ("a CA with P-521", ["P-521", "P-256", "sha256", "FALSE"]),
        ("ECDSA with SHA-512", ["P-256", "P-256", "sha512", "FALSE"]),
        ("a key with P-521", ["P-256", "P-521", "sha256", "FALSE"]),
        ("a CA as the certificate", ["P-256", "P-256", "sha256", "TRUE"]),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let mut bash = Command::new("bash");
        bash.args(["-ec", ISSUE, "bash"])
            .args(arguments)
            .current_dir(&directory);
        assert!(run(bash).await.status.success(), "{case}");
        transcript.add(case, Tls::from_dir(&directory).unwrap_err());
    }
}
