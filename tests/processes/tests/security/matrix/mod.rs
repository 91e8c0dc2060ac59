//! Every request that a replica serves, against every kind of credential.
//!
//! [`rows`] lists the requests and who may send them. Each request attacks a fresh [`Target`], whose state must
//! change if the request is an allowed write, and otherwise must not. The cluster has one replica, so that no
//! election interferes.

mod rows;
mod target;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures::FutureExt as _;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use rustls::{AlertDescription, ClientConfig};
use synod_proto::environment::WallClock;
use synod_proto::ids::{RequestId, ResourceId, UnixMillis};
use synod_proto::session::{Rejection, SessionRequest, SessionResponse};
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_proto::{v1, wire};
use synod_rigs::certificates::{Certificates, OPERATOR, ROLES, authority, identity, tls_dir, write_roles};
use synod_rigs::cluster::Cluster;
use synod_rigs::eventually;
use synod_rigs::fixture::LogDirectory;
use synod_rigs::process::run;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::assert_contains;
use super::client::{self, RawSession};
use rows::{Effect, Payload, Row};
use target::Target;

/// The services of the descriptor that applications serve. `participant/tests` has their matrix.
const LIBRARY_SERVICES: [&str; 2] = ["synod.v1.Inbox", "synod.v1.MessageAdmin"];

/// A column of the matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Caller {
    Plaintext,
    NoCertificate,
    /// An operator of another CA with the same name.
    ForeignCa,
    /// An operator whose certificate has expired.
    Expired,
    NoRole,
    Replica,
    /// The service that owns the target's database and lease.
    Owner,
    OtherService,
    Operator,
    ReadOnly,
}

/// How a request ended.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    Served,
    /// The request has no response, and the session continued.
    Silent,
    Denied,
    TlsRequired,
    /// The replica closed the connection without a gRPC response.
    Disconnected,
    /// Any other rejection, with its message.
    Failed(String),
}

/// A single-replica cluster and a connection for each caller.
struct Matrix {
    cluster: Cluster,
    channels: BTreeMap<Caller, Channel>,
    restored_at: Option<UnixMillis>,
    certificates: Certificates,
    directory: LogDirectory,
}

#[test]
fn every_rpc_and_session_request_has_a_row() {
    let descriptors = [
        v1::FILE_DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    ];
    let mut expected = BTreeSet::new();
    for file in descriptors
        .into_iter()
        .flat_map(|bytes| FileDescriptorSet::decode(bytes).unwrap().file)
    {
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            if !LIBRARY_SERVICES.contains(&name.as_str()) {
                expected.extend(
                    service
                        .method
                        .iter()
                        .map(|method| format!("{name}/{}", method.name())),
                );
            }
        }
        let messages = file.message_type.iter();
        for message in
            messages.filter(|message| ["SessionRequest", "SessionRequests"].contains(&message.name()))
        {
            expected.extend(message.field.iter().map(|field| field.name().to_owned()));
        }
    }
    // Each session request goes through these two.
    assert!(expected.remove("synod.v1.Coordinator/Session") && expected.remove("requests"));
    let rows = rows::ordinary().into_iter().chain(rows::after_restore());
    assert_eq!(
        rows.map(|row| row.kind().to_owned()).collect::<BTreeSet<_>>(),
        expected
    );
}

#[tokio::test] // Covers J5.
async fn every_request_needs_its_permission_on_every_path() {
    let started_at = Instant::now();
    let mut matrix = Matrix::start().await;
    matrix.check_denial_log().await;
    matrix.check_alerts().await;
    let mut failed = matrix.failed_rows(rows::ordinary()).await;
    matrix.check_redacted_status().await;
    // There were more than 500 denials.
    let line_count = matrix.cluster.log_output(1).matches("synod::denied").count() as u64;
    assert!(
        line_count <= 100 * (started_at.elapsed().as_secs() / 60 + 1),
        "{line_count} lines"
    );

    matrix.restore().await;
    matrix.check_end_of_sessions().await;
    failed.extend(matrix.failed_rows(rows::after_restore()).await);
    assert!(failed.is_empty(), "these rows failed: {failed:?}");
}

impl Caller {
    const ALL: [Self; 10] = [
        Self::Plaintext,
        Self::NoCertificate,
        Self::ForeignCa,
        Self::Expired,
        Self::NoRole,
        Self::Replica,
        Self::Owner,
        Self::OtherService,
        Self::Operator,
        Self::ReadOnly,
    ];

