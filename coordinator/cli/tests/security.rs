//! The documented setup, the secure defaults of `synod start`, and the subcommands over TLS.

use crate::database::file_with_branch;
use crate::shell::Shell;
use std::fs;
use std::time::{Duration, SystemTime};
use synod::Participant;
use synod::grpc::AdminAccess;
use synod::stores::redb::RedbDatabase;
use synod_rigs::eventually;
use synod_rigs::process::ReservedPort;
use synod_snapshots::transcript;
use synod_tls::issue::{Authority, KeyedCertificate};
use synod_tls::{Roles, Tls};
use tokio::net::TcpListener;

const SETUP: &str = include_str!("../../docs/operate/set-up-a-cluster.md");
const SECURITY: &str = include_str!("../../docs/operate/security.md");
const CERTIFICATE_RUNBOOKS: &str = include_str!("../../docs/operate/certificates.md");

const CERTIFICATES: &str = "
    synod cert init shop
    synod cert issue replica main --host 127.0.0.1
    synod cert issue service orders --host 127.0.0.1
    synod cert issue service billing
    synod cert issue operator ada
    synod cert issue read-only monitor";

/// Starts a cluster of one replica. No client is redirected to its peer address, so the port is arbitrary.
const START: &str = "synod start --cluster shop --replica 1 --data data --peer 1=127.0.0.1:7401";
const REPLICA_TLS: &str = "--tls-dir certs/replica/main --roles certs/roles.toml";

/// Returns the code blocks in one language, from a heading to the next one.
fn code_blocks<'a, const N: usize>(document: &'a str, heading: &str, language: &str) -> [&'a str; N] {
    let (_, rest) = document.split_once(&format!("# {heading}\n")).expect(heading);
    let section = rest.split("\n##").next().unwrap_or(rest);
    let blocks = section.split("```").skip(1).step_by(2);
    let blocks: Vec<_> = blocks
        .filter_map(|block| block.strip_prefix(language))
        .map(str::trim)
        .collect();
    blocks
        .try_into()
        .expect("the test runs every block of the section")
}

/// Only addresses and paths are replaced. The replicas read their files in `certs`, which stands in for copying.
#[tokio::test]
async fn commands_of_the_guides_set_up_a_cluster_and_rotate_its_ca() {
    let shell = Shell::new();
    let ports = [(); 3].map(|()| ReservedPort::take());
    let localize = |text: &str| {
        let text = text.replace("/etc/synod/tls", "certs/replica/main");
        let text = text.replace("/etc/synod/roles.toml", "certs/roles.toml");
        (1..).zip(&ports).fold(text, |text, (id, port)| {
            let text = text.replace(&format!("10.0.0.{id}:7401"), &port.address());
            text.replace(&format!("10.0.0.{id}"), "127.0.0.1")
        })
    };
    let [certificates, start, status, action] = code_blocks(SETUP, "Set up a cluster", "sh").map(localize);
    let [config] = code_blocks(SETUP, "Set up a cluster", "toml").map(localize);

    shell.prepare(&certificates).await;
    let mut replicas = Vec::new();
    for id in 1..=3 {
        let config = config.replace("replica = 1", &format!("replica = {id}"));
        let file = format!("synod-{id}.toml");
        fs::write(
            shell.path(&file),
            config.replace("/var/lib/synod", &format!("data-{id}")),
        )
        .unwrap();
        replicas.push(shell.start(&start.replace("/etc/synod.toml", &file)).await);
    }
    // A warning would add a line below the table.
    let is_healthy = |text: &str| text.matches(" admitted\n").count() == 3 && text.lines().count() == 4;
    shell.wait_for(&status, is_healthy).await;
    let is_audited =
        |text: &str| text.contains("spiffe://shop/operator/ada") && text.contains("a first test");
    shell.wait_for(&format!("{status}\n{action}"), is_audited).await;

    shell.prepare("cp -r certs/operator/ada old").await;
    let [renewal] = code_blocks(CERTIFICATE_RUNBOOKS, "Renew a certificate", "sh");
    let [rotation] = code_blocks(CERTIFICATE_RUNBOOKS, "Rotate the CA", "sh");
    shell
        .expect(&format!("{renewal}\n{rotation}"), 0, "removed the old CA")
        .await;
    shell.wait_for(&status, is_healthy).await;
    let with_old = format!("{status} --tls-cert old/tls.crt --tls-key old/tls.key");
    eventually("every replica rejects the old CA", async || {
        let (exit, text) = shell.run(&with_old).await;
        exit == Some(1) && text.matches("does not trust the CA").count() == 4
    })
    .await;
}

