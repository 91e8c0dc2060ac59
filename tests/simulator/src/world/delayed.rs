//! Stalls messages in flight and later delivers all of them at once, in order. Unlike a cut or a slow
//! network, this gives a process a complete backlog of stale input, more than fits in one turn.

use super::{SimEvent, SimSession, World};
use crate::actors::{ActorId, SessionTransport};
use crate::checkers::CheckKind;
use crate::faults::client_links::LinkDirection;
use crate::schedule::Micros;
use std::collections::BTreeMap;
use synod_proto::ids::{ReplicaId, SessionId};

/// A delivery path that can be stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DeliveryPath {
    /// From one replica to another.
    PeerLink(ReplicaId, ReplicaId),
    /// Between a service and a replica; the flag is `true` for the direction to the replica.
    ClientLink(ActorId, ReplicaId, bool),
    /// Everything addressed to a paused service, including its own timers.
    Service(ActorId),
}

impl DeliveryPath {
    /// Returns the coverage point that is counted when this path has delayed an event.
    fn point(self) -> &'static str {
        match self {
            Self::PeerLink(..) => "stalled peer link released",
            Self::ClientLink(..) => "stalled client link released",
            Self::Service(_) => "paused service resumed with a backlog",
        }
    }
}

/// The stalled paths and the events queued on each, in order.
#[derive(Debug, Default)]
pub(super) struct DelayedEvents {
    paths: BTreeMap<DeliveryPath, (Micros, Vec<SimEvent>)>,
    /// End times of client link cuts, keyed by service, replica and direction (`true`: to the replica).
    cut: BTreeMap<(ActorId, ReplicaId, bool), Micros>,
    /// End times of cuts between two services.
    cut_calls: BTreeMap<(ActorId, ActorId), Micros>,
}

impl World {
    /// Stalls a path for `length`. If it is already stalled, the later end applies.
    pub(super) fn stall(&mut self, path: DeliveryPath, length: Micros) {
        let end = self.now() + length;
        let (until, _) = self.delayed.paths.entry(path).or_default();
        *until = (*until).max(end);
        self.schedule.at(end, SimEvent::Released(path));
    }

    /// Queues the event if its path is stalled, and returns it otherwise.
    pub(super) fn filter_event(&mut self, event: SimEvent) -> Option<SimEvent> {
        let event = self.filter_cuts(event)?;
        if self.delayed.paths.is_empty() {
            return Some(event);
        }
        for path in self.paths_of(&event).into_iter().flatten() {
            if let Some((_, waiting)) = self.delayed.paths.get_mut(&path) {
                waiting.push(event);
                return None;
            }
        }
        Some(event)
    }

    /// Returns the paths that an event travels, in order.
    fn paths_of(&self, event: &SimEvent) -> [Option<DeliveryPath>; 2] {
        if let Some((session, is_to_replica)) = session_of(event) {
            let Some(&SimSession {
                owner: Some(owner),
                replica,
                ..
            }) = self.sessions.get(&session)
            else {
                return [None, None];
            };
            let service = (!is_to_replica).then_some(DeliveryPath::Service(owner));
            return [
                Some(DeliveryPath::ClientLink(owner, replica, is_to_replica)),
                service,
            ];
        }
        match event {
            SimEvent::Envelope(envelope) => [Some(DeliveryPath::PeerLink(envelope.from, envelope.to)), None],
            SimEvent::ServiceMessage { to, .. } => [Some(DeliveryPath::Service(*to)), None],
            SimEvent::ActorWake { actor, .. } => [Some(DeliveryPath::Service(*actor)), None],
            _ => [None, None],
        }
    }

    /// Makes a client link drop messages for `length`.
    pub(super) fn cut_client_link(
        &mut self,
        actor: ActorId,
        replica: ReplicaId,
        direction: LinkDirection,
        length: Micros,
    ) {
        let end = self.now() + length;
        for is_to_replica in [true, false].into_iter().filter(|one| direction.covers(*one)) {
            let until = self
                .delayed
                .cut
                .entry((actor, replica, is_to_replica))
                .or_default();
            *until = (*until).max(end);
        }
    }

    /// Drops messages from one service to another for `length`.
    pub(super) fn cut_calls(&mut self, from: ActorId, to: ActorId, length: Micros) {
        let end = self.now() + length;
        let until = self.delayed.cut_calls.entry((from, to)).or_default();
        *until = (*until).max(end);
    }

    /// Drops messages on a cut link, or on a stream that has already lost one. The end of a session is
    /// delivered once the link works again.
    fn filter_cuts(&mut self, event: SimEvent) -> Option<SimEvent> {
        let now = self.now();
        if let SimEvent::ServiceMessage { from, to, .. } = &event {
            let until = self.delayed.cut_calls.get(&(*from, *to));
            if until.is_none_or(|until| *until <= now) {
                return Some(event);
            }
            self.checkers
                .coverage
                .hit("network", "message between services dropped by a cut");
            return None;
        }
        let Some((session, is_to_replica)) = session_of(&event) else {
            return Some(event);
        };
        let Some(one) = self.sessions.get_mut(&session) else {
            return Some(event);
        };
        let Some(owner) = one.owner else {
            return Some(event);
        };
        let until = self.delayed.cut.get(&(owner, one.replica, is_to_replica));
        let until = until.copied().filter(|until| *until > now);
        let is_message = matches!(event, SimEvent::Request { .. } | SimEvent::Response { .. });
        let severed = if is_to_replica {
            &mut one.is_severed.0
        } else {
            &mut one.is_severed.1
        };
        match until {
            None if is_message && *severed => None,
            None => Some(event),
            Some(until) if !is_message => {
                self.schedule.at(until, event);
                None
            }
            Some(until) => {
                self.checkers
                    .coverage
                    .hit("network", "message dropped by a client link cut");
                if one.transport == SessionTransport::Stream && !std::mem::replace(severed, true) {
                    self.checkers.coverage.hit("network", "stream severed silently");
                    self.schedule.at(until, SimEvent::SessionLost { session });
                }
                None
            }
        }
    }

    /// Ends a stall whose time is up, unless it was extended.
    pub(super) fn on_released(&mut self, path: DeliveryPath) -> CheckKind {
        let now = self.now();
        match self.delayed.paths.get(&path) {
            Some((until, _)) if *until <= now => self.release(path),
            _ => Ok(()),
        }
    }

    pub(super) fn release_all(&mut self) -> CheckKind {
        self.delayed.cut.clear();
        self.delayed.cut_calls.clear();
        let paths: Vec<DeliveryPath> = self.delayed.paths.keys().copied().collect();
        paths.into_iter().try_for_each(|path| self.release(path))
    }

    pub(super) fn release(&mut self, path: DeliveryPath) -> CheckKind {
        let Some((_, waiting)) = self.delayed.paths.remove(&path) else {
            return Ok(());
        };
        if !waiting.is_empty() {
            self.checkers.coverage.hit("network", path.point());
        }
        waiting.into_iter().try_for_each(|event| self.on_event(event))
    }
}

/// Returns the session that an event travels on, and whether it goes to the replica.
fn session_of(event: &SimEvent) -> Option<(SessionId, bool)> {
    match event {
        SimEvent::Request { session, .. } | SimEvent::SessionClosed { session } => Some((*session, true)),
        SimEvent::Response { session, .. } | SimEvent::SessionLost { session } => Some((*session, false)),
        _ => None,
    }
}
