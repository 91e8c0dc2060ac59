//! Confirms that the synchronous standbys have a write (T25).
//!
//! With `synchronous_commit = on`, the server waits for them. But if that wait is cancelled, the statement succeeds with only
//! a warning, and other sessions see its effect. So the WAL positions that the standbys have reported are the only proof.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::resource::ResourceError;
use crate::stores::sql::{Replication, ReplicationError, SqlConnection, with_timeout};

/// An expression that is 1 if commits wait for a standby, and otherwise 0.
pub(super) const HAS_STANDBYS: &str = "(current_setting('synchronous_standby_names') <> '')::int::bigint";

/// Returns no row without synchronous standbys. It calls the function behind `pg_stat_replication`, because the view would also
/// copy the state of every session.
const READ_STATUS: &str = "SELECT current_setting('synchronous_standby_names'), (pg_current_wal_flush_lsn() - '0/0')::bigint, \
     (SELECT coalesce(string_agg((flush_lsn - '0/0')::text, ' '), '') FROM pg_stat_get_wal_senders() \
     WHERE sync_state IN ('sync', 'quorum')), pg_has_role('pg_read_all_stats', 'USAGE'), quote_ident(current_user) \
     WHERE current_setting('synchronous_standby_names') <> ''";

/// The server has normally waited already, so a healthy standby lacks only the latest writes of other sessions.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A statement that took longer may have waited for a standby that was configured after the pool's last check.
const SLOW_STATEMENT: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Standbys {
    /// Never cleared: a promoted server without standbys says nothing about the connections to its predecessor.
    have_been_configured: AtomicBool,
    has_logged_privilege: AtomicBool,
}

impl Standbys {
    pub(super) fn on_configured(&self) {
        self.have_been_configured.store(true, Ordering::Relaxed);
    }

    /// Returns whether a statement that took this long may have waited for a standby.
    pub(super) fn needs_confirmation_after(&self, elapsed: Duration) -> bool {
        self.have_been_configured.load(Ordering::Relaxed) || elapsed > SLOW_STATEMENT
    }
}

#[tonic::async_trait]
impl Replication for Standbys {
    async fn confirm(&self, connection: &mut dyn SqlConnection) -> Result<(), ReplicationError> {
        let mut status = ReplicationStatus::read(connection).await?;
        if status.required_count > 0 {
            self.on_configured();
        }
        let target_lsn = status.primary_lsn;
        let began_at = Instant::now();
        while status.confirmed_count(target_lsn) < status.required_count {
            if let Some(problem) = status.missing_privilege {
                if !self.has_logged_privilege.swap(true, Ordering::Relaxed) {
                    tracing::error!("no transaction can commit: {problem}");
                }
                return Err(ReplicationError(problem));
            }
            if began_at.elapsed() > CONFIRM_TIMEOUT {
                return Err(ReplicationError(format!(
                    "`synchronous_standby_names` requires {}, but {} have it; check `pg_stat_replication`",
                    status.required_count,
                    status.confirmed_count(target_lsn)
                )));
            }
            sleep(began_at.elapsed().min(MAX_POLL_INTERVAL)).await;
            status = ReplicationStatus::read(connection).await?;
        }
        Ok(())
    }

    #[cfg(feature = "agent")]
    fn has_standbys(&self) -> bool {
        self.have_been_configured.load(Ordering::Relaxed)
    }

    async fn confirm_after(
        &self,
        connection: &mut dyn SqlConnection,
        elapsed: Duration,
    ) -> Result<(), ReplicationError> {
        if self.needs_confirmation_after(elapsed) {
            self.confirm(connection).await?;
        }
        Ok(())
    }
}

/// Checks at startup that the role can see the positions of the synchronous standbys, if there are any.
pub(super) async fn check_privilege(connection: &mut dyn SqlConnection) -> Result<(), ResourceError> {
    match ReplicationStatus::read(connection).await?.missing_privilege {
        Some(problem) => Err(ResourceError::Invalid(problem)),
        None => Ok(()),
    }
}

/// How far each server has flushed the WAL.
#[derive(Default)]
struct ReplicationStatus {
    /// The number of standbys for which a commit waits.
    required_count: usize,
    primary_lsn: u64,
    /// Of the standbys that count toward that number.
    standby_lsns: Vec<u64>,
    missing_privilege: Option<String>,
}

impl ReplicationStatus {
    async fn read(connection: &mut dyn SqlConnection) -> Result<Self, sqlx::Error> {
        let found = with_timeout(connection.run_script(READ_STATUS.to_owned())).await?;
        let Some([names, primary_lsn, standby_lsns, may_read, role]) = found.into_arrays().next() else {
            return Ok(Self::default());
        };
        let missing_privilege = (may_read.integer() == 0).then(|| {
            format!(
                "the server has synchronous standbys, but role {role} cannot see what they have received; run `GRANT \
                 pg_read_all_stats TO {role}`",
                role = role.text()
            )
        });
        Ok(Self {
            required_count: required_count(names.text()),
            primary_lsn: primary_lsn.integer(),
            standby_lsns: standby_lsns
                .text()
                .split(' ')
                .filter_map(|lsn| lsn.parse().ok())
                .collect(),
            missing_privilege,
        })
    }

    fn confirmed_count(&self, lsn: u64) -> usize {
        self.standby_lsns
            .iter()
            .filter(|&&flushed| flushed >= lsn)
            .count()
    }
}

/// Reads a value of `synchronous_standby_names`, which is `NAME, …` or `[FIRST | ANY] COUNT (NAME, …)`.
fn required_count(setting: &str) -> usize {
    // A parenthesis may also be part of a quoted name.
    let method = setting
        .split_once('(')
        .map(|(method, _)| method)
        .filter(|method| !method.contains('"'));
    let count = method.and_then(|method| method.split_whitespace().last()?.parse().ok());
    count.unwrap_or(1)
}

#[cfg(test)]
mod tests {
    #[test] // Covers T25.
    fn every_syntax_of_the_setting_gives_its_count() {
        for (setting, count) in [
            ("*", 1),
            ("a, b", 1),
            ("2, 3", 1),
            ("\"zone 2 (west)\"", 1),
            ("2(a, b)", 2),
            ("FIRST 2 (a, \"b (3)\")", 2),
            (" any  3 ( * )", 3),
        ] {
            assert_eq!(super::required_count(setting), count, "{setting}");
        }
    }
}