    /// Returns the name of the caller's certificate. A caller without one uses only its CA bundle.
    fn certificate(self) -> &'static str {
        match self {
            Self::Plaintext | Self::NoCertificate | Self::Operator => OPERATOR,
            Self::ForeignCa => "operator/foreign",
            Self::Expired => "operator/expired",
            Self::NoRole => "guest/eve",
            Self::Replica => "replica/1",
            Self::Owner => "service/owner",
            Self::OtherService => "service/other",
            Self::ReadOnly => "read-only/monitor",
        }
    }

    /// Returns a database that only this caller attaches.
    fn database(self) -> ResourceId {
        ResourceId([0x80 + self as u8; 16])
    }
}

impl Matrix {
    async fn start() -> Self {
        let directory = LogDirectory::create();
        let mut certificates = Certificates::create(directory.path());
        certificates.issue_replicas(&[1]);
        for caller in [
            Caller::NoRole,
            Caller::Owner,
            Caller::OtherService,
            Caller::ReadOnly,
        ] {
            certificates.issue(caller.certificate(), &[]);
        }
        let own_authority = std::mem::replace(&mut certificates.authority, authority());
        certificates.issue(Caller::ForeignCa.certificate(), &[]);
        certificates.authority = own_authority;
        certificates.expires_at = SystemTime::now() - Duration::from_secs(2);
        certificates.issue(Caller::Expired.certificate(), &[]);
        let mut matrix = Self {
            cluster: Cluster::with_tls("matrix", directory.path(), &[1]),
            channels: BTreeMap::new(),
            restored_at: None,
            certificates,
            directory,
        };
        matrix.start_replica().await;
        matrix
    }

    async fn start_replica(&mut self) {
        self.cluster.start_all().await;
        self.cluster.leader().await;
        let connect = |caller| {
            (
                caller,
                client::channel(self.config(caller), &self.cluster.address(1)),
            )
        };
        self.channels = Caller::ALL.map(connect).into();
    }

    /// Replaces the data directory with a backup of it.
    async fn restore(&mut self) {
        let backup = self.directory.path().join("backup");
        assert_eq!(
            self.cluster
                .cli(&["backup", "--to", backup.to_str().unwrap()])
                .await
                .0,
            Some(0)
        );
        self.cluster.kill(1).await;
        std::fs::remove_dir_all(self.cluster.data(1)).unwrap();
        let restored = run(self.cluster.restore_command(1, &backup)).await;
        assert!(restored.status.success(), "{restored:?}");
        self.restored_at = Some(WallClock::system().now());
        self.start_replica().await;
    }

    fn config(&self, caller: Caller) -> Option<Arc<ClientConfig>> {
        let dir = tls_dir(self.directory.path(), caller.certificate());
        (caller != Caller::Plaintext).then(|| client::config(&dir, caller != Caller::NoCertificate))
    }

    fn channel(&self, caller: Caller) -> Channel {
        self.channels[&caller].clone()
    }

    /// Checks every row, also after a failure, and returns the names of those that fail.
    async fn failed_rows(&self, rows: Vec<Row>) -> Vec<String> {
        let mut failed = Vec::new();
        for row in rows {
            let checked = AssertUnwindSafe(self.check(&row)).catch_unwind().await;
            failed.extend(checked.is_err().then_some(row.name));
        }
        failed
    }

    /// Checks one row: first all callers that must be denied, and then the others.
    async fn check(&self, row: &Row) {
        let create_target = async |holder| Target::create(self, holder).await;
        let mut target = create_target(Caller::Owner).await;
        let before = target.state(self).await;
        let lease_before = target.lease_expiry(self).await;
        for caller in Caller::ALL
            .into_iter()
            .filter(|caller| !row.allowed.contains(caller))
        {
            let expected = match caller {
                Caller::Plaintext => Verdict::TlsRequired,
                Caller::NoCertificate | Caller::ForeignCa | Caller::Expired => Verdict::Disconnected,
                _ => Verdict::Denied,
            };
            let verdict = self.send(caller, row, &mut target).await;
            let is_dropped = expected == Verdict::Denied
                && match &verdict {
                    Verdict::Silent => true,
                    // Such a request may be invalid regardless of its sender.
                    Verdict::Failed(_) => row.allowed.is_empty(),
                    _ => false,
                };
            assert!(
                verdict == expected || is_dropped,
                "{}, {caller:?}: {verdict:?}",
                row.name
            );
        }
        assert_eq!(
            target.state(self).await,
            before,
            "{}: a denied request had an effect",
            row.name
        );
        let lease_after = target.lease_expiry(self).await;
        assert!(
            lease_after.start <= lease_before.end,
            "{}: a denied request renewed the lease",
            row.name
        );

        let mut callers: Vec<_> = row
            .allowed
            .iter()
            .map(|caller| (*caller, Caller::Owner))
            .collect();
        if row.is_for_lease_holder {
            callers.push((Caller::Operator, Caller::Operator));
        }
        for (index, (caller, holder)) in callers.into_iter().enumerate() {
            if index > 0 && (row.effect != Effect::None || holder != Caller::Owner) {
                target.remove(self).await;
                target = create_target(holder).await;
            }
            self.check_allowed(caller, row, &mut target).await;
        }
        target.remove(self).await;
    }

