//! The requests that an intruder can forge from what it knows.

use crate::identities::{FORGED, FORGED_BRANCH, intruder};
use crate::script;
use crate::world::World;
use bytes::Bytes;
use synod_proto::auth::Role;
use synod_proto::command::{Decide, Proposal, RequiredLock};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::history::{Blocker, EncodedReport};
use synod_proto::ids::{
    BranchId, ClaimId, Gtid, InstanceId, LeaseId, ReplicaId, RequestId, ResourceId, Version,
};
use synod_proto::locks::{
    ForceRelease, LeaseGrant, ListKind, LockClaim, LockCommand, LockMode, LockName, LockServiceRequest,
    PutValue,
};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{
    AbortCause, AbortKind, BranchVote, MemberAction, OperatorAction, Progress, SessionRequest,
    TransactionFilter, Vote,
};
use synod_proto::text::AuditInfo;

/// The intruder's own database, which it may attach as a service.
pub(super) const OWN_DATABASE: ResourceId = ResourceId([0xbd; 16]);

/// Something of another client that the intruder has learned about.
#[derive(Clone, Debug)]
pub(super) enum Target {
    Database(ResourceId),
    /// A branch, its database and, if it is asked to vote, the instance that holds it.
    Branch(BranchId, ResourceId, Option<InstanceId>),
    /// A lease, and one of its claims with a lock's name.
    Lease(LeaseId, Option<(ClaimId, LockName)>),
    Replica(ReplicaId),
}

/// Builds the requests of one session.
pub(super) struct Forger<'a> {
    world: &'a World,
    /// A new transaction, for the intruder's own proposals.
    gtid: Gtid,
    request_count: u64,
}

impl<'a> Forger<'a> {
    pub(super) fn new(world: &'a World, gtid: Gtid) -> Self {
        Self {
            world,
            gtid,
            request_count: 0,
        }
    }

    pub(super) fn attach(
        &mut self,
        resource: Option<ResourceId>,
        instance: Option<InstanceId>,
        for_recovery: bool,
    ) -> SessionRequest {
        let name = DatabaseName::new(FORGED);
        SessionRequest::Attach {
            request: self.next_id(),
            cluster_id: None,
            resources: Vec::from_iter(resource.map(|id| Database { id, name })),
            instance,
            for_recovery,
        }
    }

    /// Returns every request against the target, whatever the role that will send it.
    pub(super) fn against(&mut self, target: &Target) -> Vec<SessionRequest> {
        match target {
            Target::Database(resource) => self.against_database(*resource),
            Target::Branch(branch, resource, _) => {
                let mut requests = self.against_branch(*branch, *resource);
                requests.extend(self.against_database(*resource));
                requests
            }
            Target::Lease(lease, claim) => self.against_lease(*lease, claim.clone()),
            Target::Replica(replica) => self.against_cluster(*replica),
        }
    }

    fn against_database(&mut self, resource: ResourceId) -> Vec<SessionRequest> {
        let owner = intruder(Role::Service).identity().clone();
        vec![
            self.attach(Some(resource), None, true),
            self.attach(Some(resource), None, false),
            // The leader takes any higher number for its current query.
            SessionRequest::Proved {
                resource,
                query_id: u64::MAX,
            },
            self.intervene(OperatorAction::SetOwner(resource, owner)),
        ]
    }

    fn against_branch(&mut self, branch: BranchId, resource: ResourceId) -> Vec<SessionRequest> {
        let gtid = branch.gtid;
        let mut requests = reports(branch, resource);
        requests.extend([
            SessionRequest::Inquire {
                branch,
                resource,
                cluster_id: script::cluster_id(self.world),
                // Already over, so that the inquiry would abort the transaction.
                deadline: gtid.began_at(),
            },
            SessionRequest::Outcome {
                request: self.next_id(),
                gtid,
            },
            SessionRequest::AwaitDelivery {
                request: self.next_id(),
                gtid,
            },
            self.intervene(OperatorAction::Settle(branch)),
            self.intervene(OperatorAction::CommitLost(gtid)),
        ]);
        for kind in [AbortKind::Operator, AbortKind::Deadline, AbortKind::Requested] {
            let mut cause = AbortCause::new(kind, format!("ada: {FORGED}"));
            cause.branch = Some(FORGED_BRANCH);
            let branches = Vec::new();
            let abort = script::propose(self.world, gtid, Proposal::Abort { cause, branches });
            requests.push(self.decide(&abort));
        }
        requests
    }

