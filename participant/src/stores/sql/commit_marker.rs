//! Commit markers. A branch inserts its marker before it votes, so the row is visible if and only if the
//! branch committed.

use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid};

use super::{Dialect, SqlValue, SystemDatabase};
use crate::resource::{ResourceError, Watermark};

/// Maximum number of transactions whose markers one statement deletes.
const MAX_FORGET_BATCH: usize = 4096;

fn values(branch: BranchId) -> [SqlValue; 3] {
    let gtid = branch.gtid.to_bytes();
    [gtid[..].into(), branch.call.0.into(), branch.execution.0.into()]
}

/// Returns the statement that inserts a branch's commit marker.
#[cfg(feature = "mysql")]
pub(in crate::stores) fn insert_marker_sql(dialect: &Dialect, branch: BranchId) -> String {
    dialect.fill("INSERT INTO synod_branch VALUES (?, ?, ?)", &values(branch))
}

/// Returns the query for a branch's commit marker.
pub(in crate::stores) fn select_marker_sql(dialect: &Dialect, branch: BranchId) -> String {
    let select = "SELECT execution FROM synod_branch WHERE gtid = ? AND call_number = ? AND execution = ?";
    dialect.fill(select, &values(branch))
}

/// Returns whether the branch's commit marker exists.
pub(in crate::stores) async fn has_commit_marker(
    database: &dyn SystemDatabase,
    branch: BranchId,
) -> Result<bool, ResourceError> {
    // In a transaction of its own, because the connection's default may be `READ UNCOMMITTED`.
    let select = select_marker_sql(database.dialect(), branch);
    Ok(!database.change(&[select]).await?.rows.is_empty())
}

/// Returns the branches of the given transactions that have a commit marker.
pub(in crate::stores) async fn committed(
    database: &dyn SystemDatabase,
    gtids: &[Gtid],
) -> Result<Vec<BranchId>, ResourceError> {
    if gtids.is_empty() {
        return Ok(Vec::new());
    }
    let values: Vec<SqlValue> = gtids.iter().map(|gtid| gtid.to_bytes()[..].into()).collect();
    let select = format!(
        "SELECT gtid, call_number, execution FROM synod_branch WHERE gtid IN ({})",
        vec!["?"; values.len()].join(", ")
    );
    let select = database.dialect().fill(&select, &values);
    let found = database.change(&[select]).await?;
    let branch = |row: &Vec<SqlValue>| {
        let [gtid, call, execution] = &row[..] else {
            return None;
        };
        Some(BranchId {
            gtid: Gtid::from_bytes(gtid.bytes().try_into().ok()?).ok()?,
            call: CallId(call.integer()),
            execution: ExecutionId(execution.integer()),
        })
    };
    Ok(found.rows.iter().filter_map(branch).collect())
}

/// Deletes markers below the watermark and returns how many were deleted.
pub(in crate::stores) async fn forget(
    database: &dyn SystemDatabase,
    watermark: &Watermark,
) -> Result<u64, ResourceError> {
    let dialect = database.dialect();
    // Gtids sort by begin time. Include the lower bound in the list, because SQL does not allow an empty
    // list.
    let first_kept = Gtid::new(watermark.up_to, [0; 10]);
    let kept = [first_kept]
        .into_iter()
        .chain(watermark.unfinished.iter().copied());
    let kept: Vec<SqlValue> = kept.map(|gtid| gtid.to_bytes()[..].into()).collect();
    let select = format!(
        "SELECT DISTINCT gtid FROM synod_branch WHERE gtid < ? AND gtid NOT IN ({}) ORDER BY gtid LIMIT {MAX_FORGET_BATCH}",
        vec!["?"; kept.len()].join(", ")
    );
    let select = dialect.fill(&select, &[&kept[..1], &kept[..]].concat());
    let expired: Vec<_> = database.change(&[select]).await?.rows.concat();
    if expired.is_empty() {
        return Ok(0);
    }
    // Delete by key after a non-locking select: a range `DELETE` would block on the rows of prepared
    // branches.
    let delete = format!(
        "{} DELETE FROM synod_branch WHERE gtid IN ({})",
        dialect.short_lock_timeout,
        vec!["?"; expired.len()].join(", ")
    );
    let deleted = database.change(&[dialect.fill(&delete, &expired)]).await?;
    Ok(deleted.rows_affected)
}
