//! Handover: an operator makes this replica the leader.
//!
//! The replica begins phase 1 at once. The leader hears of the higher ballot and steps down, and the replica proposes
//! the open values again, as after a crash. There is no pre-vote, since the others grant none while they hear a leader.
//! While the replica tries, nothing is decided. So it first makes sure that it can win.

use super::{Admission, Replica, Role, Storage};
use crate::effects::{Effects, Notice, Unsynced};
use crate::time::Now;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use synod_proto::ids::{ReplicaId, SessionId};
use synod_proto::session::{Refusal, Request, Response};
use synod_proto::text::Signature;

impl Replica {
    /// Stands for election, or says why it does not. The request is answered when the replica serves, or has failed.
    pub(super) fn on_asked_to_lead(
        &mut self,
        now: Now,
        session: SessionId,
        (request, Signature { author, reason }): (Request, Signature),
        effects: &mut Effects<Unsynced>,
    ) {
        let own = self.config.replica;
        let is_following = matches!(self.role, Role::Follower { leader: Some(_) });
        let refusal = match self.why_not_now(now) {
            // There is no leader now. A client that asks again soon finds the next one.
            _ if !is_following => Refusal::NotLeader { leader: None },
            Some(why) => Refusal::Invalid {
                text: format!("replica {own} cannot lead: {why}"),
            },
            None => {
                let slot = self.acceptor.meta().decided_up_to;
                let text = format!("{author} has replica {own} lead: {reason}");
                effects.notice(Notice::Intervention { slot, text });
                self.asked_to_lead = Some((session, request));
                return self.begin_phase_one(now, effects);
            }
        };
        refuse(session, &request, refusal, effects);
    }

    /// This replica leads now, and answers the request like any leader.
    pub(super) fn answer_asked_to_lead(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        if let Some((session, request)) = self.asked_to_lead.take() {
            self.on_request(now, session, request, effects);
        }
    }

    /// This replica is no candidate any more.
    pub(super) fn refuse_asked_to_lead(&mut self, reason: &str, effects: &mut Effects<Unsynced>) {
        if let Some((session, request)) = self.asked_to_lead.take() {
            let own = self.config.replica;
            let text = format!("replica {own} stood for election, and does not lead: {reason}");
            refuse(session, &request, Refusal::Invalid { text }, effects);
        }
    }

    /// Why this replica must not stand for election at all.
    pub(super) fn why_not_stand(&self) -> Option<&str> {
        let has_vote = self.members.voters().contains(&self.config.replica);
        match &self.storage {
            _ if !has_vote => Some("it has no vote"),
            _ if self.admission != Admission::Admitted => Some("it takes no part, as `synod status` says"),
            _ if self.is_draining => Some("it is about to end"),
            Storage::Failed { text, .. } => Some(text),
            Storage::Writable => self.cannot_apply.as_deref(),
        }
    }

    /// Why this replica must not stand for election against a leader.
    fn why_not_now(&self, now: Now) -> Option<String> {
        let own = self.config.replica;
        let reached: BTreeSet<ReplicaId> = self.peers.connected().chain([own]).collect();
        let lags = self.learner.waits(now.monotonic) || self.checkpoints.is_keeping();
        let why = match self.why_not_stand() {
            Some(why) => why,
            None if lags => "it has still to learn what the others have decided",
            None if !self.members.is_quorum(&reached) => "it is not connected to a majority",
            None => return None,
        };
        Some(why.into())
    }
}

/// Refuses the request, unless it is of a kind that gets no answer.
pub(super) fn refuse(
    session: SessionId,
    request: &Request,
    refusal: Refusal,
    effects: &mut Effects<Unsynced>,
) {
    if let Some(request) = request.number() {
        effects.tell(session, Response::Refused { request, refusal });
    }
}
