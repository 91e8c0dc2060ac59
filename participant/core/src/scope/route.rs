//! What a scope declares about its work, and which branches it may therefore begin (T15, T26).

use super::{BranchContent, BranchMode, TransactionScope};
use crate::access::{Access, AccessKind, KeyDigest, MAX_ROUTE_BYTES};
use crate::transaction::CallRejection;
use alloc::string::String;
use alloc::vec::Vec;
use synod_proto::ids::ResourceId;
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::text::truncate_to;

/// The votes of a call report at most this many assumed reads, because each takes space in a header. Further ones are checked
/// only against the writes that precede the call.
const MAX_REPORTED_ASSUMED_READS: usize = 16;

/// The declarations of the route or initiator that runs in a scope.
#[derive(Clone, Debug, Default)]
pub(super) struct RouteDeclaration {
    name: String,
    key: Option<KeyDigest>,
    is_read_only: bool,
    accepts_stale_reads: bool,
}

impl TransactionScope {
    /// Names the scope's branches in the description of an overlap.
    pub fn set_route_name(&mut self, name: &str) {
        self.route.name = truncate_to(name.into(), MAX_ROUTE_BYTES);
    }

    #[must_use]
    pub fn route_name(&self) -> &str {
        &self.route.name
    }

    /// Makes the scope read-only, before its work. The driver must then have the databases reject writes.
    pub fn set_read_only(&mut self) {
        self.route.is_read_only = true;
        self.votes.is_read_only = true;
    }

    #[must_use]
    pub const fn is_read_only(&self) -> bool {
        self.route.is_read_only
    }

    /// Declares that the scope's branches touch no data of a branch with another key.
    ///
    /// # Errors
    ///
    /// Returns [`CallRejection::LateDeclaration`] if the scope has another key, or a branch without one.
    pub fn set_key(&mut self, key: &str) -> Result<(), CallRejection> {
        let key = KeyDigest::of(key);
        match self.route.key {
            Some(earlier) if earlier == key => {}
            None if !self.has_work() => self.route.key = Some(key),
            Some(_) | None => return Err(CallRejection::LateDeclaration),
        }
        Ok(())
    }

    /// Exempts the branches of a read-only scope from the check for overlaps.
    ///
    /// # Errors
    ///
    /// Returns [`CallRejection::LateDeclaration`] if the scope has a branch.
    pub fn accept_stale_reads(&mut self) -> Result<(), CallRejection> {
        if self.has_work() {
            return Err(CallRejection::LateDeclaration);
        }
        self.route.accepts_stale_reads = true;
        Ok(())
    }

    /// Counts a read-only call that has begun no branch as a read of each of its service's `databases`. It may have answered
    /// from a cache, and must then overlap whatever it would with a cold one. Call this once the work has ended.
    pub fn assume_reads<I: Iterator<Item = ResourceId>>(&mut self, databases: impl FnOnce() -> I) {
        let Some(incoming) = &self.incoming else { return };
        if !self.route.is_read_only || self.is_closed || self.has_work() {
            return;
        }
        let call = incoming.call;
        let reads = databases().filter_map(|resource| self.work_access(resource, BranchMode::Dedicated));
        let mut reads = Vec::from_iter(reads);
        let overlap = reads.iter().find_map(|read| self.find_overlap(read));
        reads.truncate(MAX_REPORTED_ASSUMED_READS);

        let accesses = &mut self.votes.accesses;
        accesses.on_overlap(overlap);
        accesses.discard(call);
        accesses.on_begun(call);
        accesses.add(call, reads);
    }

    /// Returns whether a new dedicated branch on this database would be rejected.
    #[must_use]
    pub fn would_reject(&self, resource: ResourceId) -> bool {
        let access = self.work_access(resource, BranchMode::Dedicated);
        access
            .is_some_and(|access| self.find_overlap(&access).is_some() || self.check_limits(&access).is_err())
    }

    /// Returns the access of a new branch for the application's work, or `None` if that needs no check.
    pub(super) fn work_access(&self, resource: ResourceId, mode: BranchMode) -> Option<Access> {
        let kind = match mode {
            BranchMode::Shared(instance) => AccessKind::Shared(instance),
            BranchMode::Dedicated if !self.route.is_read_only => AccessKind::Write,
            BranchMode::Dedicated if self.route.accepts_stale_reads => return None,
            BranchMode::Dedicated => AccessKind::Read,
        };
        Some(Access {
            resource,
            kind,
            route: self.route.name.clone(),
            key: self.route.key,
        })
    }

    /// Checks a new branch. After a rejection, the scope cannot commit.
    pub(super) fn admit(&mut self, access: &Access) -> Result<(), CallRejection> {
        self.votes.accesses.on_overlap(self.find_overlap(access));
        if self.votes.overlap().is_some() {
            return Err(CallRejection::Overlap);
        }
        self.check_limits(access)
            .inspect_err(|rejection| self.votes.rejected = Some(*rejection))
    }

    fn find_overlap(&self, access: &Access) -> Option<String> {
        let preceding = self.votes.accesses.preceding();
        preceding.iter().find_map(|earlier| earlier.overlap_with(access))
    }

    fn check_limits(&self, access: &Access) -> Result<(), CallRejection> {
        if access.kind == AccessKind::Read {
            return Ok(());
        }
        if self.votes.is_read_only {
            return Err(CallRejection::ReadOnly);
        }
        let preceding = self.votes.accesses.preceding();
        let is_new = !preceding.iter().any(|earlier| earlier.is_same_branch(access));
        if is_new && preceding.len() >= MAX_BRANCHES {
            return Err(CallRejection::TooManyBranches);
        }
        Ok(())
    }

    fn has_work(&self) -> bool {
        self.branches
            .keys()
            .any(|(_, content)| *content == BranchContent::Work)
    }
}