    async fn check_allowed(&self, caller: Caller, row: &Row, target: &mut Target) {
        let context = format!("{}, {caller:?}", row.name);
        let before = match row.effect {
            Effect::None => None,
            Effect::Write | Effect::Audited => Some(target.state(self).await),
        };
        let verdict = eventually(&context, async || match self.send(caller, row, target).await {
            // After a restore, the leader first gives the services time to report.
            Verdict::Failed(text) if text.contains("retry in 10 s") => {
                tokio::time::sleep(Duration::from_millis(500)).await;
                None
            }
            verdict => Some(verdict),
        });
        let verdict = verdict.await;
        assert!(
            matches!(verdict, Verdict::Served | Verdict::Silent),
            "{context}: {verdict:?}"
        );
        let Some(before) = before else { return };
        let after = target.state(self).await;
        assert_ne!(after, before, "{context}: the request had no visible effect");
        assert_eq!(
            after.audit != before.audit,
            row.effect == Effect::Audited,
            "{context}"
        );
        if row.effect == Effect::Audited {
            let text = &after.audit[0].text;
            let is_honest = text.starts_with(&format!("{} ", identity(OPERATOR)));
            assert!(
                is_honest && !text.contains(rows::FORGED_AUTHOR),
                "{context}: {text}"
            );
        }
    }

    async fn send(&self, caller: Caller, row: &Row, target: &mut Target) -> Verdict {
        // A connection that was rejected is not reused.
        let channel = match caller < Caller::Replica {
            true => client::channel(self.config(caller), &self.cluster.address(1)),
            false => self.channel(caller),
        };
        let result = match (row.payload)(target) {
            Payload::Rpc(message) => client::call(channel, row.kind(), message)
                .await
                .map(|_| Verdict::Served),
            Payload::Session(message) => send_in_session(channel, caller, row, target, message).await,
        };
        result.unwrap_or_else(|status| match status.code() {
            Code::PermissionDenied => Verdict::Denied,
            Code::Unauthenticated if status.message().contains("requires TLS") => Verdict::TlsRequired,
            // Only a status that the client created has a source.
            _ if std::error::Error::source(&status).is_some() => Verdict::Disconnected,
            _ => Verdict::Failed(status.to_string()),
        })
    }

    async fn check_denial_log(&self) {
        for _ in 0..50 {
            let backup = client::call(
                self.channel(Caller::OtherService),
                "synod.v1.Admin/Backup",
                Default::default(),
            );
            assert_eq!(backup.await.unwrap_err().code(), Code::PermissionDenied);
        }
        // A request without a response is logged too. Its line follows all of the above.
        let session = RawSession::open(self.channel(Caller::ReadOnly)).await.unwrap();
        let resource = ResourceId([1; 16]);
        session.send(client::message(SessionRequest::Proved {
            resource,
            query_id: 1,
        }));
        for (caller, action) in [
            (Caller::ReadOnly, "report commit markers"),
            (Caller::OtherService, "take a backup"),
        ] {
            let fields = format!(
                "identity={} action=\"{action}\" address=127.0.0.1:",
                identity(caller.certificate())
            );
            let count =
                async || Some(self.cluster.log_output(1).matches(&fields).count()).filter(|count| *count > 0);
            assert_eq!(eventually(&fields, count).await, 1);
        }
    }

    /// Checks that each caller that is disconnected is so for the intended reason.
    async fn check_alerts(&self) {
        for (caller, expected) in [
            (Caller::NoCertificate, AlertDescription::CertificateRequired),
            (Caller::ForeignCa, AlertDescription::DecryptError),
            (Caller::Expired, AlertDescription::CertificateExpired),
        ] {
            let alert = client::alert(self.config(caller).unwrap(), self.cluster.address(1));
            assert_eq!(alert.await, Some(expected), "{caller:?}");
        }
    }

