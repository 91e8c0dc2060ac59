//! Tests of `synod cert` that need no replica.

use crate::shell::Shell;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, SystemTime};
use synod_snapshots::transcript;
use synod_tls::Tls;

#[tokio::test]
async fn renewal_keeps_the_identity_and_the_hosts() {
    let shell = Shell::recording(transcript!());
    let issue = "synod cert issue service orders";
    let first = format!("synod cert init shop; {issue} --host orders.shop,10.0.0.7 --host ::1");
    shell.record(&first, 0).await;
    let key = shell.read("certs/service/orders/tls.key");
    shell.record(&format!("{issue} --days 2"), 0).await;
    assert_ne!(shell.read("certs/service/orders/tls.key"), key);

    let certificate = Tls::from_dir(shell.path("certs/service/orders"))
        .unwrap()
        .certificate();
    let addresses = ["orders.shop:1", "10.0.0.7:1", "[::1]:1", "10.0.0.8:1"];
    assert_eq!(
        addresses.map(|one| certificate.covers(one)),
        [true, true, true, false]
    );
    assert!(certificate.expires_at() <= SystemTime::now() + Duration::from_secs(2 * 86_400));
    for key in ["certs/ca-1.key", "certs/service/orders/tls.key"] {
        let mode = shell.path(key).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{key}");
        let (_, curve) = include_str!("../../docs/reference.md")
            .split_once("Keys are ECDSA ")
            .unwrap();
        shell
            .expect(
                &format!("openssl pkey -in {key} -noout -text_pub"),
                0,
                &curve[..5],
            )
            .await;
    }
}

#[tokio::test]
async fn mistakes_are_rejected_and_never_replace_a_ca_key() {
    let shell = Shell::recording(transcript!());
    let cert = async |line: &str, code| shell.record(&format!("synod cert {line}"), code).await;
    let ca_count = || shell.read("certs/operator/ada/ca.crt").matches("BEGIN").count();
    cert("issue operator ada", 3).await;
    cert("init spiffe://shop", 2).await;
    cert("init shop", 0).await;
    let key = shell.read("certs/ca-1.key");
    cert("init shop", 3).await;
    cert("issue admin ada", 2).await;
    cert("issue operator ../ada", 2).await;
    cert("issue replica main", 2).await;
    cert("issue replica main --host 10.0.0.1:7401", 2).await;
    cert("issue operator ada", 0).await;

    cert("drop-ca", 3).await;
    cert("add-ca", 0).await;
    cert("add-ca", 3).await;
    cert("drop-ca", 3).await;
    cert("issue operator ada", 0).await;
    assert_eq!(ca_count(), 2);
    cert("drop-ca", 0).await;
    assert_eq!(
        shell.read("certs/operator/ada/ca.crt"),
        shell.read("certs/ca-2.crt")
    );

    std::fs::remove_file(shell.path("certs/ca-2.crt")).unwrap();
    cert("init shop", 0).await;
    assert_eq!(shell.read("certs/ca-1.key"), key);
}