    fn against_lease(&mut self, lease: LeaseId, claim: Option<(ClaimId, LockName)>) -> Vec<SessionRequest> {
        let locks = self.world.checkers.log.reference().locks();
        let own_name: LockName = FORGED.parse().expect("a valid name");
        let mut requests = vec![self.locks(LockServiceRequest::KeepAlive(lease))];
        let mut commands = vec![
            LockCommand::Grant(LeaseGrant {
                lease,
                ttl_ms: 1_000,
                lock_delay_ms: 0,
                holder: FORGED.to_string(),
                owner: Some(crate::identities::successor().identity().clone()),
            }),
            LockCommand::Claim(LockClaim {
                lease,
                id: ClaimId(u64::MAX),
                names: vec![own_name],
                mode: LockMode::Exclusive,
                waits: false,
                value: None,
            }),
            LockCommand::Expire(lease, locks.version_of(lease).unwrap_or(Version::NONE)),
        ];
        if let Some((claim, name)) = claim {
            if let Some(token) = locks.token_of(lease, claim) {
                let (name, value) = (name.clone(), Some(Bytes::from_static(FORGED.as_bytes())));
                let mut commit = self.own_commit();
                commit.required_locks.push(RequiredLock {
                    name: name.clone(),
                    token,
                });
                requests.push(self.decide(&commit));
                let (expected, token, id) = (None, Some(token), self.world.now());
                commands.push(LockCommand::Put(PutValue {
                    name,
                    value,
                    expected,
                    token,
                    id,
                }));
            }
            let audit_info = audit_info();
            commands.push(LockCommand::ForceRelease(ForceRelease { name, audit_info }));
            commands.push(LockCommand::Release(lease, claim));
        }
        commands.push(LockCommand::Revoke(lease));
        requests.extend(
            commands
                .into_iter()
                .map(|command| self.locks(LockServiceRequest::Command(command))),
        );
        requests
    }

    fn against_cluster(&mut self, replica: ReplicaId) -> Vec<SessionRequest> {
        let (after, filter, max_count) = (None, TransactionFilter::All, 10);
        let commit = self.own_commit();
        let mut requests = vec![
            SessionRequest::List {
                request: self.next_id(),
                after,
                filter,
                max_count,
            },
            SessionRequest::ListInDoubt {
                request: self.next_id(),
                after,
                max_count,
            },
            self.attach(None, None, false),
            self.attach(None, Some(InstanceId([0xee; 16])), false),
            self.decide(&commit),
        ];
        for what in [ListKind::Locks, ListKind::Leases, ListKind::Values] {
            let (prefix, after) = (String::new(), None);
            requests.push(self.locks(LockServiceRequest::List { what, prefix, after }));
        }
        let actions = [
            OperatorAction::ConfirmClocks,
            OperatorAction::EndRestore,
            OperatorAction::ChangeMember(MemberAction::Lead, replica),
            OperatorAction::ChangeMember(MemberAction::Remove, replica),
        ];
        requests.extend(actions.map(|action| self.intervene(action)));
        requests
    }

    fn own_commit(&self) -> Decide {
        let (branches, read_only_count) = (Vec::new(), 1);
        script::propose(
            self.world,
            self.gtid,
            Proposal::Commit {
                branches,
                read_only_count,
            },
        )
    }

    fn decide(&mut self, decide: &Decide) -> SessionRequest {
        SessionRequest::Decide {
            request: self.next_id(),
            command: decide.encode(),
            hints: RoutingHints::NONE,
            report: EncodedReport::NONE,
        }
    }

    fn intervene(&mut self, action: OperatorAction) -> SessionRequest {
        SessionRequest::Intervene {
            request: self.next_id(),
            action,
            audit_info: audit_info(),
        }
    }

    fn locks(&mut self, body: LockServiceRequest) -> SessionRequest {
        SessionRequest::Locks {
            request: self.next_id(),
            body,
        }
    }

    fn next_id(&mut self) -> RequestId {
        self.request_count += 1;
        RequestId(self.request_count)
    }
}

/// Returns what only a branch's own database may report, in the name of `resource`.
pub(super) fn reports(branch: BranchId, resource: ResourceId) -> Vec<SessionRequest> {
    let (text, cause) = (FORGED.to_string(), FORGED.to_string());
    let voted = |vote| {
        SessionRequest::Voted(BranchVote {
            branch,
            resource,
            vote,
        })
    };
    vec![
        voted(Vote::Abort { cause }),
        voted(Vote::ReadOnly),
        SessionRequest::Hazard {
            branch,
            resource,
            text,
        },
        SessionRequest::Acknowledge { branch, resource },
        SessionRequest::Progress(Progress {
            gtid: branch.gtid,
            report: EncodedReport::NONE,
            lock_wait: Some((resource, Blocker::Other(FORGED.to_string()))),
        }),
    ]
}

fn audit_info() -> AuditInfo {
    AuditInfo::new("ada", FORGED)
}
