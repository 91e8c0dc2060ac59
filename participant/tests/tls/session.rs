//! A participant and a `LeaderClient` at a coordinator with TLS.

use std::collections::BTreeMap;
use std::env;
use std::time::Duration;

use synod::grpc::{LeaderClient, LeaderError};
use synod::locks::LockError;
use synod::stores::redb::{RedbDatabase, RedbOptions};
use synod::tls::Tls;
use synod::{AttachError, Attached, BoxError, Error, Participant, ParticipantBuilder};
use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::security::Security;
use synod_coordinator::server;
use synod_proto::ids::ReplicaId;
use synod_proto::v1;
use synod_proto::v1::admin_client::AdminClient;
use synod_rigs::eventually;
use synod_snapshots::{assert_snapshot, transcript};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::{Certificates, ROLES, authority, identity, tomorrow};
use crate::redb_support::{in_memory, row};
use crate::support::log_capture::LogCapture;

const PATIENCE: Duration = Duration::from_secs(50);

/// A coordinator with one replica, which runs until the test ends.
struct Coordinator {
    address: String,
    certificates: Certificates,
}

impl Coordinator {
    async fn start() -> Self {
        let certificates = Certificates::new();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (id, address) = (ReplicaId(1), listener.local_addr().unwrap().to_string());
        let peers = BTreeMap::from([(id, address.clone())]);
        let settings = ReplicaSettings::new("test".parse().unwrap(), id, peers, certificates.path("data"));
        let (tls, roles) = (certificates.valid("replica/1"), certificates.roles());
        let (replica, security) = (
            server::open(settings).await.unwrap(),
            Security::Tls { tls, roles },
        );
        tokio::spawn(replica.run(listener, security, Routes::default(), CancellationToken::new()));
        Self {
            address,
            certificates,
        }
    }

    fn builder(&self, name: &str) -> ParticipantBuilder {
        let builder = Participant::builder().coordinators([format!("https://{}", self.address)]);
        builder
            .tls(self.certificates.valid(name))
            .connect_timeout(PATIENCE)
    }

    async fn connect(&self, name: &str) -> Participant {
        self.builder(name).connect().await.unwrap()
    }

    async fn set_owner(&self, database: &Attached<RedbDatabase>, name: &str) {
        let request = v1::SetOwnerRequest {
            resource: database.id().0.to_vec().into(),
            owner: identity(name),
            author: String::new(),
            reason: "renamed".into(),
        };
        let client =
            LeaderClient::new([&self.address], PATIENCE).tls(self.certificates.valid("operator/ada"));
        let call = async |channel| AdminClient::new(channel).set_owner(request.clone()).await;
        client.call(call).await.unwrap();
    }
}

#[tokio::test]
async fn handshake_failures_and_denials_are_reported_with_their_reason() {
    let (logs, _guard) = LogCapture::start();
    let Coordinator {
        address,
        certificates,
    } = &Coordinator::start().await;
    let distrusting = Certificates::new();
    let check = async |tls: Option<Tls>, reason: &str| {
        let mut builder = Participant::builder().coordinators([address]);
        let mut client = LeaderClient::new([address], PATIENCE);
        if let Some(tls) = tls {
            (builder, client) = (builder.tls(tls.clone()), client.tls(tls));
        }
        // Waiting for the timeout would result in `Unavailable`.
        let error = client.find().await.unwrap_err();
        assert!(matches!(error, LeaderError::Rejected { .. }), "{error}");
        assert!(error.to_string().contains(reason), "{error}");
        assert_connect_fails(&builder, reason).await;
        let is_warning = |line: &String| line.contains("authentication or authorization failed");
        assert!(logs.lines_with(reason).iter().any(is_warning), "{reason}");
    };
    check(None, "requires TLS").await;
    check(Some(certificates.foreign()), "does not trust the CA").await;
    check(
        Some(distrusting.valid("service/orders")),
        "not issued by a CA in this side's bundle",
    )
    .await;
    check(Some(certificates.expired()), "as expired").await;
    check(
        Some(certificates.valid("unknown")),
        "spiffe://test/unknown has no role",
    )
    .await;

    // These would prepare branches that they may not commit.
    for name in ["operator/ada", "read-only/monitor"] {
        let builder = Participant::builder().coordinators([address]);
        assert_connect_fails(&builder.tls(certificates.valid(name)), "with the role service").await;
    }

    let plaintext = synod::testing::Coordinator::start().await.unwrap();
    let builder = Participant::builder().coordinators([plaintext.address()]);
    assert_connect_fails(&builder.tls(certificates.valid("service/orders")), "not use TLS").await;
}

#[tokio::test]
async fn denied_session_recovers_when_its_certificate_and_role_are_fixed() {
    let coordinator = Coordinator::start().await;
    let certificates = &coordinator.certificates;
    let tls = certificates.issue("orders", &authority(), tomorrow());
    let builder = Participant::builder().coordinators([&coordinator.address]);
    let participant = builder.tls(tls).connect_lazy().unwrap();
    let orders = participant.attach(store()).await.unwrap();
    assert_write_fails(&participant, &orders, "does not trust the CA").await;
    certificates.write("orders", "orders", &certificates.ca, tomorrow());
    assert_write_fails(&participant, &orders, "spiffe://test/orders has no role").await;

    certificates.write_roles(&ROLES.replace("test/operator/*", "test/orders"));
    assert_write_fails(&participant, &orders, "may not run transactions").await;

    certificates.write_roles(&ROLES.replace("test/service/*", "test/orders"));
    eventually("a commit", async || write(&participant, &orders).await.is_ok()).await;
}

