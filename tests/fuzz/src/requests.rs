//! What a client sends to the leader. Each part of an input is three bytes (the [kind](Kind) of message, the client,
//! and a delay in tenths of a second), followed by the protobuf message.

use crate::cluster::{Cluster, START};
use crate::{FuzzTarget, checkpoints, commands, input, services};
use bytes::Bytes;
use prost::Message;
use synod_coordinator_core::replica::ReplicaInput;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::auth::{Principal, Role, Subject};
use synod_proto::command::{BranchRef, Command, Decide, Proposal, RequiredLock};
use synod_proto::history::{EncodedReport, HistoryQuery, TransactionReport};
use synod_proto::ids::{
    CallId, ClaimId, ClusterId, ExecutionId, Gtid, LeaseId, ReplicaId, RequestId, ResourceId, SessionId,
    Version,
};
use synod_proto::locks::{
    LeaseGrant, ListKind, LockClaim, LockCommand, LockMode, LockName, LockServiceRequest,
};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{AbortCause, AbortKind, SessionRequest, SessionResponse, TransactionFilter};
use synod_proto::{v1, wire};

pub(crate) const TARGET: FuzzTarget = FuzzTarget {
    name: "requests",
    run,
    seeds,
};

/// The cluster id in the golden fixtures.
pub(crate) const GOLDEN_CLUSTER_ID: ClusterId = ClusterId([0x11; 16]);

const DATABASE: ResourceId = ResourceId([0x22; 16]);
const REQUEST: RequestId = RequestId(1);

/// A session's message, or the request of a unary RPC.
#[derive(Clone, Copy)]
enum Kind {
    Session,
    Commit,
    Abort,
    Resolve,
    ConfirmClocks,
    EndRestore,
    ChangeMembers,
    SetOwner,
    List,
    ListInDoubt,
    /// The first byte of the message selects one of [`LOCK_RPCS`].
    Locks,
    ListHistory,
}

const KINDS: [Kind; 12] = [
    Kind::Session,
    Kind::Commit,
    Kind::Abort,
    Kind::Resolve,
    Kind::ConfirmClocks,
    Kind::EndRestore,
    Kind::ChangeMembers,
    Kind::SetOwner,
    Kind::List,
    Kind::ListInDoubt,
    Kind::Locks,
    Kind::ListHistory,
];

type LockConversion = fn(&[u8]) -> Option<LockServiceRequest>;

const LOCK_RPCS: [LockConversion; 12] = [
    lock_request::<v1::GrantRequest>,
    lock_request::<v1::KeepAliveRequest>,
    lock_request::<v1::RevokeRequest>,
    lock_request::<v1::LockRequest>,
    lock_request::<v1::UnlockRequest>,
    lock_request::<v1::GetValueRequest>,
    lock_request::<v1::PutValueRequest>,
    lock_request::<v1::WatchValuesRequest>,
    lock_request::<v1::ListLocksRequest>,
    lock_request::<v1::ListValuesRequest>,
    lock_request::<v1::ListLeasesRequest>,
    lock_request::<v1::ForceReleaseRequest>,
];

thread_local! {
    static SERVING: Cluster = {
        let mut machine = StateMachine::default();
        let establish = Command::Establish(GOLDEN_CLUSTER_ID).encode();
        commands::apply(&mut machine, &synod_coordinator_core::entry::encode(START, START.minus(600_000), &[establish]));
        Cluster::start(1, &machine)
    };
}

