//! What a built-in store keeps about its own standing: the addresses of its coordinator (T33), and its lost commits (T34).

use std::collections::BTreeSet;
use std::sync::Arc;

use synod_participant_core::loss::{FoundLoss, Inspection, LossRecord, MarkerTimes, ServerId};
use synod_participant_core::store::InDoubtBranch;
use synod_proto::ids::{BranchId, Gtid, UnixMillis};
use synod_proto::loss::{LostSpan, Witness};

use crate::error::ResourceError;
use crate::gate::AddressDigest;

// The entries are fencing tokens with names that no lock can have. Like those, they belong to the coordinator, so a rebind resets
// them to 0, and a copy loses them.
const ADDRESSES: &str = "\0addresses";
const LOST_FROM: &str = "\0lost from";
const LOST_UP_TO: &str = "\0lost up to";
const LOST_ON: &str = "\0lost on";
const RELEASED_UP_TO: &str = "\0released up to";

tokio::task_local! {
    /// The only server to which this task's new or idle connections may lead.
    static REQUIRED_SERVER: Option<ServerId>;
}

/// Runs store operations that are right only on an inspected server. They fail if they reach another one.
pub(crate) async fn on_server<T>(server: Option<ServerId>, operations: impl Future<Output = T>) -> T {
    REQUIRED_SERVER.scope(server, operations).await
}

/// Returns whether the current task may use a connection to this server.
#[cfg(any(feature = "postgres", feature = "mysql"))]
pub(crate) fn admits_server(server: ServerId) -> bool {
    let required = REQUIRED_SERVER.try_with(|required| *required).ok().flatten();
    required.is_none_or(|required| required == server)
}

/// The error of an operation that has reached a server which was not inspected.
pub(crate) const OTHER_SERVER: &str =
    "the database's server has restarted or changed, and is being checked for lost commits";

/// A store's part of a [`Ledger`].
#[tonic::async_trait]
pub(crate) trait LedgerTables: Send + Sync {
    /// Returns the server that a connection has reached last.
    fn server(&self) -> ServerId;

    /// Returns the entries in the order of their names, with 0 for a missing one. They are from one instant.
    async fn entries(&self, names: &[&str]) -> Result<Vec<u64>, ResourceError>;

    /// Sets the entries durably and atomically.
    async fn set_entries(&self, entries: &[(&str, u64)]) -> Result<(), ResourceError>;

    async fn has_commit_marker(&self, branch: BranchId) -> Result<bool, ResourceError>;

    /// Considers only the markers of transactions that began up to the given time.
    async fn marker_times(&self, up_to: UnixMillis) -> Result<MarkerTimes, ResourceError>;

    /// Returns the oldest transactions that have an open step.
    async fn with_open_steps(&self) -> Result<Vec<Gtid>, ResourceError>;
}

/// A handle of a built-in store's ledger.
#[derive(Clone)]
pub struct Ledger(pub(crate) Arc<dyn LedgerTables>);

impl Ledger {
    /// Returns the server that a connection has reached last.
    #[must_use]
    pub fn server(&self) -> ServerId {
        self.0.server()
    }

    /// Returns the addresses through which a coordinator last accepted the database.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    pub async fn addresses(&self) -> Result<Option<AddressDigest>, ResourceError> {
        let [digest] = self.entries([ADDRESSES]).await?;
        Ok((digest != 0).then_some(AddressDigest(digest)))
    }

    pub(crate) async fn record_addresses(&self, accepted: AddressDigest) -> Result<(), ResourceError> {
        match self.addresses().await? == Some(accepted) {
            true => Ok(()),
            false => self.0.set_entries(&[(ADDRESSES, accepted.0)]).await,
        }
    }

    /// Returns the database's unreleased loss. `prepared` lists its branches, and runs only if there is one.
    ///
    /// # Errors
    /// Fails if the store is unavailable, or cannot record a loss.
    pub async fn inspect(
        &self,
        inspection: Inspection,
        now: UnixMillis,
        prepared: impl Future<Output = Result<Vec<InDoubtBranch>, ResourceError>>,
    ) -> Result<Option<FoundLoss>, ResourceError> {
        match inspection {
            Inspection::Verify(witness) => self.verify(witness, now).await?,
            Inspection::Release(span) => self.0.set_entries(&[(RELEASED_UP_TO, span.up_to.0)]).await?,
            Inspection::Refresh => {}
        }
        let Some(span) = self.loss_record().await?.unreleased() else {
            return Ok(None);
        };
        let branches = prepared.await?.into_iter().map(|listed| listed.context.branch);
        let steps = self.0.with_open_steps().await?.into_iter();
        let all = BTreeSet::from_iter(branches.chain(steps.map(Gtid::placeholder_branch)));
        let held = all.into_iter().filter(|branch| span.holds(branch.gtid)).collect();
        Ok(Some(FoundLoss { span, held }))
    }

    /// The order of the reads matters. A store notes what it will prune before it does so, and another process records the loss
    /// before it adds a marker.
    async fn verify(&self, witness: Option<Witness>, now: UnixMillis) -> Result<(), ResourceError> {
        let mut missing = None;
        if let Some(witness) = witness
            && !self.0.has_commit_marker(witness.branch).await?
        {
            missing = Some((witness, self.0.marker_times(witness.up_to).await?));
        }
        let record = self.loss_record().await?;
        // An entry has 63 bits.
        let server = ServerId(self.server().0 & (u64::MAX >> 1));
        let Some(LostSpan { from, up_to }) = record.update(server, now, missing) else {
            return Ok(());
        };
        let entries = [(LOST_FROM, from.0), (LOST_UP_TO, up_to.0), (LOST_ON, server.0)];
        self.0.set_entries(&entries).await
    }

    async fn loss_record(&self) -> Result<LossRecord, ResourceError> {
        let [from, up_to, released_up_to, server] = self
            .entries([LOST_FROM, LOST_UP_TO, RELEASED_UP_TO, LOST_ON])
            .await?;
        let [from, up_to, released_up_to] = [from, up_to, released_up_to].map(UnixMillis);
        Ok(LossRecord {
            span: LostSpan { from, up_to },
            released_up_to,
            server: ServerId(server),
        })
    }

    async fn entries<const N: usize>(&self, names: [&str; N]) -> Result<[u64; N], ResourceError> {
        let entries = self.0.entries(&names).await?;
        Ok(entries.try_into().expect("there is an entry for each name"))
    }
}

impl std::fmt::Debug for Ledger {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ledger").finish_non_exhaustive()
    }
}
