//! Commits of two branches, as a load makes them.
#![allow(dead_code, reason = "each bench uses its own part")]

use bytes::Bytes;
use synod_proto::command::{Decide, NamedBranch, Proposal};
use synod_proto::ids::{CallId, ExecutionId, Gtid, Lineage, ResourceId, UnixMillis};

/// Decisions in one entry.
pub(crate) const GROUP_COUNT: u64 = 128;

pub(crate) const LINEAGE: Lineage = Lineage([7; 16]);
pub(crate) const RESOURCES: [ResourceId; 2] = [ResourceId([1; 16]), ResourceId([2; 16])];
pub(crate) const BEGUN: UnixMillis = UnixMillis(1_700_000_000_000);

/// Gtids of one millisecond come in any order.
pub(crate) fn gtid(began_at: UnixMillis, number: u64) -> Gtid {
    let mut random = [0; 10];
    random[2..].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
    Gtid::new(began_at, random)
}

/// A commit of two branches; `number` tells it from the others.
pub(crate) fn decide(number: u64) -> Decide {
    let branch = |index: usize| NamedBranch {
        call: CallId(index as u64),
        execution: ExecutionId(number),
        resource: RESOURCES[index],
        proof: 0,
    };
    Decide {
        lineage: LINEAGE,
        gtid: gtid(BEGUN.plus(number / 100), number),
        deadline: BEGUN.plus(30_000),
        proposal: Proposal::Commit {
            branches: vec![branch(0), branch(1)],
            read_only_count: 0,
        },
        guards: Vec::new(),
    }
}

pub(crate) fn commands(from: u64) -> Vec<Bytes> {
    (from..from + GROUP_COUNT)
        .map(|number| decide(number).encode())
        .collect()
}
