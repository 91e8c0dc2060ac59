//! Executes the session's effects on databases, and reports their results to the driver.

use super::resource::ErasedResource;
use super::state::SharedSessionState;
use crate::error::text::error_message;
use crate::gate::Standing;
use crate::ledger::{OTHER_SERVER, on_server};
use crate::resource::{InDoubtBranch, ResourceError, Watermark};
use crate::task_lease::{SHORT_TTL, new_holder_name};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use synod_participant_core::loss::{Inspection, ServerId};
use synod_participant_core::session::SessionInput;
use synod_proto::database::Database;
use synod_proto::ids::{BranchId, ClusterId, Gtid, ResourceId};
use synod_proto::session::Outcome;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Delay before retrying to bind a new database.
pub(super) const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct StoreCalls {
    shared: Arc<SharedSessionState>,
    results: mpsc::UnboundedSender<SessionInput>,
    /// This session's name in the leases of its databases.
    lease_holder: String,
}

impl StoreCalls {
    pub(super) fn new(shared: Arc<SharedSessionState>, results: mpsc::UnboundedSender<SessionInput>) -> Self {
        Self {
            shared,
            results,
            lease_holder: new_holder_name(),
        }
    }

    /// Runs a store operation in its own task, so that a slow store does not delay other branches and the
    /// operation cannot be cancelled partway. Returns whether the database is still attached.
    ///
    /// A listing is due every few seconds, so this also tells the core of an idle database's new server.
    fn spawn<Fut>(&self, resource: ResourceId, call: impl FnOnce(Arc<dyn ErasedResource>) -> Fut) -> bool
    where
        Fut: Future<Output = Option<SessionInput>> + Send + 'static,
    {
        let Some(store) = self.shared.resource(resource) else {
            return false;
        };
        let (shared, results) = (self.shared.clone(), self.results.clone());
        let (ledger, operation) = (store.shared_ledger(), call(store));
        tokio::spawn(async move {
            let result = operation.await;
            let server = ledger.map(|ledger| ledger.server());
            let new_server = server.filter(|_| server != shared.core().server(resource));
            let seen = new_server.map(|server| SessionInput::ServerSeen { resource, server });
            for input in seen.into_iter().chain(result) {
                let _driver_is_gone = results.send(input);
            }
        });
        true
    }

