//! Commit markers. A branch inserts its marker before it votes, so the row is visible if and only if the
//! branch committed.
//!
//! Earlier builds also stored the markers and tombstones of one-phase commits in the table. Their keys are version 8 UUIDs,
//! so no query for a gtid finds them. Only [`forget`] takes them into account, since such a build may run during a rollout.

use synod_participant_core::loss::MarkerTimes;
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, UnixMillis};

use crate::resource::{ResourceError, Watermark};
use crate::stores::sql::connection::SqlValue;
use crate::stores::sql::database::SystemDatabase;
use crate::stores::sql::delete_by_key::delete_by_key;
use crate::stores::sql::dialect::Dialect;
use crate::stores::sql::statement::{MAX_STATEMENT_ROWS, statement};

fn values(branch: BranchId) -> [SqlValue; 3] {
    let gtid = branch.gtid.to_bytes();
    [gtid[..].into(), branch.call.0.into(), branch.execution.0.into()]
}

/// Returns the statement that inserts a branch's commit marker.
#[cfg(feature = "mysql")]
pub(in crate::stores) fn insert_marker_sql(dialect: &Dialect, branch: BranchId) -> String {
    dialect.fill(
        "INSERT INTO synod_branch (gtid, call_number, execution) VALUES (?, ?, ?)",
        &values(branch),
    )
}

/// Like [`insert_marker_sql`], but fails with error 1048 unless the condition holds.
#[cfg(feature = "mysql")]
pub(in crate::stores) fn insert_marker_if_sql(
    dialect: &Dialect,
    branch: BranchId,
    condition: &str,
) -> String {
    let insert = format!(
        "INSERT INTO synod_branch (gtid, call_number, execution) VALUES (?, ?, IF({condition}, ?, NULL))"
    );
    dialect.fill(&insert, &values(branch))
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
        vec!["?"; values.len()].join(", "),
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

/// See [`LedgerTables::marker_times`](crate::ledger::LedgerTables::marker_times).
pub(in crate::stores) async fn marker_times(
    database: &dyn SystemDatabase,
    up_to: UnixMillis,
) -> Result<MarkerTimes, ResourceError> {
    let time_of = async |select: String| {
        let found = database.change(&[select]).await?;
        // Every key starts with its time, as a 48-bit number.
        let bytes = found.value().map_or(&[][..], SqlValue::bytes).iter().take(6);
        Ok::<_, ResourceError>(UnixMillis(
            bytes.fold(0, |time, byte| time << 8 | u64::from(*byte)),
        ))
    };
    let end = Gtid::new(up_to.plus(1), [0; 10]).to_bytes();
    let latest = "SELECT gtid FROM synod_branch WHERE gtid < ? ORDER BY gtid DESC LIMIT 1";
    Ok(MarkerTimes {
        latest: time_of(database.dialect().fill(latest, &[end[..].into()])).await?,
        pruned_up_to: time_of("SELECT pruned_up_to FROM synod_branch_horizon".to_owned()).await?,
    })
}

/// Deletes the markers below the watermark and returns how many were deleted. Each piece is a short transaction, and starts
/// where the previous one ended, so that it does not step over deleted rows.
pub(in crate::stores) async fn forget(
    database: &dyn SystemDatabase,
    watermark: &Watermark,
) -> Result<u64, ResourceError> {
    let dialect = database.dialect();
    let list = |gtids: &[SqlValue]| dialect.fill(&vec!["?"; gtids.len()].join(", "), gtids);
    // Gtids sort by begin time. The upper bound is in the list, because SQL does not allow an empty one.
    let first_kept = Gtid::new(watermark.up_to, [0; 10]);
    let kept = [first_kept]
        .into_iter()
        .chain(watermark.unfinished.iter().copied());
    let kept: Vec<SqlValue> = kept.map(|gtid| gtid.to_bytes()[..].into()).collect();
    let (end, kept) = (list(&kept[..1]), list(&kept));
    let (mut after, mut deleted_count) = (list(&[SqlValue::Bytes(Vec::new())]), 0);
    loop {
        let is_left = format!(
            "gtid > {after} AND gtid NOT IN ({kept}) AND {}",
            dialect.is_prunable
        );
        let piece = format!(
            "SELECT gtid FROM synod_branch WHERE {is_left} AND gtid < {end} ORDER BY gtid LIMIT {MAX_STATEMENT_ROWS}"
        );
        let select_last = format!("SELECT gtid FROM ({piece}) AS piece ORDER BY gtid DESC LIMIT 1");
        let found = database.change(&[select_last]).await?;
        let Some(last) = found.value() else {
            return Ok(deleted_count);
        };
        after = list(std::slice::from_ref(last));
        // Committed first, so that a deleted marker is never taken for a lost one (T34).
        let raise_horizon = format!(
            "INSERT INTO synod_branch_horizon (singleton, pruned_up_to) VALUES (1, {after}) {} \
             pruned_up_to = greatest(synod_branch_horizon.pruned_up_to, {after})",
            (dialect.on_conflict)("singleton")
        );
        database.change(&[raise_horizon]).await?;
        let is_in_piece = format!("{is_left} AND gtid <= {after}");
        deleted_count += if dialect.may_delete_range {
            let delete = format!("DELETE FROM synod_branch WHERE {is_in_piece}");
            database.change(&[delete]).await?.rows_affected
        } else {
            let primary_key = ["gtid", "call_number", "execution"];
            delete_by_key(database, "synod_branch", &primary_key, statement!(is_in_piece)).await?
        };
    }
}
