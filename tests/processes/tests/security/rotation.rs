//! Expiry and rotation of certificates under load.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rustls::AlertDescription;
use synod::Participant;
use synod_rigs::bank::Verdict;
use synod_rigs::bank_service::BankService;
use synod_rigs::certificates::{Certificates, OPERATOR, authority, replica_host, tls_dir};
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::fixture::{BankFixture, LONG_DEADLINE_MS, LogDirectory};
use synod_rigs::ledger::{self, BankLedger};
use synod_rigs::load::{TransferLoad, account_of, assert_none_lost};
use synod_rigs::{Failpoint, eventually};
use synod_tls::Tls;
use synod_tls::issue::KeyedCertificate;
use tokio::time::sleep;

use super::{PEER_LOST, SERVICES, assert_contains, cli, client, issue_all, replica_log_counts};

/// Lifetime of the first certificates. All processes must start within it.
const SHORT_LIFETIME: Duration = Duration::from_secs(30);

/// Number of commits of each load between two steps.
const COMMIT_COUNT: usize = 6;

/// The log messages of a process that has reloaded its files, and of a service whose session has ended.
const RELOADED: &str = "reloaded the TLS files";
const SESSION_LOST: &str = "not connected to the coordinator";

/// A cluster and two instances of each service.
struct Deployment {
    /// The second instances. Each shares its certificate with the first, but needs its own redb file.
    second: [BankService; 2],
    fixture: BankFixture,
    certificates: Certificates,
}

#[tokio::test]
async fn certificates_expire_and_the_ca_rotates_under_load_without_an_abort() {
    let expires_at = SystemTime::now() + SHORT_LIFETIME;
    let mut deployment = Deployment::start(expires_at).await;
    let status = cli(&deployment.fixture.cluster, Some(OPERATOR), &["status"]).await;
    assert_contains(
        &status.unwrap_or_else(|output| output),
        "expires within 2 hours; renew it",
    );
    let ballot = deployment.stable_ballot().await;
    let (sessions_lost, peers_lost) = deployment.losses();
    // Its own certificate is not renewed, so only the replicas' renewal makes it replace its connection.
    let tls = Tls::from_dir(deployment.certificates.issue("service/holder", &[])).unwrap();
    let addresses = REPLICAS.map(|id| deployment.fixture.cluster.address(id));
    let holder = Participant::builder()
        .coordinators(addresses)
        .tls(tls)
        .connect()
        .await
        .unwrap();
    let lease = holder.lease(Duration::from_secs(3)).await.unwrap();
    let lock = lease.lock("job").await.unwrap();
    deployment.renew_all().await;
    let status = cli(&deployment.fixture.cluster, Some(OPERATOR), &["status"]).await;
    assert!(!status.unwrap().contains("renew it"));

    // One transfer is undecided while the first certificates expire.
    deployment
        .fixture
        .source
        .arm(Failpoint::BeforeInitiatorPrepare)
        .await;
    let spanning = deployment
        .fixture
        .transfer("load-63-spanning", 63, LONG_DEADLINE_MS);
    deployment
        .fixture
        .source
        .paused(Failpoint::BeforeInitiatorPrepare)
        .await;
    let left = expires_at.duration_since(SystemTime::now()).unwrap_or_default();
    sleep(left.saturating_sub(Duration::from_millis(1_500))).await;
    let loads = [
        TransferLoad::start_light(&deployment.fixture.source, false),
        TransferLoad::start_light(&deployment.second[0], true),
    ];
    let wait_for_commits = async || {
        tokio::join!(
            loads[0].wait_for_commits(COMMIT_COUNT),
            loads[1].wait_for_commits(COMMIT_COUNT)
        )
    };
    sleep(Duration::from_secs(3)).await;
    wait_for_commits().await;
    deployment.fixture.source.resume().await;
    let spanning = spanning.await.unwrap().unwrap();
    assert_eq!(spanning.verdict(), Verdict::Committed, "{}", spanning.text);
    assert_eq!(deployment.losses(), (sessions_lost, peers_lost));
    assert!(lock.is_held());
    lock.release().await.unwrap();

    deployment.renew_all().await;
    wait_for_commits().await;
    let old_client = deployment.certificates.sign("service/old", &[]);
    let new_authority = authority();
    let new_bundle = new_authority.files().cert.clone();
    deployment.certificates.bundle += &new_bundle;
    deployment.renew_all().await;
    wait_for_commits().await;
    deployment.certificates.authority = new_authority;
    deployment.renew_all().await;
    wait_for_commits().await;
    deployment.certificates.bundle = new_bundle;
    deployment.renew_all().await;
    wait_for_commits().await;
    let (sessions, peers) = deployment.losses();
    assert_eq!(peers, peers_lost, "no peer connection was dropped");
    assert_eq!(sessions, sessions_lost, "no session was dropped");
    assert_eq!(deployment.stable_ballot().await, ballot, "there was no election");
    assert_eq!(deployment.service_log_counts("no longer trusts"), [0; 4]);

    // Both clients trust only the new CA, so their handshakes verify the replicas' new certificates.
    let directory = deployment.fixture.path();
    let [old_dir, new_dir] = ["service/old", OPERATOR].map(|name| tls_dir(directory, name));
    old_client
        .write_to(&old_dir, &deployment.certificates.bundle)
        .unwrap();
    for id in REPLICAS {
        let alert = |dir| client::alert(client::config(dir, true), deployment.fixture.cluster.address(id));
        assert_eq!(alert(&old_dir).await, Some(AlertDescription::DecryptError));
        assert_eq!(alert(&new_dir).await, None);
    }
    // Services and peers now have to connect with their new certificates.
    let cluster = &mut deployment.fixture.cluster;
    let leader = cluster.busy_leader().await;
    cluster.terminate(leader).await;
    cluster.start_replica(leader).await;
    deployment.stable_ballot().await;
    wait_for_commits().await;

    let mut committed_count = 1;
    for load in loads {
        let responses = load.stop().await;
        assert_none_lost(&responses);
        committed_count += responses.len();
    }
    assert_eq!(deployment.verify_ledgers().await, committed_count);
}

