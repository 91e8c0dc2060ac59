//! The instance behind each session, as announced in its `Attach`. An instance is one run of a participant
//! process, and outlives its sessions.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use synod_proto::ids::{InstanceId, SessionId};

/// Maps sessions to instances and back.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct InstanceSessions {
    /// Never empty, in order of attachment. An instance has several sessions while the leader has not noticed
    /// that a previous one ended.
    sessions: BTreeMap<InstanceId, Vec<SessionId>>,
    instances: BTreeMap<SessionId, InstanceId>,
}

impl InstanceSessions {
    /// Records the session's instance. Only the first one that a session announces counts.
    pub(super) fn insert(&mut self, session: SessionId, instance: InstanceId) {
        if self.instance_of(session).is_none() {
            self.instances.insert(session, instance);
            self.sessions.entry(instance).or_default().push(session);
        }
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        if let Some(instance) = self.instances.remove(&session)
            && let Some(sessions) = self.sessions.get_mut(&instance)
        {
            sessions.retain(|one| *one != session);
            if sessions.is_empty() {
                self.sessions.remove(&instance);
            }
        }
    }

    /// Returns the instance's most recently attached session.
    pub(super) fn session_of(&self, instance: InstanceId) -> Option<SessionId> {
        self.sessions.get(&instance)?.last().copied()
    }

    pub(super) fn instance_of(&self, session: SessionId) -> Option<InstanceId> {
        self.instances.get(&session).copied()
    }
}
