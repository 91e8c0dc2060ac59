//! The state that one row of the matrix attacks.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use synod_proto::command::{BranchRef, Decide, Proposal};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::environment::WallClock;
use synod_proto::history::EncodedReport;
use synod_proto::ids::{
    BranchId, CallId, ClusterId, ExecutionId, Gtid, InstanceId, LeaseId, RequestId, ResourceId,
    SharedBranchToken,
};
use synod_proto::limits::MAX_CLOCK_SKEW_MS;
use synod_proto::routing::RoutingHints;
use synod_proto::session::{SessionRequest, SessionResponse, SharedBranch};
use synod_proto::v1;
use synod_proto::v1::admin_client::AdminClient;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_proto::v1::locks_client::LocksClient;

use super::super::client::{self, RawSession};
use super::{Caller, Matrix};

/// Numbers the targets. Each id of a target starts with its number.
static LAST_NUMBER: AtomicU32 = AtomicU32::new(0);

/// The TTL of leases, and the deadline of transactions. No row takes that long.
pub(super) const LIFETIME_MS: u32 = 60_000;

/// A database of [`Caller::Owner`] with a transaction in each phase, and a lease that holds a lock with a value.
pub(super) struct Target {
    number: u32,
    pub(super) cluster_id: ClusterId,
    /// Has no outcome. After a restore, its first branch has inquired.
    pub(super) undecided: Gtid,
    /// Waits for the vote of its shared branch.
    pub(super) voting: Gtid,
    /// Committed, and neither of its two branches has acknowledged.
    pub(super) committed: Gtid,
    /// Committed without branches.
    pub(super) delivered: Gtid,
    /// The fencing token of the lock `held`, under claim 1.
    pub(super) token: u64,
    owner_session: RawSession,
    /// The callers' sessions. They stay open, because `Status` omits an idle database without a session.
    pub(super) sessions: Vec<RawSession>,
}

/// Everything that an operator can see of a target, and the parts of the cluster's state that requests can change.
#[derive(Debug, PartialEq)]
pub(super) struct TargetState {
    outcomes: [v1::TransactionStatus; 2],
    committed: v1::TransactionStatus,
    in_doubt: Vec<v1::InDoubtTransaction>,
    /// Of the undecided transaction.
    lock_waits: Vec<v1::HistoryLockWait>,
    events: Vec<v1::HistoryEvent>,
    /// During a restore: whether the database has yet to report.
    is_unreported: Option<bool>,
    /// Names and owners.
    databases: Vec<(String, String, u64)>,
    locks: Vec<v1::LockStatus>,
    /// Ids and numbers of claims.
    leases: Vec<(Bytes, u32)>,
    values: Vec<v1::VersionedValue>,
    /// The latest record.
    pub(super) audit: Vec<v1::AuditRecord>,
}

impl Target {
    /// Creates a target whose lease belongs to `holder`.
    pub(super) async fn create(matrix: &Matrix, holder: Caller) -> Self {
        let number = LAST_NUMBER.fetch_add(1, Ordering::Relaxed) + 1;
        let now = WallClock::system().now();
        let is_restored = matrix.restored_at.is_some();
        // A restore may have lost the transactions that began up to the maximum skew after it.
        let unaffected = now.plus(if is_restored { MAX_CLOCK_SKEW_MS } else { 0 });
        let gtid = |began_at, kind| Gtid::new(began_at, id(number, kind)[..10].try_into().unwrap());
        let mut target = Self {
            number,
            cluster_id: ClusterId([0; 16]),
            undecided: gtid(matrix.restored_at.unwrap_or(now), 1),
            voting: gtid(unaffected, 2),
            committed: gtid(unaffected, 3),
            delivered: gtid(unaffected, 4),
            token: 0,
            owner_session: RawSession::open(matrix.channel(Caller::Owner)).await.unwrap(),
            sessions: Vec::new(),
        };
        let attach = target.attach(RequestId(1), vec![target.database()], false);
        match target.owner_session.request(attach).await.unwrap() {
            SessionResponse::Attached { cluster_id, .. } => target.cluster_id = cluster_id,
            other => panic!("{other:?}"),
        }
        target.start_transactions(is_restored).await;

        let mut locks = LocksClient::new(matrix.channel(holder));
        locks.grant(target.grant(target.lease())).await.unwrap();
        let claim = v1::LockRequest {
            value: Some("first".into()),
            ..target.claim(1, "held")
        };
        target.token = locks.lock(claim).await.unwrap().into_inner().token;
        target
    }

