//! Sessions between services and replicas, sessions owned by the test, and the execution of actors.

use super::{SimEvent, SimSession, World};
use crate::actors::{Actor, ActorCommand, ActorContext, ActorId, ActorMessage, SessionTransport};
use crate::checkers::CheckKind;
use crate::checkers::queues::check_session;
use crate::clocks::{SimClocks, true_wall};
use crate::identities::subject;
use crate::schedule::Micros;
use synod_coordinator_core::random::Random;
use synod_coordinator_core::time::Timestamp;
use synod_proto::auth::{Role, Subject};
use synod_proto::ids::{ReplicaId, SessionId};
use synod_proto::session::{SessionRequest, SessionResponse};

/// Time until a service sees a refused connection to a replica that is down.
const CONNECT_FAILURE_US: Micros = 2_000;

/// Duplication rate of calls between services on a lossless network, in parts per million.
const DUPLICATE_PPM: u64 = 5_000;

impl World {
    /// Opens a session owned by the test, which is a service in a run with authentication.
    pub fn open_session(&mut self, replica: ReplicaId) -> SessionId {
        self.open_session_as(
            replica,
            subject(Role::Service, "test"),
            SessionTransport::Unordered,
        )
    }

    pub(crate) fn open_session_as(
        &mut self,
        replica: ReplicaId,
        subject: Subject,
        transport: SessionTransport,
    ) -> SessionId {
        self.next_session += 1;
        let session = SessionId(self.next_session);
        self.add_session(session, None, replica, transport);
        if let Some(checker) = &mut self.checkers.authorization {
            checker.on_opened(session, subject);
        }
        session
    }

    fn add_session(
        &mut self,
        session: SessionId,
        owner: Option<ActorId>,
        replica: ReplicaId,
        transport: SessionTransport,
    ) {
        let host = &self.hosts[&replica];
        let (start_count, is_up) = (host.start_count, host.process.is_some());
        self.sessions.insert(
            session,
            SimSession {
                owner,
                replica,
                is_open: true,
                transport,
                start_count,
                busy_until: (0, 0),
                is_severed: (false, false),
            },
        );
        if transport == SessionTransport::Stream && !is_up {
            // Connection refused.
            self.schedule
                .after(CONNECT_FAILURE_US, SimEvent::SessionLost { session });
        }
    }

    /// Returns whether the session still reaches the replica. A stream ends with the process to which it was
    /// opened.
    pub(super) fn reaches(&self, session: &SimSession) -> bool {
        session.is_open
            && (session.transport == SessionTransport::Unordered
                || self.hosts[&session.replica].start_count == session.start_count)
    }

    /// Sends a request on a session.
    pub fn send_request(&mut self, session: SessionId, request: SessionRequest) {
        self.checkers.on_request(self.now(), session, &request);
        self.transmit(SimEvent::Request { session, request });
    }

    /// Removes and returns the responses that a test-owned session has received.
    pub fn take_responses(&mut self, session: SessionId) -> Vec<SessionResponse> {
        self.mailboxes.remove(&session).unwrap_or_default()
    }

    /// Returns whether a test-owned session has pending responses.
    pub fn has_responses(&self, session: SessionId) -> bool {
        self.mailboxes.contains_key(&session)
    }

    /// Closes a session from the client side.
    pub fn close_session(&mut self, session: SessionId) {
        if let Some(one) = self.sessions.get_mut(&session) {
            one.is_open = false;
        }
        self.schedule.after(
            self.setup.client_network.delay_us.0,
            SimEvent::SessionClosed { session },
        );
    }

    pub(super) fn transmit(&mut self, event: SimEvent) {
        let streamed = match &event {
            SimEvent::Request { session, .. } => Some((*session, true)),
            SimEvent::Response { session, .. } | SimEvent::SessionLost { session } => Some((*session, false)),
            _ => None,
        };
        if let Some((session, is_up)) = streamed
            && self
                .sessions
                .get(&session)
                .is_some_and(|one| one.transport == SessionTransport::Stream)
        {
            return self.transmit_on_stream(session, is_up, event);
        }
        if let SimEvent::ServiceMessage {
            message: ActorMessage::Service(_),
            ..
        } = &event
        {
            return self.transmit_between_services(event);
        }
        let conditions = self.setup.client_network;
        let delay = self.random.between(conditions.delay_us.0, conditions.delay_us.1);
        let is_lost = self.random.between(0, 999_999) < conditions.loss_ppm
            && !matches!(event, SimEvent::SessionLost { .. });
        if !is_lost {
            self.schedule.after(delay, event);
        }
    }

    /// Transmits an event on a stream, in order. The transport retransmits a lost packet, which delays later
    /// ones; occasionally the stream breaks instead.
    fn transmit_on_stream(&mut self, session: SessionId, is_up: bool, event: SimEvent) {
        let conditions = self.setup.client_network;
        let now = self.now();
        let random = &mut self.streams_random;
        let mut delay = random.between(conditions.delay_us.0, conditions.delay_us.1);
        let is_lost = random.between(0, 999_999) < conditions.loss_ppm;
        if is_lost {
            delay += random.between(200_000, 900_000);
        }
        let breaks = is_lost && random.between(0, 3) == 0;
        let one = self
            .sessions
            .get_mut(&session)
            .expect("the caller checked that the session exists");
        let busy_until = if is_up {
            &mut one.busy_until.0
        } else {
            &mut one.busy_until.1
        };
        *busy_until = (*busy_until).max(now + delay);
        let at = *busy_until;
        if breaks {
            self.schedule.at(at, SimEvent::SessionLost { session });
        } else {
            self.schedule.at(at, event);
        }
    }

