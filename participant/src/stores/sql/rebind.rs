//! Binding a database to another coordinator, step by step, while no other process is connected.

use std::time::Duration;

use synod_proto::ids::BranchId;
use synod_proto::session::Outcome;
use tokio::time::{Instant, sleep};

use super::outbox::record;
use super::{Database, Value};
use crate::resource::{Effect, ResourceError, ResourceManager};
use crate::stores::{Rebind, check_lineage};

/// How long the server may take to end the connections of programs that have ended.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(2);
const OTHERS_INTERVAL: Duration = Duration::from_millis(50);

/// See [`Rebind`].
pub(in crate::stores) async fn rebind(
    store: &impl ResourceManager,
    database: &dyn Database,
    rebind: &Rebind,
) -> Result<(), ResourceError> {
    rebind.check()?;
    check_lineage(store.identity(None).await?.lineage, rebind.from)?;
    nobody_else(database).await?;
    let in_doubt = store.in_doubt().await?;
    let branches: Vec<BranchId> = in_doubt.iter().map(|one| one.context.branch).collect();
    if let Some(refused) = rebind.refuse(&branches) {
        return Err(refused);
    }
    for one in &in_doubt {
        let branch = &one.context.branch;
        let effect = match rebind.settled[branch] {
            Outcome::Committed => store.commit(branch, one.proof).await?,
            Outcome::Aborted => store.abort(branch).await?,
        };
        if let Effect::Unknown(detail) = effect {
            let text = format!("{branch} could not be settled: {detail}");
            return Err(ResourceError::Invalid(text));
        }
    }
    let ids = [&rebind.to.0[..], &rebind.from.0[..]].map(Value::from);
    let bind = "UPDATE synod_resource SET lineage = ? WHERE lineage = ?";
    let mut script = vec![
        database.dialect().fill(bind, &ids),
        // The tokens and the number of restores are the old coordinator's.
        "UPDATE synod_fence SET token = 0".to_owned(),
    ];
    script.extend(record(database, &rebind.record()));
    database.change(&script).await?;
    store.identity(Some(rebind.to)).await?;
    rebind.trace();
    Ok(())
}

/// Refuses while there are other connections: their programs could still prepare branches of the old coordinator.
async fn nobody_else(database: &dyn Database) -> Result<(), ResourceError> {
    let since = Instant::now();
    loop {
        let others = database.run(database.dialect().others, vec![]).await?;
        let count = others.value().map_or(0, Value::integer);
        if count == 0 {
            return Ok(());
        }
        if since.elapsed() > OTHERS_TIMEOUT {
            return Err(ResourceError::Invalid(format!(
                "there are {count} other connections to the database: end every process of the service, and every other program that uses the database"
            )));
        }
        sleep(OTHERS_INTERVAL).await;
    }
}
