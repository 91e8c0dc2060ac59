//! The ownership of databases, from an insecure cluster through its move to TLS.

use synod_proto::ids::{RequestId, ResourceId};
use synod_proto::session::{Rejection, SessionResponse};
use synod_rigs::bank::InspectRequest;
use synod_rigs::certificates::{Certificates, OPERATOR, identity, tls_dir};
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::fixture::{BankFixture, LONG_DEADLINE_MS};
use synod_rigs::{Failpoint, account, eventually};

use super::client::{self, RawSession};
use super::{SERVICES, assert_contains, cli, issue_all};

const HERE: &str = SERVICES[0];
const THERE: &str = SERVICES[1];

#[tokio::test]
async fn database_keeps_its_first_owner_until_an_operator_changes_it() {
    let mut fixture = BankFixture::start("owners").await;
    let inspected = fixture
        .destination
        .client()
        .inspect(InspectRequest {})
        .await
        .unwrap();
    let resource = ResourceId(inspected.into_inner().resource.try_into().unwrap());
    leave_in_doubt(&mut fixture, "insecure").await;
    move_to_tls(&mut fixture).await;
    assert_eq!(
        owner(&fixture.cluster, resource).await,
        "",
        "neither a plaintext session nor an operator claims it"
    );

    // The first certificate to attach the database is another service's, but only for a recovery.
    recover(&fixture, HERE).await.unwrap();
    assert_eq!(owner(&fixture.cluster, resource).await, "");
    fixture.destination.start().await;
    assert_eq!(owner(&fixture.cluster, resource).await, identity(THERE));

    leave_in_doubt(&mut fixture, "by-operator").await;
    assert_contains(&recover(&fixture, HERE).await.unwrap_err(), &identity(HERE));
    recover(&fixture, OPERATOR).await.unwrap();
    fixture.destination.start().await;
    leave_in_doubt(&mut fixture, "by-owner").await;
    recover(&fixture, THERE).await.unwrap();

    let leader = fixture.cluster.leader().await;
    fixture.cluster.kill(leader).await;
    assert!(attach(&fixture.cluster, HERE, resource).await.is_none());
    assert_eq!(owner(&fixture.cluster, resource).await, identity(THERE));

    let (resource_id, new_owner) = (resource.to_string(), identity(HERE));
    let set_owner = [
        "database",
        "set-owner",
        &resource_id,
        &new_owner,
        "--reason",
        "a merger",
    ];
    assert_contains(
        &cli(&fixture.cluster, Some(HERE), &set_owner).await.unwrap_err(),
        "operator",
    );
    cli(&fixture.cluster, Some(OPERATOR), &set_owner).await.unwrap();
    assert!(attach(&fixture.cluster, THERE, resource).await.is_none());
    fixture.destination.tls_dir = Some(tls_dir(fixture.path(), HERE));
    fixture.destination.start().await;
    fixture.committed("merged").await;
    assert_eq!(fixture.verify_ledgers(|_| account(0)).await.len(), 4);
}

/// Commits a transfer, and kills the destination while its branch is still prepared.
async fn leave_in_doubt(fixture: &mut BankFixture, name: &str) {
    fixture.destination.arm(Failpoint::BeforeLocalCommit).await;
    let transfer = fixture.transfer(name, 0, LONG_DEADLINE_MS);
    fixture.destination.paused(Failpoint::BeforeLocalCommit).await;
    transfer.await.unwrap().unwrap();
    fixture.destination.kill().await;
}

/// Restarts the replicas and the source with TLS.
async fn move_to_tls(fixture: &mut BankFixture) {
    let directory = fixture.path().to_owned();
    issue_all(&Certificates::create(&directory));
    fixture.source.terminate().await;
    for id in REPLICAS {
        fixture.cluster.terminate(id).await;
    }
    fixture.cluster = Cluster::with_tls("owners", &directory, &REPLICAS);
    fixture.cluster.start_all().await;
    for (service, name) in [(&mut fixture.source, HERE), (&mut fixture.destination, THERE)] {
        service.connect_via(&fixture.cluster.addresses());
        service.tls_dir = Some(tls_dir(&directory, name));
    }
    fixture.source.start().await;
}

/// Recovers the destination's database, which must have an in-doubt branch.
async fn recover(fixture: &BankFixture, certificate: &str) -> Result<(), String> {
    let file = fixture.destination.database();
    let arguments = ["database", "recover", file.to_str().unwrap()];
    let output = cli(&fixture.cluster, Some(certificate), &arguments).await?;
    assert_contains(&output, "in-doubt branches to recover: 1");
    Ok(())
}

async fn owner(cluster: &Cluster, resource: ResourceId) -> String {
    eventually("the leader lists the database", async || {
        // `Status` omits an idle database without a session.
        let _session = attach(cluster, OPERATOR, resource).await?;
        let databases = cluster.status(cluster.leader().await).await?.databases;
        Some(
            databases
                .into_iter()
                .find(|one| one.resource == resource.0[..])?
                .owner,
        )
    })
    .await
}

/// Returns a session that is attached to the database, or `None` if that is denied.
async fn attach(cluster: &Cluster, certificate: &str, resource: ResourceId) -> Option<RawSession> {
    let config = client::config(&tls_dir(cluster.directory(), certificate), true);
    eventually("the leader responds", async || {
        let channel = client::channel(Some(config.clone()), &cluster.address(cluster.leader().await));
        let mut session = RawSession::open(channel).await.ok()?;
        match session
            .request(client::attach(RequestId(1), resource, false))
            .await
            .ok()?
        {
            SessionResponse::Attached { .. } => Some(Some(session)),
            SessionResponse::Rejected {
                rejection: Rejection::Denied { .. },
                ..
            } => Some(None),
            _ => None,
        }
    })
    .await
}