fn run(input: &[u8]) -> bool {
    let mut cluster = SERVING.with(Cluster::clone);
    let mut is_valid = false;
    for part in input::split(input) {
        let Some(([kind, client, delay], message)) = part.split_first_chunk() else {
            continue;
        };
        let requests = decode(KINDS[usize::from(*kind) % KINDS.len()], message);
        is_valid |= requests.is_some();
        match requests {
            Some(requests) => requests
                .into_iter()
                .for_each(|one| send(&mut cluster, *client, one)),
            None => cluster.step(ReplicaId(1), ReplicaInput::SessionClosed(session_of(*client))),
        }
        if *delay > 0 {
            cluster.wait(u64::from(*delay) * 100);
        }
    }
    // Reports are decoded only by a query.
    let search = v1::ListHistoryRequest::default().try_into();
    send(&mut cluster, 0, list_history(search.expect("a valid query")));
    for response in cluster.take_session_responses() {
        if let SessionResponse::ListedHistory { page, .. } = response {
            assert_eq!(v1::ListHistoryResponse::from(page.clone()).try_into(), Ok(page));
            continue;
        }
        SessionResponse::try_from(v1::SessionResponse::from(response))
            .expect("a client accepts every response");
    }
    // No request puts an entry into the log that cannot be applied, or otherwise stops the leader.
    cluster.elect();
    assert_eq!(cluster.leader(), Some(ReplicaId(1)));
    let leader = cluster.replica(ReplicaId(1));
    assert_eq!(
        leader.decided_value(leader.machine().applied_up_to().next()),
        None
    );
    checkpoints::assert_round_trip(leader.machine());
    is_valid
}

fn decode(kind: Kind, bytes: &[u8]) -> Option<Vec<SessionRequest>> {
    fn message<W: Message + Default>(bytes: &[u8]) -> Option<W> {
        W::decode(bytes).ok()
    }
    let request = match kind {
        Kind::Session => return decode_batch(message(bytes)?),
        Kind::Commit => Decide::try_from(message::<v1::CommitRequest>(bytes)?).map(|one| propose(&one)),
        Kind::Abort => Decide::try_from(message::<v1::AbortRequest>(bytes)?).map(|one| propose(&one)),
        Kind::Resolve => wire::resolve(message(bytes)?, REQUEST, GOLDEN_CLUSTER_ID),
        Kind::ConfirmClocks => wire::confirm_clocks(message(bytes)?, REQUEST),
        Kind::EndRestore => wire::end_restore(message(bytes)?, REQUEST),
        Kind::ChangeMembers => wire::change_members(message(bytes)?, REQUEST),
        Kind::SetOwner => wire::set_owner(message(bytes)?, REQUEST),
        Kind::List => wire::list(&message(bytes)?, REQUEST),
        Kind::ListInDoubt => wire::list_in_doubt(&message(bytes)?, REQUEST),
        Kind::ListHistory => message::<v1::ListHistoryRequest>(bytes)?
            .try_into()
            .map(list_history),
        Kind::Locks => {
            let (rpc, message) = bytes.split_first()?;
            let body = LOCK_RPCS[usize::from(*rpc) % LOCK_RPCS.len()](message)?;
            Ok(SessionRequest::Locks {
                request: REQUEST,
                body,
            })
        }
    };
    Some(vec![request.ok()?])
}

fn list_history(query: HistoryQuery) -> SessionRequest {
    SessionRequest::ListHistory {
        request: REQUEST,
        query,
    }
}

fn lock_request<W: Message + Default + TryInto<LockServiceRequest>>(
    bytes: &[u8],
) -> Option<LockServiceRequest> {
    W::decode(bytes).ok()?.try_into().ok()
}

fn decode_batch(batch: v1::SessionRequests) -> Option<Vec<SessionRequest>> {
    let requests = batch.requests.into_iter().map(SessionRequest::try_from);
    let mut requests = requests.collect::<Result<Vec<_>, _>>().ok()?;
    for packed in &batch.acknowledged {
        let (resource, branches) = wire::unpack_branches(packed).ok()?;
        requests.extend(
            branches
                .into_iter()
                .map(|branch| SessionRequest::Acknowledge { branch, resource }),
        );
    }
    requests
        .iter()
        .for_each(input::assert_round_trip::<v1::SessionRequest, _>);
    Some(requests)
}

fn session_of(client: u8) -> SessionId {
    SessionId(u64::from(client % 8) + 1)
}