    /// Checks that a service cannot list databases or transactions through `Status`.
    async fn check_redacted_status(&self) {
        let status = async |caller| {
            let response = CoordinatorClient::new(self.channel(caller))
                .status(v1::StatusRequest {})
                .await;
            let status = response.unwrap().into_inner();
            (
                status.leader,
                !status.databases.is_empty(),
                !status.warnings.is_empty(),
                status.unfinished_count > 0,
                status.commit_latency.is_some(),
            )
        };
        // An invalid roles file causes a warning, and leaves the roles as they were.
        write_roles(self.directory.path(), "service = [");
        let is_complete =
            async || (status(Caller::Operator).await == (1, true, true, true, true)).then_some(());
        eventually(
            "an operator sees databases, warnings and transactions",
            is_complete,
        )
        .await;
        assert_eq!(status(Caller::Owner).await, (1, false, false, false, false));
        write_roles(self.directory.path(), ROLES);
    }

    /// Checks that the replica ends an idle session whose certificate expires or loses its role, and no other.
    async fn check_end_of_sessions(&mut self) {
        let address = self.cluster.address(1);
        let connect = |dir: &std::path::Path| client::channel(Some(client::config(dir, true)), &address);
        let mut expiring = eventually("a session opens before its certificate expires", async || {
            self.certificates.expires_at = SystemTime::now() + Duration::from_secs(3);
            RawSession::open(connect(&self.certificates.issue("service/expiring", &[])))
                .await
                .ok()
        })
        .await;
        let mut removed = RawSession::open(self.channel(Caller::ReadOnly)).await.unwrap();
        let mut unaffected = RawSession::open(self.channel(Caller::Owner)).await.unwrap();

        write_roles(
            self.directory.path(),
            &ROLES.replace("read-only/*", "read-only/other"),
        );
        removed.wait_for(|_| false).await.unwrap_err();
        let reopened = RawSession::open(client::channel(self.config(Caller::ReadOnly), &address)).await;
        assert_contains(reopened.err().unwrap().message(), "has no role");
        write_roles(self.directory.path(), ROLES);
        expiring.wait_for(|_| false).await.unwrap_err();
        assert!(SystemTime::now() + Duration::from_secs(1) >= self.certificates.expires_at);

        let attach = client::attach(RequestId(1), ResourceId([2; 16]), false);
        assert!(matches!(
            unaffected.request(attach).await,
            Ok(SessionResponse::Attached { .. })
        ));
        let is_restored = async || RawSession::open(self.channel(Caller::ReadOnly)).await.ok();
        eventually("the role is restored", is_restored).await;
    }
}

/// Sends a message in a new session, and waits until the leader has handled it.
async fn send_in_session(
    channel: Channel,
    caller: Caller,
    row: &Row,
    target: &mut Target,
    message: v1::SessionRequests,
) -> Result<Verdict, Status> {
    let mut session = RawSession::open(channel).await?;
    let id = message.requests.first().and_then(wire::request_id);
    if id.is_none() {
        // The caller first gets as close to the database's owner as it can: it announces the owner's instance, and
        // attaches a database of its own as well as the target's.
        session
            .request(target.attach(RequestId(10), vec![], false))
            .await?;
        session
            .request(client::attach(RequestId(11), caller.database(), false))
            .await?;
        session
            .request(target.attach(RequestId(12), vec![target.database()], caller != Caller::Owner))
            .await?;
    }
    session.send(message);
    let last = SessionRequest::Outcome {
        request: RequestId(13),
        gtid: target.undecided,
    };
    let verdict = match id {
        Some(id) => match session.response(id).await? {
            SessionResponse::Rejected { rejection, .. } => match rejection {
                Rejection::Denied { .. } => Verdict::Denied,
                other => Verdict::Failed(other.to_string()),
            },
            _ => Verdict::Served,
        },
        None => session.request(last).await.map(|_| Verdict::Silent)?,
    };
    if !row.allowed.contains(&caller) {
        // The owner and an operator may attach the database, and then receive its requests.
        let is_leak = |response: &&SessionResponse| match response {
            SessionResponse::InquiryResponse { .. } | SessionResponse::LossVerdicts(_) => true,
            SessionResponse::Deliver { .. } | SessionResponse::Prepare { .. } => {
                !matches!(caller, Caller::Owner | Caller::Operator)
            }
            _ => false,
        };
        assert_eq!(
            session.received.iter().find(is_leak),
            None,
            "{}, {caller:?}",
            row.name
        );
    }
    target.sessions.push(session);
    Ok(verdict)
}