    /// Transmits a call between services. Calls can be lost or reordered, as over several connections, and a
    /// proxy can duplicate them.
    fn transmit_between_services(&mut self, event: SimEvent) {
        let conditions = self.setup.client_network;
        let random = &mut self.streams_random;
        let delay = random.between(conditions.delay_us.0, conditions.delay_us.1);
        let is_lost = random.between(0, 999_999) < conditions.loss_ppm;
        let is_repeated = random.between(0, 999_999) < conditions.loss_ppm / 2 + DUPLICATE_PPM;
        let later = random.between(0, 500_000);
        if is_lost {
            return;
        }
        if is_repeated {
            self.schedule.after(delay + later, event.clone());
        }
        self.schedule.after(delay, event);
    }

    pub(super) fn on_response(&mut self, session: SessionId, response: SessionResponse) -> CheckKind {
        match self.sessions.get(&session).copied() {
            Some(SimSession {
                owner: Some(owner),
                is_open: true,
                ..
            }) => self.with_actor(owner, |actor, context| {
                actor.on_response(context, session, response);
            }),
            Some(SimSession { owner: None, .. }) => {
                self.mailboxes.entry(session).or_default().push(response);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn on_session_lost(&mut self, session: SessionId) -> CheckKind {
        let Some(one) = self.sessions.get_mut(&session) else {
            return Ok(());
        };
        if !std::mem::replace(&mut one.is_open, false) {
            return Ok(());
        }
        let owner = one.owner;
        self.schedule.after(0, SimEvent::SessionClosed { session });
        match owner {
            Some(owner) => self.with_actor(owner, |actor, context| actor.on_session_lost(context, session)),
            None => Ok(()),
        }
    }

    /// Draws the drift of a service's clock from a separate random stream.
    pub(super) fn draw_service_drift(&mut self, id: ActorId) -> i32 {
        let most = u64::from(self.setup.max_drift_ppm.1);
        let mut random = Random::new(self.setup.seed ^ 0x6472_6966_7400 ^ (u64::from(id.0) << 48));
        let drift_ppm = drift(random.between(0, 2 * most), most);
        self.count_drift(drift_ppm, "service clock drift above 10%");
        drift_ppm
    }

    pub(super) fn count_drift(&mut self, drift_ppm: i32, name: &'static str) {
        if drift_ppm.abs() > 100_000 {
            self.checkers.coverage.hit("clock", name);
        }
    }

    /// Runs one step of an actor and executes the commands that it issues.
    pub(super) fn with_actor(
        &mut self,
        id: ActorId,
        act: impl FnOnce(&mut dyn Actor, &mut ActorContext<'_>),
    ) -> CheckKind {
        let now = self.now();
        let actor_host = self.actors.get_mut(&id).expect("the actor exists");
        let start_count = actor_host.start_count;
        let drift_ppm = actor_host.drift_ppm;
        let clocks = SimClocks::new(0, 0, drift_ppm, 0);
        let shown = clocks.read(now).monotonic.0;
        let mut context = ActorContext {
            own: id,
            now: shown,
            wall: synod_proto::ids::UnixMillis(
                true_wall(now).0.saturating_add_signed(actor_host.wall_offset_ms),
            ),
            true_wall: true_wall(now),
            random: &mut self.actors_random,
            databases: &mut self.databases,
            next_session: &mut self.next_session,
            commands: Vec::new(),
        };
        act(actor_host.actor.as_mut(), &mut context);
        let commands = context.commands;
        if let Some((queues, most)) = actor_host.actor.session_queues() {
            let checked = check_session(id, queues, most);
            checked.map_err(|violation| violation.by("queues"))?;
        }
        self.checkers.on_databases(&mut self.databases)?;
        for command in commands {
            match command {
                ActorCommand::Open(session, replica, transport) => {
                    self.add_session(session, Some(id), replica, transport);
                    if let Some(checker) = &mut self.checkers.authorization {
                        checker.on_opened(session, self.actors[&id].actor.subject(id));
                    }
                }
                ActorCommand::Close(session) => self.close_session(session),
                ActorCommand::Request(session, request) => {
                    self.checkers.on_service_request(&request, &self.databases)?;
                    self.overhear(session, &request);
                    self.send_request(session, request);
                }
                ActorCommand::Send(to, message) => self.transmit(SimEvent::ServiceMessage {
                    from: id,
                    to,
                    message,
                }),
                ActorCommand::Wake(delay, token) => {
                    let at = match drift_ppm == 0 {
                        true => now.saturating_add(delay),
                        false => clocks.simulation_time_of(Timestamp(shown.saturating_add(delay))),
                    };
                    self.schedule.at(
                        at,
                        SimEvent::ActorWake {
                            actor: id,
                            start_count,
                            token,
                        },
                    );
                }
            }
        }
        Ok(())
    }
}

/// Maps a number in `0..=2 * most` to a drift between `-most` and `most`.
pub(super) fn drift(number: u64, most: u64) -> i32 {
    i32::try_from(number).expect("small") - i32::try_from(most).expect("small")
}
