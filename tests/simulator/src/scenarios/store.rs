//! Scenarios about the store under a participant: requests that the real session never makes, since ids are fresh (T2),
//! and that other users of the contract may make.

use crate::checkers::{Check, Violation, require};
use crate::clocks::WORLD_BEGAN_AT;
use synod::resource::{BranchContext, Prepared, ResourceError, ResourceManager};
use synod::stores::redb::RedbOptions;
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, Lineage};

/// Traps C3: an abort comes to a store before the branch's work. That is refused then.
pub(super) fn late_work() -> Check {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Violation(format!("no runtime: {error}")))?;
    let folder = tempfile::tempdir().map_err(|error| Violation(format!("no folder: {error}")))?;
    let prepared = runtime.block_on(async {
        let options = RedbOptions::default().clock(|| WORLD_BEGAN_AT);
        let redb = options.open(folder.path().join("store.redb"))?;
        let lineage = Lineage([1; 16]);
        redb.identity(Some(lineage)).await?;
        let branch = BranchId {
            gtid: Gtid::new(WORLD_BEGAN_AT, [1; 10]),
            call: CallId(1),
            execution: ExecutionId(1),
        };
        redb.abort(&branch).await?;
        let context = BranchContext {
            branch,
            lineage,
            deadline: WORLD_BEGAN_AT.plus(3_000),
        };
        let worked = async {
            let mut tx = redb.begin(&context).await?;
            tx.put("items", "bolt", [1]).await?;
            redb.prepare(&context, tx).await
        };
        Ok::<Result<Prepared, ResourceError>, ResourceError>(worked.await)
    });
    let prepared = prepared.map_err(|error| Violation(format!("the store fails: {error}")))?;
    require(matches!(prepared, Err(ResourceError::Aborted { .. })), || {
        format!("work after the abort of its branch was not refused for that reason: {prepared:?}")
    })
}
