//! Tests of `synod cert` that need no replica.

use crate::shell::Shell;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, SystemTime};
use synod_tls::Tls;

#[tokio::test]
async fn renewal_keeps_the_identity_and_the_hosts() {
    let shell = Shell::new();
    let issue = "synod cert issue service orders";
    let first = format!("synod cert init shop; {issue} --host orders.shop,10.0.0.7 --host ::1");
    let issued =
        "certs/service/orders: spiffe://shop/service/orders at orders.shop, 10.0.0.7, ::1, valid for";
    shell.expect(&first, 0, &format!("{issued} 365d")).await;
    let key = shell.read("certs/service/orders/tls.key");
    shell
        .expect(&format!("{issue} --days 2"), 0, &format!("{issued} 2d"))
        .await;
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
    let shell = Shell::new();
    let cert = async |line: &str, code, expected: &str| {
        shell.expect(&format!("synod cert {line}"), code, expected).await;
    };
    let ca_count = || shell.read("certs/operator/ada/ca.crt").matches("BEGIN").count();
    cert("issue operator ada", 3, "`synod cert init DOMAIN`").await;
    cert("init spiffe://shop", 2, "a-z, 0-9").await;
    cert("init shop", 0, "certs/ca-1.key").await;
    let key = shell.read("certs/ca-1.key");
    cert("init shop", 3, "already has a CA").await;
    cert("issue admin ada", 2, "replica, service, operator, read-only").await;
    cert("issue operator ../ada", 2, "a-z, 0-9").await;
    cert("issue replica main", 2, "needs --host").await;
    cert("issue replica main --host 10.0.0.1:7401", 2, "without a port").await;
    cert("issue operator ada", 0, "spiffe://shop/operator/ada").await;

    cert("drop-ca", 3, "only one CA").await;
    cert("add-ca", 0, "certs/ca-2.key").await;
    cert("add-ca", 3, "a rotation is in progress").await;
    cert("drop-ca", 3, "remain in certs/operator/ada;").await;
    cert("issue operator ada", 0, "").await;
    assert_eq!(ca_count(), 2);
    cert("drop-ca", 0, "delete certs/ca-1.key").await;
    assert_eq!(
        shell.read("certs/operator/ada/ca.crt"),
        shell.read("certs/ca-2.crt")
    );

    std::fs::remove_file(shell.path("certs/ca-2.crt")).unwrap();
    cert("init shop", 0, "certs/ca-3.key").await;
    assert_eq!(shell.read("certs/ca-1.key"), key);
}
