//! Copies the leader's history into the store. The console pulls, so no commit ever waits for it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use synod_proto::environment::WallClock;
use synod_proto::history::{HistoryPage, HistoryQuery};
use synod_proto::ids::ClusterId;
use synod_proto::v1;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::poller::{ClusterView, leader_response};
use crate::responses::decode;
use crate::state::ConsoleState;
use crate::store::{HistoryReader, StoreResult};

/// A leader's crash loses up to this much of its history.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// After a page of this many records and events, the next one is fetched immediately. The leader fills a page with more.
const LARGE_PAGE_ENTRIES: usize = 128;

impl ConsoleState {
    /// Returns the error if the store cannot be written, or belongs to another cluster.
    pub(crate) async fn follow(self: &Arc<Self>) -> io::Error {
        let mut source = self.poller.cluster().await;
        loop {
            let (now, latest) = (WallClock::system().now(), self.poller.cluster().await);
            let mut entry_count = 0;
            // The pages report an unavailable leader, and a history that has fallen behind.
            if let Ok((cluster_id, page)) = self.next_page(&source).await {
                if let Err(error) = self.history.bind(cluster_id) {
                    let text = format!("cannot continue the history: {error}");
                    return io::Error::new(io::ErrorKind::InvalidInput, text);
                }
                entry_count = page.records.len() + page.events.len();
                let console = self.clone();
                let appending = async { spawn_blocking(move || console.history.append(page, now)).await? };
                if let Err(error) = appending.await {
                    return io::Error::other(format!(
                        "cannot write the history: {error}; free disk space or lower --history-mib, and restart the console"
                    ));
                }
            }
            // A leader that has stepped down still has the end of its history.
            if entry_count == 0 {
                source = latest;
            }
            if entry_count < LARGE_PAGE_ENTRIES {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn next_page(&self, cluster: &ClusterView) -> Result<(ClusterId, HistoryPage), String> {
        let cluster_id = cluster.leader()?.1.cluster_id[..].try_into();
        let cluster_id = ClusterId(cluster_id.map_err(|_| "the cluster has no id yet")?);
        let (since, after) = self.history.coverage().position;
        let request = v1::ListHistoryRequest::from(HistoryQuery::Follow { since, after });
        let page = leader_response(cluster.admin()?.list_history(request)).await?;
        Ok((cluster_id, decode(page)?))
    }

    pub(crate) async fn read_history<T: Send + 'static>(
        &self,
        read: impl FnOnce(&HistoryReader) -> StoreResult<T> + Send + 'static,
    ) -> Result<T, String> {
        let reading = async {
            let reader = self.history.reader()?;
            spawn_blocking(move || read(&reader)).await?
        };
        reading
            .await
            .map_err(|error| format!("cannot read the history: {error}"))
    }
}
