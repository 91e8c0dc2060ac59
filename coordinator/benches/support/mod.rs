//! Generates the two-branch commits that the benchmarks use.
#![allow(dead_code, reason = "each benchmark uses a subset")]

use bytes::Bytes;
use synod_proto::command::{BranchRef, Decide, Proposal};
use synod_proto::ids::{CallId, ClusterId, ExecutionId, Gtid, ResourceId, UnixMillis};

/// Number of decisions per log entry.
pub(crate) const GROUP_COUNT: u64 = 128;

pub(crate) const CLUSTER_ID: ClusterId = ClusterId([7; 16]);
pub(crate) const RESOURCES: [ResourceId; 2] = [ResourceId([1; 16]), ResourceId([2; 16])];
pub(crate) const START_TIME: UnixMillis = UnixMillis(1_700_000_000_000);

/// Returns a gtid. As in production, gtids within one millisecond are unordered.
pub(crate) fn gtid(began_at: UnixMillis, number: u64) -> Gtid {
    let mut random = [0; 10];
    random[2..].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
    Gtid::new(began_at, random)
}

/// Returns a two-branch commit that is unique for `number`.
pub(crate) fn decide(number: u64) -> Decide {
    let branch = |index: usize| BranchRef {
        call: CallId(index as u64),
        execution: ExecutionId(number),
        resource: RESOURCES[index],
    };
    Decide {
        cluster_id: CLUSTER_ID,
        gtid: gtid(START_TIME.plus(number / 100), number),
        deadline: START_TIME.plus(30_000),
        proposal: Proposal::Commit {
            branches: vec![branch(0), branch(1)],
            read_only_count: 0,
        },
        required_locks: Vec::new(),
    }
}

pub(crate) fn commands(from: u64) -> Vec<Bytes> {
    (from..from + GROUP_COUNT)
        .map(|number| decide(number).encode())
        .collect()
}