/// Sends a request to the leader, if there is one. The first four clients are unauthenticated.
fn send(cluster: &mut Cluster, client: u8, request: SessionRequest) {
    let subject =
        |role, name: &str| Principal::Authenticated(Subject::new(role, name.parse().expect("a DNS name")));
    let principal = match client % 8 {
        0..4 => Principal::Insecure,
        4 => subject(Role::Service, "orders"),
        5 => subject(Role::Service, "inventory"),
        6 => subject(Role::Operator, "ada"),
        _ => subject(Role::ReadOnly, "monitor"),
    };
    let input = ReplicaInput::Request {
        session: session_of(client),
        principal,
        request,
    };
    cluster.step(cluster.leader().unwrap_or(ReplicaId(1)), input);
}

/// Sends requests that leave the state with every kind of outcome record, a pinned lock, a queued claim and a value,
/// and then query it. Returns them.
pub(crate) fn send_history(cluster: &mut Cluster) -> Vec<SessionRequest> {
    let Some(leader) = cluster.leader() else {
        return Vec::new();
    };
    let (lease, name) = (
        LeaseId([0x44; 16]),
        "stock".parse::<LockName>().expect("a lock name"),
    );
    let locks = |body| SessionRequest::Locks {
        request: REQUEST,
        body,
    };
    let claim = |id| {
        locks(LockServiceRequest::Command(LockCommand::Claim(LockClaim {
            lease,
            id: ClaimId(id),
            names: vec![name.clone()],
            mode: LockMode::Exclusive,
            waits: true,
            value: Some(Bytes::from_static(b"holder")),
        })))
    };
    let mut history = vec![
        SessionRequest::Attach {
            request: REQUEST,
            cluster_id: None,
            resources: vec![DATABASE.into()],
            instance: None,
            for_recovery: false,
        },
        locks(LockServiceRequest::Command(LockCommand::Grant(LeaseGrant {
            lease,
            ttl_ms: 5_000,
            lock_delay_ms: 1_000,
            holder: "orders".to_owned(),
            owner: None,
        }))),
        claim(1),
        claim(2),
    ];
    history
        .iter()
        .for_each(|request| send(cluster, 0, request.clone()));

    let machine = cluster.replica(leader).machine();
    let cluster_id = machine.cluster_id().expect("a leader establishes the cluster id");
    let token = machine.locks().token_of(lease, ClaimId(1));
    let required_locks = Vec::from_iter(token.map(|token| RequiredLock {
        name: name.clone(),
        token,
    }));
    let gtid = |number| Gtid::new(START, [number; 10]);
    let branch = |number| gtid(number).branch(CallId(7), ExecutionId(9));
    let branches = vec![BranchRef {
        call: CallId(7),
        execution: ExecutionId(9),
        resource: DATABASE,
    }];
    let commit = Proposal::Commit {
        branches: branches.clone(),
        read_only_count: 1,
    };
    let cause =
        AbortCause::new(AbortKind::RollbackOnly, "out of stock").with_branch(CallId(7), ExecutionId(9));
    let deadline = START.plus(30_000);
    let decide = |number, proposal, required_locks| {
        propose(&Decide {
            cluster_id,
            gtid: gtid(number),
            deadline,
            proposal,
            required_locks,
        })
    };
    let rest = [
        decide(1, commit.clone(), Vec::new()),
        SessionRequest::Acknowledge {
            branch: branch(1),
            resource: DATABASE,
        },
        decide(2, commit, required_locks),
        decide(3, Proposal::Abort { cause, branches }, Vec::new()),
        SessionRequest::Inquire {
            branch: branch(4),
            resource: DATABASE,
            cluster_id,
            deadline,
        },
        SessionRequest::Outcome {
            request: REQUEST,
            gtid: gtid(1),
        },
        SessionRequest::AwaitDelivery {
            request: REQUEST,
            gtid: gtid(2),
        },
        locks(LockServiceRequest::KeepAlive(lease)),
        locks(LockServiceRequest::Watch {
            prefix: String::new(),
            after: Version::NONE,
        }),
        locks(LockServiceRequest::List {
            what: ListKind::Locks,
            prefix: String::new(),
            after: None,
        }),
    ];
    let list = SessionRequest::List {
        request: REQUEST,
        after: None,
        filter: TransactionFilter::All,
        max_count: 0,
    };
    rest.iter()
        .chain([&list])
        .for_each(|request| send(cluster, 0, request.clone()));
    cluster.wait(100);
    history.extend(rest);
    history
}

