//! Proptest strategies for valid domain values, within their limits.

mod loss;

use bytes::Bytes;
use proptest::collection::{btree_map, btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use synod_proto::auth::Identity;
use synod_proto::command::{
    BranchRef, Command, Decide, MAX_DELIVERED_GTIDS, MembershipChange, Proposal, RequiredLock,
};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::deadlock::{ClaimReport, Cycle, CycleWait, Wait, WaitKind, WaitReport, WaitTarget};
use synod_proto::history::{Blocker, DeliveryReport, EncodedReport, MessagePurpose, PublishedMessage};
use synod_proto::ids::{
    BranchId, CallId, ClaimId, ClusterId, ExecutionId, FencingToken, Gtid, Incarnation, InstanceId, LeaseId,
    MessageId, ReplicaId, RequestId, ResourceId, SharedBranchToken, UnixMillis, Version,
};
use synod_proto::limits::{
    MAX_BRANCHES, MAX_CLAIM_NAMES, MAX_COMMAND_BYTES, MAX_HEADERS, MAX_LEASE_TTL_MS, MAX_MESSAGE_KEY_BYTES,
    MAX_MESSAGE_TIME_MS, MAX_NAME_BYTES, MAX_REQUIRED_LOCKS, MAX_RESOURCES, MAX_TEXT_BYTES, MAX_TOPIC_BYTES,
    MAX_VALUE_BYTES, MIN_LEASE_TTL_MS,
};
use synod_proto::locks::{
    self, ForceRelease, LeaseGrant, ListKind, LockClaim, LockCommand, LockMode, LockName, LockServiceRequest,
    PutValue,
};
use synod_proto::message::{Delivery, SendError, SendErrorKind};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{
    AbortCause, AbortKind, BranchStatus, BranchVote, CompletionStatus, Decision, InDoubtPage, InDoubtState,
    InDoubtTransaction, InquiringBranch, InquiryResult, Outcome, PendingRestore, Progress, Rejection,
    SessionRequest, SessionResponse, SharedBranch, TransactionStatus, TransactionSummary, UnreportedDatabase,
    Vote,
};
use synod_proto::text::AuditInfo;
use synod_proto::version::ProtocolVersion;
use synod_proto::wire::{DeliverRequest, DeliverResponse, RunResult};

pub(crate) fn gtid() -> impl Strategy<Value = Gtid> {
    (any::<u64>(), any::<[u8; 10]>()).prop_map(|(millis, random)| Gtid::new(UnixMillis(millis), random))
}

pub(crate) fn cluster_id() -> impl Strategy<Value = ClusterId> {
    any::<[u8; 16]>().prop_map(ClusterId)
}

/// Generates databases with and without a name.
fn identity() -> impl Strategy<Value = Identity> {
    "(spiffe://[a-z]{1,9}/)?[A-Za-z.]{1,40}".prop_map(|text| text.parse().expect("an identity"))
}

pub(crate) fn database() -> impl Strategy<Value = Database> {
    (resource(), prop_oneof!["", "\\PC{1,80}"]).prop_map(|(id, name)| Database {
        id,
        name: DatabaseName::new(&name),
    })
}

pub(crate) fn resource() -> impl Strategy<Value = ResourceId> {
    any::<[u8; 16]>().prop_map(ResourceId)
}

pub(crate) fn call() -> impl Strategy<Value = CallId> {
    any::<u64>().prop_map(CallId)
}

pub(crate) fn execution() -> impl Strategy<Value = ExecutionId> {
    any::<u64>().prop_map(ExecutionId)
}

pub(crate) fn request_id() -> impl Strategy<Value = RequestId> {
    any::<u64>().prop_map(RequestId)
}

pub(crate) fn millis() -> impl Strategy<Value = UnixMillis> {
    any::<u64>().prop_map(UnixMillis)
}

pub(crate) fn branch() -> impl Strategy<Value = BranchId> {
    (gtid(), call(), execution()).prop_map(|(gtid, call, execution)| gtid.branch(call, execution))
}

/// Generates strings of any length up to the limit, with characters of one to four bytes.
pub(crate) fn text() -> impl Strategy<Value = String> {
    prop_oneof![
        4 => ".{0,40}",
        1 => ".{0,128}",
        1 => Just("x".repeat(MAX_TEXT_BYTES)),
    ]
}

fn audit_info() -> impl Strategy<Value = AuditInfo> {
    (text(), text()).prop_map(|(author, reason)| AuditInfo { author, reason })
}

pub(crate) fn abort_kind() -> impl Strategy<Value = AbortKind> {
    prop::sample::select(&[
        AbortKind::Requested,
        AbortKind::VotedAbort,
        AbortKind::RollbackOnly,
        AbortKind::Dropped,
        AbortKind::Deadline,
        AbortKind::Operator,
        AbortKind::LockLost,
        AbortKind::InitiatorLost,
    ])
}

pub(crate) fn cause() -> impl Strategy<Value = AbortCause> {
    (abort_kind(), option::of((call(), execution())), text()).prop_map(|(kind, branch, text)| {
        let mut cause = AbortCause::new(kind, text);
        cause.branch = branch;
        cause
    })
}

/// Generates the branches of a commit: sorted, with one execution per call.
fn branches_of_commit() -> impl Strategy<Value = Vec<BranchRef>> {
    branches_of_abort().prop_map(|mut branches| {
        branches.dedup_by_key(|branch| branch.call);
        branches
    })
}

/// Generates the branches of an abort, which may include several executions of one call.
fn branches_of_abort() -> impl Strategy<Value = Vec<BranchRef>> {
    let call = prop_oneof![call(), (0..3u64).prop_map(CallId)];
    btree_map((call, execution()), resource(), 0..=MAX_BRANCHES).prop_map(|branches| {
        let named = |((call, execution), resource)| BranchRef {
            call,
            execution,
            resource,
        };
        branches.into_iter().map(named).collect()
    })
}

fn proposal() -> impl Strategy<Value = Proposal> {
    prop_oneof![
        (branches_of_commit(), any::<u32>()).prop_map(|(branches, read_only_count)| Proposal::Commit {
            branches,
            read_only_count
        }),
        (cause(), branches_of_abort()).prop_map(|(cause, branches)| Proposal::Abort { cause, branches }),
    ]
}

fn lock_name() -> impl Strategy<Value = LockName> {
    prop_oneof![
        9 => "[a-z/é ]{1,20}",
        1 => Just("x".repeat(MAX_NAME_BYTES)),
    ]
    .prop_map(|text| text.parse().expect("a name"))
}

fn claim() -> impl Strategy<Value = LockClaim> {
    let mode = prop_oneof![
        Just(LockMode::Exclusive),
        Just(LockMode::Shared),
        (1..=u32::MAX).prop_map(|of| LockMode::Permit { of })
    ];
    let value = option::of(vec(any::<u8>(), 0..100));
    let names = prop::collection::btree_set(lock_name(), 1..=MAX_CLAIM_NAMES);
    (lease(), any::<u64>(), names, mode, any::<bool>(), value).prop_map(
        |(lease, id, names, mode, waits, value)| {
            let has_value = names.len() == 1 && mode == LockMode::Exclusive;
            LockClaim {
                lease,
                id: ClaimId(id),
                names: names.into_iter().collect(),
                mode,
                waits,
                value: value.filter(|_| has_value).map(Bytes::from),
            }
        },
    )
}

fn lease() -> impl Strategy<Value = LeaseId> {
    any::<[u8; 16]>().prop_map(LeaseId)
}

fn put() -> impl Strategy<Value = PutValue> {
    let value = option::of(prop_oneof![
        9 => vec(any::<u8>(), 0..100),
        1 => Just(vec![0xa5; MAX_VALUE_BYTES]),
    ]);
    let (expected, token) = (option::of(any::<u64>()), option::of(any::<u64>()));
    (lock_name(), value, expected, token, any::<u64>()).prop_map(|(name, value, expected, token, id)| {
        PutValue {
            name,
            value: value.map(Bytes::from),
            expected: expected.map(Version),
            token: token.map(FencingToken),
            id,
        }
    })
}

fn lock_command() -> impl Strategy<Value = LockCommand> {
    let grant = (
        lease(),
        MIN_LEASE_TTL_MS..=MAX_LEASE_TTL_MS,
        0..=MAX_LEASE_TTL_MS,
        text(),
    );
    prop_oneof![
        grant.prop_map(
            |(lease, ttl_ms, lock_delay_ms, holder)| LockCommand::Grant(LeaseGrant {
                lease,
                ttl_ms,
                lock_delay_ms,
                holder,
                owner: None,
            })
        ),
        lease().prop_map(LockCommand::Revoke),
        (lease(), any::<u64>()).prop_map(|(lease, version)| LockCommand::Expire(lease, Version(version))),
        claim().prop_map(LockCommand::Claim),
        (lease(), any::<u64>()).prop_map(|(lease, claim)| LockCommand::Release(lease, ClaimId(claim))),
        (lock_name(), audit_info())
            .prop_map(|(name, audit_info)| LockCommand::ForceRelease(ForceRelease { name, audit_info })),
        put().prop_map(LockCommand::Put),
    ]
}

fn lock_request() -> impl Strategy<Value = LockServiceRequest> {
    prop_oneof![
        lock_command().prop_map(LockServiceRequest::Command),
        lease().prop_map(LockServiceRequest::KeepAlive),
        lock_name().prop_map(LockServiceRequest::Get),
        (text(), any::<u64>()).prop_map(|(prefix, after)| LockServiceRequest::Watch {
            prefix,
            after: Version(after)
        }),
        (text(), option::of(text())).prop_map(|(prefix, after)| LockServiceRequest::List {
            what: ListKind::Locks,
            prefix,
            after
        }),
    ]
}

fn lock_response() -> impl Strategy<Value = locks::LockServiceResponse> {
    prop_oneof![
        Just(locks::LockServiceResponse::Done),
        Just(locks::LockServiceResponse::LeaseEnded),
        any::<u64>().prop_map(|token| locks::LockServiceResponse::Acquired(FencingToken(token))),
        vec(any::<u64>(), 0..5).prop_map(|taken| locks::LockServiceResponse::Renewed {
            force_released: taken.into_iter().map(ClaimId).collect()
        }),
    ]
}

fn required_lock() -> impl Strategy<Value = RequiredLock> {
    (lock_name(), any::<u64>()).prop_map(|(name, token)| RequiredLock {
        name,
        token: FencingToken(token),
    })
}

pub(crate) fn decide() -> impl Strategy<Value = Decide> {
    (
        cluster_id(),
        gtid(),
        millis(),
        proposal(),
        vec(required_lock(), 0..=MAX_REQUIRED_LOCKS),
    )
        .prop_map(|(cluster_id, gtid, deadline, proposal, required_locks)| Decide {
            cluster_id,
            gtid,
            deadline,
            proposal,
            required_locks,
        })
}

pub(crate) fn command() -> impl Strategy<Value = Command> {
    let replicas = |min_count| btree_set(any::<u8>().prop_map(ReplicaId), min_count..7);
    let change = (
        any::<u8>(),
        option::of(any::<[u8; 16]>()),
        replicas(1),
        replicas(0),
        btree_map(any::<u8>().prop_map(ReplicaId), text(), 0..7),
    );
    let change = change.prop_map(|(replica, id, voters, learners, addresses)| MembershipChange {
        replica: ReplicaId(replica),
        incarnation: id.map(Incarnation),
        voters,
        learners,
        addresses,
    });
    prop_oneof![
        1 => Just(Command::Noop),
        1 => cluster_id().prop_map(Command::Establish),
        6 => decide().prop_map(Command::Decide),
        2 => vec(gtid(), 0..40).prop_map(Command::Delivered),
        1 => gtid().prop_map(|gtid| Command::Delivered(vec![gtid; MAX_DELIVERED_GTIDS])),
        2 => (branch(), audit_info()).prop_map(|(branch, by)| Command::Settle(branch, by)),
        2 => (vec(database(), 0..=MAX_RESOURCES), option::of(identity()))
            .prop_map(|(databases, claimant)| Command::Attach(databases, claimant)),
        1 => (resource(), identity(), audit_info()).prop_map(|(id, owner, by)| Command::SetOwner(id, owner, by)),
        1 => millis().prop_map(Command::AbortBefore),
        1 => (millis(), audit_info()).prop_map(|(time, by)| Command::ConfirmClocks(time, by)),
        2 => (change, audit_info()).prop_map(|(change, by)| Command::ChangeMembers(change, by)),
        2 => loss::command().prop_map(Command::Loss),
        4 => lock_command().prop_map(Command::Locks),
        1 => any::<u32>().prop_map(|version| Command::RaiseVersion(ProtocolVersion(version))),
    ]
}

pub(crate) fn request() -> impl Strategy<Value = SessionRequest> {
    let attach = (
        request_id(),
        option::of(cluster_id()),
        vec(database(), 0..=MAX_RESOURCES),
        proptest::option::of(instance()),
        any::<bool>(),
    )
        .prop_map(
            |(request, cluster_id, resources, instance, for_recovery)| SessionRequest::Attach {
                instance,
                request,
                cluster_id,
                resources,
                for_recovery,
            },
        );
    // The command is opaque here, so any bytes are valid. The maximum length is rare.
    let bytes = prop_oneof![
        9 => vec(any::<u8>(), 0..200),
        1 => Just(vec![0xa5; MAX_COMMAND_BYTES]),
    ]
    .boxed();
    let decide =
        (request_id(), bytes.clone(), hints(), report()).prop_map(|(request, bytes, hints, report)| {
            SessionRequest::Decide {
                hints,
                report,
                request,
                command: Bytes::from(bytes),
            }
        });
    let prepare_and_decide = (request_id(), bytes, shared_branches(), hints(), report()).prop_map(
        |(request, bytes, shared, hints, report)| SessionRequest::PrepareAndDecide {
            hints,
            report,
            request,
            command: Bytes::from(bytes),
            shared,
        },
    );
    let voted = (branch(), resource(), vote()).prop_map(|(branch, resource, vote)| {
        SessionRequest::Voted(BranchVote {
            branch,
            resource,
            vote,
        })
    });
    let inquire = (branch(), resource(), cluster_id(), millis()).prop_map(
        |(branch, resource, cluster_id, deadline)| SessionRequest::Inquire {
            branch,
            resource,
            cluster_id,
            deadline,
        },
    );
    prop_oneof![
        attach,
        decide,
        prepare_and_decide,
        voted,
        inquire,
        (branch(), resource())
            .prop_map(|(branch, resource)| SessionRequest::Acknowledge { branch, resource }),
        (branch(), resource(), text()).prop_map(|(branch, resource, text)| SessionRequest::Hazard {
            branch,
            resource,
            text
        }),
        loss::report().prop_map(SessionRequest::Loss),
        (resource(), any::<u64>())
            .prop_map(|(resource, query_id)| SessionRequest::Proved { resource, query_id }),
        (gtid(), report(), proptest::option::of((resource(), blocker()))).prop_map(
            |(gtid, report, lock_wait)| SessionRequest::Progress(Progress {
                gtid,
                report,
                lock_wait
            })
        ),
        (branch(), resource(), proptest::option::of(wait())).prop_map(|(branch, resource, wait)| {
            SessionRequest::Waiting(WaitReport {
                branch,
                resource,
                wait,
            })
        }),
        (gtid(), lease(), any::<u64>().prop_map(ClaimId))
            .prop_map(|(gtid, lease, claim)| SessionRequest::Claimed(ClaimReport { gtid, lease, claim })),
        (resource(), proptest::collection::vec(delivery_report(), 0..3))
            .prop_map(|(resource, reports)| SessionRequest::MessagesDelivered { resource, reports }),
        (request_id(), gtid()).prop_map(|(request, gtid)| SessionRequest::Outcome { request, gtid }),
        (request_id(), gtid()).prop_map(|(request, gtid)| SessionRequest::AwaitDelivery { request, gtid }),
        (request_id(), lock_request()).prop_map(|(request, lock_request)| SessionRequest::Locks {
            request,
            body: lock_request
        }),
    ]
}

fn wait() -> impl Strategy<Value = Wait> {
    let kind = prop_oneof![Just(WaitKind::Lock), Just(WaitKind::Connection)];
    (kind, gtid()).prop_map(|(kind, blocker)| Wait { kind, blocker })
}

fn cycle() -> impl Strategy<Value = Cycle> {
    let target = prop_oneof![
        (database(), wait()).prop_map(|(database, wait)| WaitTarget::Database(database, wait.kind)),
        lock_name().prop_map(WaitTarget::FencedLock),
    ];
    let one = (target, gtid()).prop_map(|(target, blocker)| CycleWait { target, blocker });
    vec(one, 1..4).prop_map(Cycle)
}

fn blocker() -> impl Strategy<Value = Blocker> {
    prop_oneof![
        gtid().prop_map(Blocker::Transaction),
        text().prop_map(Blocker::Other)
    ]
}

fn report() -> impl Strategy<Value = EncodedReport> {
    any::<Vec<u8>>().prop_map(|bytes| bytes::Bytes::from(bytes).into())
}

fn hints() -> impl Strategy<Value = RoutingHints> {
    let instances = proptest::collection::vec(proptest::option::of(instance()), 0..=MAX_BRANCHES);
    instances.prop_map(RoutingHints::from_iter)
}

fn instance() -> impl Strategy<Value = InstanceId> {
    any::<[u8; 16]>().prop_map(InstanceId)
}

/// Generates at least one shared branch, sorted, with one per call.
fn shared_branches() -> impl Strategy<Value = Vec<SharedBranch>> {
    let one = (
        call(),
        execution(),
        resource(),
        instance(),
        any::<u64>(),
        1..=u32::MAX,
    );
    vec(one, 1..=MAX_BRANCHES).prop_map(|all| {
        let all = all
            .into_iter()
            .map(|(call, execution, resource, instance, token, call_count)| {
                let open = SharedBranch {
                    call,
                    execution,
                    resource,
                    instance,
                    token: SharedBranchToken(token),
                    call_count,
                };
                (call, open)
            });
        let by_call: std::collections::BTreeMap<CallId, SharedBranch> = all.collect();
        by_call.into_values().collect()
    })
}

fn vote() -> impl Strategy<Value = Vote> {
    prop_oneof![
        Just(Vote::Commit),
        Just(Vote::ReadOnly),
        text().prop_map(|cause| Vote::Abort { cause }),
    ]
}

pub(crate) fn decision() -> impl Strategy<Value = Decision> {
    prop_oneof![
        Just(Decision::Committed),
        cause().prop_map(Decision::Aborted),
        Just(Decision::Mismatch),
        Just(Decision::Expired),
        Just(Decision::Done),
    ]
}

pub(crate) fn rejection() -> impl Strategy<Value = Rejection> {
    let leader = option::of((1..=u8::MAX).prop_map(ReplicaId));
    prop_oneof![
        leader.prop_map(|leader| Rejection::NotLeader { leader }),
        text().prop_map(|what| Rejection::Overloaded { what }),
        text().prop_map(|text| Rejection::Invalid { text }),
        any::<u64>().prop_map(|ahead_ms| Rejection::FromFuture { ahead_ms }),
        any::<u64>().prop_map(|ahead_ms| Rejection::ClocksUnconfirmed { ahead_ms }),
        cluster_id().prop_map(|expected| Rejection::ForeignClusterId { expected }),
        text().prop_map(|text| Rejection::NotFound { text }),
        text().prop_map(|text| Rejection::ReadOnly { text }),
        text().prop_map(|text| Rejection::Denied { text }),
    ]
}

fn branch_status() -> impl Strategy<Value = BranchStatus> {
    let completion = prop_oneof![
        Just(CompletionStatus::Pending),
        Just(CompletionStatus::Acknowledged),
        text().prop_map(CompletionStatus::Hazard),
        Just(CompletionStatus::Settled),
    ];
    (option::of((call(), execution())), database(), completion)
        .prop_map(|(id, resource, completion)| BranchStatus::new(id, resource, completion))
}

pub(crate) fn status() -> impl Strategy<Value = TransactionStatus> {
    prop_oneof![
        Just(TransactionStatus::Undecided),
        (vec(branch_status(), 0..=MAX_BRANCHES), any::<u32>()).prop_map(|(branches, read_only_count)| {
            TransactionStatus::Committed {
                branches,
                read_only_count,
            }
        }),
        cause().prop_map(TransactionStatus::Aborted),
        Just(TransactionStatus::Expired),
    ]
}

pub(crate) fn summaries() -> impl Strategy<Value = Vec<TransactionSummary>> {
    let summary = (gtid(), status(), millis()).prop_map(|(gtid, status, recorded_at)| TransactionSummary {
        gtid,
        status,
        recorded_at,
    });
    vec(summary, 0..4)
}

fn unreported() -> impl Strategy<Value = UnreportedDatabase> {
    (database(), any::<bool>()).prop_map(|(database, is_connected)| UnreportedDatabase {
        database,
        is_connected,
    })
}

pub(crate) fn in_doubt_page() -> impl Strategy<Value = InDoubtPage> {
    let inquiring = || {
        (call(), execution(), database()).prop_map(|(call, execution, resource)| InquiringBranch {
            call,
            execution,
            resource,
        })
    };
    let state = prop_oneof![
        (millis(), vec(branch_status(), 0..=MAX_BRANCHES)).prop_map(|(recorded_at, branches)| {
            InDoubtState::Unfinished {
                recorded_at,
                branches,
            }
        }),
        (
            millis(),
            millis(),
            vec(inquiring(), 0..=MAX_BRANCHES),
            vec(inquiring(), 0..3)
        )
            .prop_map(|(inquired_since, deadline, branches, committed)| {
                InDoubtState::Undecided {
                    inquired_since,
                    deadline,
                    branches,
                    committed,
                }
            }),
        (
            loss::held_outcome(),
            vec(inquiring(), 0..3),
            vec(inquiring(), 0..3)
        )
            .prop_map(|(outcome, branches, committed)| InDoubtState::Held {
                outcome,
                branches,
                committed
            }),
    ];
    let transaction = (gtid(), state).prop_map(|(gtid, state)| InDoubtTransaction { gtid, state });
    let restore =
        (millis(), option::of(millis()), vec(unreported(), 0..4)).prop_map(|(from, up_to, unreported)| {
            PendingRestore {
                from,
                up_to,
                unreported,
            }
        });
    (
        vec(transaction, 0..4),
        millis(),
        any::<u64>(),
        option::of(restore),
        option::of(loss::pending().prop_map(Box::new)),
    )
        .prop_map(
            |(transactions, inquiries_since, inquiries_dropped_count, restore, losses)| InDoubtPage {
                losses,
                transactions,
                inquiries_since,
                inquiries_dropped_count,
                restore,
            },
        )
}

pub(crate) fn response() -> impl Strategy<Value = SessionResponse> {
    let result = prop::sample::select(&[
        InquiryResult::Committed,
        InquiryResult::Aborted,
        InquiryResult::Undecided,
    ]);
    let outcome = prop::sample::select(&[Outcome::Committed, Outcome::Aborted]);
    prop_oneof![
        loss::verdicts().prop_map(SessionResponse::LossVerdicts),
        (
            request_id(),
            cluster_id(),
            any::<u32>(),
            option::of(millis()),
            loss::witnesses()
        )
            .prop_map(|(request, cluster_id, restore_count, lost_up_to, witnesses)| {
                SessionResponse::Attached {
                    lost_up_to,
                    witnesses,
                    request,
                    cluster_id,
                    restore_count,
                }
            }),
        (request_id(), decision())
            .prop_map(|(request, decision)| SessionResponse::Recorded { request, decision }),
        (branch(), result).prop_map(|(branch, result)| SessionResponse::InquiryResponse { branch, result }),
        (branch(), resource(), outcome).prop_map(|(branch, resource, outcome)| {
            SessionResponse::Deliver {
                branch,
                resource,
                outcome,
            }
        }),
        (branch(), resource(), any::<u64>(), any::<u32>()).prop_map(
            |(branch, resource, token, call_count)| SessionResponse::Prepare {
                branch,
                resource,
                token: SharedBranchToken(token),
                call_count,
            }
        ),
        (resource(), millis(), vec(gtid(), 0..20)).prop_map(|(resource, watermark, unfinished)| {
            SessionResponse::Watermark {
                resource,
                up_to: watermark,
                unfinished,
            }
        }),
        (resource(), any::<u64>(), vec(gtid(), 0..20)).prop_map(|(resource, query_id, gtids)| {
            SessionResponse::Prove {
                resource,
                query_id,
                gtids,
            }
        }),
        (instance(), vec(resource(), 0..4)).prop_map(|(instance, resources)| {
            SessionResponse::InitiatorLost {
                initiator: instance.tag(),
                resources,
            }
        }),
        (branch(), cycle()).prop_map(|(branch, cycle)| SessionResponse::Deadlock { branch, cycle }),
        (request_id(), status()).prop_map(|(request, status)| SessionResponse::Status { request, status }),
        (request_id(), gtid()).prop_map(|(request, gtid)| SessionResponse::Delivered { request, gtid }),
        (request_id(), rejection())
            .prop_map(|(request, rejection)| SessionResponse::Rejected { request, rejection }),
        (request_id(), lock_response()).prop_map(|(request, result)| SessionResponse::Locks {
            request,
            body: result
        }),
    ]
}

/// Generates a topic, an inbox name, or a message's source or id.
fn name() -> impl Strategy<Value = String> {
    prop_oneof!["\\PC{1,20}", Just("x".repeat(MAX_TOPIC_BYTES))]
}

/// Generates a message without a topic or key.
fn delivery() -> impl Strategy<Value = Delivery> {
    let headers = prop_oneof![
        4 => btree_map(".{0,10}", ".{0,10}", 0..4),
        1 => Just((0..MAX_HEADERS).map(|n| (n.to_string(), String::new())).collect()),
    ];
    let content = (name(), name(), headers, vec(any::<u8>(), 0..200));
    let metadata = (option::of(0..=MAX_MESSAGE_TIME_MS), any::<u32>(), any::<bool>());
    (content, metadata).prop_map(|((source, id, headers, body), (time, attempt, is_forced))| {
        Delivery::new(source, id, "")
            .with_headers(headers)
            .with_body(body)
            .with_time(time.map(UnixMillis))
            .with_attempt(attempt)
            .with_forced(is_forced)
    })
}

pub(crate) fn deliver_request() -> impl Strategy<Value = DeliverRequest> {
    let run = (vec(any::<u8>(), 0..=MAX_MESSAGE_KEY_BYTES), vec(delivery(), 1..3));
    (name(), name(), vec(run, 0..3)).prop_map(|(inbox, topic, runs)| {
        let address = |(key, mut run): (Vec<u8>, Vec<Delivery>)| {
            for message in &mut run {
                (message.topic, message.key) = (topic.clone(), key.clone().into());
            }
            run
        };
        let runs = runs.into_iter().map(address).collect();
        DeliverRequest { inbox, topic, runs }
    })
}

pub(crate) fn deliver_response() -> impl Strategy<Value = DeliverResponse> {
    let kind = prop_oneof![
        Just(SendErrorKind::Unavailable),
        Just(SendErrorKind::Interrupted),
        Just(SendErrorKind::Rejected),
        Just(SendErrorKind::Permanent),
    ];
    let error =
        (kind, text(), 0..2000_usize).prop_map(|(kind, text, count)| SendError::new(kind, text).after(count));
    let error = prop_oneof![error, text().prop_map(SendError::timed_out)];
    let result = (0..2000_usize, option::of(error)).prop_map(|(index, error)| RunResult {
        index,
        result: error.map_or(Ok(()), Err),
    });
    vec(result, 0..8).prop_map(|results| DeliverResponse { results })
}

fn delivery_report() -> impl Strategy<Value = DeliveryReport> {
    let purposes = &[
        MessagePurpose::Application,
        MessagePurpose::Confirm,
        MessagePurpose::Cancel,
    ][..];
    let fields = (
        gtid(),
        any::<[u8; 16]>(),
        "[a-z]{1,9}",
        "[a-z:]{1,9}",
        proptest::sample::select(purposes),
    );
    let message = fields.prop_map(|(gtid, id, consumer, topic, purpose)| PublishedMessage {
        gtid,
        id: MessageId(id),
        consumer,
        topic,
        purpose,
    });
    (message, any::<u32>()).prop_map(|(message, age_ms)| DeliveryReport { message, age_ms })
}
