//! The state that the session's driver shares with its handles and its store calls.

use super::attachments::Attachments;
use super::poison::unpoisoned;
use super::recorder::MetricsRecorder;
use super::resource::ErasedResource;
use super::retry_budget::RetryBudget;
use super::shared_branch::SharedBranchRegistry;
use super::waiters::WaiterRegistry;
use crate::error::AttachError;
use crate::gate::{AddressDigest, digest_of};
use crate::pruning::Pruner;
use crate::random::{random_id, random_u64};
use crate::trace::PrepareSpans;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use synod_participant_core::session::{RequestTicket, Session, SessionConfig, SessionInput};
use synod_proto::database::Database;
use synod_proto::environment::{Clocks, WallClock};
use synod_proto::ids::{ClusterId, InstanceId, ResourceId};
use tokio::sync::{Notify, mpsc};

/// State that handles read directly, without a round trip to the driver.
pub(super) struct SharedSessionState {
    pub(super) instance: InstanceId,
    /// Of the configured addresses. `None` in a tool, whose addresses are not those of a database's service.
    pub(super) addresses: Option<AddressDigest>,
    /// Only the driver steps the core; handles inspect it.
    core: Mutex<Session>,
    attachments: Mutex<Attachments>,
    pub(super) clocks: Arc<Clocks>,
    ticket_count: AtomicU64,
    pub(super) prepare_spans: PrepareSpans,
    /// Notified when a coordinator outage begins.
    pub(super) outage_began: Notify,
    pub(super) shared_branches: SharedBranchRegistry,
    pub(super) waiters: WaiterRegistry,
    pub(super) retry_budget: RetryBudget,
    pub(super) recorder: MetricsRecorder,
    /// Of each database's commit markers.
    pruners: Mutex<BTreeMap<ResourceId, Arc<Pruner>>>,
}

impl SharedSessionState {
    /// The votes of shared branches go to `results`.
    pub(super) fn new(
        config: SessionConfig,
        clock: WallClock,
        results: mpsc::UnboundedSender<SessionInput>,
        shared_branch_idle_timeout: Duration,
    ) -> Self {
        let clocks = Arc::new(Clocks::new(clock));
        let instance = InstanceId(random_id());
        Self {
            instance,
            addresses: (!config.is_tool).then(|| digest_of(&config.addresses)),
            core: Mutex::new(Session::new(config, instance, random_u64())),
            attachments: Mutex::default(),
            shared_branches: SharedBranchRegistry::new(
                instance,
                results,
                clocks.clone(),
                shared_branch_idle_timeout,
            ),
            clocks,
            ticket_count: AtomicU64::new(1),
            prepare_spans: PrepareSpans::default(),
            outage_began: Notify::new(),
            waiters: WaiterRegistry::default(),
            retry_budget: RetryBudget::default(),
            recorder: MetricsRecorder::new(),
            pruners: Mutex::default(),
        }
    }

    pub(super) fn core(&self) -> MutexGuard<'_, Session> {
        unpoisoned(self.core.lock())
    }

    pub(super) fn ticket(&self) -> RequestTicket {
        RequestTicket(self.ticket_count.fetch_add(1, Ordering::Relaxed))
    }

    pub(super) fn attachments(&self) -> MutexGuard<'_, Attachments> {
        unpoisoned(self.attachments.lock())
    }

    /// Returns whether the coordinator has accepted every registered database. The core alone cannot tell, because it
    /// learns of a new database only once that is bound.
    pub(super) fn are_all_attached(&self) -> bool {
        self.attachments().ids().all(|id| self.core().is_attached(id))
    }

    /// Returns a database's id and display name.
    pub(super) fn database(&self, id: ResourceId) -> Database {
        let name = self.resource(id).map(|store| store.database_name());
        let name = name.unwrap_or_default();
        Database { id, name }
    }

    /// Returns the input that tells the core of a bound database.
    pub(super) fn attach_input(&self, resource: Database, restore_count: u32) -> SessionInput {
        let ledger = self.resource(resource.id).and_then(|store| store.shared_ledger());
        SessionInput::Attach {
            resource,
            restore_count,
            server: ledger.map(|ledger| ledger.server()),
        }
    }

    /// Notes that a database belongs to the coordinator `found`, whereas this process has reached `expected`.
    pub(super) fn on_foreign_coordinator(
        &self,
        id: ResourceId,
        expected: ClusterId,
        found: ClusterId,
    ) -> AttachError {
        let error = AttachError::ForeignClusterId {
            database: self.database(id),
            expected,
            found,
        };
        self.attachments()
            .update_standing(id, |standing| standing.on_foreign_coordinator(error.to_string()));
        error
    }

    pub(super) fn pruner(&self, id: ResourceId) -> Arc<Pruner> {
        unpoisoned(self.pruners.lock()).entry(id).or_default().clone()
    }

    pub(super) fn resource(&self, id: ResourceId) -> Option<Arc<dyn ErasedResource>> {
        self.attachments().get(id)
    }

    pub(super) fn resource_ids(&self) -> Vec<ResourceId> {
        self.attachments().ids().collect()
    }
}