    async fn start_transactions(&mut self, is_restored: bool) {
        let commit = |request, gtid, branch_count| SessionRequest::Decide {
            request: RequestId(request),
            command: self.commit(gtid, branch_count).encode(),
            hints: RoutingHints::default(),
            report: EncodedReport::NONE,
        };
        let voting = self.prepare_and_decide(RequestId(2), &self.commit(self.voting, 0));
        let inquiry = is_restored.then(|| self.inquire(self.undecided));
        let commits = [commit(3, self.committed, 2), commit(4, self.delivered, 0)];
        let (session, undecided) = (&mut self.owner_session, self.undecided);
        for request in [voting].into_iter().chain(inquiry).chain(commits) {
            session.send(client::message(request));
        }
        let last = session.response(RequestId(4)).await.unwrap();
        assert!(matches!(last, SessionResponse::Recorded { .. }), "{last:?}");
        let is_request = |response: &SessionResponse| match response {
            SessionResponse::Prepare { .. } => !is_restored,
            SessionResponse::Prove { gtids, .. } => gtids.contains(&undecided),
            _ => false,
        };
        session.wait_for(is_request).await.unwrap();
    }

    /// Acknowledges the commit, so that its database does not displace later ones from `Status`.
    pub(super) async fn remove(self, matrix: &Matrix) {
        let mut session = RawSession::open(matrix.channel(Caller::Operator)).await.unwrap();
        let resource = self.resource();
        for branch in self.commit(self.committed, 2).branches() {
            let branch = branch.id(self.committed);
            session.send(client::message(SessionRequest::Acknowledge { branch, resource }));
        }
        session
            .request(self.attach(RequestId(1), vec![], false))
            .await
            .unwrap();
    }

    pub(super) async fn state(&self, matrix: &Matrix) -> TargetState {
        let channel = matrix.channel(Caller::Operator);
        let (mut admin, mut locks) = (
            AdminClient::new(channel.clone()),
            LocksClient::new(channel.clone()),
        );
        let mut coordinator = CoordinatorClient::new(channel);
        // The log is ordered, so every command that the leader had queued is applied before this one.
        let barrier = v1::UnlockRequest {
            lease: Bytes::from_static(&[0xff; 16]),
            claim: 1,
        };
        let _lease_is_unknown = locks.unlock(barrier).await;

        let mut outcome = async |gtid: Gtid| {
            let request = v1::OutcomeRequest { gtid: gtid.into() };
            coordinator.outcome(request).await.unwrap().into_inner()
        };
        let outcomes = [outcome(self.undecided).await, outcome(self.voting).await];
        let committed = outcome(self.committed).await;
        let page = v1::ListInDoubtRequest {
            after: Some(Gtid::new(self.undecided.began_at(), [0; 10]).into()),
            max_count: 0,
        };
        let mut in_doubt = admin.list_in_doubt(page).await.unwrap().into_inner();
        let gtids = [self.undecided, self.voting, self.committed].map(Bytes::from);
        in_doubt.transactions.retain(|one| gtids.contains(&one.gtid));
        // This has those of all targets. The status shows this target's loss as a hazard.
        in_doubt.losses = None;
        let status = coordinator
            .status(v1::StatusRequest {})
            .await
            .unwrap()
            .into_inner();
        let databases = status
            .databases
            .into_iter()
            .filter(|one| self.is_own(&one.resource));
        let prefix = || self.name("");
        let lock_page = v1::ListLocksRequest {
            prefix: prefix(),
            after: String::new(),
        };
        let value_page = v1::ListValuesRequest {
            prefix: prefix(),
            after: String::new(),
        };
        let audit_page = v1::ListAuditRecordsRequest {
            before: None,
            gtid: None,
            max_count: 1,
        };
        let attempts = v1::ListHistoryRequest {
            gtid: Some(self.undecided.into()),
            ..Default::default()
        };
        let attempts = admin.list_history(attempts).await.unwrap().into_inner();
        let leases = self.leases(matrix).await.into_iter();
        TargetState {
            outcomes,
            committed,
            in_doubt: in_doubt.transactions,
            events: attempts.events,
            lock_waits: attempts
                .records
                .into_iter()
                .flat_map(|one| one.lock_waits)
                .collect(),
            is_unreported: in_doubt
                .restore
                .map(|restore| restore.unreported.iter().any(|one| self.is_own(&one.resource))),
            databases: databases
                .map(|one| (one.resource_name, one.owner, one.hazard_count))
                .collect(),
            locks: admin.list_locks(lock_page).await.unwrap().into_inner().locks,
            leases: leases.map(|one| (one.lease, one.claim_count)).collect(),
            values: locks.list_values(value_page).await.unwrap().into_inner().values,
            audit: admin
                .list_audit_records(audit_page)
                .await
                .unwrap()
                .into_inner()
                .records,
        }
    }

