//! Tests over real sockets and files. `tests/processes` covers whole clusters.

use crate::issue::{Authority, KeyedCertificate};
use crate::reload::FromFiles as _;
use crate::{Roles, Tls, TlsFiles};
use futures::StreamExt as _;
use futures::future::join_all;
use std::fs;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, SystemTime};
use synod_proto::auth::{self, Identity, Role};
use synod_proto::net::Io;
use synod_rigs::eventually;
use synod_snapshots::transcript;
use tempfile::{TempDir, tempdir};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

const YEAR: Duration = Duration::from_secs(365 * 86_400);
const PATIENCE: Duration = Duration::from_secs(30);

fn authority() -> Authority {
    Authority::create("test", SystemTime::now() + YEAR).unwrap()
}

fn issue(ca: &Authority, name: &str, expires_at: SystemTime) -> KeyedCertificate {
    ca.issue(&name.parse().unwrap(), &["127.0.0.1".to_owned()], expires_at)
        .unwrap()
}

fn load(certificate: &KeyedCertificate, trusted: &Authority) -> (Tls, TempDir) {
    let dir = tempdir().unwrap();
    certificate.write_to(dir.path(), &trusted.files().cert).unwrap();
    (Tls::from_dir(&dir).unwrap(), dir)
}

fn valid(ca: &Authority, name: &str) -> (Tls, TempDir) {
    load(&issue(ca, name, SystemTime::now() + YEAR), ca)
}

/// Starts a server that sends each client its identities and a newline, and then echoes.
async fn serve(tls: &Tls) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(
        tls.incoming(listener)
            .unwrap()
            .for_each_concurrent(None, |Ok(mut stream)| async move {
                let greeting = auth::list(stream.remote().certificate.identities()) + "\n";
                let _ = stream.write_all(greeting.as_bytes()).await;
                let (mut reader, mut writer) = tokio::io::split(stream);
                let _ = tokio::io::copy(&mut reader, &mut writer).await;
            }),
    );
    address
}

/// Returns a connection, and the identities that the server saw.
async fn connect(tls: &Tls, address: &str) -> io::Result<(Box<dyn Io>, String)> {
    let mut io = tls.connector().open(address).await?;
    let mut greeting = String::new();
    loop {
        match io.read_u8().await? {
            b'\n' => return Ok((io, greeting)),
            byte => greeting.push(byte.into()),
        }
    }
}

#[tokio::test]
async fn each_handshake_failure_says_which_side_to_fix() {
    let transcript = transcript!();
    let (ca, foreign, now) = (authority(), authority(), SystemTime::now());
    let (server, _dir) = valid(&ca, "server");
    let address = serve(&server).await;
    let by_name = address.replace("127.0.0.1", "localhost");
    let [good, expired] = [now + YEAR, now - YEAR].map(|expires_at| issue(&ca, "client", expires_at));
    let untrusted = issue(&foreign, "client", now + YEAR);
    for (case, certificate, trusted, address) in [
        ("an untrusted client", &untrusted, &ca, &address),
        ("an expired client", &expired, &ca, &address),
        ("an untrusted server", &good, &foreign, &address),
        ("another host name", &good, &ca, &by_name),
    ] {
        let (client, _dir) = load(certificate, trusted);
        transcript.add(case, connect(&client, address).await.err().expect(case));
    }
}

#[test]
fn identity_is_the_spiffe_id_or_else_the_dns_names() {
    let hosts = ["*.Shop.svc", "10.0.0.1", "::1", "spiffe://shop/operator/alice"].map(String::from);
    let ca = authority();
    for (name, expected) in [("spiffe://shop/a", "spiffe://shop/a"), ("a", "a, *.shop.svc")] {
        let issued = ca.issue(&name.parse().unwrap(), &hosts, SystemTime::now() + YEAR);
        let certificate = load(&issued.unwrap(), &ca).0.certificate();
        assert_eq!(auth::list(certificate.identities()), expected);
        let addresses = [
            "b.shop.svc:1",
            "10.0.0.1:1",
            "[::1]:1",
            "c.b.shop.svc:1",
            "10.0.0.2:1",
            "",
        ];
        assert_eq!(
            addresses.map(|one| certificate.covers(one)),
            [true, true, true, false, false, false]
        );
    }
}

#[tokio::test]
async fn reload_keeps_open_connections_and_survives_invalid_files() {
    let ca = authority();
    let ((server, _dir), (client, dir)) = (valid(&ca, "server"), valid(&ca, "old"));
    let address = serve(&server).await;
    let (mut open, _) = connect(&client, &address).await.unwrap();

    let renewed = issue(&ca, "new", SystemTime::now() + YEAR);
    let files = TlsFiles::in_dir(&dir);
    fs::write(&files.cert, &renewed.cert).unwrap();
    eventually("the files are reloaded", async || {
        client
            .warnings()
            .concat()
            .contains("previous contents stay in use")
    })
    .await;
    assert_eq!(connect(&client, &address).await.unwrap().1, "old");
    fs::write(&files.key, &renewed.key).unwrap();
    eventually("the files are reloaded", async || client.warnings().is_empty()).await;
    assert_eq!(connect(&client, &address).await.unwrap().1, "new");
    open.write_u8(7).await.unwrap();
    assert_eq!(open.read_u8().await.unwrap(), 7);
}

