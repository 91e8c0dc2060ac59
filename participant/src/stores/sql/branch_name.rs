//! The name of a prepared branch in the database. It contains all that another process needs to finish the branch.

use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, Lineage, ResourceId, UnixMillis};

use crate::resource::BranchContext;

/// Two parts of at most 64 characters, as MariaDB wants them, of letters, digits and `_`: they stand in statements as they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::stores) struct BranchName {
    /// `synod_`, the beginning of the resource's id, and the gtid. The id is there because a server lists the branches
    /// of all its databases.
    pub(in crate::stores) global: String,
    /// Call, execution and deadline; for MariaDB also the connection that prepared the branch.
    pub(in crate::stores) branch: String,
}

impl BranchName {
    /// What the names of all branches of a resource begin with.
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
        // Twelve digits are 8,900 years.
        let deadline = context.deadline.0.min((1 << 48) - 1);
        Self {
            global: format!("{}{gtid:032x}", Self::prefix(resource)),
            branch: format!("{:016x}_{:016x}_{:012x}", call.0, execution.0, deadline),
        }
    }

    /// The branch with this name; `None` if it is not a branch of this resource. The number is what the store has added to the name.
    pub(in crate::stores) fn read(
        resource: ResourceId,
        lineage: Lineage,
        global: &str,
        branch: &str,
    ) -> Option<(BranchContext, u64)> {
        let hex = |text: &str| u64::from_str_radix(text, 16).ok();
        let gtid = global.strip_prefix(&Self::prefix(resource))?;
        let gtid = u128::from_str_radix(gtid, 16).ok()?;
        let mut parts = branch.split('_');
        let (call, execution, deadline) = (hex(parts.next()?)?, hex(parts.next()?)?, hex(parts.next()?)?);
        let context = BranchContext {
            branch: BranchId {
                gtid: Gtid::from_bytes(gtid.to_be_bytes()).ok()?,
                call: CallId(call),
                execution: ExecutionId(execution),
            },
            lineage,
            deadline: UnixMillis(deadline),
        };
        Some((context, parts.next().and_then(hex).unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// D6, E3, E6: the name is a part of statements, and has room for all.
    #[test]
    fn a_name_holds_the_whole_branch() {
        let resource = ResourceId([0xab; 16]);
        let lineage = Lineage([7; 16]);
        let context = BranchContext {
            branch: BranchId {
                gtid: Gtid::new(UnixMillis(1_700_000_000_000), [0xff; 10]),
                call: CallId(u64::MAX),
                execution: ExecutionId(1),
            },
            lineage,
            deadline: UnixMillis(1_700_000_030_000),
        };
        let BranchName { global, branch } = BranchName::new(resource, &context);
        assert!(global.len() <= 64 && branch.len() + 17 <= 64);
        assert_eq!(
            BranchName::read(resource, lineage, &global, &branch),
            Some((context.clone(), 0))
        );
        let with_connection = format!("{branch}_{:x}", 77);
        assert_eq!(
            BranchName::read(resource, lineage, &global, &with_connection),
            Some((context, 77))
        );
        for (global, branch) in [("synod_1", &*branch), (&*global, "1_2"), ("pg_gid_1_2", &*branch)] {
            assert_eq!(BranchName::read(resource, lineage, global, branch), None);
        }
        assert_eq!(
            BranchName::read(ResourceId([1; 16]), lineage, &global, &branch),
            None
        );
    }
}