    /// Returns an interval that contains the time at which the lease will expire.
    pub(super) async fn lease_expiry(&self, matrix: &Matrix) -> Range<Instant> {
        let sent_at = Instant::now();
        let remaining = Duration::from_millis(self.leases(matrix).await[0].remaining_ms.into());
        sent_at + remaining..Instant::now() + remaining + Duration::from_millis(1)
    }

    async fn leases(&self, matrix: &Matrix) -> Vec<v1::LeaseStatus> {
        let after = LeaseId(id(self.number, 0)).into();
        let mut admin = AdminClient::new(matrix.channel(Caller::Operator));
        let mut leases = admin
            .list_leases(v1::ListLeasesRequest { after })
            .await
            .unwrap()
            .into_inner()
            .leases;
        leases.retain(|one| self.is_own(&one.lease));
        leases
    }

    fn is_own(&self, id: &[u8]) -> bool {
        id.starts_with(&self.number.to_be_bytes())
    }

    pub(super) fn name(&self, suffix: &str) -> String {
        format!("target-{}/{suffix}", self.number)
    }

    pub(super) fn resource(&self) -> ResourceId {
        ResourceId(id(self.number, 1))
    }

    pub(super) fn database(&self) -> Database {
        let (id, name) = (self.resource(), DatabaseName::new(&self.name("database")));
        Database { id, name }
    }

    /// Returns a database that was never attached.
    pub(super) fn new_resource(&self) -> ResourceId {
        ResourceId(id(self.number, 2))
    }

    pub(super) fn lease(&self) -> LeaseId {
        LeaseId(id(self.number, 1))
    }

    /// Returns a lease that was never granted.
    pub(super) fn new_lease(&self) -> LeaseId {
        LeaseId(id(self.number, 2))
    }

    fn instance(&self) -> InstanceId {
        InstanceId(id(self.number, 1))
    }

    /// Returns an `Attach` that announces the owner's instance, unless it is for recovery.
    pub(super) fn attach(
        &self,
        request: RequestId,
        resources: Vec<Database>,
        for_recovery: bool,
    ) -> SessionRequest {
        SessionRequest::Attach {
            request,
            cluster_id: None,
            resources,
            instance: (!for_recovery).then(|| self.instance()),
            for_recovery,
        }
    }

    pub(super) fn commit(&self, gtid: Gtid, branch_count: u64) -> Decide {
        let branch = |number| BranchRef {
            call: CallId(number),
            execution: ExecutionId(number),
            resource: self.resource(),
        };
        Decide {
            cluster_id: self.cluster_id,
            gtid,
            deadline: gtid.began_at().plus(LIFETIME_MS.into()),
            proposal: Proposal::Commit {
                branches: (1..=branch_count).map(branch).collect(),
                read_only_count: 1,
            },
            required_locks: Vec::new(),
        }
    }

    /// Returns a request that makes the leader prepare the transaction's [first branch](first_branch).
    pub(super) fn prepare_and_decide(&self, request: RequestId, decide: &Decide) -> SessionRequest {
        let shared = SharedBranch {
            call: CallId(1),
            execution: ExecutionId(1),
            resource: self.resource(),
            instance: self.instance(),
            token: SharedBranchToken(1),
            call_count: 1,
        };
        SessionRequest::PrepareAndDecide {
            request,
            command: decide.encode(),
            shared: vec![shared],
            hints: RoutingHints::default(),
            report: EncodedReport::NONE,
        }
    }

    /// Returns an inquiry whose deadline has passed, which aborts an undecided transaction.
    pub(super) fn inquire(&self, gtid: Gtid) -> SessionRequest {
        SessionRequest::Inquire {
            branch: first_branch(gtid),
            resource: self.resource(),
            cluster_id: self.cluster_id,
            deadline: gtid.began_at(),
        }
    }

    pub(super) fn grant(&self, lease: LeaseId) -> v1::GrantRequest {
        v1::GrantRequest {
            lease: lease.into(),
            ttl_ms: LIFETIME_MS,
            ..Default::default()
        }
    }

    pub(super) fn claim(&self, claim: u64, name: &str) -> v1::LockRequest {
        v1::LockRequest {
            lease: self.lease().into(),
            claim,
            names: vec![self.name(name)],
            ..Default::default()
        }
    }
}

pub(super) fn first_branch(gtid: Gtid) -> BranchId {
    gtid.branch(CallId(1), ExecutionId(1))
}

fn id(number: u32, kind: u8) -> [u8; 16] {
    let mut bytes = [kind; 16];
    bytes[..4].copy_from_slice(&number.to_be_bytes());
    bytes
}
