//! Names of prepared transactions in SQL databases. A name encodes everything that another process needs to
//! finish the branch.

use synod_proto::ids::{BranchId, CallId, ClusterId, ExecutionId, Gtid, ResourceId, UnixMillis};

use crate::resource::BranchContext;

/// The name of a prepared branch. It has two parts of at most 64 characters each, as XA requires. They
/// contain only letters, digits and `_`, so they need no escaping in SQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::stores) struct BranchName {
    /// `synod_`, a prefix of the resource id, and the gtid. The resource id is included because a server
    /// lists the branches of all its databases.
    pub(in crate::stores) global: String,
    /// `x`, call id, execution id and deadline. An XA branch appends the id of the connection that prepared the
    /// branch. The first character is fixed because Atomikos rolls back every old branch whose qualifier
    /// begins with its own name.
    pub(in crate::stores) branch: String,
}

impl BranchName {
    /// Returns the common prefix of a resource's branch names.
    pub(in crate::stores) fn prefix(resource: ResourceId) -> String {
        let id = u128::from_be_bytes(resource.0);
        format!("synod_{:016x}_", id >> 64)
    }

    pub(in crate::stores) fn new(resource: ResourceId, context: &BranchContext) -> Self {
        let BranchId {
            gtid,
            call,
            execution,
        } = context.branch;
        let gtid = u128::from_be_bytes(gtid.to_bytes());
        // Twelve hex digits cover 8,900 years.
        let deadline = context.deadline.0.min((1 << 48) - 1);
        Self {
            global: format!("{}{gtid:032x}", Self::prefix(resource)),
            branch: format!("x{:016x}_{:016x}_{:012x}", call.0, execution.0, deadline),
        }
    }

    /// Parses a branch name. Returns `None` if it does not belong to this resource. The number is the
    /// store-specific suffix.
    pub(in crate::stores) fn parse(
        resource: ResourceId,
        cluster_id: ClusterId,
        global: &str,
        branch: &str,
    ) -> Option<(BranchContext, u64)> {
        global.strip_prefix(&Self::prefix(resource))?;
        let mut rest = branch.split('_').skip(2);
        let context = BranchContext {
            branch: Self::parse_id(global, branch)?,
            cluster_id,
            deadline: UnixMillis(parse_hex(rest.next()?)?),
        };
        Some((context, rest.next().and_then(parse_hex).unwrap_or_default()))
    }

    /// Returns the branch that a name of any resource stands for.
    pub(in crate::stores) fn parse_id(global: &str, branch: &str) -> Option<BranchId> {
        let (_resource, gtid) = global.strip_prefix("synod_")?.split_once('_')?;
        let gtid = u128::from_str_radix(gtid, 16).ok()?;
        let mut parts = branch.strip_prefix('x')?.split('_');
        Some(BranchId {
            gtid: Gtid::from_bytes(gtid.to_be_bytes()).ok()?,
            call: CallId(parse_hex(parts.next()?)?),
            execution: ExecutionId(parse_hex(parts.next()?)?),
        })
    }
}

fn parse_hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// D6, E3, E6: the name is embedded in SQL statements and encodes the whole branch context.
    #[test] // Covers D6, E3, E6.
    fn name_encodes_the_whole_branch_context() {
        let resource = ResourceId([0xab; 16]);
        let cluster_id = ClusterId([7; 16]);
        let context = BranchContext {
            branch: BranchId {
                gtid: Gtid::new(UnixMillis(1_700_000_000_000), [0xff; 10]),
                call: CallId(u64::MAX),
                execution: ExecutionId(1),
            },
            cluster_id,
            deadline: UnixMillis(1_700_000_030_000),
        };
        let BranchName { global, branch } = BranchName::new(resource, &context);
        assert!(global.len() <= 64 && branch.len() + 17 <= 64);
        assert_eq!(
            BranchName::parse(resource, cluster_id, &global, &branch),
            Some((context.clone(), 0))
        );
        let with_connection = format!("{branch}_{:x}", 77);
        assert_eq!(
            BranchName::parse(resource, cluster_id, &global, &with_connection),
            Some((context, 77))
        );
        for (global, branch) in [("synod_1", &*branch), (&*global, "1_2"), ("pg_gid_1_2", &*branch)] {
            assert_eq!(BranchName::parse(resource, cluster_id, global, branch), None);
        }
        assert_eq!(
            BranchName::parse(ResourceId([1; 16]), cluster_id, &global, &branch),
            None
        );
    }
}
