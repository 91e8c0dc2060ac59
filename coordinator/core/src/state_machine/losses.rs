//! The state that detects a database's lost commits, and records what operators have decided about them (T34). It is empty
//! before protocol version 3.

use alloc::collections::BTreeMap;
use serde::{Deserialize, Serialize};
use synod_proto::ids::{BranchId, Gtid, ResourceId, UnixMillis};
use synod_proto::loss::{LossCommand, LostSpan, Witness};
use synod_proto::session::Outcome;

/// Maximum number of resolutions. The oldest is dropped first, and a held branch that it missed needs another one.
const MAX_RESOLUTIONS: usize = 2048;

/// Maximum number of contradictions. Any service can report them for its database, and the alert needs only one.
const MAX_CONTRADICTIONS: usize = 1024;

/// Time for which databases are asked whether they have committed a transaction that an operator has aborted.
const CONTRADICTION_WINDOW_MS: u64 = 30 * 86_400_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LossState {
    witnesses: BTreeMap<ResourceId, Witness>,
    /// The last loss of each database that an operator has accepted.
    released: BTreeMap<ResourceId, LostSpan>,
    resolutions: BTreeMap<Gtid, Resolution>,
    /// Branches that have committed although their transaction was rolled back, until an operator settles them.
    contradictions: BTreeMap<BranchId, Contradiction>,
    /// The losses that no operator has accepted yet.
    reported: BTreeMap<ResourceId, LostSpan>,
}

/// An operator's decision about a transaction whose fate the log could not determine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Resolution {
    outcome: Outcome,
    recorded_at: UnixMillis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Contradiction {
    pub resource: ResourceId,
    pub recorded_at: UnixMillis,
}

impl LossState {
    pub(super) fn apply(&mut self, command: LossCommand, recorded_at: UnixMillis) {
        match command {
            LossCommand::Witness(witnesses) => self.witnesses.extend(witnesses),
            LossCommand::Resolve(gtid, outcome, _) => self.resolve(gtid, outcome, recorded_at),
            LossCommand::Release(losses, _) => {
                for (resource, span) in losses {
                    self.released.insert(resource, span);
                    self.reported
                        .retain(|other, reported| *other != resource || reported.up_to > span.up_to);
                }
            }
            LossCommand::Report(resource, span) if self.accepts_report(resource, span) => {
                self.reported.insert(resource, span);
            }
            LossCommand::Contradict(branch, resource) if self.accepts_contradiction(branch) => {
                let contradiction = Contradiction {
                    resource,
                    recorded_at,
                };
                self.contradictions.insert(branch, contradiction);
            }
            LossCommand::Contradict(..) | LossCommand::Report(..) => {}
        }
    }

    /// Replaces an earlier resolution, since the same backup may be restored again.
    pub(super) fn resolve(&mut self, gtid: Gtid, outcome: Outcome, recorded_at: UnixMillis) {
        if self.resolutions.len() >= MAX_RESOLUTIONS
            && let Some((&oldest, _)) = self.resolutions.iter().min_by_key(|(_, one)| one.recorded_at)
        {
            self.resolutions.remove(&oldest);
        }
        self.resolutions.insert(gtid, Resolution { outcome, recorded_at });
    }

    /// Removes a contradiction, and the resolution that would raise it again. Returns whether there was one.
    pub(super) fn settle(&mut self, branch: BranchId) -> bool {
        let is_known = self.contradictions.remove(&branch).is_some();
        if is_known {
            self.resolutions.remove(&branch.gtid);
        }
        is_known
    }

    #[must_use]
    pub fn witness(&self, resource: ResourceId) -> Option<Witness> {
        self.witnesses.get(&resource).copied()
    }

    pub(crate) fn is_released(&self, resource: ResourceId, span: LostSpan) -> bool {
        self.released.get(&resource) == Some(&span)
    }

    /// Returns whether a report of this loss would be recorded.
    pub(crate) fn accepts_report(&self, resource: ResourceId, span: LostSpan) -> bool {
        let is_new = self
            .reported
            .get(&resource)
            .is_none_or(|known| known.up_to < span.up_to);
        is_new && !self.is_released(resource, span)
    }

