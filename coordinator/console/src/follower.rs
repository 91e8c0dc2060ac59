//! Copies the leader's history into the store. The console pulls, so the leader never waits for it, and keeps no state
//! for it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use synod_proto::environment::WallClock;
use synod_proto::history::{HistoryPage, HistoryQuery};
use synod_proto::ids::ClusterId;
use synod_proto::v1;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::ConsoleState;
use crate::pages::decode;
use crate::poller::leader_response;
use crate::store::{HistoryReader, StoreResult};

/// A leader's history ends with it, so a change of leader loses up to this much.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// After a page of this many records, the next one is fetched immediately. The leader fills a page with more.
const LARGE_PAGE_RECORDS: usize = 128;

impl ConsoleState {
    /// Returns only if the store cannot be written, or belongs to another cluster.
    pub(crate) async fn follow(self: &Arc<Self>) -> StoreResult<Infallible> {
        loop {
            let (now, mut record_count) = (WallClock::system().now(), 0);
            // The pages report an unavailable leader, and a history that has fallen behind.
            if let Ok((cluster_id, page)) = self.next_page().await {
                self.history.bind(cluster_id)?;
                record_count = page.records.len();
                let console = self.clone();
                spawn_blocking(move || console.history.append(page, now)).await??;
            }
            if record_count < LARGE_PAGE_RECORDS {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn next_page(&self) -> Result<(ClusterId, HistoryPage), String> {
        let cluster = self.poller.cluster().await;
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