impl Deployment {
    /// Starts all processes, with certificates that expire at `expires_at`.
    async fn start(expires_at: SystemTime) -> Self {
        let directory = LogDirectory::create();
        let mut certificates = Certificates::create(directory.path());
        let later = std::mem::replace(&mut certificates.expires_at, expires_at);
        issue_all(&certificates);
        certificates.expires_at = later;
        let cluster = Cluster::with_tls("rotation", directory.path(), &REPLICAS).with_stable_leader();
        let mut fixture = BankFixture::on(cluster, directory).await;
        fixture.start_services_with_tls().await;
        let mut second = BankService::pair(
            ["here-2", "there-2"],
            &fixture.cluster.addresses(),
            fixture.path(),
        );
        for (service, name) in second.iter_mut().zip(SERVICES) {
            service.tls_dir = Some(tls_dir(fixture.path(), name));
            service.start().await;
        }
        Self {
            second,
            fixture,
            certificates,
        }
    }

    /// Replaces every certificate, key and bundle, and waits until all processes have reloaded them. Replica 1 and
    /// the first service have plain files, and the others those of a Kubernetes secret.
    async fn renew_all(&self) {
        let reload_counts = || {
            let replicas = replica_log_counts(&self.fixture.cluster, RELOADED);
            replicas.into_iter().chain(self.service_log_counts(RELOADED))
        };
        let before: Vec<_> = reload_counts().collect();
        let certificates = &self.certificates;
        certificates.issue(OPERATOR, &[]);
        certificates.issue_replicas(&[1]);
        certificates.issue(SERVICES[0], &[]);
        for (name, hosts) in [
            ("replica/2", &[replica_host(2)][..]),
            ("replica/3", &[replica_host(3)]),
            (SERVICES[1], &[]),
        ] {
            let dir = tls_dir(self.fixture.path(), name);
            swap_secret(&dir, &certificates.sign(name, hosts), &certificates.bundle);
        }
        eventually("every process has reloaded its files", async || {
            reload_counts().zip(&before).all(|(now, before)| now > *before)
        })
        .await;
    }

    fn service_log_counts(&self, message: &str) -> [usize; 4] {
        let services = [
            &self.fixture.source,
            &self.fixture.destination,
            &self.second[0],
            &self.second[1],
        ];
        services.map(|service| service.log_output().matches(message).count())
    }

    /// Returns how often each service has lost its session, and each replica a peer.
    fn losses(&self) -> ([usize; 4], [usize; 3]) {
        let peers = replica_log_counts(&self.fixture.cluster, PEER_LOST);
        (self.service_log_counts(SESSION_LOST), peers)
    }

    /// Waits until all replicas and services are connected, and returns the leader's ballot.
    async fn stable_ballot(&self) -> synod_proto::v1::Ballot {
        let cluster = &self.fixture.cluster;
        eventually("all processes are connected", async || {
            let mut ballot = None;
            for id in REPLICAS {
                let status = cluster.status(id).await?;
                status.peers.iter().all(|peer| peer.connected).then_some(())?;
                let attached = status
                    .databases
                    .iter()
                    .filter(|database| database.session_count > 0);
                if status.role == "leader" && attached.count() == 4 {
                    ballot = status.ballot;
                }
            }
            ballot
        })
        .await
    }

    /// Stops the services, checks both pairs of ledgers, and returns the number of transfers in them.
    async fn verify_ledgers(mut self) -> usize {
        let first_count = self.fixture.verify_ledgers(account_of).await.len();
        for service in &mut self.second {
            service.terminate().await;
        }
        let [source, destination] = self
            .second
            .each_ref()
            .map(|one| BankLedger::read(&one.database()));
        first_count + ledger::check(&source, &destination, account_of).len()
    }
}

/// Updates a directory as the kubelet does: each file is a link into `..data`, a link that is replaced atomically.
fn swap_secret(dir: &Path, certificate: &KeyedCertificate, bundle: &str) {
    let version = tempfile::tempdir_in(dir).unwrap().keep();
    certificate.write_to(&version, bundle).unwrap();
    let link = |target: &Path, name: &str| {
        symlink(target, dir.join("..new")).unwrap();
        fs::rename(dir.join("..new"), dir.join(name)).unwrap();
    };
    let previous = fs::read_link(dir.join("..data"));
    link(&version, "..data");
    match previous {
        Ok(previous) => fs::remove_dir_all(previous).unwrap(),
        Err(_) => ["tls.crt", "tls.key", "ca.crt"]
            .into_iter()
            .for_each(|name| link(&Path::new("..data").join(name), name)),
    }
}