#[tokio::test]
async fn certificate_that_the_other_side_would_reject_does_not_replace_a_good_one() {
    let (ca, now) = (authority(), SystemTime::now());
    let with_hosts = |hosts: &[String]| {
        ca.issue(&"spiffe://test/new".parse().unwrap(), hosts, now + YEAR)
            .unwrap()
    };
    let check = async |is_server, replacement: KeyedCertificate, expected| {
        let (tls, dir) = valid(&ca, "old");
        if is_server {
            serve(&tls).await;
        }
        replacement.write_to(dir.path(), &ca.files().cert).unwrap();
        eventually("the files are reloaded", async || {
            tls.warnings().concat().contains(expected)
        })
        .await;
        assert_eq!(auth::list(tls.certificate().identities()), "old");
    };
    tokio::join!(
        check(
            false,
            issue(&authority(), "new", now + YEAR),
            "not issued by a CA"
        ),
        check(false, issue(&ca, "new", now - YEAR), "it has expired"),
        check(true, with_hosts(&[]), "must name its host"),
        check(true, with_hosts(&["10.0.0.9".to_owned()]), "must name its host"),
    );
    let (client_only, _dir) = load(&with_hosts(&[]), &ca);
    assert!(
        client_only
            .incoming(TcpListener::bind("127.0.0.1:0").await.unwrap())
            .is_err()
    );
}

#[tokio::test]
async fn client_connects_beside_more_stalled_handshakes_than_the_limit() {
    let ca = authority();
    let ((server, _dir), (client, _client_dir)) = (valid(&ca, "server"), valid(&ca, "client"));
    let address = serve(&server).await;
    let mut stalled = Vec::new();
    for _ in 0..300 {
        stalled.push(tokio::net::TcpStream::connect(&address).await.unwrap());
    }
    assert_eq!(connect(&client, &address).await.unwrap().1, "client");
    assert_eq!(
        stalled[0].read(&mut [0]).await.unwrap(),
        0,
        "the oldest was closed"
    );
}

/// The client uses rustls directly, since it would otherwise end the connection itself.
#[tokio::test]
async fn server_ends_an_idle_connection_when_either_certificate_expires() {
    let ca = authority();
    let soon = SystemTime::now() + Duration::from_secs(5);
    let check = async |server_expiry, client_expiry| {
        let (server, _dir) = load(&issue(&ca, "server", server_expiry), &ca);
        let (client, _dir) = load(&issue(&ca, "client", client_expiry), &ca);
        let socket = tokio::net::TcpStream::connect(serve(&server).await)
            .await
            .unwrap();
        let connector = tokio_rustls::TlsConnector::from(client.credentials.get().grpc_client.clone());
        let mut stream = connector
            .connect("127.0.0.1".try_into().unwrap(), socket)
            .await
            .unwrap();
        let mut greeting = Vec::new();
        let _closed = timeout(PATIENCE, stream.read_to_end(&mut greeting))
            .await
            .expect("the connection ends");
        assert_eq!(greeting, b"client\n");
        assert!(SystemTime::now() >= soon - Duration::from_secs(1));
    };
    tokio::join!(check(soon, soon + YEAR), check(soon + YEAR, soon));
}

/// Echoes numbered bytes until `until`. It reads slowly, so that all buffers are full when a connection is replaced.
async fn echo_until(io: Box<dyn Io>, until: SystemTime) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(io);
    let block = |number: u64| number.to_be_bytes().repeat(4096);
    let writing = tokio::spawn(async move {
        let mut count = 0;
        while SystemTime::now() < until {
            writer.write_all(&block(count)).await?;
            count += 1;
        }
        writer.write_all(&block(u64::MAX)).await?;
        writer.flush().await.map(|()| count)
    });
    let (mut received, mut count) = (block(0), 0);
    loop {
        reader.read_exact(&mut received).await?;
        if received == block(u64::MAX) {
            assert_eq!(writing.await??, count);
            return Ok(());
        }
        assert!(received == block(count), "block {count} differs");
        count += 1;
        if SystemTime::now() < until {
            sleep(Duration::from_millis(5)).await;
        }
    }
}

