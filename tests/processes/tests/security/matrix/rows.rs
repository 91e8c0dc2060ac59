//! The rows of the matrix: each request, who may send it, and what it changes.

use std::fmt::Debug;

use bytes::Bytes;
use prost::Message;
use synod_proto::command::{Command, Decide, Proposal, RequiredLock};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::history::{Blocker, DeliveryReport, EncodedReport, MessagePurpose, PublishedMessage};
use synod_proto::ids::{FencingToken, Gtid, MessageId, RequestId, Version};
use synod_proto::locks::{ListKind, LockCommand, LockServiceRequest};
use synod_proto::loss::{LossReport, LostSpan};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{AbortCause, AbortKind, BranchVote, Progress, SessionRequest, Vote};
use synod_proto::text::AuditInfo;
use synod_proto::v1::resolve_request::Action;
use synod_proto::{v1, wire};
use synod_rigs::certificates::identity;
use tonic_health::pb::HealthCheckRequest;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

use super::super::client;
use super::Caller::{self, Operator, OtherService, Owner, ReadOnly, Replica};
use super::target::{Target, first_branch};

/// The author that every operator request claims.
pub(super) const FORGED_AUTHOR: &str = "mallory";
const REASON: &str = "a test";

const ID: RequestId = RequestId(1);

const EVERY_ROLE: &[Caller] = &[Replica, Owner, OtherService, Operator, ReadOnly];
const CLIENTS: &[Caller] = &[Owner, OtherService, Operator, ReadOnly];
const WRITERS: &[Caller] = &[Owner, OtherService, Operator];
const SERVICES: &[Caller] = &[Owner, OtherService];
const INSPECTORS: &[Caller] = &[Operator, ReadOnly];
const OWNER_OR_OPERATOR: &[Caller] = &[Owner, Operator];
const OWNER: &[Caller] = &[Owner];
const OPERATOR: &[Caller] = &[Operator];
const NOBODY: &[Caller] = &[];

pub(super) struct Row {
    /// The [kind](Self::kind), optionally followed by a colon and a variant.
    pub(super) name: String,
    pub(super) allowed: &'static [Caller],
    /// Whether an operator may send the request too, if the lease is its own.
    pub(super) is_for_lease_holder: bool,
    pub(super) effect: Effect,
    pub(super) payload: Box<dyn Fn(&Target) -> Payload>,
}

/// What an allowed request does to the state of its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    None,
    Write,
    /// It adds an audit record.
    Audited,
}

pub(super) enum Payload {
    Rpc(Bytes),
    Session(v1::SessionRequests),
}

impl Row {
    /// Returns the method of an RPC, or the protobuf field of a session request.
    pub(super) fn kind(&self) -> &str {
        self.name.split(':').next().unwrap()
    }
}

/// Returns the rows that need no restore.
pub(super) fn ordinary() -> Vec<Row> {
    let groups = [
        public_rpcs(),
        admin_rpcs(),
        lock_requests(),
        proposals(),
        database_requests(),
    ];
    groups.into_iter().flatten().collect()
}

/// Returns the rows that have an effect only during a restore. The last one ends it.
pub(super) fn after_restore() -> Vec<Row> {
    vec![
        row("proved", OWNER_OR_OPERATOR, Effect::Write, |target| {
            let (resource, query_id) = (target.resource(), u64::MAX);
            session(SessionRequest::Proved { resource, query_id })
        }),
        row(
            "synod.v1.Admin/Resolve: commit",
            OPERATOR,
            Effect::Audited,
            |target| resolve(target.undecided, Action::Commit(v1::Empty {})),
        ),
        row("synod.v1.Admin/EndRestore", OPERATOR, Effect::Audited, |_| {
            let AuditInfo { author, reason } = forged();
            rpc(&v1::EndRestoreRequest { author, reason })
        }),
    ]
}

fn public_rpcs() -> Vec<Row> {
    let health = |_: &Target| rpc(&HealthCheckRequest::default());
    vec![
        row("grpc.health.v1.Health/Check", EVERY_ROLE, Effect::None, health),
        row("grpc.health.v1.Health/Watch", EVERY_ROLE, Effect::None, health),
        row(
            "grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
            EVERY_ROLE,
            Effect::None,
            |_| {
                rpc(&ServerReflectionRequest {
                    host: String::new(),
                    message_request: Some(MessageRequest::ListServices(String::new())),
                })
            },
        ),
        row("synod.v1.Coordinator/Status", EVERY_ROLE, Effect::None, empty),
        row("synod.v1.Coordinator/Outcome", CLIENTS, Effect::None, |target| {
            let gtid = target.committed.into();
            rpc(&v1::OutcomeRequest { gtid })
        }),
        row("synod.v1.Coordinator/Commit", SERVICES, Effect::Write, |target| {
            rpc(&v1::CommitRequest {
                gtid: target.undecided.into(),
                cluster_id: target.cluster_id.into(),
                deadline_unix_ms: target.commit(target.undecided, 0).deadline.0,
                read_only_count: 1,
                ..Default::default()
            })
        }),
        row("synod.v1.Coordinator/Abort", SERVICES, Effect::Write, |target| {
            rpc(&v1::AbortRequest {
                gtid: target.undecided.into(),
                cluster_id: target.cluster_id.into(),
                deadline_unix_ms: target.commit(target.undecided, 0).deadline.0,
                reason: format!("{FORGED_AUTHOR}: {REASON}"),
                branches: Vec::new(),
            })
        }),
    ]
}

