//! Model of the participants' databases: prepared branches survive process crashes, and outcomes are applied
//! exactly once.

use std::collections::{BTreeMap, BTreeSet};
use synod::resource::BranchContext;
use synod_proto::ids::{BranchId, ClusterId, Gtid, ResourceId, UnixMillis};
use synod_proto::session::Outcome;

/// The state of a branch in its database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowState {
    /// Durable, and able to commit after any crash.
    Prepared,
    /// Committed, as the commit marker proves (T8).
    Committed,
    Aborted,
}

/// A branch in its database, with the data that recovery needs (T12).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BranchRow {
    pub state: RowState,
    /// The cluster id under which the branch was prepared.
    pub cluster_id: ClusterId,
    pub deadline: UnixMillis,
}

#[derive(Debug, Default)]
pub struct ModelDatabases {
    rows: BTreeMap<(ResourceId, BranchId), BranchRow>,
    cluster_ids: BTreeMap<ResourceId, ClusterId>,
    settled: BTreeSet<BranchId>,
    /// Transactions with a committed branch in some database.
    committed: BTreeSet<Gtid>,
    effects: Vec<(BranchId, Outcome)>,
    /// Prepared branches that were rolled back manually, outside the library.
    manual_rollbacks: BTreeSet<BranchId>,
    violations: Vec<String>,
}

impl ModelDatabases {
    /// Returns the cluster id to which the database is bound.
    pub fn cluster_id(&self, resource: ResourceId) -> Option<ClusterId> {
        self.cluster_ids.get(&resource).copied()
    }

    /// Binds the database to a cluster id.
    ///
    /// # Panics
    ///
    /// Panics if the database is already bound to a different one (T11).
    pub fn set_cluster_id(&mut self, resource: ResourceId, cluster_id: ClusterId) {
        let known = *self.cluster_ids.entry(resource).or_insert(cluster_id);
        assert_eq!(
            known, cluster_id,
            "a database is bound to one cluster id permanently"
        );
    }

    /// Makes a branch durable and able to commit.
    pub fn prepare(
        &mut self,
        resource: ResourceId,
        branch: BranchId,
        cluster_id: ClusterId,
        deadline: UnixMillis,
    ) {
        let row = BranchRow {
            state: RowState::Prepared,
            cluster_id,
            deadline,
        };
        let replaced = self.rows.insert((resource, branch), row);
        assert!(replaced.is_none(), "T2: an execution runs once");
    }

    /// Applies an outcome to a prepared branch; idempotent (F5). Returns the branch's resulting state.
    pub fn finish(&mut self, resource: ResourceId, branch: BranchId, outcome: Outcome) -> Option<RowState> {
        let row = self.rows.get_mut(&(resource, branch))?;
        let was_prepared = row.state == RowState::Prepared;
        if was_prepared {
            row.state = match outcome {
                Outcome::Committed => RowState::Committed,
                Outcome::Aborted => RowState::Aborted,
            };
        }
        let state = row.state;
        if was_prepared {
            self.note_effect(branch, outcome);
        }
        Some(state)
    }

    /// Records the state of a branch as read from a database's real tables. `context` is given if it is
    /// known.
    ///
    /// A prepared branch must stay prepared until it has an outcome, and must then keep that outcome across
    /// crashes.
    pub fn observe(
        &mut self,
        resource: ResourceId,
        branch: BranchId,
        context: Option<&BranchContext>,
        observed: Option<RowState>,
    ) {
        let is_manual_rollback = self.manual_rollbacks.contains(&branch);
        let known = self.rows.get(&(resource, branch)).copied();
        match (known.map(|row| row.state), observed) {
            (None, None | Some(RowState::Aborted)) => return,
            (known, observed) if known == observed => return,
            (None, Some(_)) => {}
            (Some(RowState::Prepared), Some(RowState::Committed | RowState::Aborted)) => {}
            (known, observed) => {
                let text =
                    format!("branch {branch} of {resource} was {known:?}, but its tables show {observed:?}");
                return self.note_violation(text);
            }
        }
        let Some(state) = observed else { return };
        let (cluster_id, deadline) = match (known, context) {
            (Some(row), _) => (row.cluster_id, row.deadline),
            (None, Some(context)) => (context.cluster_id, context.deadline),
            (None, None) => (ClusterId([0; 16]), UnixMillis(0)),
        };
        let row = BranchRow {
            state,
            cluster_id,
            deadline,
        };
        self.rows.insert((resource, branch), row);
        match state {
            RowState::Prepared => {}
            RowState::Committed => self.note_effect(branch, Outcome::Committed),
            RowState::Aborted if is_manual_rollback => {}
            RowState::Aborted => self.note_effect(branch, Outcome::Aborted),
        }
    }

