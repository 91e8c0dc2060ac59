//! Rebinding of an SQL database. It takes several transactions, so no other process may be connected.

use std::time::Duration;

use synod_proto::ids::BranchId;
use synod_proto::session::Outcome;
use tokio::time::{Instant, sleep};

use super::audit_log;
use crate::resource::{FinishResult, ResourceError, ResourceManager};
use crate::stores::sql::connection::SqlValue;
use crate::stores::sql::database::SystemDatabase;
use crate::stores::{Rebind, check_cluster_id};

/// Time allowed for the server to close the connections of processes that have exited.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// See [`Rebind`].
pub(in crate::stores) async fn rebind(
    store: &impl ResourceManager,
    database: &dyn SystemDatabase,
    rebind: &Rebind,
) -> Result<(), ResourceError> {
    rebind.check()?;
    // A copy on MySQL would resolve its original's branches.
    store.location().await?;
    check_cluster_id(store.identity(None).await?.cluster_id, rebind.from)?;
    // Checks that this role can finish the branches.
    store.identity(Some(rebind.from)).await?;
    check_no_other_connections(database).await?;
    let in_doubt = store.in_doubt().await?;
    let branches: Vec<BranchId> = in_doubt.iter().map(|one| one.context.branch).collect();
    if let Some(rejected) = rebind.outcomes_error(&branches) {
        return Err(rejected);
    }
    for one in &in_doubt {
        let branch = &one.context.branch;
        let effect = match rebind.outcomes[branch] {
            Outcome::Committed => store.commit(branch).await?,
            Outcome::Aborted => store.abort(branch).await?,
        };
        if let FinishResult::Unknown(detail) = effect {
            let text = format!("cannot resolve branch {branch}: {detail}");
            return Err(ResourceError::Invalid(text));
        }
    }
    let ids = [&rebind.to.0[..], &rebind.from.0[..]].map(SqlValue::from);
    let bind = "UPDATE synod_resource SET cluster_id = ? WHERE singleton = 1 AND cluster_id = ?";
    let mut script = vec![
        database.dialect().fill(bind, &ids),
        // The fencing tokens and the restore count belong to the old coordinator.
        "UPDATE synod_fence SET token = 0 WHERE name >= ''".to_owned(),
    ];
    let audit = audit_log::append_sql(database.dialect().messages, &rebind.audit_record(), &[]);
    script.extend(audit.map(|statement| database.dialect().literal_sql(&statement)));
    database.change(&script).await?;
    store.identity(Some(rebind.to)).await?;
    rebind.log();
    Ok(())
}

/// Fails if other clients are connected, because they could still prepare branches for the old coordinator.
pub(super) async fn check_no_other_connections(database: &dyn SystemDatabase) -> Result<(), ResourceError> {
    let since = Instant::now();
    loop {
        let count = database.count_other_connections().await?;
        if count == 0 {
            return Ok(());
        }
        if since.elapsed() > DISCONNECT_TIMEOUT {
            return Err(ResourceError::Invalid(format!(
                "there are {count} other connections to the database; stop all processes of the \
                 service and all other clients of the database"
            )));
        }
        sleep(DISCONNECT_POLL_INTERVAL).await;
    }
}
