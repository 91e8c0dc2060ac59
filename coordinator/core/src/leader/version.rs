//! Rolling upgrades: when the leader raises the log's protocol version, and which commands it rejects until
//! then.
//!
//! The entry that raises the version stops every replica whose binary does not support it. The leader
//! therefore proposes it only after all members, including learners, have supported the version for a minute.
//! A new or restored cluster has no binary to return to, and does not wait.
//! Like a membership change, the entry is a barrier, so no member can join meanwhile.

use super::rejections::invalid;
use super::{LeaderContext, LeaderState};
use crate::effects::Notice;
use crate::paxos::members::list;
use alloc::collections::BTreeSet;
use alloc::format;
use synod_proto::command::Command;
use synod_proto::ids::ReplicaId;
use synod_proto::session::Rejection;
use synod_proto::version::ProtocolVersion;

/// Time for which all members must support a newer version before the log switches to it, in microseconds.
/// Until then, an operator can still downgrade a faulty binary.
const RAISED_AFTER_US: u64 = 60_000_000;

impl LeaderState {
    pub(super) fn raise_version(&mut self, cx: &mut LeaderContext<'_>) {
        let common = self.common_version(cx);
        // A later upgrade of this cluster can be undone like any other.
        self.is_founder &= common.is_none_or(|common| common > cx.machine.version());
        let known = common.filter(|known| *known > cx.machine.version());
        let Some(known) = known.filter(|_| self.is_serving) else {
            self.newer_since = None;
            return;
        };
        let now = cx.now.monotonic;
        let before = self.newer_since.filter(|(version, _)| *version == known);
        let (_, since) = *self.newer_since.insert(before.unwrap_or((known, now)));
        let is_due = now.since(since) >= RAISED_AFTER_US || self.is_founder;
        if is_due && !self.has_barrier() {
            self.queue.push_version(known);
            cx.effects.notice(Notice::RaisingVersion(known));
        }
    }

    /// Returns the newest version that all members support, if all are connected.
    fn common_version(&self, cx: &LeaderContext<'_>) -> Option<ProtocolVersion> {
        let own = Some(cx.config.newest_version);
        let others = cx.members.others(self.paxos.ballot.replica);
        let all = others.map(|peer| cx.peers.version(peer)).chain([own]);
        // `None` sorts first, so one unknown version yields `None`.
        all.min().flatten()
    }

    /// Rejects a command that requires a newer version than the log's.
    pub(crate) fn check_version(&self, cx: &LeaderContext<'_>, command: &Command) -> Result<(), Rejection> {
        let needed = command.since();
        if needed <= cx.machine.version() {
            return Ok(());
        }
        let others = cx.members.others(self.paxos.ballot.replica);
        let older: BTreeSet<ReplicaId> = others
            .filter(|peer| cx.peers.version(*peer).is_none_or(|known| known < needed))
            .collect();
        Err(invalid(match older.is_empty() {
            true => "the replicas were just upgraded; retry in a minute".into(),
            false => format!(
                "replica {} is unreachable or runs a binary that does not support this command; \
                 upgrade it and retry a minute later",
                list(&older)
            ),
        }))
    }
}
