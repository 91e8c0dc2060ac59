//! Binding a database to another coordinator, when an operator says so.
//!
//! Two coordinators could give one transaction different outcomes. So a database obeys only the coordinator that it
//! belongs to. An operator can bind it to another one when no branch is in doubt any more, since the new coordinator
//! does not know the outcomes.

use std::collections::BTreeMap;

use synod_proto::ids::{BranchId, Lineage};
use synod_proto::session::Outcome;

use crate::resource::ResourceError;

/// The most branches that a refusal names.
const NAMED_COUNT_MAX: usize = 20;

/// An operator's order to bind a database to another coordinator, for example when a service moves to a new cluster. The program `synod-rebind`
/// does that while the service is stopped.
///
/// A branch that waits for its outcome prevents that. If the old coordinator is gone for good, the operator gives each such branch an outcome.
/// An outcome that differs from that of the transaction's other branches breaks that transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rebind {
    /// The coordinator that the database belongs to.
    pub from: Lineage,
    /// The one that it will belong to.
    pub to: Lineage,
    /// The outcome of each branch in doubt.
    pub settled: BTreeMap<BranchId, Outcome>,
    /// The operator.
    pub author: String,
    /// Why.
    pub reason: String,
}

impl Rebind {
    /// Refuses an order without an author or a reason.
    pub(super) fn check(&self) -> Result<(), ResourceError> {
        crate::admin::check_words(&self.author, &self.reason).map_err(ResourceError::Invalid)
    }

    /// Refuses unless `settled` names exactly the branches in doubt.
    pub(super) fn refuse(&self, in_doubt: &[BranchId]) -> Option<ResourceError> {
        if let Some(unknown) = self.settled.keys().find(|branch| !in_doubt.contains(branch)) {
            let text = format!("the database holds no branch {unknown} that waits for its outcome");
            return Some(ResourceError::Invalid(text));
        }
        let open: Vec<_> = in_doubt
            .iter()
            .filter(|branch| !self.settled.contains_key(branch))
            .collect();
        if open.is_empty() {
            return None;
        }
        let mut text = format!(
            "the database waits for outcomes that only coordinator {} can tell: start the service with that one once more, and it \
             finishes its branches. If that coordinator is gone for good, see what the other databases of each transaction did, and settle \
             the branches alike, each by --commit or --abort and its name:",
            self.from
        );
        for branch in open.iter().take(NAMED_COUNT_MAX) {
            text.push_str(&format!("\n{branch}"));
        }
        if let Some(more_count @ 1..) = open.len().checked_sub(NAMED_COUNT_MAX) {
            text.push_str(&format!("\nand {more_count} more"));
        }
        Some(ResourceError::Invalid(text))
    }

    /// The text that is recorded.
    pub(super) fn record(&self) -> String {
        let mut text = format!(
            "{} bound the database to coordinator {}, which had belonged to {}",
            self.author, self.to, self.from
        );
        for (branch, outcome) in &self.settled {
            text.push_str(&format!(", with branch {branch} {outcome}"));
        }
        format!("{text}: {}", self.reason)
    }

    pub(super) fn trace(&self) {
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
