//! Rows that prove commits. A branch writes its row before it votes, so the row is there exactly if the branch has committed.

use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid};

use super::{Database, Dialect, Value};
use crate::resource::{ResourceError, Watermark};

/// The most transactions whose rows one statement deletes.
const FORGET_COUNT_MAX: usize = 4096;

fn values(branch: BranchId) -> [Value; 3] {
    let gtid = branch.gtid.to_bytes();
    [gtid[..].into(), branch.call.0.into(), branch.execution.0.into()]
}

/// The statement that writes the row.
pub(in crate::stores) fn proof_text(dialect: &Dialect, branch: BranchId) -> String {
    dialect.fill("INSERT INTO synod_branch VALUES (?, ?, ?)", &values(branch))
}

/// Whether the branch's row is there.
pub(in crate::stores) async fn is_proven(
    database: &dyn Database,
    branch: BranchId,
) -> Result<bool, ResourceError> {
    let count = "SELECT count(*) FROM synod_branch WHERE gtid = ? AND call_number = ? AND execution = ?";
    let found = database.run(count, values(branch).to_vec()).await?;
    Ok(found.value().is_some_and(|count| count.integer() > 0))
}

/// The branches of these transactions that have a row.
pub(in crate::stores) async fn committed(
    database: &dyn Database,
    gtids: &[Gtid],
) -> Result<Vec<BranchId>, ResourceError> {
    if gtids.is_empty() {
        return Ok(Vec::new());
    }
    let values: Vec<Value> = gtids.iter().map(|gtid| gtid.to_bytes()[..].into()).collect();
    let select = format!(
        "SELECT gtid, call_number, execution FROM synod_branch WHERE gtid IN ({})",
        vec!["?"; values.len()].join(", ")
    );
    let select = database.dialect().fill(&select, &values);
    let found = database.change(&[select]).await?;
    let branch = |row: &Vec<Value>| {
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

/// Deletes rows below the watermark, and returns how many.
pub(in crate::stores) async fn forget(
    database: &dyn Database,
    watermark: &Watermark,
) -> Result<u64, ResourceError> {
    let dialect = database.dialect();
    // A gtid begins with its time. The first one that is kept is in the list too, because SQL allows no empty list.
    let first_kept = Gtid::new(watermark.up_to, [0; 10]);
    let kept = [first_kept]
        .into_iter()
        .chain(watermark.unfinished.iter().copied());
    let kept: Vec<Value> = kept.map(|gtid| gtid.to_bytes()[..].into()).collect();
    let select = format!(
        "SELECT DISTINCT gtid FROM synod_branch WHERE gtid < ? AND gtid NOT IN ({}) ORDER BY gtid LIMIT {FORGET_COUNT_MAX}",
        vec!["?"; kept.len()].join(", ")
    );
    let select = dialect.fill(&select, &[&kept[..1], &kept[..]].concat());
    let passed: Vec<_> = database.change(&[select]).await?.rows.concat();
    if passed.is_empty() {
        return Ok(0);
    }
    // The rows were selected first, without locks: a `DELETE` with a condition would wait for the rows of prepared branches.
    let delete = format!(
        "{} DELETE FROM synod_branch WHERE gtid IN ({})",
        dialect.briefly,
        vec!["?"; passed.len()].join(", ")
    );
    let deleted = database.change(&[dialect.fill(&delete, &passed)]).await?;
    Ok(deleted.changed_count)
}