/// A replica's certificate is also good for `status`, so this checks both of its usages.
#[tokio::test]
async fn openssl_commands_of_the_guide_create_a_replica_certificate() {
    let shell = Shell::new();
    let [openssl] = code_blocks(CERTIFICATE_RUNBOOKS, "Certificates from another CA", "sh");
    shell.prepare(&openssl.replace("10.0.0.1", "127.0.0.1")).await;
    let [roles] = code_blocks(SECURITY, "Identities and roles", "toml");
    fs::write(shell.path("roles.toml"), roles).unwrap();
    let start = format!("{START} --listen 127.0.0.1:0 --tls-dir . --roles roles.toml");
    let (_replica, address) = shell.start(&start).await;
    let status = format!("synod status --tls-dir . --endpoints {address}");
    shell.wait_for(&status, |text| text.contains(" admitted\n")).await;
}

#[tokio::test]
async fn start_rejects_an_unsafe_or_partial_configuration() {
    let shell = Shell::recording(transcript!());
    shell.prepare(CERTIFICATES).await;
    shell
        .prepare("synod cert issue replica other --host 10.0.0.9")
        .await;
    let with = |dir: &str| format!("--tls-dir certs/{dir} --roles certs/roles.toml");
    for (flags, code) in [
        ("--listen 0.0.0.0:0", 2),
        ("--tls-dir certs/replica/main", 2),
        ("--roles certs/roles.toml", 2),
        ("--tls-cert certs/replica/main/tls.crt", 2),
        (&format!("{REPLICA_TLS} --insecure"), 2),
        (&with("replica/missing"), 3),
        (&with("service/orders"), 3),
        (&with("replica/other"), 3),
    ] {
        shell.record(&format!("{START} {flags}"), code).await;
        assert!(!shell.path("data").exists(), "{flags}");
    }
    shell.record("synod dev --listen 0.0.0.0:0", 2).await;
}

#[tokio::test]
async fn replica_neither_starts_with_nor_reloads_a_certificate_that_its_peers_would_reject() {
    let shell = Shell::new();
    shell.prepare(CERTIFICATES).await;
    let others = r#"
        synod cert issue replica elsewhere --host 10.0.0.9
        synod cert init shop --dir other && synod cert issue replica main --host 127.0.0.1 --dir other
        cp certs/ca-1.crt other/replica/main/ca.crt
        for usage in clientAuth serverAuth; do
            mkdir $usage && cp certs/ca-1.crt $usage/ca.crt
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 365 -subj /CN=replica \
                -CA certs/ca-1.crt -CAkey certs/ca-1.key -keyout $usage/tls.key -out $usage/tls.crt \
                -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=$usage \
                -addext subjectAltName=URI:spiffe://shop/replica/main,IP:127.0.0.1
        done"#;
    shell.prepare(others).await;
    let start = format!("{START} --listen 127.0.0.1:0 {REPLICA_TLS} --metrics-listen 127.0.0.1:0");
    let (mut replica, address) = shell.start(&start).await;
    let metrics = replica.line("metrics ").await;
    let status = format!("synod status --tls-dir certs/operator/ada --endpoints {address}");
    for (dir, expected) in [
        ("serverAuth", "lacks clientAuth"),
        ("clientAuth", "lacks serverAuth"),
        ("other/replica/main", "not issued by a CA"),
        ("certs/replica/elsewhere", "not valid for the host"),
        ("certs/service/orders", "has the role service"),
    ] {
        let start = format!("{START} --tls-dir {dir} --roles certs/roles.toml");
        shell.expect(&start, 3, expected).await;
        shell.prepare(&format!("cp {dir}/* certs/replica/main")).await;
        shell.wait_for(&status, |text| text.contains(expected)).await;
        eventually("a warning in the log", async || {
            replica.log_output().contains(expected)
        })
        .await;
    }
    eventually("a warning in the metrics", async || {
        let (_, text) = synod_rigs::metrics::get(&metrics, "/metrics").await?;
        let is_warning = |line: &str| line.starts_with("synod_warnings{") && line.ends_with("} 1");
        text.lines().any(is_warning).then_some(())
    })
    .await;
    assert!(!replica.log_output().contains("reloaded the TLS files"));

    // The last certificate becomes usable although its files do not change.
    let roles = r#"sed -i 's|/replica/\*|/service/orders|' certs/roles.toml"#;
    shell.prepare(roles).await;
    shell
        .wait_for(&status, |text| !text.contains("cannot reload"))
        .await;

    let roles = r#"sed -i 's|/service/orders|/replica/*|' certs/roles.toml"#;
    shell.prepare(roles).await;
    shell
        .wait_for(&status, |text| text.contains("add its identity to `replica`"))
        .await;
}

