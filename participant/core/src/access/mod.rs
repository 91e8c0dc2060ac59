//! The rule that a transaction never misses its own writes (T26).
//!
//! Each call's branch is a local transaction of its own, so it cannot see what another branch has written to the same
//! database. Two such branches *overlap*. Every scope therefore keeps the accesses that it knows of, and checks them twice:
//!
//! - A new branch is checked against the writing branches that precede it. A call's context carries those down.
//! - Parallel calls cannot know of each other. Their votes carry their accesses up, and the scope that made the calls
//!   compares them when its work ends.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::num::NonZeroU64;
use synod_proto::ids::{CallId, InstanceId, ResourceId};
use synod_proto::limits::MAX_BRANCHES;

/// Maximum length of a route's name, in bytes. Names travel in the headers of calls.
pub const MAX_ROUTE_BYTES: usize = 80;

/// One branch's use of a database.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Access {
    pub resource: ResourceId,
    pub kind: AccessKind,
    /// Names the branch in an error. Empty if the name did not fit in a header.
    pub route: String,
    pub key: Option<KeyDigest>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AccessKind {
    /// A branch that may write, whether or not it does.
    Write,
    /// The shared branch of this process, which may write.
    Shared(InstanceId),
    /// The branch of a read-only route.
    Read,
    /// A branch with only Synod's own rows. It overlaps nothing, but counts towards [`MAX_BRANCHES`].
    Internal,
}

/// Stands for the key by which a scope is independent. A collision only rejects a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyDigest(pub NonZeroU64);

/// The accesses that one scope knows of.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct AccessSet {
    /// The branches that preceded the incoming call.
    inherited: Vec<Access>,
    /// The scope's calls and its own branches, except discarded ones.
    calls: BTreeMap<CallId, CallAccesses>,
    /// Counts the starts and ends of calls, and so orders them.
    clock: u32,
    /// Describes the first overlap. Nothing clears it.
    overlap: Option<String>,
}

#[derive(Clone, Debug, Default, Hash)]
struct CallAccesses {
    began_at: u32,
    ended_at: Option<u32>,
    has_failed: bool,
    accesses: Vec<Access>,
}

impl AccessSet {
    pub(crate) fn inheriting(inherited: Vec<Access>) -> Self {
        Self {
            inherited,
            ..Self::default()
        }
    }

    pub(crate) fn overlap(&self) -> Option<&str> {
        self.overlap.as_deref()
    }

    pub(crate) fn on_overlap(&mut self, description: Option<String>) {
        self.overlap = self.overlap.take().or(description);
    }

    pub(crate) fn on_begun(&mut self, call: CallId) {
        self.clock += 1;
        self.calls.entry(call).or_default().began_at = self.clock;
    }

    pub(crate) fn add(&mut self, call: CallId, accesses: impl IntoIterator<Item = Access>) {
        if let Some(known) = self.calls.get_mut(&call) {
            known.accesses.extend(accesses);
        }
    }

    pub(crate) fn on_ended(&mut self, call: CallId, has_failed: bool) {
        self.clock += 1;
        if let Some(known) = self.calls.get_mut(&call) {
            known.ended_at = Some(self.clock);
            known.has_failed = has_failed;
        }
    }

    /// Stops counting an internal branch that has voted read-only.
    pub(crate) fn remove_internal(&mut self, call: CallId) {
        if let Some(known) = self.calls.get_mut(&call) {
            known
                .accesses
                .retain(|access| access.kind != AccessKind::Internal);
        }
    }

    pub(crate) fn discard(&mut self, call: CallId) {
        self.calls.remove(&call);
    }

    /// Returns the branches that a commit would list so far, for the context of a call.
    pub(crate) fn preceding(&self) -> Vec<Access> {
        let successful = self.calls.values().filter(|call| !call.has_failed);
        let all = successful.flat_map(|call| &call.accesses).chain(&self.inherited);
        let mut accesses = summarize(all.filter(|access| access.kind != AccessKind::Read));
        // This loses no check, because a transaction with more branches cannot commit, and because the votes of the call
        // are compared with all accesses again.
        accesses.truncate(MAX_BRANCHES);
        accesses
    }

    /// Returns the accesses of this scope and its calls, for its votes.
    ///
    /// If they do not fit in a header, one read without a key stands for all reads of a database. It overlaps whatever they do.
    pub(crate) fn own(&self) -> Vec<Access> {
        let mut accesses = summarize(self.calls.values().flat_map(|call| &call.accesses));
        if accesses.len() > MAX_BRANCHES {
            merge_adjacent(&mut accesses, Access::both_read_one_database);
        }
        accesses
    }

