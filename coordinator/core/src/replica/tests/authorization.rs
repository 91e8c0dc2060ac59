//! Authorization: roles (T19), the owners of databases (T20) and of leases (T21), and authors (T22).

use super::locks::{LEASE, claim, lock_request};
use super::voting::{INSTANCE, prepare_sent, request as prepare_and_decide, to_commit};
use super::*;
use crate::authorization::Action;
use crate::state_machine::checkpoint::StateDecoder;
use synod_proto::auth::{Identity, Role, Subject};
use synod_proto::command::RequiredLock;
use synod_proto::database::DatabaseName;
use synod_proto::ids::{ClaimId, FencingToken, Version};
use synod_proto::locks::{ForceRelease, LeaseGrant, LockCommand, LockServiceRequest, PutValue};
use synod_proto::session::{CompletionStatus, MemberAction, TransactionFilter};

/// A session with the role and identity of its certificate.
#[derive(Clone, Copy)]
struct TestClient(SessionId, Role, &'static str);

const ORDERS: TestClient = TestClient(SESSION, Role::Service, "orders");
const STOCK: TestClient = TestClient(SessionId(11), Role::Service, "stock");
const OPERATOR: TestClient = TestClient(SessionId(12), Role::Operator, "grace");
const VIEWER: TestClient = TestClient(SessionId(13), Role::ReadOnly, "viewer");
const PEER: TestClient = TestClient(SessionId(14), Role::Replica, "peer");

const OTHER_DATABASE: ResourceId = ResourceId([10; 16]);

/// The responses to some requests, and the denials that they caused.
#[derive(Debug, Default, PartialEq, Eq)]
struct Exchange {
    responses: Vec<OutgoingResponse>,
    denied: Vec<(SessionId, Action)>,
}

impl ReplicaFixture {
    /// Handles the requests in one step, so that none is applied before all are checked, and completes all syncs.
    fn exchange(&mut self, requests: impl IntoIterator<Item = (TestClient, SessionRequest)>) -> Exchange {
        let input = |(TestClient(session, role, name), request)| ReplicaInput::Request {
            session,
            principal: Principal::Authenticated(Subject::new(role, identity(name))),
            request,
        };
        let out = collect_output(self.replica.step_many(self.now, requests.into_iter().map(input)));
        self.complete(out)
    }

    fn complete(&mut self, mut out: StepOutput) -> Exchange {
        let mut exchange = Exchange::default();
        loop {
            exchange.responses.append(&mut out.responses);
            exchange
                .denied
                .extend(out.notices.iter().filter_map(|notice| match notice {
                    Notice::Denied { session, denial } => Some((*session, denial.action)),
                    _ => None,
                }));
            if out.gated.is_empty() {
                return exchange;
            }
            out = self.sync(&out);
        }
    }

    /// Sends a request that must not be denied, and returns the responses.
    #[track_caller]
    fn permits(&mut self, client: TestClient, request: SessionRequest) -> Vec<OutgoingResponse> {
        let exchange = self.exchange([(client, request)]);
        assert_eq!(exchange.denied, []);
        exchange.responses
    }

    /// Sends a request that must be logged as denied, change nothing, and get at most its rejection. Returns
    /// the rejection's message, if it has an id.
    #[track_caller]
    fn denies(&mut self, client: TestClient, action: Action, request: SessionRequest) -> Option<String> {
        let (id, before) = (request.id(), self.replica.machine().clone());
        let exchange = self.exchange([(client, request)]);
        assert_eq!(exchange.denied, [(client.0, action)]);
        assert_eq!(self.replica.machine(), &before);
        assert_eq!(
            exchange.responses.len(),
            usize::from(id.is_some()),
            "{exchange:?}"
        );
        let text = |sent: OutgoingResponse| match sent.response {
            SessionResponse::Rejected {
                rejection: Rejection::Denied { text },
                ..
            } => text,
            other => panic!("expected a denial, got {other:?}"),
        };
        exchange.responses.into_iter().next().map(text)
    }

    fn owner(&self, database: ResourceId) -> Option<&str> {
        self.replica
            .machine()
            .databases()
            .owner(database)
            .map(Identity::as_str)
    }

    fn delivery_of_first_branch(&mut self) -> CompletionStatus {
        let out = StepOutput::responses(self.permits(VIEWER, query_outcome(99)));
        reported_branches(&out)[0].completion.clone()
    }

    fn latest_audit_record(&self) -> Option<String> {
        let mut records = self.replica.machine().audit_log().page(None);
        records.next().map(|(_, record)| record.text())
    }
}

fn identity(name: &str) -> Identity {
    name.parse().expect("an identity")
}

/// Returns a serving replica without sessions, to which `DATABASE` was attached without TLS.
fn unowned() -> ReplicaFixture {
    let mut bench = serving();
    bench.step(ReplicaInput::SessionClosed(SESSION));
    bench
}

/// Like `unowned`, after `ORDERS` has attached `DATABASE` and `STOCK` has attached `OTHER_DATABASE`.
fn owned() -> ReplicaFixture {
    let mut bench = unowned();
    bench.permits(ORDERS, attach(1, DATABASE));
    bench.permits(STOCK, attach(1, OTHER_DATABASE));
    bench
}

/// Returns an `Attach` that announces `INSTANCE`.
fn attach_instance(databases: &[ResourceId], for_recovery: bool) -> SessionRequest {
    SessionRequest::Attach {
        request: RequestId(1),
        cluster_id: None,
        resources: databases.iter().map(|id| (*id).into()).collect(),
        instance: Some(INSTANCE),
        for_recovery,
    }
}

fn abort_with(kind: AbortKind, text: &str) -> Decide {
    let (cause, branches) = (AbortCause::new(kind, text), vec![]);
    propose(Proposal::Abort { cause, branches })
}

fn set_owner(database: ResourceId, owner: TestClient) -> SessionRequest {
    operator_command(7, OperatorAction::SetOwner(database, identity(owner.2)))
}

fn lock_command(command: LockCommand) -> SessionRequest {
    lock_request(3, LockServiceRequest::Command(command))
}

/// Returns a grant that names `STOCK` as its owner, which the leader must ignore.
fn grant() -> SessionRequest {
    lock_command(LockCommand::Grant(LeaseGrant {
        lease: LEASE,
        ttl_ms: 10_000,
        lock_delay_ms: 0,
        holder: String::new(),
        owner: Some(identity(STOCK.2)),
    }))
}

fn force_release(author: &str) -> SessionRequest {
    lock_command(LockCommand::ForceRelease(ForceRelease {
        name: "a".parse().expect("a name"),
        audit_info: AuditInfo::new(author, "why"),
    }))
}

fn put_under(token: FencingToken) -> SessionRequest {
    lock_command(LockCommand::Put(PutValue {
        name: "a".parse().expect("a name"),
        value: Some(Bytes::from_static(b"v")),
        expected: None,
        token: Some(token),
        id: 0,
    }))
}

fn commit_under(token: FencingToken) -> SessionRequest {
    let name = "a".parse().expect("a name");
    let required_locks = vec![RequiredLock { name, token }];
    propose_as(
        4,
        &Decide {
            required_locks,
            ..commit(&[1])
        },
    )
}

fn list() -> SessionRequest {
    SessionRequest::List {
        request: RequestId(1),
        after: None,
        filter: TransactionFilter::All,
        max_count: 0,
    }
}

// ---- roles ----

#[test] // Covers T19.
fn request_outside_the_role_is_denied() {
    let mut bench = owned();
    assert_eq!(
        bench.denies(STOCK, Action::ListTransactions, list()).as_deref(),
        Some(
            "stock may not list transactions: it has the role service; use a certificate with the role operator or read-only"
        )
    );
    for (client, action, request) in [
        (STOCK, Action::SetOwner, set_owner(DATABASE, STOCK)),
        (
            STOCK,
            Action::Resolve,
            operator_command(1, OperatorAction::Settle(branch(1))),
        ),
        (OPERATOR, Action::Commit, propose_as(1, &commit(&[1]))),
        (OPERATOR, Action::Abort, propose_as(1, &abort())),
        (OPERATOR, Action::Vote, to_commit(1)),
        (VIEWER, Action::Propose, propose_as(1, &abort())),
        (VIEWER, Action::AttachDatabase, attach(1, DATABASE)),
        (VIEWER, Action::UseLease, grant()),
        (PEER, Action::AttachDatabase, attach(1, DATABASE)),
        (VIEWER, Action::RunTransactions, attach_instance(&[], false)),
        (
            OPERATOR,
            Action::RunTransactions,
            attach_instance(&[DATABASE], true),
        ),
    ] {
        bench.denies(client, action, request);
    }
}

#[test] // Covers T19.
fn encoded_command_is_checked_after_decoding() {
    let mut bench = owned();
    for (kind, action) in [
        (AbortKind::Operator, Action::Resolve),
        (AbortKind::Deadline, Action::ActAsLeader),
        (AbortKind::LockLost, Action::ActAsLeader),
        (AbortKind::InitiatorLost, Action::ActAsLeader),
    ] {
        let decide = abort_with(kind, "grace: why");
        bench.denies(STOCK, action, propose_as(1, &decide));
        let request = SessionRequest::PrepareAndDecide {
            request: RequestId(2),
            command: decide.encode(),
            shared: vec![],
            hints: RoutingHints::NONE,
            report: EncodedReport::NONE,
        };
        bench.denies(STOCK, action, request);
    }
    bench.denies(STOCK, Action::ForceRelease, force_release("grace"));
    let expire = lock_command(LockCommand::Expire(LEASE, Version(1)));
    bench.denies(OPERATOR, Action::ActAsLeader, expire);
}

/// A follower serves recorded outcomes and starts leader transfers, so it checks requests too.
#[test] // Covers T19.
fn follower_checks_what_it_serves() {
    let claimed = Command::Attach(vec![DATABASE.into()], Some(identity(ORDERS.2)));
    let (recovered, values) = disk(log(&[claimed, Command::Decide(commit(&[1]))]), 4);
    let mut bench = ReplicaFixture::admitted(3, recovered, values);
    bench.denies(PEER, Action::QueryOutcome, query_outcome(1));
    let lead = OperatorAction::ChangeMember(MemberAction::Lead, ReplicaId(1));
    bench.denies(STOCK, Action::ChangeMembers, operator_command(1, lead));
    let inquiry = || inquire(branch(1), WALL);
    assert_eq!(bench.exchange([(STOCK, inquiry())]), Exchange::default());
    assert_eq!(
        bench.permits(ORDERS, inquiry()),
        [inquiry_response(branch(1), InquiryResult::Committed)]
    );
}

#[test] // Covers T19.
fn parked_request_keeps_its_principal() {
    let mut bench = ReplicaFixture::fresh(3);
    let (ballot, leading) = bench.lead();
    bench.sync(&leading);
    let forged = propose_as(1, &abort_with(AbortKind::Operator, "grace: why"));
    let parked = bench.exchange([(STOCK, forged), (STOCK, acknowledge(branch(1)))]);
    assert_eq!(parked, Exchange::default());
    let serving = bench.receive(2, has_accepted(ballot, 1));
    assert_eq!(
        bench.complete(serving).denied,
        [(STOCK.0, Action::Resolve), (STOCK.0, Action::Acknowledge)]
    );
}

// ---- databases ----

/// Retells a bug: a session that had attached only another database turned a branch from pending to acknowledged.
#[test] // Covers T20.
fn only_the_owner_acts_for_a_database() {
    let mut bench = owned();
    assert_eq!(
        bench.permits(ORDERS, propose_as(2, &commit(&[1]))),
        [deliver(1), committed(2)]
    );
    let (resource, query_id) = (DATABASE, 1);
    for (action, request) in [
        (Action::Acknowledge, acknowledge(branch(1))),
        (Action::ReportHazard, hazard(branch(1), "lost")),
        (Action::Inquire, inquire(branch(1), WALL)),
        (Action::Prove, SessionRequest::Proved { resource, query_id }),
        (Action::RunTransactions, super::history::lock_wait(gtid(), gtid())),
        (
            Action::RunTransactions,
            super::deadlocks::report(branch(1), Some(gtid())),
        ),
    ] {
        bench.denies(STOCK, action, request);
    }
    let text = format!(
        "stock may not attach a database: database {DATABASE} belongs to orders; use that identity's \
         certificate, or have an operator run `synod database set-owner`"
    );
    assert_eq!(
        bench.denies(STOCK, Action::AttachDatabase, attach(2, DATABASE)),
        Some(text)
    );
    bench.denies(STOCK, Action::AttachDatabase, attach_instance(&[DATABASE], true));
    // Naming its own database does not help.
    let (branch, resource) = (branch(1), OTHER_DATABASE);
    assert_eq!(
        bench.permits(STOCK, SessionRequest::Acknowledge { branch, resource }),
        []
    );
    assert_eq!(bench.delivery_of_first_branch(), CompletionStatus::Pending);
    bench.permits(ORDERS, acknowledge(branch));
    assert_eq!(bench.delivery_of_first_branch(), CompletionStatus::Acknowledged);
}

#[test] // Covers T20.
fn first_attach_in_the_log_wins() {
    let mut bench = unowned();
    let with_name = |name| {
        attach(
            1,
            Database {
                id: DATABASE,
                name: DatabaseName::new(name),
            },
        )
    };
    let race = bench.exchange([(ORDERS, with_name("first")), (STOCK, with_name("second"))]);
    assert_eq!(race.denied, [(STOCK.0, Action::AttachDatabase)]);
    let [status] = &bench.replica.databases()[..] else {
        panic!("expected one database")
    };
    assert_eq!(
        (status.database.name.as_str(), status.session_count),
        ("first", 1)
    );
    assert_eq!(status.owner, Some(identity(ORDERS.2)));

    let machine = bench.replica.machine();
    let mut decoder = StateDecoder::for_format(machine.format(), ProtocolVersion::NEWEST).expect("supported");
    machine
        .encode_chunks()
        .for_each(|chunk| decoder.push_chunk(&chunk).expect("the chunk decodes"));
    let restored = decoder
        .finish()
        .expect("a state")
        .restored(&[ReplicaId(1)].into());
    assert_eq!(restored.databases().owner(DATABASE), status.owner.as_ref());
}

#[test] // Covers T20.
fn recovery_and_operators_claim_nothing() {
    let mut bench = unowned();
    bench.denies(STOCK, Action::Inquire, inquire(branch(1), WALL));
    bench.permits(STOCK, attach_instance(&[DATABASE], true));
    bench.permits(STOCK, inquire(branch(1), WALL.plus(30_000)));
    bench.permits(OPERATOR, attach(1, OTHER_DATABASE));
    assert_eq!((bench.owner(DATABASE), bench.owner(OTHER_DATABASE)), (None, None));
    // The claim detaches the recovering service.
    bench.permits(ORDERS, attach(1, DATABASE));
    assert_eq!(
        bench.permits(ORDERS, propose_as(2, &commit(&[1]))),
        [deliver(1), committed(2)]
    );
    bench.denies(STOCK, Action::Acknowledge, acknowledge(branch(1)));
    bench.permits(OPERATOR, attach(2, DATABASE));
    bench.permits(OPERATOR, acknowledge(branch(1)));
    assert_eq!(bench.delivery_of_first_branch(), CompletionStatus::Acknowledged);
    bench.request_and_sync(SessionId(20), attach(1, DATABASE));
    assert_eq!(
        bench.owner(DATABASE),
        Some("orders"),
        "also after a client without TLS"
    );
}

#[test] // Covers T20.
fn previous_owner_is_detached_immediately() {
    let mut bench = unowned();
    bench.permits(ORDERS, attach_instance(&[DATABASE], false));
    let done = sent_to(OPERATOR.0, decided(7, Decision::Done).response);
    assert_eq!(bench.permits(OPERATOR, set_owner(DATABASE, STOCK)), [done]);
    assert_eq!(
        bench.latest_audit_record(),
        Some(format!("grace assigned database {DATABASE} to stock: why"))
    );
    assert_eq!(
        bench.permits(ORDERS, prepare_and_decide(1, &[], &[2])),
        [],
        "no prepare request"
    );
    let other = of(at(0, 4), commit(&[1]));
    assert_eq!(
        bench.permits(ORDERS, propose_as(2, &other)),
        [committed(2)],
        "no delivery"
    );
    bench.denies(ORDERS, Action::Vote, to_commit(2));
    let sessions: Vec<_> = bench
        .permits(STOCK, attach(1, DATABASE))
        .iter()
        .map(|sent| sent.session)
        .collect();
    assert_eq!(sessions, [STOCK.0; 2], "attached, and the delivery");

    let text = format!("database {OTHER_DATABASE} was never attached to this coordinator");
    let not_found = sent_to(OPERATOR.0, rejected(7, Rejection::NotFound { text }).response);
    assert_eq!(
        bench.permits(OPERATOR, set_owner(OTHER_DATABASE, STOCK)),
        [not_found]
    );
}

/// An instance id travels with votes, so other services know it.
#[test] // Covers T20.
fn foreign_instance_id_diverts_no_prepare_request() {
    let mut bench = unowned();
    bench.permits(ORDERS, attach_instance(&[DATABASE], false));
    bench.permits(STOCK, attach_instance(&[OTHER_DATABASE], false));
    bench.permits(OPERATOR, attach(1, DATABASE));
    assert_eq!(
        bench.permits(ORDERS, prepare_and_decide(1, &[], &[1])),
        [sent(prepare_sent(1).response)]
    );
    bench.denies(STOCK, Action::Vote, to_commit(1));
    assert_eq!(bench.permits(ORDERS, to_commit(1)), [deliver(1), committed(1)]);
}

// ---- leases ----

#[test] // Covers T21.
fn lease_and_its_tokens_belong_to_the_requester() {
    let mut bench = owned();
    bench.permits(ORDERS, grant());
    bench.permits(ORDERS, lock_command(claim(1)));
    let token = bench.replica.machine().locks().token_of(LEASE, ClaimId(1));
    let token = token.expect("the lock is held");
    let uses = [
        (Action::UseLease, grant()),
        (
            Action::UseLease,
            lock_request(1, LockServiceRequest::KeepAlive(LEASE)),
        ),
        (Action::UseLease, lock_command(claim(2))),
        (Action::WriteValues, put_under(token)),
        (Action::Commit, commit_under(token)),
        (
            Action::UseLease,
            lock_command(LockCommand::Release(LEASE, ClaimId(1))),
        ),
        (Action::UseLease, lock_command(LockCommand::Revoke(LEASE))),
    ];
    bench.denies(
        OPERATOR,
        Action::UseLease,
        lock_command(LockCommand::Revoke(LEASE)),
    );
    for (action, request) in uses {
        bench.denies(STOCK, action, request.clone());
        bench.permits(ORDERS, request);
    }
    // An outdated token gets the state machine's usual response, and the id of an ended lease is free.
    bench.permits(ORDERS, put_under(token));
    bench.permits(STOCK, grant());
}

#[test] // Covers T21.
fn lease_is_protected_while_its_commands_are_in_flight() {
    let mut bench = owned();
    let next_token = FencingToken(bench.replica.machine().locks().last_version().0 + 1);
    let race = bench.exchange([
        (ORDERS, grant()),
        (STOCK, grant()),
        (ORDERS, lock_command(claim(1))),
        (STOCK, put_under(next_token)),
        (STOCK, lock_command(LockCommand::Revoke(LEASE))),
    ]);
    let denied = [Action::UseLease, Action::WriteValues, Action::UseLease];
    assert_eq!(race.denied, denied.map(|action| (STOCK.0, action)));
    assert!(
        bench
            .replica
            .machine()
            .locks()
            .token_of(LEASE, ClaimId(1))
            .is_some()
    );
}

#[test] // Covers T21.
fn lease_granted_without_tls_has_no_owner() {
    let mut bench = owned();
    bench.request_and_sync(SessionId(20), grant());
    bench.denies(STOCK, Action::UseLease, lock_command(claim(1)));
}

// ---- authors ----

#[test] // Covers T22.
fn author_is_the_authenticated_identity() {
    for author in ["ada", ""] {
        let mut bench = owned();
        bench.permits(OPERATOR, force_release(author));
        assert_eq!(
            bench.latest_audit_record().as_deref(),
            Some("grace force-released lock a: why")
        );
        let abort = abort_with(AbortKind::Operator, &format!("{author}: stuck: see the ticket"));
        bench.permits(OPERATOR, propose_as(1, &abort));
        assert_eq!(
            bench.latest_audit_record(),
            Some(format!("grace aborted {}: stuck: see the ticket", gtid()))
        );
    }
    let too_long = abort_with(AbortKind::Operator, &format!(": {}", "x".repeat(510)));
    assert_eq!(
        invalid_in(&owned().permits(OPERATOR, propose_as(1, &too_long))),
        "the author and the reason of an abort exceed 512 bytes; shorten the reason"
    );
}

#[test] // Covers T22.
fn author_is_required_without_tls() {
    let transfer = SessionRequest::Intervene {
        request: RequestId(1),
        action: OperatorAction::ChangeMember(MemberAction::Lead, ReplicaId(1)),
        audit_info: AuditInfo::new("", "why"),
    };
    for (mut bench, request) in [
        (serving(), force_release("")),
        (
            serving(),
            propose_as(1, &abort_with(AbortKind::Operator, ": why")),
        ),
        (ReplicaFixture::fresh(3), transfer),
    ] {
        let responses = bench.request_and_sync(SESSION, request);
        assert_eq!(
            invalid_in(&responses),
            "an operator command requires an author and a reason"
        );
    }
}

/// Regression test: once pipelined attachments had exceeded the limit, every session of every service was rejected.
#[test]
fn service_that_fills_the_registry_does_not_lock_out_known_databases() {
    let mut bench = owned();
    bench.replica.config.limits.max_resources = 3;
    bench.exchange([21, 22].map(|id| (STOCK, attach(id.into(), ResourceId([id; 16])))));
    assert_eq!(bench.replica.machine().databases().count(), 4);
    let mut is_attached = |database| {
        let responses = bench.permits(ORDERS, attach(2, database));
        matches!(responses[0].response, SessionResponse::Attached { .. })
    };
    assert_eq!(
        [is_attached(DATABASE), is_attached(ResourceId([23; 16]))],
        [true, false]
    );
}
