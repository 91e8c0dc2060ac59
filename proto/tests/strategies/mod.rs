//! Arbitrary domain values, within their limits: what a correct sender may say.

use bytes::Bytes;
use proptest::collection::{btree_map, btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use synod_proto::command::{
    ChangeMembers, Command, DELIVERED_COUNT_MAX, Decide, Guard, NamedBranch, Proposal,
};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::{
    BranchId, CallId, ClaimId, ExecutionId, Fence, FencingToken, Gtid, Incarnation, InstanceId, LeaseId,
    Lineage, MessageId, OpenToken, Position, ReplicaId, RequestId, ResourceId, Sequence, UnixMillis, Version,
};
use synod_proto::limits::{
    BRANCH_COUNT_MAX, CLAIM_NAME_COUNT_MAX, COMMAND_BYTES_MAX, DELIVERY_COUNT_MAX, GUARD_COUNT_MAX,
    HEADER_COUNT_MAX, LEASE_TTL_MS_MAX, LEASE_TTL_MS_MIN, MESSAGE_KEY_BYTES_MAX, NAME_BYTES_MAX,
    RESOURCE_COUNT_MAX, TEXT_BYTES_MAX, UNSETTLED_COUNT_MAX, VALUE_BYTES_MAX,
};
use synod_proto::locks::{self, Ask, Change, Claim, ForceRelease, Grant, Listed, Mode, Name, Put};
use synod_proto::message::{self, Answered, Delivery, Hello, InboxFrame, RelayFrame, Watermark, Welcome};
use synod_proto::session::{
    AbortCause, AbortKind, Answer, BranchStatus, BranchVote, Decision, DeliveryStatus, InDoubt, InDoubtPage,
    InDoubtState, InquiringBranch, OpenBranch, OpenRestore, Outcome, Refusal, Request, Response,
    TransactionStatus, TransactionSummary, UnheardDatabase, Vote,
};
use synod_proto::text::Signature;
use synod_proto::version::ProtocolVersion;

pub(crate) fn gtid() -> impl Strategy<Value = Gtid> {
    (any::<u64>(), any::<[u8; 10]>()).prop_map(|(millis, random)| Gtid::new(UnixMillis(millis), random))
}

pub(crate) fn lineage() -> impl Strategy<Value = Lineage> {
    any::<[u8; 16]>().prop_map(Lineage)
}

/// With and without a name.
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

pub(crate) fn request_number() -> impl Strategy<Value = RequestId> {
    any::<u64>().prop_map(RequestId)
}

pub(crate) fn millis() -> impl Strategy<Value = UnixMillis> {
    any::<u64>().prop_map(UnixMillis)
}

pub(crate) fn branch() -> impl Strategy<Value = BranchId> {
    (gtid(), call(), execution()).prop_map(|(gtid, call, execution)| gtid.branch(call, execution))
}

/// Texts of every length up to the limit, with characters of one to four bytes.
pub(crate) fn text() -> impl Strategy<Value = String> {
    prop_oneof![
        4 => ".{0,40}",
        1 => ".{0,128}",
        1 => Just("x".repeat(TEXT_BYTES_MAX)),
    ]
}

fn signature() -> impl Strategy<Value = Signature> {
    (text(), text()).prop_map(|(author, reason)| Signature { author, reason })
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
    ])
}

pub(crate) fn cause() -> impl Strategy<Value = AbortCause> {
    (abort_kind(), option::of((call(), execution())), text()).prop_map(|(kind, branch, text)| AbortCause {
        kind,
        branch,
        text,
    })
}

/// The branches of a commit: one execution of each call, in order.
fn branches_of_commit() -> impl Strategy<Value = Vec<NamedBranch>> {
    branches_of_abort().prop_map(|mut branches| {
        branches.dedup_by_key(|branch| branch.call);
        branches
    })
}

