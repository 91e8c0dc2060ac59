//! T1, T17: a leader treats an initiator as lost only if the initiator's last session with that leader ended a
//! while ago. A connected initiator and a leader change therefore abort nothing.

use super::{CheckKind, require};
use crate::host::{Host, HostOutput};
use crate::schedule::Micros;
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::effects::Notice;
use synod_coordinator_core::replica::ReplicaInput;
use synod_coordinator_core::state_machine::outcomes::{OutcomeRecord, RecordedOutcome};
use synod_proto::ids::{Gtid, InstanceTag, ReplicaId, SessionId};
use synod_proto::session::{AbortKind, SessionRequest, SessionResponse};

/// Lower bound of the grace period in true time, which allows for the fastest simulated clock.
const MIN_GRACE_US: Micros = 900_000;

/// The sessions of one process of a replica, since it last stepped down.
#[derive(Debug, Default)]
struct ReplicaSessions {
    /// Open sessions that have announced an instance.
    announced: BTreeMap<SessionId, InstanceTag>,
    /// Those of them that the replica has reported as attached.
    attached: BTreeSet<SessionId>,
    absent_since: BTreeMap<InstanceTag, Micros>,
}

#[derive(Debug, Default)]
pub struct InitiatorChecker {
    /// Keyed by replica and start count.
    replicas: BTreeMap<(ReplicaId, u64), ReplicaSessions>,
    first_inquiry_at: BTreeMap<Gtid, Micros>,
    /// The latest time at which a replica was entitled to treat the initiator as lost.
    lost_at: BTreeMap<InstanceTag, Micros>,
}

impl InitiatorChecker {
    /// Observes an input as it is queued for the replica.
    pub fn on_input(&mut self, now: Micros, host: &Host, input: &ReplicaInput) {
        let sessions = self.replicas.entry((host.id(), host.start_count)).or_default();
        match input {
            ReplicaInput::Request { session, request, .. } => match request {
                SessionRequest::Attach {
                    instance: Some(instance),
                    ..
                } => {
                    sessions.announced.insert(*session, instance.tag());
                }
                SessionRequest::Inquire { branch, .. } => {
                    self.first_inquiry_at.entry(branch.gtid).or_insert(now);
                }
                _ => {}
            },
            ReplicaInput::SessionClosed(session) => {
                sessions.attached.remove(session);
                if let Some(tag) = sessions.announced.remove(session)
                    && !sessions
                        .attached
                        .iter()
                        .any(|other| sessions.announced[other] == tag)
                {
                    sessions.absent_since.entry(tag).or_insert(now);
                }
            }
            _ => {}
        }
    }

    /// Checks the reports of lost initiators in one turn of a replica.
    pub(super) fn after_turn(&mut self, now: Micros, host: &Host, output: &HostOutput) -> CheckKind {
        let sessions = self.replicas.entry((host.id(), host.start_count)).or_default();
        let is_over = |since: &Micros| now - since >= MIN_GRACE_US;
        let lost = sessions.absent_since.iter().filter(|(_, since)| is_over(since));
        self.lost_at.extend(lost.map(|(tag, _)| (*tag, now)));
        for sent in &output.responses {
            match &sent.response {
                SessionResponse::Attached { .. } => {
                    if let Some(tag) = sessions.announced.get(&sent.session) {
                        sessions.attached.insert(sent.session);
                        sessions.absent_since.remove(tag);
                    }
                }
                SessionResponse::InitiatorLost { initiator, .. } => {
                    require(sessions.absent_since.get(initiator).is_some_and(is_over), || {
                        format!(
                            "replica {} reported {initiator:?} as lost, although no session of it has \
                             ended without a successor",
                            host.id()
                        )
                    })?;
                }
                _ => {}
            }
        }
        let is_step_down = |notice| matches!(notice, &Notice::SteppedDown { .. });
        if output.notices.iter().any(is_step_down) {
            sessions.attached.clear();
            sessions.absent_since.clear();
        }
        Ok(())
    }

    /// Checks a new outcome. Returns whether it is an abort for a lost initiator.
    pub(super) fn on_decided(&self, gtid: Gtid, record: &OutcomeRecord) -> Result<bool, super::Violation> {
        let RecordedOutcome::Aborted(cause) = &record.verdict else {
            return Ok(false);
        };
        if cause.kind != AbortKind::InitiatorLost {
            return Ok(false);
        }
        let times = self
            .first_inquiry_at
            .get(&gtid)
            .zip(self.lost_at.get(&gtid.initiator()));
        require(
            times.is_some_and(|(inquired_at, lost_at)| inquired_at <= lost_at),
            || format!("{gtid} was aborted for a lost initiator, but no branch inquired while it was lost"),
        )?;
        Ok(true)
    }
}
