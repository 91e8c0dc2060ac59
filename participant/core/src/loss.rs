//! Whether a database's server has lost commits that the database had acknowledged (T34).
//!
//! The coordinator names the branch that the database has acknowledged last, its [`Witness`]. A server without that branch's commit
//! marker was restored from a backup, or has replaced a primary that it lagged behind. The database then records the loss, because
//! its next commit gives it a new witness.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use synod_proto::ids::{BranchId, Gtid, UnixMillis};
use synod_proto::loss::{LostSpan, Witness};
use synod_proto::session::Outcome;

/// Identifies one run of a database's server. A restart, a failover or a restore changes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ServerId(pub u64);

/// What the driver must do to inspect a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Inspection {
    /// Look for the witness's marker, and [update](LossRecord::update) the record.
    Verify(Option<Witness>),
    /// Read the recorded loss again.
    Refresh,
    /// Record that an operator has accepted this loss.
    Release(LostSpan),
}

/// The result of an [`Inspection`] of a database with a loss.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FoundLoss {
    pub span: LostSpan,
    /// The prepared branches that the span holds, and a placeholder for each such transaction that has open steps.
    pub held: Vec<BranchId>,
}

/// The commit markers of a server that lacks the witness. Each time is the begin of a transaction, or 0 if there is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkerTimes {
    /// Of the latest marker that may have been pruned.
    pub pruned_up_to: UnixMillis,
    /// Of the latest marker that the server has.
    pub latest: UnixMillis,
}

/// What a database stores about its losses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LossRecord {
    /// The last loss.
    pub span: LostSpan,
    /// The end of the last loss that an operator has accepted.
    pub released_up_to: UnixMillis,
    /// The server on which the last loss was recorded.
    pub server: ServerId,
}

impl LossRecord {
    /// Returns the loss that waits for an operator.
    #[must_use]
    pub fn unreleased(self) -> Option<LostSpan> {
        (self.span.up_to > self.released_up_to).then_some(self.span)
    }

    /// Returns the loss to record for a server that is being inspected. `missing` is set if it lacks the witness.
    ///
    /// A database gets no new witness until its loss is released. Until then, nothing shows whether a further server has all the
    /// commits of its predecessor, so the loss is extended to the present.
    #[must_use]
    pub fn update(
        self,
        server: ServerId,
        now: UnixMillis,
        missing: Option<(Witness, MarkerTimes)>,
    ) -> Option<LostSpan> {
        let found = missing.and_then(|(witness, markers)| self.assess(witness, markers));
        let Some(earlier) = self.unreleased().filter(|_| self.server != server) else {
            return found;
        };
        let LostSpan { from, up_to } = found.unwrap_or(earlier);
        Some(LostSpan {
            from,
            up_to: up_to.max(now),
        })
    }

    /// Returns the new loss that a missing witness proves, if any.
    fn assess(self, missing: Witness, markers: MarkerTimes) -> Option<LostSpan> {
        let began_at = missing.branch.gtid.began_at();
        // The witness is old if the coordinator was restored. A server prunes long after a commit, so this one has had it.
        let may_be_pruned = began_at <= markers.pruned_up_to;
        if may_be_pruned || missing.up_to <= self.span.up_to.max(self.released_up_to) {
            return None;
        }
        let from = markers.latest.max(markers.pruned_up_to).min(began_at);
        Some(LostSpan {
            from: self.unreleased().map_or(from, |earlier| earlier.from.min(from)),
            up_to: missing.up_to,
        })
    }
}

/// What a process may finish on a server that it has inspected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Clearance {
    /// `None` if the store does not identify its server, and so is never inspected.
    pub server: Option<ServerId>,
    pub loss: Option<LostSpan>,
    /// The verdicts for held steps.
    pub step_verdicts: BTreeMap<Gtid, Outcome>,
}

impl Clearance {
    /// Returns whether the transaction's branches and steps follow only a verdict.
    #[must_use]
    pub fn holds(&self, gtid: Gtid) -> bool {
        self.loss.is_some_and(|span| span.holds(gtid))
    }

    /// Returns the outcome of a transaction whose steps were left open, or `None` if they must wait. Normally, a commit would have
    /// closed them. After a loss, that commit may be among the lost ones.
    #[must_use]
    pub fn outcome_of_open_steps(&self, gtid: Gtid) -> Option<Outcome> {
        match self.holds(gtid) {
            true => self.step_verdicts.get(&gtid).copied(),
            false => Some(Outcome::Aborted),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(from: u64, up_to: u64) -> LostSpan {
        LostSpan {
            from: UnixMillis(from),
            up_to: UnixMillis(up_to),
        }
    }

    /// The witness began at 500, and was acknowledged at 510.
    fn assess(record: LossRecord, pruned_up_to: u64, latest: u64) -> Option<LostSpan> {
        let witness = Witness {
            branch: Gtid::new(UnixMillis(500), [7; 10]).placeholder_branch(),
            up_to: UnixMillis(510),
        };
        let markers = MarkerTimes {
            pruned_up_to: UnixMillis(pruned_up_to),
            latest: UnixMillis(latest),
        };
        record.assess(witness, markers)
    }

    #[test] // Covers T34.
    fn loss_begins_at_the_last_known_commit() {
        let record = LossRecord::default();
        assert_eq!(assess(record, 100, 300), Some(span(300, 510)));
        assert_eq!(assess(record, 100, 0), Some(span(100, 510)));
        assert_eq!(assess(record, 100, 505), Some(span(500, 510)));
    }

    #[test] // Covers T34.
    fn pruned_witness_proves_nothing() {
        assert_eq!(assess(LossRecord::default(), 500, 900), None);
    }

    #[test] // Covers T34.
    fn loss_is_found_once_and_a_later_one_extends_it() {
        let record = |up_to, released_up_to| LossRecord {
            span: span(50, up_to),
            released_up_to: UnixMillis(released_up_to),
            server: ServerId(1),
        };
        assert_eq!(assess(record(510, 0), 0, 300), None);
        assert_eq!(assess(record(510, 510), 0, 300), None);
        assert_eq!(assess(record(200, 0), 0, 300), Some(span(50, 510)));
        assert_eq!(assess(record(200, 200), 0, 300), Some(span(300, 510)));
    }

    #[test] // Covers T34.
    fn another_server_extends_a_loss_until_it_is_released() {
        let mut record = LossRecord {
            span: span(50, 510),
            released_up_to: UnixMillis(0),
            server: ServerId(1),
        };
        let now = UnixMillis(900);
        assert_eq!(record.update(ServerId(1), now, None), None);
        assert_eq!(record.update(ServerId(2), now, None), Some(span(50, 900)));
        record.released_up_to = record.span.up_to;
        assert_eq!(record.update(ServerId(2), now, None), None);
    }
}