/// The branches of an abort: several executions of one call may be among them.
fn branches_of_abort() -> impl Strategy<Value = Vec<NamedBranch>> {
    let call = prop_oneof![call(), (0..3u64).prop_map(CallId)];
    btree_map(
        (call, execution()),
        (resource(), any::<u64>()),
        0..=BRANCH_COUNT_MAX,
    )
    .prop_map(|branches| {
        let named = |((call, execution), (resource, proof))| NamedBranch {
            call,
            execution,
            resource,
            proof,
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

fn lock_name() -> impl Strategy<Value = Name> {
    prop_oneof![
        9 => "[a-z/é ]{1,20}",
        1 => Just("x".repeat(NAME_BYTES_MAX)),
    ]
    .prop_map(|text| text.parse().expect("a name"))
}

fn claim() -> impl Strategy<Value = Claim> {
    let mode = prop_oneof![
        Just(Mode::Exclusive),
        Just(Mode::Shared),
        (1..=u32::MAX).prop_map(|of| Mode::Permit { of })
    ];
    let value = option::of(vec(any::<u8>(), 0..100));
    let names = prop::collection::btree_set(lock_name(), 1..=CLAIM_NAME_COUNT_MAX);
    (lease(), any::<u64>(), names, mode, any::<bool>(), value).prop_map(
        |(lease, id, names, mode, waits, value)| {
            let has_value = names.len() == 1 && mode == Mode::Exclusive;
            Claim {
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

fn put() -> impl Strategy<Value = Put> {
    let value = option::of(prop_oneof![
        9 => vec(any::<u8>(), 0..100),
        1 => Just(vec![0xa5; VALUE_BYTES_MAX]),
    ]);
    let (expected, token) = (option::of(any::<u64>()), option::of(any::<u64>()));
    (lock_name(), value, expected, token, any::<u64>()).prop_map(|(name, value, expected, token, id)| Put {
        name,
        value: value.map(Bytes::from),
        expected: expected.map(Version),
        token: token.map(FencingToken),
        id,
    })
}

fn lock_change() -> impl Strategy<Value = Change> {
    let grant = (
        lease(),
        LEASE_TTL_MS_MIN..=LEASE_TTL_MS_MAX,
        0..=LEASE_TTL_MS_MAX,
        text(),
    );
    prop_oneof![
        grant.prop_map(|(lease, ttl_ms, lock_delay_ms, holder)| Change::Grant(Grant {
            lease,
            ttl_ms,
            lock_delay_ms,
            holder
        })),
        lease().prop_map(Change::End),
        (lease(), any::<u64>()).prop_map(|(lease, version)| Change::Expire(lease, Version(version))),
        claim().prop_map(Change::Claim),
        (lease(), any::<u64>()).prop_map(|(lease, claim)| Change::Release(lease, ClaimId(claim))),
        (lock_name(), signature())
            .prop_map(|(name, signature)| Change::ForceRelease(ForceRelease { name, signature })),
        put().prop_map(Change::Put),
    ]
}

fn ask() -> impl Strategy<Value = Ask> {
    prop_oneof![
        lock_change().prop_map(Ask::Change),
        lease().prop_map(Ask::KeepAlive),
        lock_name().prop_map(Ask::Get),
        (text(), any::<u64>()).prop_map(|(prefix, after)| Ask::Watch {
            prefix,
            after: Version(after)
        }),
        (text(), option::of(text())).prop_map(|(prefix, after)| Ask::List {
            what: Listed::Locks,
            prefix,
            after
        }),
    ]
}

fn locks_answer() -> impl Strategy<Value = locks::Answer> {
    prop_oneof![
        Just(locks::Answer::Done),
        Just(locks::Answer::LeaseOver),
        any::<u64>().prop_map(|token| locks::Answer::Held(FencingToken(token))),
        vec(any::<u64>(), 0..5).prop_map(|taken| locks::Answer::Kept {
            taken: taken.into_iter().map(ClaimId).collect()
        }),
    ]
}

fn guard() -> impl Strategy<Value = Guard> {
    (lock_name(), any::<u64>()).prop_map(|(name, token)| Guard {
        name,
        token: FencingToken(token),
    })
}

pub(crate) fn decide() -> impl Strategy<Value = Decide> {
    (
        lineage(),
        gtid(),
        millis(),
        proposal(),
        vec(guard(), 0..=GUARD_COUNT_MAX),
    )
        .prop_map(|(lineage, gtid, deadline, proposal, guards)| Decide {
            lineage,
            gtid,
            deadline,
            proposal,
            guards,
        })
}

pub(crate) fn command() -> impl Strategy<Value = Command> {
    let replicas = |count_min| btree_set(any::<u8>().prop_map(ReplicaId), count_min..7);
    let change = (
        any::<u8>(),
        option::of(any::<[u8; 16]>()),
        replicas(1),
        replicas(0),
    );
    let change = change.prop_map(|(replica, id, voters, learners)| ChangeMembers {
        replica: ReplicaId(replica),
        incarnation: id.map(Incarnation),
        voters,
        learners,
    });
    prop_oneof![
        1 => Just(Command::Noop),
        1 => lineage().prop_map(Command::Establish),
        6 => decide().prop_map(Command::Decide),
        2 => vec(gtid(), 0..40).prop_map(Command::Delivered),
        1 => gtid().prop_map(|gtid| Command::Delivered(vec![gtid; DELIVERED_COUNT_MAX])),
        2 => (branch(), signature()).prop_map(|(branch, by)| Command::Settle(branch, by)),
        2 => vec(database(), 0..=RESOURCE_COUNT_MAX).prop_map(Command::Attach),
        1 => millis().prop_map(Command::AbortBefore),
        1 => (millis(), signature()).prop_map(|(time, by)| Command::ConfirmClocks(time, by)),
        2 => (change, signature()).prop_map(|(change, by)| Command::ChangeMembers(change, by)),
        4 => lock_change().prop_map(Command::Locks),
        1 => any::<u32>().prop_map(|version| Command::RaiseVersion(ProtocolVersion(version))),
    ]
}

pub(crate) fn request() -> impl Strategy<Value = Request> {
    let attach = (
        request_number(),
        option::of(lineage()),
        vec(database(), 0..=RESOURCE_COUNT_MAX),
    )
        .prop_map(|(request, lineage, resources)| Request::Attach {
            request,
            lineage,
            resources,
        });
    // Opaque here, so any bytes will do; the longest are rare.
    let bytes = prop_oneof![
        9 => vec(any::<u8>(), 0..200),
        1 => Just(vec![0xa5; COMMAND_BYTES_MAX]),
    ]
    .boxed();
    let decide = (request_number(), bytes.clone()).prop_map(|(request, bytes)| Request::Decide {
        request,
        command: Bytes::from(bytes),
    });
    let prepare_and_decide = (request_number(), bytes, open_branches()).prop_map(|(request, bytes, open)| {
        Request::PrepareAndDecide {
            request,
            command: Bytes::from(bytes),
            open,
        }
    });
    let voted = (branch(), resource(), vote()).prop_map(|(branch, resource, vote)| {
        Request::Voted(BranchVote {
            branch,
            resource,
            vote,
        })
    });
    let inquire =
        (branch(), resource(), lineage(), millis()).prop_map(|(branch, resource, lineage, deadline)| {
            Request::Inquire {
                branch,
                resource,
                lineage,
                deadline,
            }
        });
    prop_oneof![
        attach,
        decide,
        prepare_and_decide,
        voted,
        instance().prop_map(|instance| Request::Introduce { instance }),
        inquire,
        (branch(), resource()).prop_map(|(branch, resource)| Request::Acknowledge { branch, resource }),
        (branch(), resource(), text()).prop_map(|(branch, resource, text)| Request::Hazard {
            branch,
            resource,
            text
        }),
        (resource(), any::<u64>()).prop_map(|(resource, question)| Request::Proved { resource, question }),
        (request_number(), gtid()).prop_map(|(request, gtid)| Request::Outcome { request, gtid }),
        (request_number(), gtid()).prop_map(|(request, gtid)| Request::AwaitDelivery { request, gtid }),
        (request_number(), ask()).prop_map(|(request, ask)| Request::Locks { request, ask }),
    ]
}

fn instance() -> impl Strategy<Value = InstanceId> {
    any::<[u8; 16]>().prop_map(InstanceId)
}

/// In order, each call once, at least one.
fn open_branches() -> impl Strategy<Value = Vec<OpenBranch>> {
    let one = (
        call(),
        execution(),
        resource(),
        instance(),
        any::<u64>(),
        1..=u32::MAX,
    );
    vec(one, 1..=BRANCH_COUNT_MAX).prop_map(|all| {
        let all = all
            .into_iter()
            .map(|(call, execution, resource, instance, token, call_count)| {
                let open = OpenBranch {
                    call,
                    execution,
                    resource,
                    instance,
                    token: OpenToken(token),
                    call_count,
                };
                (call, open)
            });
        let by_call: std::collections::BTreeMap<CallId, OpenBranch> = all.collect();
        by_call.into_values().collect()
    })
}

fn vote() -> impl Strategy<Value = Vote> {
    prop_oneof![
        any::<u64>().prop_map(|proof| Vote::Commit { proof }),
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

pub(crate) fn refusal() -> impl Strategy<Value = Refusal> {
    let leader = option::of((1..=u8::MAX).prop_map(ReplicaId));
    prop_oneof![
        leader.prop_map(|leader| Refusal::NotLeader { leader }),
        text().prop_map(|what| Refusal::Overloaded { what }),
        text().prop_map(|text| Refusal::Invalid { text }),
        any::<u64>().prop_map(|ahead_ms| Refusal::FromFuture { ahead_ms }),
        any::<u64>().prop_map(|ahead_ms| Refusal::ClocksUnconfirmed { ahead_ms }),
        lineage().prop_map(|expected| Refusal::ForeignLineage { expected }),
        text().prop_map(|text| Refusal::NotFound { text }),
        text().prop_map(|text| Refusal::ReadOnly { text }),
    ]
}

fn branch_status() -> impl Strategy<Value = BranchStatus> {
    let delivery = prop_oneof![
        Just(DeliveryStatus::Pending),
        Just(DeliveryStatus::Acknowledged),
        text().prop_map(DeliveryStatus::Hazard),
        Just(DeliveryStatus::Settled),
    ];
    (option::of((call(), execution())), database(), delivery).prop_map(|(id, resource, delivery)| {
        BranchStatus {
            id,
            resource,
            delivery,
        }
    })
}

pub(crate) fn status() -> impl Strategy<Value = TransactionStatus> {
    prop_oneof![
        Just(TransactionStatus::Undecided),
        (vec(branch_status(), 0..=BRANCH_COUNT_MAX), any::<u32>()).prop_map(|(branches, read_only_count)| {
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

pub(crate) fn in_doubt_page() -> impl Strategy<Value = InDoubtPage> {
    let inquiring = || {
        (call(), execution(), database()).prop_map(|(call, execution, resource)| InquiringBranch {
            call,
            execution,
            resource,
        })
    };
    let state = prop_oneof![
        (millis(), vec(branch_status(), 0..=BRANCH_COUNT_MAX)).prop_map(|(recorded_at, branches)| {
            InDoubtState::Unfinished {
                recorded_at,
                branches,
            }
        }),
        (
            millis(),
            millis(),
            vec(inquiring(), 0..=BRANCH_COUNT_MAX),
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
    ];
    let transaction = (gtid(), state).prop_map(|(gtid, state)| InDoubt { gtid, state });
    let unheard = (database(), any::<bool>()).prop_map(|(database, is_connected)| UnheardDatabase {
        database,
        is_connected,
    });
    let restore = (millis(), option::of(millis()), vec(unheard, 0..4))
        .prop_map(|(from, up_to, unheard)| OpenRestore { from, up_to, unheard });
    (
        vec(transaction, 0..4),
        millis(),
        any::<u64>(),
        option::of(restore),
    )
        .prop_map(
            |(transactions, inquiries_since, inquiries_dropped_count, restore)| InDoubtPage {
                transactions,
                inquiries_since,
                inquiries_dropped_count,
                restore,
            },
        )
}

pub(crate) fn response() -> impl Strategy<Value = Response> {
    let answer = prop::sample::select(&[Answer::Committed, Answer::Aborted, Answer::Undecided]);
    let outcome = prop::sample::select(&[Outcome::Committed, Outcome::Aborted]);
    prop_oneof![
        (request_number(), lineage(), any::<u32>()).prop_map(|(request, lineage, restore_count)| {
            Response::Attached {
                request,
                lineage,
                restore_count,
            }
        }),
        (request_number(), decision())
            .prop_map(|(request, decision)| Response::Recorded { request, decision }),
        (branch(), answer).prop_map(|(branch, answer)| Response::Answered { branch, answer }),
        (branch(), resource(), outcome, any::<u64>()).prop_map(|(branch, resource, outcome, proof)| {
            Response::Deliver {
                branch,
                resource,
                outcome,
                proof,
            }
        }),
        (branch(), resource(), any::<u64>(), any::<u32>()).prop_map(
            |(branch, resource, token, call_count)| Response::Prepare {
                branch,
                resource,
                token: OpenToken(token),
                call_count,
            }
        ),
        (resource(), millis(), vec(gtid(), 0..20)).prop_map(|(resource, watermark, unfinished)| {
            Response::Watermark {
                resource,
                up_to: watermark,
                unfinished,
            }
        }),
        (resource(), any::<u64>(), vec(gtid(), 0..20)).prop_map(|(resource, question, gtids)| {
            Response::Prove {
                resource,
                question,
                gtids,
            }
        }),
        (request_number(), status()).prop_map(|(request, status)| Response::Status { request, status }),
        (request_number(), gtid()).prop_map(|(request, gtid)| Response::Delivered { request, gtid }),
        (request_number(), refusal()).prop_map(|(request, refusal)| Response::Refused { request, refusal }),
        (request_number(), locks_answer()).prop_map(|(request, answer)| Response::Locks { request, answer }),
    ]
}

/// The name of a topic or of a consumer.
fn name() -> impl Strategy<Value = String> {
    prop_oneof!["\\PC{1,20}", Just("x".repeat(128))]
}

fn position() -> impl Strategy<Value = Position> {
    (1..=u64::MAX).prop_map(Position)
}

fn watermark() -> impl Strategy<Value = Watermark> {
    let unsettled = prop_oneof![
        4 => prop::collection::btree_set(position(), 0..20),
        1 => Just((1..=UNSETTLED_COUNT_MAX as u64).map(Position).collect()),
    ];
    (position(), unsettled).prop_map(|(up_to, unsettled)| Watermark {
        up_to,
        unsettled: unsettled.into_iter().collect(),
    })
}

fn delivery() -> impl Strategy<Value = Delivery> {
    let place = (
        any::<[u8; 16]>(),
        position(),
        any::<u64>(),
        any::<u32>(),
        option::of(position()),
    );
    let headers = prop_oneof![
        4 => btree_map(".{0,10}", ".{0,10}", 0..4),
        1 => Just((0..HEADER_COUNT_MAX).map(|n| (n.to_string(), String::new())).collect()),
    ];
    let content = (
        name(),
        vec(any::<u8>(), 0..=MESSAGE_KEY_BYTES_MAX),
        any::<u64>(),
        headers,
        vec(any::<u8>(), 0..200),
        millis(),
    );
    (place, content).prop_map(|(place, content)| {
        let (id, position, fence, attempt, previous) = place;
        let (topic, key, sequence, headers, body, published_at) = content;
        Delivery {
            id: MessageId(id),
            position,
            fence: Fence(fence),
            attempt,
            previous,
            topic,
            key: key.into(),
            sequence: Sequence(sequence),
            headers,
            body: body.into(),
            published_at,
        }
    })
}

pub(crate) fn relay_frame() -> impl Strategy<Value = RelayFrame> {
    let hello = (resource(), option::of(lineage()), name()).prop_map(|(source, lineage, consumer)| {
        RelayFrame::Hello(Hello {
            source,
            lineage,
            consumer,
        })
    });
    prop_oneof![
        2 => hello,
        4 => vec(delivery(), 0..4).prop_map(RelayFrame::Deliver),
        1 => delivery().prop_map(|delivery| RelayFrame::Deliver(vec![delivery; DELIVERY_COUNT_MAX])),
        3 => watermark().prop_map(RelayFrame::Watermark),
    ]
}

fn answered() -> impl Strategy<Value = Answered> {
    let answer = prop_oneof![
        Just(message::Answer::Applied),
        Just(message::Answer::Duplicate),
        text().prop_map(|text| message::Answer::Failed { text }),
        position().prop_map(|missing| message::Answer::Gap { missing }),
        Just(message::Answer::Stale),
        text().prop_map(|text| message::Answer::Busy { text }),
    ];
    (position(), any::<u64>(), answer).prop_map(|(position, fence, answer)| Answered {
        position,
        fence: Fence(fence),
        answer,
    })
}

pub(crate) fn inbox_frame() -> impl Strategy<Value = InboxFrame> {
    prop_oneof![
        (resource(), any::<u64>(), any::<u64>()).prop_map(|(resource, up_to, applied)| {
            InboxFrame::Welcome(Welcome {
                resource,
                watermark: Position(up_to),
                highest_applied: Position(applied),
            })
        }),
        vec(answered(), 0..=DELIVERY_COUNT_MAX).prop_map(InboxFrame::Answers),
        any::<u64>().prop_map(|up_to| InboxFrame::WatermarkReached(Position(up_to))),
    ]
}