#[tokio::test]
async fn stream_outlives_a_certificate_only_if_it_is_renewed_with_its_identity() {
    let ca = authority();
    let soon = SystemTime::now() + Duration::from_secs(12);
    let later = soon + YEAR;
    // Each side has the expiry of its first certificate, and possibly the name in a second one.
    let survives = async |server: (SystemTime, Option<&str>), client: (SystemTime, Option<&str>)| {
        let (server_tls, server_dir) = load(&issue(&ca, "server", server.0), &ca);
        let (client_tls, client_dir) = load(&issue(&ca, "client", client.0), &ca);
        let (io, _) = connect(&client_tls, &serve(&server_tls).await).await.unwrap();
        let echoing = tokio::spawn(echo_until(io, soon + Duration::from_secs(1)));
        for (name, dir) in [(client.1, &client_dir), (server.1, &server_dir)] {
            if let Some(name) = name {
                issue(&ca, name, later)
                    .write_to(dir.path(), &ca.files().cert)
                    .unwrap();
                sleep(Duration::from_secs(2)).await;
            }
        }
        timeout(2 * PATIENCE, echoing).await.unwrap().unwrap().is_ok()
    };
    let (renewed, not_renewed) = tokio::join!(
        join_all([
            survives((soon, Some("server")), (later, None)),
            survives((later, None), (soon, Some("client"))),
            survives((soon, Some("server")), (soon, Some("client"))),
        ]),
        join_all([
            survives((soon, Some("server")), (soon, None)),
            survives((soon, None), (soon, Some("client"))),
            survives((soon, Some("other")), (later, None)),
            survives((later, None), (soon, Some("other"))),
        ]),
    );
    assert_eq!((renewed, not_renewed), (vec![true; 3], vec![false; 4]));
}

#[test]
fn bundle_that_drops_the_previous_certificates_ca_causes_a_warning() {
    let ca = authority();
    let [previous, renewed, foreign] = [&ca, &ca, &authority()].map(|ca| valid(ca, "a").0.credentials.get());
    assert_eq!(renewed.reload_warning(&previous), None);
    assert!(
        foreign
            .reload_warning(&previous)
            .unwrap()
            .contains("no longer trusts")
    );
}

#[tokio::test]
async fn subject_is_revoked_only_by_a_valid_change_of_its_role() {
    let dir = tempdir().unwrap();
    let file = dir.path().join("roles.toml");
    fs::write(&file, "service = ['a', 'b']").unwrap();
    let roles = Roles::load(&file).unwrap();
    let [a, b] = ["a", "b"].map(|name| vec![name.parse::<Identity>().unwrap()]);
    let mut revoked = pin!(roles.clone().revoked(a.clone(), roles.subject(&a).unwrap()));

    fs::write(&file, "").unwrap();
    eventually("the files are reloaded", async || {
        roles.warnings().concat().contains("the file is empty")
    })
    .await;
    fs::write(&file, "service = ['a']").unwrap();
    eventually("the files are reloaded", async || roles.subject(&b).is_err()).await;
    assert!(futures::FutureExt::now_or_never(&mut revoked).is_none());
    fs::write(&file, "read-only = ['a']").unwrap();
    timeout(PATIENCE, revoked).await.expect("the subject is revoked");
    assert_eq!(roles.subject(&a).unwrap().role(), Role::ReadOnly);
    fs::write(&file, "read-only = []").unwrap();
    eventually("the files are reloaded", async || roles.subject(&a).is_err()).await;
}

#[test]
fn misplaced_files_are_named_without_revealing_the_key() {
    let transcript = transcript!();
    let ca = authority();
    let (tls, dir) = valid(&ca, "a");
    let files = TlsFiles::in_dir(&dir);
    let key = fs::read_to_string(&files.key).unwrap();
    let with = |cert: &Path, key: &Path, ca: &Path| {
        let [cert, key, ca] = [cert, key, ca].map(Path::to_owned);
        Tls::load(TlsFiles { cert, key, ca }).unwrap_err().to_string()
    };
    let TlsFiles {
        cert,
        key: key_file,
        ca: bundle,
    } = &files;
    for (case, output) in [
        ("the key as the certificate", with(key_file, key_file, bundle)),
        ("the certificate as the key", with(cert, cert, bundle)),
        ("the CA as the certificate", with(bundle, key_file, bundle)),
        ("the key as the CA", with(cert, key_file, key_file)),
        ("a missing CA", with(cert, key_file, &dir.path().join("none"))),
        (
            "the key as the roles",
            Roles::load(key_file).unwrap_err().to_string(),
        ),
    ] {
        transcript.add(case, &output);
        assert!(key.lines().all(|line| !output.contains(line)), "{output}");
    }
    let shown = format!("{tls:?}");
    assert!(
        shown.contains("identities") && key.lines().all(|line| !shown.contains(line)),
        "{shown}"
    );
    assert!(!format!("{ca:?}").contains(ca.files().key.lines().nth(1).unwrap()));
}
