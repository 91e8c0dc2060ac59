//! The server's list of lock waits, from which [`blocker`](crate::resource::ResourceManager::blocker) is answered.

use std::sync::Arc;
use std::time::Duration;

use sqlx::Connection;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{SqlConnection, SqlStore, SqlValue};
use crate::spawn_on_drop::spawn_on_drop;

/// All slow branches share a list for this long, so their number does not add to a struggling server's load.
const LIST_TTL: Duration = Duration::from_millis(250);

/// Pause after an error, such as a missing privilege. Each error costs a connection.
const ERROR_TTL: Duration = Duration::from_secs(60);

/// Rows that start with the ids of a waiting session and of one that blocks it.
type LockWaits = Arc<Vec<Vec<SqlValue>>>;

/// The latest list, and when it expires.
pub(super) type LockWaitCache = Mutex<Option<(Instant, LockWaits)>>;

impl<C: Connection + SqlConnection + Sync + 'static> SqlStore<C>
where
    C::Options: Sync,
{
    /// Returns a recent result of the query, which is empty if that failed.
    pub(in crate::stores) async fn lock_waits(self: &Arc<Self>, query: &'static str) -> LockWaits {
        let store = self.clone();
        // The caller is cancelled when its transaction ends, which would close the connection.
        spawn_on_drop(async move {
            let mut latest = store.lock_waits.lock().await;
            if let Some((_, waits)) = latest.as_ref().filter(|(expiry, _)| Instant::now() < *expiry) {
                return waits.clone();
            }
            let (ttl, rows) = match store.run_check(query.to_owned()).await {
                Ok(result) => (LIST_TTL, result.rows),
                Err(sqlx::Error::Database(error)) => {
                    tracing::info!(%error, "cannot list lock waits, so the console will not name their blockers");
                    (ERROR_TTL, Vec::new())
                }
                Err(_) => (LIST_TTL, Vec::new()),
            };
            latest.insert((Instant::now() + ttl, Arc::new(rows))).1.clone()
        })
        .await
    }
}

/// Names a session that runs no global transaction. The server may know neither its user nor its application.
pub(in crate::stores) fn local_session(id: u64, user: &str, application: &str) -> String {
    let details = [("user", user), ("application", application)].into_iter();
    let known = details.filter(|(_, value)| !value.is_empty());
    let known = Vec::from_iter(known.map(|(name, value)| format!("{name} {value}")));
    match known.is_empty() {
        true => format!("the local session {id}"),
        false => format!("the local session {id} ({})", known.join(", ")),
    }
}

/// Follows a wait past the sessions that are waiting themselves, such as those ahead in the same queue.
pub(in crate::stores) fn last_in_chain<'a>(
    waits: &'a [Vec<SqlValue>],
    first: &'a [SqlValue],
) -> &'a [SqlValue] {
    let next = |wait: &&'a [SqlValue]| waits.iter().find(|one| one[0] == wait[1]).map(Vec::as_slice);
    // The limit ends a deadlock's cycle.
    std::iter::successors(Some(first), next)
        .take(waits.len())
        .last()
        .unwrap_or(first)
}
