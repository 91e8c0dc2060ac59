//! The identities in a run with authentication. The simulator has no certificates: a session simply has the
//! subject that the transport would have derived from one.

use synod_proto::auth::{Identity, Role, Subject};
use synod_proto::ids::{CallId, ExecutionId, ReplicaId, ResourceId};

/// Returns the subject with this role and name.
pub fn subject(role: Role, name: &str) -> Subject {
    let identity: Identity = format!("spiffe://sim/{role}/{name}")
        .parse()
        .expect("the name is valid in an identity");
    Subject::new(role, identity)
}

/// Returns the subject that all instances of a scripted database's service share.
pub fn service_of(resource: ResourceId) -> Subject {
    subject(Role::Service, &resource.to_string())
}

/// Returns the subject of a second service that can reach a scripted database, and sometimes owns it.
pub fn successor() -> Subject {
    subject(Role::Service, "successor")
}

/// Returns the address at which a replica's peers know it.
pub fn peer_address(replica: ReplicaId) -> String {
    format!("replica-{replica}:1")
}

pub fn intruder(role: Role) -> Subject {
    subject(role, "intruder")
}

/// Appears in every text that the intruder sends, so that the checker recognizes it anywhere.
pub const FORGED: &str = "forged";

/// Marks the cause of a forged abort, whose text the leader would remove.
pub const FORGED_BRANCH: (CallId, ExecutionId) = (CallId(u64::MAX), ExecutionId(u64::MAX));
