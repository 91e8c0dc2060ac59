//! Participants' databases: prepared branches survive their process, outcomes are applied once.

use std::collections::{BTreeMap, BTreeSet};
use synod::resource::BranchContext;
use synod_proto::ids::{BranchId, ExecutionId, Gtid, Lineage, ResourceId, UnixMillis};
use synod_proto::session::Outcome;

/// The number that a branch votes with, and that must come back with its commit. One branch of three needs none.
pub const fn proof_of(execution: ExecutionId) -> u64 {
    match execution.0 % 3 {
        0 => 0,
        _ => !execution.0,
    }
}

/// The state of a branch in its database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowState {
    /// Able to commit, whatever crashes.
    Prepared,
    /// Its effect is there; the marker row proves it (T8).
    Committed,
    Aborted,
}

/// One branch in its database, with what recovery needs (T12).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    pub state: RowState,
    /// The lineage it was prepared under.
    pub lineage: Lineage,
    pub deadline: UnixMillis,
}

#[derive(Debug, Default)]
pub struct Databases {
    rows: BTreeMap<(ResourceId, BranchId), Row>,
    lineages: BTreeMap<ResourceId, Lineage>,
    settled: BTreeSet<BranchId>,
    /// Transactions of which a branch has committed in some database.
    committed: BTreeSet<Gtid>,
    effects: Vec<(BranchId, Outcome)>,
    /// Prepared branches that somebody rolled back by hand, unknown to the library.
    by_hand: BTreeSet<BranchId>,
    violations: Vec<String>,
}

impl Databases {
    /// The lineage that the database knows.
    pub fn lineage(&self, resource: ResourceId) -> Option<Lineage> {
        self.lineages.get(&resource).copied()
    }

    /// The database meets its coordinator.
    ///
    /// # Panics
    /// It knows another one (T11).
    pub fn set_lineage(&mut self, resource: ResourceId, lineage: Lineage) {
        let known = *self.lineages.entry(resource).or_insert(lineage);
        assert_eq!(known, lineage, "a database meets one coordinator for ever");
    }

    /// Makes a branch durable and able to commit.
    pub fn prepare(
        &mut self,
        resource: ResourceId,
        branch: BranchId,
        lineage: Lineage,
        deadline: UnixMillis,
    ) {
        let row = Row {
            state: RowState::Prepared,
            lineage,
            deadline,
        };
        let replaced = self.rows.insert((resource, branch), row);
        assert!(replaced.is_none(), "T2: an execution runs once");
    }

    /// Applies an outcome to a prepared branch; applied before, it changes nothing (F5). Returns what the database
    /// holds then.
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

    /// What the real tables of a database hold of a branch by now, as they were read. `context`: where it is known.
    ///
    /// A prepared branch stays until it has its outcome, and then keeps that, whatever crashes.
    pub fn observe(
        &mut self,
        resource: ResourceId,
        branch: BranchId,
        context: Option<&BranchContext>,
        observed: Option<RowState>,
    ) {
        let is_by_hand = self.by_hand.contains(&branch);
        let known = self.rows.get(&(resource, branch)).copied();
        match (known.map(|row| row.state), observed) {
            (None, None | Some(RowState::Aborted)) => return,
            (known, observed) if known == observed => return,
            (None, Some(_)) => {}
            (Some(RowState::Prepared), Some(RowState::Committed | RowState::Aborted)) => {}
            (known, observed) => {
                let text =
                    format!("branch {branch} of {resource} was {known:?}, and its tables say {observed:?}");
                return self.note_violation(text);
            }
        }
        let Some(state) = observed else { return };
        let (lineage, deadline) = match (known, context) {
            (Some(row), _) => (row.lineage, row.deadline),
            (None, Some(context)) => (context.lineage, context.deadline),
            (None, None) => (Lineage([0; 16]), UnixMillis(0)),
        };
        let row = Row {
            state,
            lineage,
            deadline,
        };
        self.rows.insert((resource, branch), row);
        match state {
            RowState::Prepared => {}
            RowState::Committed => self.note_effect(branch, Outcome::Committed),
            RowState::Aborted if is_by_hand => {}
            RowState::Aborted => self.note_effect(branch, Outcome::Aborted),
        }
    }

    fn note_effect(&mut self, branch: BranchId, outcome: Outcome) {
        self.effects.push((branch, outcome));
        if outcome == Outcome::Committed {
            self.committed.insert(branch.gtid);
        }
    }

    /// Whether a branch of the transaction has committed in some database.
    pub fn has_committed(&self, gtid: Gtid) -> bool {
        self.committed.contains(&gtid)
    }

    /// Every branch that was seen in a database.
    pub fn branches(&self, resource: ResourceId) -> Vec<BranchId> {
        let of_resource = self.rows.keys().filter(|(one, _)| *one == resource);
        of_resource.map(|(_, branch)| *branch).collect()
    }

    /// An operator is about to roll a prepared branch back in its database.
    pub fn note_hand(&mut self, branch: BranchId) {
        self.by_hand.insert(branch);
    }

    pub fn is_by_hand(&self, branch: BranchId) -> bool {
        self.by_hand.contains(&branch)
    }

    /// The branches that were rolled back by hand.
    pub fn by_hand(&self) -> impl Iterator<Item = BranchId> + '_ {
        self.by_hand.iter().copied()
    }

    /// Keeps a violation that a look at the databases has found.
    pub fn note_violation(&mut self, text: String) {
        self.violations.push(text);
    }

    /// The violations since the last look.
    pub fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }

    pub fn state(&self, resource: ResourceId, branch: BranchId) -> Option<RowState> {
        self.rows.get(&(resource, branch)).map(|row| row.state)
    }

    /// The prepared branches of one database: its own list (T12).
    pub fn in_doubt(&self, resource: ResourceId) -> Vec<(BranchId, Row)> {
        let rows = self
            .rows
            .iter()
            .filter(|((one, _), row)| *one == resource && row.state == RowState::Prepared);
        rows.map(|((_, branch), row)| (*branch, *row)).collect()
    }

    /// Every branch, with what its database holds of it.
    pub fn rows(&self) -> impl Iterator<Item = (ResourceId, BranchId, Row)> {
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

    /// An operator has taken the branch's delivery as settled.
    pub fn note_settled(&mut self, branch: BranchId) {
        self.settled.insert(branch);
    }

    /// Whether an operator has taken the branch's delivery as settled.
    pub fn is_settled(&self, branch: BranchId) -> bool {
        self.settled.contains(&branch)
    }

    /// The outcomes applied since the last look.
    pub fn take_effects(&mut self) -> Vec<(BranchId, Outcome)> {
        std::mem::take(&mut self.effects)
    }
}
