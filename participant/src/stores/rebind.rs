//! Rebinding a database to a different coordinator, as an operator action.
//!
//! Two coordinators could decide different outcomes for one transaction, so a database accepts outcomes only
//! from the coordinator it is bound to. It can be rebound only when no branch is left in doubt, because the
//! new coordinator does not know the outcomes.

use std::collections::BTreeMap;

use synod_proto::ids::{BranchId, ClusterId};
use synod_proto::session::Outcome;

use crate::resource::ResourceError;

/// Maximum number of branches listed in an error message.
const MAX_LISTED_BRANCHES: usize = 20;

/// An operator's request to bind a database to a different coordinator, for example when a service moves to a
/// new cluster. `synod database rebind` does this while the service is stopped.
///
/// In-doubt branches prevent rebinding. If the old coordinator is permanently lost, the operator must choose
/// an outcome for each of them. Choosing a different outcome than the transaction's other branches violates
/// atomicity.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rebind {
    /// Cluster id that the database is currently bound to.
    pub from: ClusterId,
    /// Cluster id to bind it to.
    pub to: ClusterId,
    /// The outcome to apply to each in-doubt branch.
    pub outcomes: BTreeMap<BranchId, Outcome>,
    /// The operator's name, for the audit log.
    pub author: String,
    /// The reason, for the audit log.
    pub reason: String,
}

impl Rebind {
    /// Creates a request without outcomes, which suffices if the database has no in-doubt branch.
    #[must_use]
    pub fn new(from: ClusterId, to: ClusterId, author: impl Into<String>, reason: impl Into<String>) -> Self {
        Self {
            from,
            to,
            outcomes: BTreeMap::new(),
            author: author.into(),
            reason: reason.into(),
        }
    }

    /// Validates the author and reason.
    pub(super) fn check(&self) -> Result<(), ResourceError> {
        crate::admin::check_audit_info(&self.author, &self.reason).map_err(ResourceError::Invalid)
    }

    /// Returns an error unless `outcomes` lists exactly the in-doubt branches.
    pub(super) fn outcomes_error(&self, in_doubt: &[BranchId]) -> Option<ResourceError> {
        if let Some(unknown) = self.outcomes.keys().find(|branch| !in_doubt.contains(branch)) {
            let text = format!("the database has no in-doubt branch {unknown}");
            return Some(ResourceError::Invalid(text));
        }
        let open: Vec<_> = in_doubt
            .iter()
            .filter(|branch| !self.outcomes.contains_key(branch))
            .collect();
        if open.is_empty() {
            return None;
        }
        let mut text = format!(
            "the database has in-doubt branches whose outcomes only coordinator {} knows; finish them \
             with `synod database recover` and that coordinator. If it is permanently lost, check \
             the outcome in each transaction's other databases and apply the same with --commit or \
             --abort to each of these branches:",
            self.from
        );
        for branch in open.iter().take(MAX_LISTED_BRANCHES) {
            text.push_str(&format!("\n{branch}"));
        }
        if let Some(more_count @ 1..) = open.len().checked_sub(MAX_LISTED_BRANCHES) {
            text.push_str(&format!("\nand {more_count} more"));
        }
        Some(ResourceError::Invalid(text))
    }

    /// Returns the message for the audit log.
    pub(super) fn audit_record(&self) -> String {
        let mut text = format!(
            "{} bound the database to coordinator {}, previously {}",
            self.author, self.to, self.from
        );
        for (branch, outcome) in &self.outcomes {
            text.push_str(&format!(", with branch {branch} {outcome}"));
        }
        format!("{text}: {}", self.reason)
    }

    pub(super) fn log(&self) {
        let Self {
            from,
            to,
            author,
            reason,
            ..
        } = self;
        tracing::info!(%from, %to, author, reason, "an operator bound the database to another coordinator");
    }
}