    pub(crate) fn reported(&self) -> &BTreeMap<ResourceId, LostSpan> {
        &self.reported
    }

    #[must_use]
    pub fn resolution(&self, gtid: Gtid) -> Option<Outcome> {
        self.resolutions.get(&gtid).map(|resolution| resolution.outcome)
    }

    /// Returns the transactions that operators have recently aborted, although an absent database may have committed them.
    pub(crate) fn presumed_aborts(&self, now: UnixMillis) -> impl Iterator<Item = Gtid> {
        let since = now.minus(CONTRADICTION_WINDOW_MS);
        let resolutions = self.resolutions.iter();
        resolutions
            .filter(move |(_, one)| one.outcome == Outcome::Aborted && one.recorded_at >= since)
            .map(|(gtid, _)| *gtid)
    }

    /// Returns whether a contradiction of this branch would be recorded.
    pub(crate) fn accepts_contradiction(&self, branch: BranchId) -> bool {
        self.contradictions.len() < MAX_CONTRADICTIONS && !self.contradictions.contains_key(&branch)
    }

    #[must_use]
    pub fn contradictions(&self) -> &BTreeMap<BranchId, Contradiction> {
        &self.contradictions
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;
    use alloc::vec::Vec;
    use synod_proto::codec;
    use synod_proto::ids::{CallId, ExecutionId};

    const RESOURCE: ResourceId = ResourceId([2; 16]);

    fn branch(number: u64) -> BranchId {
        Gtid::new(UnixMillis(number), [1; 10]).branch(CallId(3), ExecutionId(4))
    }

    /// These bytes are part of every checkpoint and backup of format 3.
    #[test] // Covers J9.
    fn encoding_never_changes() {
        let (branch, up_to) = (branch(1), UnixMillis(6));
        let mut state = LossState::default();
        state.apply(
            LossCommand::Witness(vec![(RESOURCE, Witness { branch, up_to })]),
            up_to,
        );
        state.released.insert(
            RESOURCE,
            LostSpan {
                from: UnixMillis(5),
                up_to,
            },
        );
        state.resolve(branch.gtid, Outcome::Aborted, UnixMillis(7));
        state.apply(LossCommand::Contradict(branch, RESOURCE), UnixMillis(8));
        let later = LostSpan {
            from: UnixMillis(9),
            up_to: UnixMillis(10),
        };
        state.apply(LossCommand::Report(RESOURCE, later), UnixMillis(11));
        let with_length = |id: [u8; 16]| [&[16][..], &id].concat();
        let (resource, gtid) = (with_length(RESOURCE.0), with_length(branch.gtid.to_bytes()));
        let maps: [Vec<u8>; 5] = [
            [&[1][..], &resource, &gtid, &[3, 4, 6]].concat(),
            [&[1][..], &resource, &[5, 6]].concat(),
            [&[1][..], &gtid, &[1, 7]].concat(),
            [&[1][..], &gtid, &[3, 4], &resource, &[8]].concat(),
            [&[1][..], &resource, &[9, 10]].concat(),
        ];
        assert_eq!(codec::decode(&maps.concat()), Ok(state));
    }

    #[test] // Covers T35.
    fn state_is_bounded_and_aborts_are_checked_for_a_limited_time() {
        let mut state = LossState::default();
        for number in 0..=MAX_RESOLUTIONS as u64 {
            state.resolve(branch(number).gtid, Outcome::Aborted, UnixMillis(number));
            state.apply(
                LossCommand::Contradict(branch(number), RESOURCE),
                UnixMillis(number),
            );
        }
        assert_eq!(state.contradictions().len(), MAX_CONTRADICTIONS);
        assert_eq!(
            [0, 1].map(|number| state.resolution(branch(number).gtid)),
            [None, Some(Outcome::Aborted)]
        );
        let last_day = UnixMillis(CONTRADICTION_WINDOW_MS + MAX_RESOLUTIONS as u64);
        assert_eq!(state.presumed_aborts(last_day).count(), 1);
        // A settled contradiction must not be raised again.
        assert!(state.settle(branch(1)));
        assert_eq!(state.resolution(branch(1).gtid), None);
    }
}