    fn note_effect(&mut self, branch: BranchId, outcome: Outcome) {
        self.effects.push((branch, outcome));
        if outcome == Outcome::Committed {
            self.committed.insert(branch.gtid);
        }
    }

    /// Returns whether a branch of the transaction has committed in some database.
    pub fn has_committed(&self, gtid: Gtid) -> bool {
        self.committed.contains(&gtid)
    }

    /// Returns every branch that was observed in a database.
    pub fn branches(&self, resource: ResourceId) -> Vec<BranchId> {
        let of_resource = self.rows.keys().filter(|(one, _)| *one == resource);
        of_resource.map(|(_, branch)| *branch).collect()
    }

    /// Records that an operator is about to roll back a prepared branch manually.
    pub fn note_manual_rollback(&mut self, branch: BranchId) {
        self.manual_rollbacks.insert(branch);
    }

    pub fn is_manual_rollback(&self, branch: BranchId) -> bool {
        self.manual_rollbacks.contains(&branch)
    }

    /// Returns the branches that were rolled back manually.
    pub fn manual_rollbacks(&self) -> impl Iterator<Item = BranchId> + '_ {
        self.manual_rollbacks.iter().copied()
    }

    /// Records a violation that was found while inspecting the databases.
    pub fn note_violation(&mut self, text: String) {
        self.violations.push(text);
    }

    /// Removes and returns the recorded violations.
    pub fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }

    pub fn state(&self, resource: ResourceId, branch: BranchId) -> Option<RowState> {
        self.rows.get(&(resource, branch)).map(|row| row.state)
    }

    /// Returns the prepared branches of one database, as its own list reports them (T12).
    pub fn in_doubt(&self, resource: ResourceId) -> Vec<(BranchId, BranchRow)> {
        let rows = self
            .rows
            .iter()
            .filter(|((one, _), row)| *one == resource && row.state == RowState::Prepared);
        rows.map(|((_, branch), row)| (*branch, *row)).collect()
    }

    /// Returns every branch with its database and state.
    pub fn rows(&self) -> impl Iterator<Item = (ResourceId, BranchId, BranchRow)> {
        self.rows
            .iter()
            .map(|((resource, branch), row)| (*resource, *branch, *row))
    }

    pub fn prepared(&self) -> impl Iterator<Item = (ResourceId, BranchId)> {
        self.rows
            .iter()
            .filter(|(_, row)| row.state == RowState::Prepared)
            .map(|((resource, branch), _)| (*resource, *branch))
    }

    pub fn committed_count(&self) -> usize {
        self.rows
            .values()
            .filter(|row| row.state == RowState::Committed)
            .count()
    }

    /// Records that an operator has settled the branch's delivery.
    pub fn note_settled(&mut self, branch: BranchId) {
        self.settled.insert(branch);
    }

    /// Returns whether an operator has settled the branch's delivery.
    pub fn is_settled(&self, branch: BranchId) -> bool {
        self.settled.contains(&branch)
    }

    /// Removes and returns the outcomes applied since the last call.
    pub fn take_effects(&mut self) -> Vec<(BranchId, Outcome)> {
        std::mem::take(&mut self.effects)
    }
}