fn propose(decide: &Decide) -> SessionRequest {
    SessionRequest::Decide {
        request: REQUEST,
        command: decide.encode(),
        hints: RoutingHints::NONE,
        report: TransactionReport::typical([DATABASE]),
    }
}

/// Returns the history from each client, and the history followed by each other kind of request.
fn seeds() -> Vec<Vec<u8>> {
    let in_session = |client, request: &SessionRequest| {
        let batch = v1::SessionRequests {
            requests: vec![request.clone().into()],
            acknowledged: Vec::new(),
        };
        part(Kind::Session, client, &batch)
    };
    let history = send_history(&mut SERVING.with(Cluster::clone));
    let history_of = |client| input::join(history.iter().map(|request| in_session(client, request)));

    let golden = services::golden_frames(&["request"]).into_iter();
    let golden = golden.filter_map(|bytes| input::decode::<v1::SessionRequest, SessionRequest>(&bytes));
    let commands = commands::golden().map(|command| match Command::decode(&command) {
        Ok(Command::Locks(change)) => SessionRequest::Locks {
            request: REQUEST,
            body: LockServiceRequest::Command(change),
        },
        _ => SessionRequest::Decide {
            request: REQUEST,
            command,
            hints: RoutingHints::NONE,
            report: EncodedReport::NONE,
        },
    });
    let mut others: Vec<_> = golden
        .chain(commands)
        .map(|request| in_session(0, &request))
        .collect();
    others.extend(unary_requests());
    let others = others
        .into_iter()
        .map(|other| input::join([history_of(0), other]));
    (4..8).map(history_of).chain(others).collect()
}

fn unary_requests() -> [Vec<u8>; 10] {
    let gtid = |number| Bytes::from(Gtid::new(START, [number; 10]));
    let (author, reason) = (|| "ada".to_owned(), || "a test".to_owned());
    let commit = v1::CommitRequest {
        gtid: gtid(5),
        cluster_id: GOLDEN_CLUSTER_ID.into(),
        deadline_unix_ms: START.plus(30_000).0,
        branches: vec![v1::BranchRef {
            resource: DATABASE.into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let abort = v1::AbortRequest {
        gtid: gtid(5),
        cluster_id: GOLDEN_CLUSTER_ID.into(),
        deadline_unix_ms: commit.deadline_unix_ms,
        reason: reason(),
        branches: commit.branches.clone(),
    };
    let settle = v1::resolve_request::Action::Settle(v1::SettleBranch {
        call: 7,
        execution: 9,
    });
    let resolve = v1::ResolveRequest {
        gtid: gtid(2),
        author: author(),
        reason: reason(),
        action: Some(settle),
    };
    let confirm = v1::ConfirmClocksRequest {
        author: author(),
        reason: reason(),
    };
    let add = v1::ChangeMembersRequest {
        action: v1::MemberAction::Add.into(),
        replica: 2,
        author: author(),
        reason: reason(),
    };
    let set_owner = v1::SetOwnerRequest {
        resource: DATABASE.into(),
        owner: "orders".to_owned(),
        author: author(),
        reason: reason(),
    };
    [
        part(Kind::Commit, 0, &commit),
        part(Kind::Abort, 0, &abort),
        part(Kind::Resolve, 0, &resolve),
        part(Kind::ConfirmClocks, 0, &confirm),
        // It has the same fields.
        part(Kind::EndRestore, 0, &confirm),
        part(Kind::ChangeMembers, 0, &add),
        part(Kind::SetOwner, 0, &set_owner),
        part(Kind::List, 0, &v1::ListRequest::default()),
        part(Kind::ListInDoubt, 0, &v1::ListInDoubtRequest::default()),
        part(
            Kind::ListHistory,
            0,
            &v1::ListHistoryRequest {
                gtid: Some(gtid(1)),
                ..Default::default()
            },
        ),
    ]
}

fn part(kind: Kind, client: u8, message: &impl Message) -> Vec<u8> {
    [vec![kind as u8, client, 0], message.encode_to_vec()].concat()
}