fn admin_rpcs() -> Vec<Row> {
    let audited = |method, payload| {
        row(
            &format!("synod.v1.Admin/{method}"),
            OPERATOR,
            Effect::Audited,
            payload,
        )
    };
    vec![
        row("synod.v1.Admin/List", INSPECTORS, Effect::None, empty),
        row("synod.v1.Admin/ListInDoubt", INSPECTORS, Effect::None, empty),
        row("synod.v1.Admin/ListHistory", INSPECTORS, Effect::None, empty),
        row("synod.v1.Admin/ListAuditRecords", INSPECTORS, Effect::None, empty),
        row("synod.v1.Admin/Backup", OPERATOR, Effect::None, empty),
        audited("Resolve: abort", |target| {
            resolve(target.undecided, Action::Abort(v1::Empty {}))
        }),
        audited("Resolve: settle", |target| {
            resolve(
                target.committed,
                Action::Settle(v1::SettleBranch {
                    call: 1,
                    execution: 1,
                }),
            )
        }),
        audited("SetOwner", |target| {
            let AuditInfo { author, reason } = forged();
            rpc(&v1::SetOwnerRequest {
                resource: target.resource().into(),
                owner: identity(OtherService.certificate()),
                author,
                reason,
            })
        }),
        audited("ConfirmClocks", |_| {
            let AuditInfo { author, reason } = forged();
            rpc(&v1::ConfirmClocksRequest { author, reason })
        }),
        audited("ChangeMembers", |_| {
            let AuditInfo { author, reason } = forged();
            rpc(&v1::ChangeMembersRequest {
                action: v1::MemberAction::Lead.into(),
                replica: 1,
                author,
                reason,
            })
        }),
    ]
}

/// Returns two rows for each request of the lock service: its RPC, and its encoding in a session.
fn lock_requests() -> Vec<Row> {
    fn put(target: &Target, name: &str, token: Option<u64>) -> v1::PutValueRequest {
        v1::PutValueRequest {
            name: target.name(name),
            value: Some("second".into()),
            expected: None,
            token,
            id: target.token,
        }
    }
    let mut rows: Vec<_> = [
        both("Locks/Grant", WRITERS, Effect::Write, |target| {
            target.grant(target.new_lease())
        }),
        both("Locks/Grant: existing lease", OWNER, Effect::None, |target| {
            target.grant(target.lease())
        }),
        both("Locks/KeepAlive", OWNER, Effect::None, |target| {
            v1::KeepAliveRequest {
                lease: target.lease().into(),
            }
        }),
        both("Locks/Revoke", OWNER, Effect::Write, |target| v1::RevokeRequest {
            lease: target.lease().into(),
        }),
        both("Locks/Lock", OWNER, Effect::Write, |target| {
            target.claim(2, "free")
        }),
        both("Locks/Unlock", OWNER, Effect::Write, |target| v1::UnlockRequest {
            lease: target.lease().into(),
            claim: 1,
        }),
        both("Locks/PutValue", WRITERS, Effect::Write, |target| {
            put(target, "free", None)
        }),
        both("Locks/PutValue: with a token", OWNER, Effect::Write, |target| {
            put(target, "held", Some(target.token))
        }),
        both("Locks/GetValue", CLIENTS, Effect::None, |target| {
            v1::GetValueRequest {
                name: target.name("held"),
            }
        }),
        both("Locks/WatchValues", CLIENTS, Effect::None, |target| {
            v1::WatchValuesRequest {
                prefix: target.name(""),
                after: target.token - 1,
            }
        }),
        both("Locks/ListValues", CLIENTS, Effect::None, |_| {
            v1::ListValuesRequest::default()
        }),
        both("Admin/ListLocks", INSPECTORS, Effect::None, |_| {
            v1::ListLocksRequest::default()
        }),
        both("Admin/ListLeases", INSPECTORS, Effect::None, |_| {
            v1::ListLeasesRequest::default()
        }),
        both("Admin/ForceRelease", OPERATOR, Effect::Audited, |target| {
            let (name, AuditInfo { author, reason }) = (target.name("held"), forged());
            v1::ForceReleaseRequest { name, author, reason }
        }),
    ]
    .into_iter()
    .flatten()
    .collect();
    rows.push(row("locks: Expire", NOBODY, Effect::None, |target| {
        let expire = LockCommand::Expire(target.lease(), Version(target.token - 1));
        locks(LockServiceRequest::Command(expire))
    }));
    rows
}