#[tokio::test]
async fn insecure_cluster_keeps_its_state_when_it_restarts_with_tls() {
    let shell = Shell::recording(transcript!());
    shell.prepare(CERTIFICATES).await;
    let start = async |flags: &str| {
        let (replica, address) = shell.start(&format!("{START} --listen 0.0.0.0:0 {flags}")).await;
        let address = address.replace("0.0.0.0", "127.0.0.1");
        (replica, format!("SYNOD_ENDPOINTS={address} synod"))
    };
    let ada = "--tls-dir certs/operator/ada";
    let lead = "member lead 1 --reason test";

    let (replica, synod) = start("--insecure").await;
    shell
        .wait_for(&format!("{synod} status"), |text| text.contains("--insecure"))
        .await;
    shell.record(&format!("{synod} {lead}"), 2).await;
    shell.prepare(&format!("{synod} {lead} --author bob")).await;
    shell.record(&format!("{synod} audit {ada}"), 1).await;
    assert_eq!(replica.terminate().await, Some(0));

    let (_replica, synod) = start(REPLICA_TLS).await;
    shell
        .record(&format!("{synod} {lead} {ada} --author bob"), 2)
        .await;
    shell.prepare(&format!("{synod} {lead} {ada}")).await;
    for author in ["bob", "spiffe://shop/operator/ada"] {
        shell.expect(&format!("{synod} audit {ada}"), 0, author).await;
    }
}

/// A client that retried a denial would outlast the step's timeout.
#[tokio::test]
async fn every_kind_of_client_uses_tls_and_reports_a_denial_at_once() {
    let shell = Shell::recording(transcript!());
    shell.prepare(CERTIFICATES).await;
    let (_replica, address) = shell
        .start(&format!("{START} --listen 127.0.0.1:0 {REPLICA_TLS}"))
        .await;
    let service = serve_admin(&shell).await;
    let synod = |certificate: &str, line: &str| {
        let tls = match certificate {
            "" => String::new(),
            name => format!("SYNOD_TLS_DIR=certs/{name}"),
        };
        format!(
            "{tls} SYNOD_ENDPOINTS={address} SYNOD_SERVICE={service} SYNOD_TIMEOUT_MS=600000 synod {line}"
        )
    };
    let (orders, ada, monitor) = ("service/orders", "operator/ada", "read-only/monitor");
    let status = shell
        .wait_for(&synod(monitor, "status --json"), |text| {
            !text.contains("\"cluster_id\": null")
        })
        .await;
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let cluster_id = status[0]["cluster_id"].as_str().unwrap().parse().unwrap();
    for file in ["orders.redb", "billing.redb"] {
        let (store, _) = file_with_branch(&shell.path(file), cluster_id).await;
        store.close().await.unwrap();
    }

    let bench = "bench --sessions 1 --in-flight 1 --branches 1 --warm-up 0 --seconds";
    for (line, denied, allowed) in [
        ("txn list", orders, monitor),
        ("lock job -- true", monitor, orders),
        ("elect job -- true", "replica/main", ada),
        ("outbox status", orders, ada),
        ("database recover orders.redb --timeout 600", monitor, ada),
        ("database recover billing.redb --timeout 600", monitor, orders),
    ] {
        shell.record(&synod("", line), 1).await;
        shell.record(&synod(denied, line), 1).await;
        shell.prepare(&synod(allowed, line)).await;
    }
    shell.record(&synod("", "status"), 1).await;
    shell.record(&synod("", &format!("{bench} 600")), 1).await;
    shell.record(&synod(ada, &format!("{bench} 600")), 1).await;
    shell
        .expect(&synod(orders, &format!("{bench} 0.1")), 0, "transactions/s")
        .await;
    let discard = "outbox discard 1 --reason test --author bob";
    shell.record(&synod(ada, discard), 2).await;

    shell.record(&synod(orders, "member list"), 1).await;
    let one_down = ReservedPort::take();
    let by_name = address.replace("127.0.0.1", "localhost");
    let list = format!("txn list --endpoints {address},{by_name},{}", one_down.address());
    shell.expect(&synod("", &list), 1, "requires TLS").await;

    // Another identity can claim the database, so `recover` did not.
    let tls = Tls::from_dir(shell.path("certs/service/billing")).unwrap();
    let billing = Participant::builder()
        .coordinators([&address])
        .tls(tls)
        .connect()
        .await
        .unwrap();
    let store = RedbDatabase::open(shell.path("billing.redb")).unwrap();
    billing.attach(store).await.unwrap();

    let (cert, key) = (shell.read("certs/ca-1.crt"), shell.read("certs/ca-1.key"));
    let authority = Authority::open(KeyedCertificate { cert, key }).unwrap();
    let identity = "spiffe://shop/operator/ada".parse().unwrap();
    let expired = authority
        .issue(&identity, &[], SystemTime::now() - Duration::from_secs(60))
        .unwrap();
    expired
        .write_to(&shell.path("certs/expired"), &authority.files().cert)
        .unwrap();

    shell.record(&synod("expired", "txn list"), 1).await;
}

/// Serves the admin service of a new store over TLS, and returns its address.
async fn serve_admin(shell: &Shell) -> String {
    let store = RedbDatabase::open(shell.path("messages.redb")).unwrap();
    let tls = Tls::from_dir(shell.path("certs/service/orders")).unwrap();
    let roles = Roles::load(shell.path("certs/roles.toml")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server =
        tonic::transport::Server::builder().add_service(store.admin_server(AdminAccess::Operators(roles)));
    tokio::spawn(async move {
        let _store = store;
        server.serve_with_incoming(tls.incoming(listener).unwrap()).await
    });
    address
}
