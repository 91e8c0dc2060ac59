//! What a slow scope reports to the leader's history before the outcome: the initiator's labels and timeline, and who
//! holds the locks that its branches wait for. Once a wait has timed out, the database no longer knows that.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use synod_proto::history::{Blocker, EncodedReport, SLOW_US};
use synod_proto::ids::ResourceId;
use synod_proto::session::Progress;
use tokio::time::sleep;

use super::scope::{Scope, ScopeState};

/// Half of the shortest lock timeout of MySQL and MariaDB.
const LOCK_WAIT_INTERVAL: Duration = Duration::from_millis(500);

/// Repeating the report keeps its timeline current, and reaches a new leader.
const REPORT_INTERVAL: Duration = Duration::from_micros(SLOW_US);

impl Scope {
    /// Starts an initiator's reports, unless this is called outside a runtime.
    pub(super) fn start_reporting(self: &Arc<Self>, state: &mut ScopeState) {
        if self.is_initiator() && !state.core.is_closed() && tokio::runtime::Handle::try_current().is_ok() {
            self.start_watchdog(state);
        }
    }

    /// Shows the wait for a fenced lock in the timeline.
    #[cfg(feature = "agent")]
    pub(crate) async fn record_lock_wait<T>(
        self: &Arc<Self>,
        name: &str,
        wait: impl Future<Output = T>,
    ) -> T {
        let id = synod_proto::ids::CallId(crate::random::random_u64());
        {
            let mut state = self.state();
            state
                .recorder
                .start_named(id, synod_proto::history::SpanKind::Lock, name);
            self.start_reporting(&mut state);
        }
        let result = wait.await;
        self.state().recorder.finish(id, None);
        result
    }

    pub(super) async fn report_progress(&self) -> Infallible {
        // Most scopes end before this, and need only one timer.
        sleep(LOCK_WAIT_INTERVAL).await;
        let labels = async {
            sleep(REPORT_INTERVAL.saturating_sub(LOCK_WAIT_INTERVAL)).await;
            loop {
                if self.is_initiator() && self.state().core.votes.mark_reported() {
                    let report = self.state().recorder.progress();
                    self.send_progress(report, None);
                }
                sleep(REPORT_INTERVAL).await;
            }
        };
        tokio::select! {
            never = labels => never,
            never = self.report_lock_waits() => never,
        }
    }

    async fn report_lock_waits(&self) -> Infallible {
        loop {
            let branches = self.state().watched.clone();
            join_all(branches.iter().map(async |branch| {
                let Ok(Some(blocker)) = crate::panic::catch(branch.database.find(branch.id)).await else {
                    return;
                };
                let mut state = self.state();
                if let Some(current) = state.watched.iter_mut().find(|known| known.id == branch.id) {
                    current.has_waited_for_itself = blocker == Blocker::Transaction(self.gtid());
                }
                if state.core.votes.mark_reported() {
                    self.send_progress(EncodedReport::NONE, Some((branch.resource, blocker)));
                }
            }))
            .await;
            drop(branches);
            sleep(LOCK_WAIT_INTERVAL).await;
        }
    }

    fn send_progress(&self, report: EncodedReport, lock_wait: Option<(ResourceId, Blocker)>) {
        self.participant().session().report_progress(Progress {
            gtid: self.gtid(),
            report,
            lock_wait,
        });
    }
}
