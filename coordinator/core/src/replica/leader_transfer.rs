//! Leader transfer: an operator makes this replica the leader.
//!
//! The replica starts phase 1 immediately. The leader sees the higher ballot and steps down, and the replica
//! re-proposes the undecided values, as after a crash. There is no pre-vote, since the others deny it while
//! they have a leader. Nothing is decided during the attempt, so the replica first checks that it can win.

use super::{AdmissionState, PaxosRole, Replica, StorageState};
use crate::authorization::Caller;
use crate::effects::{Effects, Notice, Unsynced};
use crate::leader::validate_audit_info;
use crate::time::Now;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use synod_proto::ids::{ReplicaId, SessionId};
use synod_proto::session::{Rejection, SessionRequest, SessionResponse};
use synod_proto::text::AuditInfo;

impl Replica {
    /// Starts an election or rejects the request with a reason. The response is sent once the replica serves
    /// or has failed.
    pub(super) fn on_transfer_request(
        &mut self,
        now: Now,
        (session, principal): Caller<'_>,
        request: SessionRequest,
        audit_info: AuditInfo,
        effects: &mut Effects<Unsynced>,
    ) {
        let AuditInfo { author, reason } = match validate_audit_info(audit_info) {
            Ok(audit_info) => audit_info,
            Err(rejection) => return reject(session, &request, rejection, effects),
        };
        let own = self.config.replica;
        let is_following = matches!(self.role, PaxosRole::Follower { leader: Some(_) });
        let rejection = match self.transfer_blocker(now) {
            // There is no leader now. A client that retries shortly finds the next one.
            _ if !is_following => Rejection::NotLeader { leader: None },
            Some(blocker) => Rejection::Invalid {
                text: format!("replica {own} cannot become the leader: {blocker}"),
            },
            None => {
                let slot = self.acceptor.meta().decided_up_to;
                let text = format!("{author} requested a leader transfer to replica {own}: {reason}");
                effects.notice(Notice::Intervention { slot, text });
                self.transfer_request = Some((session, principal.clone(), request));
                return self.begin_phase_one(now, effects);
            }
        };
        reject(session, &request, rejection, effects);
    }

    /// Handles the pending transfer request now that this replica is the leader.
    pub(super) fn complete_transfer(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        if let Some((session, principal, request)) = self.transfer_request.take() {
            self.on_request(now, (session, &principal), request, effects);
        }
    }

    /// Rejects the pending transfer request, because this replica is no longer a candidate.
    pub(super) fn reject_transfer(&mut self, reason: &str, effects: &mut Effects<Unsynced>) {
        if let Some((session, _, request)) = self.transfer_request.take() {
            let own = self.config.replica;
            let text = format!("replica {own} lost the election: {reason}");
            reject(session, &request, Rejection::Invalid { text }, effects);
        }
    }

    /// Returns the reason why this replica must not be a candidate, if any.
    pub(super) fn candidacy_blocker(&self) -> Option<&str> {
        let has_vote = self.members.voters().contains(&self.config.replica);
        match &self.storage {
            _ if !has_vote => Some("it is not a voter"),
            _ if self.admission != AdmissionState::Admitted => Some("it is not admitted; see `synod status`"),
            _ if self.is_draining => Some("it is shutting down"),
            StorageState::Failed { text, .. } => Some(text),
            StorageState::Writable => self.cannot_apply.as_deref(),
        }
    }

    /// Returns the reason why this replica must not challenge the current leader, if any.
    fn transfer_blocker(&self, now: Now) -> Option<String> {
        let own = self.config.replica;
        let reached: BTreeSet<ReplicaId> = self.peers.connected().chain([own]).collect();
        let blocker = match self.candidacy_blocker() {
            Some(blocker) => blocker,
            None if self.is_catching_up(now) => "it is still catching up",
            None if !self.members.is_quorum(&reached) => "it is not connected to a majority",
            None => return None,
        };
        Some(blocker.into())
    }

    pub(super) fn is_catching_up(&self, now: Now) -> bool {
        self.learner.is_request_pending(now.monotonic) || self.checkpoints.is_storing_chunk()
    }
}

/// Rejects the request, unless it is of a kind that gets no response.
pub(super) fn reject(
    session: SessionId,
    request: &SessionRequest,
    rejection: Rejection,
    effects: &mut Effects<Unsynced>,
) {
    if let Some(request) = request.id() {
        effects.respond(session, SessionResponse::Rejected { request, rejection });
    }
}
