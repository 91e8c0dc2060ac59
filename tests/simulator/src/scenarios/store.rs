//! Resource manager scenarios: requests that the real session never makes because ids are fresh (T2), but
//! that other users of the contract may make.

use crate::checkers::{CheckKind, Violation, require};
use crate::clocks::SIMULATION_EPOCH;
use synod::resource::{BranchContext, PrepareResult, ResourceError, ResourceManager};
use synod::stores::redb::RedbOptions;
use synod_proto::ids::{BranchId, CallId, ClusterId, ExecutionId, Gtid};

/// C3: an abort reaches the resource manager before the branch's work, which must then be rejected.
pub(super) fn late_work() -> CheckKind {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Violation(format!("cannot start a runtime: {error}")))?;
    let directory = tempfile::tempdir()
        .map_err(|error| Violation(format!("cannot create a temporary directory: {error}")))?;
    let prepared = runtime.block_on(async {
        let options = RedbOptions::default().clock(|| SIMULATION_EPOCH);
        let redb = options.open(directory.path().join("store.redb"))?;
        let cluster_id = ClusterId([1; 16]);
        redb.identity(Some(cluster_id)).await?;
        let branch = BranchId {
            gtid: Gtid::new(SIMULATION_EPOCH, [1; 10]),
            call: CallId(1),
            execution: ExecutionId(1),
        };
        redb.abort(&branch).await?;
        let context = BranchContext {
            branch,
            cluster_id,
            deadline: SIMULATION_EPOCH.plus(3_000),
        };
        let worked = async {
            let mut tx = redb.begin(&context).await?;
            tx.put("items", "bolt", [1]).await?;
            redb.prepare(&context, tx).await
        };
        Ok::<Result<PrepareResult, ResourceError>, ResourceError>(worked.await)
    });
    let prepared = prepared.map_err(|error| Violation(format!("the resource manager failed: {error}")))?;
    require(matches!(prepared, Err(ResourceError::Aborted { .. })), || {
        format!("work on an aborted branch was not rejected as aborted: {prepared:?}")
    })
}