    /// Fails if the core has learned of another server since it has emitted the effect.
    fn cleared_server(&self, resource: ResourceId) -> Result<Option<ServerId>, &'static str> {
        let core = self.shared.core();
        core.clearance(resource)
            .map(|clearance| clearance.server)
            .ok_or(OTHER_SERVER)
    }

    /// Binds a new database to the coordinator, and then has the core attach it.
    pub(super) fn bind(&self, resource: Database, restore_count: u32, cluster_id: ClusterId) {
        let (shared, results) = (self.shared.clone(), self.results.clone());
        self.spawn(resource.id, move |store| async move {
            while let Err(error) = store.identity_bound_to(Some(cluster_id)).await {
                if let ResourceError::ForeignClusterId { expected, found } = error {
                    // `attach` has already returned, so the error can only be logged.
                    let error = shared.on_foreign_coordinator(resource.id, expected, found);
                    tracing::error!(%error, "an attached database cannot take part in transactions");
                    return None;
                }
                // `attach` would have failed if a leader had responded in time. An acceptance opens the gate again.
                if let ResourceError::Invalid(reason) = &error {
                    let reject = |standing: &mut _| *standing = Standing::Rejected(reason.clone());
                    shared.attachments().update_standing(resource.id, reject);
                }
                tracing::warn!(database = %resource, %error, "failed to bind the new database to the coordinator; retrying");
                tokio::time::sleep(BIND_RETRY_DELAY).await;
                if results.is_closed() || shared.resource(resource.id).is_none() {
                    return None;
                }
            }
            let is_attached = shared.resource(resource.id).is_some();
            is_attached.then(|| shared.attach_input(resource, restore_count))
        });
    }

    /// Lets the next process with this session's addresses act at once (T33).
    pub(super) fn record_addresses(&self, resource: ResourceId) {
        let (addresses, database) = (self.shared.addresses, self.shared.database(resource));
        self.spawn(resource, move |store| async move {
            if let Err(error) = store.shared_ledger()?.record_addresses(addresses?).await {
                tracing::warn!(%database, %error, "cannot record the coordinator's addresses in the database; after the next \
                     start, its messages wait until the coordinator responds");
            }
            None
        });
    }

    pub(super) fn inspect(&self, resource: ResourceId, server: ServerId, inspection: Inspection) {
        let now = self.shared.clocks.now().wall;
        self.spawn(resource, move |store| async move {
            let found = match store.shared_ledger() {
                Some(ledger) => on_server(Some(server), ledger.inspect(inspection, now, store.list())).await,
                None => Ok(None),
            };
            Some(SessionInput::Inspected {
                resource,
                server,
                inspection,
                found: found.map_err(|error| error_message(&error)),
            })
        });
    }

    /// Returns whether a result will follow.
    pub(super) fn finish(&self, branch: BranchId, resource: ResourceId, outcome: Outcome) -> bool {
        let (shared, server) = (self.shared.clone(), self.cleared_server(resource));
        let database = fmt::from_fn(|f| write!(f, "{}", self.shared.database(resource).name));
        let span = shared.prepare_spans.start_delivery(branch, &database, outcome);
        self.spawn(resource, move |store| async move {
            let finishing = async { on_server(server?, store.finish(branch, outcome)).await };
            let finished = crate::panic::catch(span.run(finishing)).await;
            let finished = finished.unwrap_or_else(|_| Err("the resource manager panicked".to_owned()));
            if finished.is_ok() {
                shared.prepare_spans.remove(branch);
            }
            Some(SessionInput::Finished {
                branch,
                outcome,
                finished,
            })
        })
    }

    pub(super) fn list(&self, resource: ResourceId, is_routine: bool) {
        let (shared, holder) = (self.shared.clone(), self.lease_holder.clone());
        self.spawn(resource, move |store| async move {
            let lease = store.listing_lease().held_as(&holder);
            if is_routine && !lease.is_due().await {
                return Some(SessionInput::ListingSkipped { resource });
            }
            let began_at = Instant::now();
            let until = shared.clocks.now().wall.plus(SHORT_TTL.as_secs() * 1000);
            let branches = list_in_doubt(resource, store).await;
            if let Some(listed) = &branches
                && is_routine
                && shared.core().may_list_for_others(resource, listed, until)
            {
                lease.renew(began_at);
            }
            Some(SessionInput::Listed { resource, branches })
        });
    }

    pub(super) fn forget(&self, resource: ResourceId, watermark: Watermark) {
        let Ok(server) = self.cleared_server(resource) else {
            return;
        };
        let pruner = self.shared.pruner(resource);
        self.spawn(resource, move |store| async move {
            match pruner
                .run(on_server(server, store.forget_below(watermark)))
                .await?
            {
                Ok(count) => tracing::debug!(%resource, count, "deleted commit markers below the watermark"),
                // The coordinator resends the watermark. Until then, the rows only use disk space.
                Err(error) => {
                    tracing::warn!(%resource, %error, "failed to delete commit markers below the watermark");
                }
            }
            None
        });
    }

    pub(super) fn prove(&self, resource: ResourceId, query: u64, gtids: Vec<Gtid>) {
        self.spawn(resource, move |store| async move {
            let proven = store.committed_branches(gtids).await.inspect_err(|error| {
                tracing::warn!(%resource, %error, "failed to query the store for committed branches; the coordinator will retry");
            });
            Some(SessionInput::Proved {
                resource,
                query_id: query,
                branches: proven.ok()?,
            })
        });
    }

    pub(super) fn record_restore_count(&self, resource: ResourceId, restore_count: u32) {
        let database = self.shared.database(resource);
        self.spawn(resource, move |store| async move {
            match store.raise_restore_count(restore_count).await {
                Ok(restore_count) => {
                    tracing::info!(%database, restore_count, "recorded in the database that the coordinator was restored from a backup");
                    Some(SessionInput::RestoreRecorded {
                        resource,
                        restore_count,
                    })
                }
                Err(error) => {
                    tracing::warn!(%database, %error, "failed to record that the coordinator was restored from a backup; this \
                         service waits until that succeeds");
                    None
                }
            }
        });
    }
}

async fn list_in_doubt(resource: ResourceId, store: Arc<dyn ErasedResource>) -> Option<Vec<InDoubtBranch>> {
    match crate::panic::catch(store.list()).await {
        Ok(Ok(branches)) => Some(branches),
        Ok(Err(error)) => {
            tracing::warn!(%resource, %error, "failed to list the store's prepared branches; retrying");
            None
        }
        Err(_panic) => {
            tracing::error!(%resource, "the resource manager panicked while listing its prepared branches");
            None
        }
    }
}