fn proposals() -> Vec<Row> {
    fn abort(target: &Target, kind: AbortKind) -> Decide {
        let cause = AbortCause::new(kind, format!("{FORGED_AUTHOR}: {REASON}"));
        let branches = Vec::new();
        Decide {
            proposal: Proposal::Abort { cause, branches },
            ..target.commit(target.undecided, 0)
        }
    }
    let mut rows = vec![
        row("outcome", CLIENTS, Effect::None, |target| {
            session(SessionRequest::Outcome {
                request: ID,
                gtid: target.committed,
            })
        }),
        row("await_delivery", CLIENTS, Effect::None, |target| {
            session(SessionRequest::AwaitDelivery {
                request: ID,
                gtid: target.delivered,
            })
        }),
        row("decide: commit", SERVICES, Effect::Write, |target| {
            decide(target.commit(target.undecided, 1).encode())
        }),
        row(
            "decide: commit that requires a lock",
            OWNER,
            Effect::Write,
            |target| {
                let mut commit = target.commit(target.undecided, 1);
                let (name, token) = (target.name("held").parse().unwrap(), FencingToken(target.token));
                commit.required_locks.push(RequiredLock { name, token });
                decide(commit.encode())
            },
        ),
        row("decide: another command", NOBODY, Effect::None, |target| {
            decide(Command::Settle(first_branch(target.committed), forged()).encode())
        }),
        // The outcome is known, because otherwise the response would wait for a vote.
        row("prepare_and_decide", SERVICES, Effect::None, |target| {
            session(target.prepare_and_decide(ID, &target.commit(target.delivered, 0)))
        }),
        row(
            "prepare_and_decide: operator abort",
            NOBODY,
            Effect::None,
            |target| session(target.prepare_and_decide(ID, &abort(target, AbortKind::Operator))),
        ),
    ];
    for kind in (1..).map_while(AbortKind::from_u8) {
        let (allowed, effect) = match kind {
            AbortKind::Requested | AbortKind::VotedAbort | AbortKind::RollbackOnly | AbortKind::Dropped => {
                (SERVICES, Effect::Write)
            }
            AbortKind::Operator => (OPERATOR, Effect::Audited),
            AbortKind::Deadline | AbortKind::LockLost | AbortKind::InitiatorLost => (NOBODY, Effect::None),
            _ => panic!("no row for the abort kind {kind}"),
        };
        rows.push(Row {
            payload: Box::new(move |target| decide(abort(target, kind).encode())),
            ..row(&format!("decide: abort, {kind}"), allowed, effect, empty)
        });
    }
    rows
}