    /// Compares the accesses of different calls. That must wait until no call can be discarded any more.
    pub(crate) fn compare_calls(&mut self) {
        let mut calls = Vec::from_iter(self.calls.values().filter(|call| !call.accesses.is_empty()));
        calls.sort_by_key(|call| call.began_at);
        let overlap = calls.iter().enumerate().find_map(|(index, later)| {
            calls[..index]
                .iter()
                .find_map(|earlier| earlier.overlap_with(later))
        });
        self.on_overlap(overlap);
    }
}

impl CallAccesses {
    fn overlap_with(&self, later: &Self) -> Option<String> {
        let is_sequential = self.ended_at.is_some_and(|ended_at| ended_at < later.began_at);
        // A failed call has left nothing to miss. In parallel with another one, it may have failed because it waited for
        // that call's lock, and a retry would do so again.
        if is_sequential && (self.has_failed || later.has_failed) {
            return None;
        }
        let is_finished_read = |access: &Access| is_sequential && access.kind == AccessKind::Read;
        let mut relevant = self.accesses.iter().filter(|access| !is_finished_read(access));
        relevant.find_map(|first| {
            later
                .accesses
                .iter()
                .find_map(|second| first.overlap_with(second))
        })
    }
}

impl Access {
    /// Describes the overlap, if one of the two branches could miss the other's writes.
    pub(crate) fn overlap_with(&self, later: &Self) -> Option<String> {
        use AccessKind::{Internal, Read, Shared};

        let have_keys = self.key.is_some() && later.key.is_some();
        let are_independent = have_keys && self.key != later.key;
        if self.resource != later.resource || are_independent || self.is_same_branch(later) {
            return None;
        }
        let remedies = match (self.kind, later.kind) {
            (Internal, _) | (_, Internal) | (Read, Read) => return None,
            (Read, _) | (_, Read) => {
                "finish the read before the write begins, declare both independent by different keys, or let the \
                 read-only route accept stale reads"
            }
            (Shared(_), Shared(_)) => {
                "route all calls of a transaction to one process, because each process has its own shared branch"
            }
            _ if have_keys => "they are independent by the same key, so do the work for that key in one call",
            _ => {
                "do the work in one call, declare both independent by different keys, or declare a lookup read-only and \
                 call it first"
            }
        };
        Some(format!(
            "overlapping branches: `{}` and `{}` use the same database in one transaction, and cannot see each other's \
             writes; {remedies}; \
             see https://synod.example/blob/main/coordinator/docs/develop/calls.md#one-branch-per-database",
            self.route_name(),
            later.route_name()
        ))
    }

    /// Returns whether both are calls in one shared branch.
    pub(crate) fn is_same_branch(&self, other: &Self) -> bool {
        matches!(self.kind, AccessKind::Shared(_))
            && (self.resource, self.kind) == (other.resource, other.kind)
    }

    fn both_read_one_database(&self, other: &Self) -> bool {
        self.kind == AccessKind::Read && (self.resource, self.kind) == (other.resource, other.kind)
    }

    fn route_name(&self) -> &str {
        if self.route.is_empty() {
            "another route"
        } else {
            &self.route
        }
    }
}

impl KeyDigest {
    /// Returns the 64-bit FNV-1a hash of a key, with 1 in place of 0. All services must compute the same value.
    #[must_use]
    pub fn of(key: &str) -> Self {
        const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
        const PRIME: u64 = 0x0100_0000_01b3;
        let hash = key.bytes().fold(OFFSET_BASIS, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(PRIME)
        });
        Self(NonZeroU64::new(hash).unwrap_or(NonZeroU64::MIN))
    }
}

/// Sorts accesses, and leaves one for each shared branch.
fn summarize<'a>(accesses: impl Iterator<Item = &'a Access>) -> Vec<Access> {
    let mut accesses = Vec::from_iter(accesses.cloned());
    accesses.sort();
    merge_adjacent(&mut accesses, Access::is_same_branch);
    accesses
}

/// A merged access has a key only if all its parts have the same.
fn merge_adjacent(accesses: &mut Vec<Access>, should_merge: fn(&Access, &Access) -> bool) {
    accesses.dedup_by(|next, kept| {
        let is_merged = should_merge(kept, next);
        if is_merged && kept.key != next.key {
            kept.key = None;
        }
        is_merged
    });
}

#[cfg(test)]
mod tests;