#[tokio::test]
async fn tool_connects_with_any_client_role_and_is_limited_to_it() {
    let transcript = transcript!();
    let coordinator = Coordinator::start().await;
    let tool = coordinator
        .builder("read-only/monitor")
        .for_tool()
        .connect()
        .await
        .unwrap();
    transcript.add("attach", tool.attach(store()).await.unwrap_err());
    let error = tool.lease(PATIENCE).await.unwrap_err();
    assert!(matches!(error, LockError::Denied(_)), "{error}");
    transcript.add("lease", error);
}

/// T20: a database serves only its owner, and a change of owner affects neither the other databases of a process
/// nor its session.
#[tokio::test] // Covers T20.
async fn process_continues_without_a_database_that_changed_owner() {
    let coordinator = Coordinator::start().await;
    let participant = coordinator.connect("service/orders").await;
    let orders = participant.attach(store()).await.unwrap();
    let stock = participant.attach(store()).await.unwrap();
    let other = coordinator.connect("service/other").await;
    let error = other.attach((*stock).clone()).await.unwrap_err();
    assert!(matches!(error, AttachError::Rejected(_)), "{error}");
    assert_snapshot!(error);
    other.shutdown().await;

    coordinator.set_owner(&stock, "service/stock").await;
    let is_denied = async || {
        let began = participant.begin().begin(&stock).await.map(drop);
        began.is_err_and(|error| {
            error
                .to_string()
                .contains("belongs to spiffe://test/service/stock")
        })
    };
    eventually("the database is denied", is_denied).await;
    write(&participant, &orders).await.unwrap();

    coordinator.set_owner(&stock, "service/orders").await;
    eventually("a commit", async || write(&participant, &stock).await.is_ok()).await;
}

/// T20: recovery attaches a database that has no owner without claiming it.
#[tokio::test] // Covers T20.
async fn recovery_does_not_claim_a_database() {
    let (coordinator, store) = (Coordinator::start().await, store());
    let recovery = coordinator
        .builder("service/other")
        .for_tool()
        .connect()
        .await
        .unwrap();
    recovery.attach(store.clone()).await.unwrap();
    recovery.shutdown().await;
    let participant = coordinator.connect("service/orders").await;
    write(&participant, &participant.attach(store).await.unwrap())
        .await
        .unwrap();
}

/// Runs itself in child processes, because a process cannot safely change its own environment.
#[tokio::test]
async fn from_env_reads_the_variables_of_the_cli() -> Result<(), BoxError> {
    const IS_CHILD: &str = "SYNOD_TEST_CHILD";
    if env::var_os(IS_CHILD).is_some() {
        let participant = Participant::from_env()?
            .connect_timeout(PATIENCE)
            .connect()
            .await?;
        println!("connected: {}", participant.is_ready());
        return Ok(());
    }
    let Coordinator {
        address,
        certificates,
    } = &Coordinator::start().await;
    certificates.valid("service/orders");
    let endpoints = format!("127.0.0.1:9, https://{address}");
    for (variable, path, expected) in [
        ("SYNOD_TLS_DIR", "service/orders", "connected: true"),
        ("SYNOD_TLS_DIR", "absent", "absent/tls.crt: cannot read the file"),
        ("SYNOD_TLS_CA", "service/orders/ca.crt", "specify all three files"),
    ] {
        let output = Command::new(env::current_exe()?)
            .args(["from_env_reads_the_variables_of_the_cli", "--nocapture"])
            .envs([(IS_CHILD, ""), ("SYNOD_ENDPOINTS", &endpoints)])
            .env(variable, certificates.path(path))
            .output()
            .await?;
        let output = String::from_utf8([output.stdout, output.stderr].concat())?;
        assert!(output.contains(expected), "{output}");
    }
    Ok(())
}

fn store() -> RedbDatabase {
    in_memory(RedbOptions::default())
}

/// Commits a row, and waits until the coordinator has the acknowledgement. The branch of a failed attempt may keep
/// its lock, so each has its own key.
async fn write(participant: &Participant, database: &Attached<RedbDatabase>) -> Result<(), Error> {
    let txn = participant.begin();
    let key = txn.gtid().to_string();
    let mut tx = txn.begin(database).await?;
    tx.put("rows", &key, "written").await?;
    tx.end();
    txn.commit().await?.completed(PATIENCE).await.unwrap();
    eventually("the row", async || row(&*database, "rows", &key).is_some()).await;
    Ok(())
}

/// Waits until a write fails with this reason.
async fn assert_write_fails(participant: &Participant, database: &Attached<RedbDatabase>, reason: &str) {
    eventually(reason, async || {
        let error = write(participant, database).await.unwrap_err();
        error.to_string().contains(reason)
    })
    .await;
}

/// Waits until `connect` fails with this reason. On a loaded machine, it may time out before the first response.
async fn assert_connect_fails(builder: &ParticipantBuilder, reason: &str) {
    let mut timeout = Duration::from_millis(25);
    eventually(reason, async || {
        timeout *= 2;
        let error = builder
            .clone()
            .connect_timeout(timeout)
            .connect()
            .await
            .unwrap_err();
        error.to_string().contains(reason)
    })
    .await;
}