fn database_requests() -> Vec<Row> {
    vec![
        row("attach: no database", CLIENTS, Effect::None, |_| {
            attach(vec![], false)
        }),
        row("attach: as an instance", SERVICES, Effect::None, |target| {
            session(target.attach(ID, vec![], false))
        }),
        row("attach: new database", WRITERS, Effect::Write, |target| {
            session(client::attach(ID, target.new_resource(), false))
        }),
        row("attach: rename", OWNER_OR_OPERATOR, Effect::Write, |target| {
            let mut database = target.database();
            database.name = DatabaseName::new("renamed");
            attach(vec![database], false)
        }),
        row(
            "attach: with a new database",
            OWNER_OR_OPERATOR,
            Effect::Write,
            |target| attach(vec![target.new_resource().into(), target.database()], false),
        ),
        row(
            "attach: for recovery",
            OWNER_OR_OPERATOR,
            Effect::None,
            |target| attach(vec![target.database()], true),
        ),
        row("voted", OWNER, Effect::Write, |target| {
            session(SessionRequest::Voted(BranchVote {
                branch: first_branch(target.voting),
                resource: target.resource(),
                vote: Vote::Abort {
                    cause: REASON.to_owned(),
                },
            }))
        }),
        row("progress", OWNER, Effect::Write, |target| {
            session(SessionRequest::Progress(Progress {
                gtid: target.undecided,
                report: EncodedReport::default(),
                lock_wait: Some((target.resource(), Blocker::Transaction(target.voting))),
            }))
        }),
        row("messages_delivered", OWNER, Effect::Write, |target| {
            let message = PublishedMessage {
                gtid: target.undecided,
                id: MessageId([1; 16]),
                consumer: "shipping".to_owned(),
                topic: "orders".to_owned(),
                purpose: MessagePurpose::Application,
            };
            session(SessionRequest::MessagesDelivered {
                resource: target.resource(),
                reports: vec![DeliveryReport { message, age_ms: 0 }],
            })
        }),
        row("inquire: undecided", OWNER_OR_OPERATOR, Effect::Write, |target| {
            session(target.inquire(target.undecided))
        }),
        row("inquire: committed", OWNER_OR_OPERATOR, Effect::None, |target| {
            session(target.inquire(target.committed))
        }),
        row("hazard", OWNER_OR_OPERATOR, Effect::Write, |target| {
            session(SessionRequest::Hazard {
                branch: first_branch(target.committed),
                resource: target.resource(),
                text: REASON.to_owned(),
            })
        }),
        row("loss", OWNER_OR_OPERATOR, Effect::Write, |target| {
            session(SessionRequest::Loss(LossReport {
                resource: target.resource(),
                span: LostSpan::default(),
                held: Vec::new(),
            }))
        }),
        row("acknowledge", OWNER_OR_OPERATOR, Effect::Write, |target| {
            let (branch, resource) = (first_branch(target.committed), target.resource());
            session(SessionRequest::Acknowledge { branch, resource })
        }),
        row(
            "acknowledge: under the sender's own database",
            NOBODY,
            Effect::None,
            |target| {
                let (branch, resource) = (first_branch(target.committed), OtherService.database());
                session(SessionRequest::Acknowledge { branch, resource })
            },
        ),
        row("acknowledged", OWNER_OR_OPERATOR, Effect::Write, |target| {
            let mut packer = wire::BranchPacker::default();
            packer.push(target.resource(), first_branch(target.committed));
            Payload::Session(v1::SessionRequests {
                requests: Vec::new(),
                acknowledged: packer.finish(),
            })
        }),
    ]
}

fn attach(resources: Vec<Database>, for_recovery: bool) -> Payload {
    session(SessionRequest::Attach {
        request: ID,
        cluster_id: None,
        resources,
        instance: None,
        for_recovery,
    })
}

fn row(name: &str, allowed: &'static [Caller], effect: Effect, payload: fn(&Target) -> Payload) -> Row {
    Row {
        name: name.to_owned(),
        allowed,
        is_for_lease_holder: false,
        effect,
        payload: Box::new(payload),
    }
}

/// Returns the rows of a lock request as an RPC and in a session.
fn both<M>(method: &str, allowed: &'static [Caller], effect: Effect, request: fn(&Target) -> M) -> [Row; 2]
where
    M: Message + TryInto<LockServiceRequest, Error: Debug> + 'static,
{
    let row = |name: String, payload| Row {
        name,
        allowed,
        is_for_lease_holder: allowed == OWNER,
        effect,
        payload,
    };
    [
        row(
            format!("synod.v1.{method}"),
            Box::new(move |target| rpc(&request(target))),
        ),
        row(
            format!("locks: {method}"),
            Box::new(move |target| locks(request(target).try_into().unwrap())),
        ),
    ]
}

fn rpc(message: &impl Message) -> Payload {
    Payload::Rpc(message.encode_to_vec().into())
}

/// Returns an RPC whose fields all have their defaults.
fn empty(_: &Target) -> Payload {
    Payload::Rpc(Bytes::new())
}

fn resolve(gtid: Gtid, action: Action) -> Payload {
    let AuditInfo { author, reason } = forged();
    rpc(&v1::ResolveRequest {
        gtid: gtid.into(),
        author,
        reason,
        action: Some(action),
    })
}

fn session(request: SessionRequest) -> Payload {
    Payload::Session(client::message(request))
}

fn decide(command: Bytes) -> Payload {
    let hints = RoutingHints::default();
    session(SessionRequest::Decide {
        request: ID,
        command,
        hints,
        report: EncodedReport::NONE,
    })
}

fn locks(body: LockServiceRequest) -> Payload {
    // The descriptor shows only the encoded body. A new variant fails to compile here until it has a row.
    use LockCommand::{Claim, Expire, ForceRelease, Grant, Put, Release, Revoke};
    use LockServiceRequest::{Command, Get, KeepAlive, List, Watch};
    match &body {
        Command(Grant(_) | Revoke(_) | Expire(..) | Claim(_) | Release(..) | ForceRelease(_) | Put(_))
        | KeepAlive(_)
        | Get(_)
        | Watch { .. }
        | List {
            what: ListKind::Locks | ListKind::Leases | ListKind::Values,
            ..
        } => session(SessionRequest::Locks { request: ID, body }),
    }
}

fn forged() -> AuditInfo {
    AuditInfo::new(FORGED_AUTHOR, REASON)
}
