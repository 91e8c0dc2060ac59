//! Simulated services that use the coordinator. Each is an [`Actor`]: a state machine that receives events
//! and issues commands, so that a new workload needs only a new file.

pub mod databases;
pub mod dead_letter_operator;
pub mod initiator;
pub mod leader_session;
pub mod lock_client;
pub mod observer;
pub mod operator;
pub mod participant;
pub mod provider;
pub mod service;

use crate::identities;
use crate::schedule::Micros;
use databases::ModelDatabases;
use serde::{Deserialize, Serialize};
use std::fmt;
use synod_coordinator_core::random::Random;
use synod_participant_core::session::SessionQueueSizes;
use synod_proto::auth::{Role, Subject};
use synod_proto::ids::{CallId, ClusterId, Gtid, ReplicaId, SessionId, UnixMillis};
use synod_proto::routing::RoutedBranch;
use synod_proto::session::{SessionRequest, SessionResponse};

/// Identifier of a service process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ActorId(pub u32);

/// A message between services: business calls, with votes in the responses (T3).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActorMessage {
    /// A request to perform work in a transaction.
    Call {
        gtid: Gtid,
        call: CallId,
        deadline: UnixMillis,
        cluster_id: ClusterId,
    },
    /// The work was done or rejected.
    Reply {
        gtid: Gtid,
        call: CallId,
        vote: CallVote,
    },
    /// A message between services that use the participant library.
    Service(Box<service::ServiceMessage>),
}

/// A vote as it is returned in a call's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallVote {
    Commit(RoutedBranch),
    /// Nothing was written.
    ReadOnly,
    Abort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionTransport {
    /// Unordered: messages are reordered and lost individually. Worse than any real transport.
    Unordered,
    /// Ordered and lossless until the stream breaks, like the library's transport.
    Stream,
}

/// A command that an actor issues to the world.
#[derive(Clone, Debug)]
pub(crate) enum ActorCommand {
    Open(SessionId, ReplicaId, SessionTransport),
    Close(SessionId),
    Request(SessionId, SessionRequest),
    Send(ActorId, ActorMessage),
    Wake(Micros, u64),
}

/// An actor's view of the world during one step.
#[derive(Debug)]
pub struct ActorContext<'a> {
    pub own: ActorId,
    /// The machine's monotonic clock. It drifts, so it is not the simulation's time.
    pub now: Micros,
    /// The machine's wall clock, which may be skewed.
    pub wall: UnixMillis,
    pub true_wall: UnixMillis,
    /// The actor's source of randomness.
    pub random: &'a mut Random,
    /// The databases, which are durable and shared by all actors that can reach them.
    pub databases: &'a mut ModelDatabases,
    pub(crate) next_session: &'a mut u64,
    pub(crate) commands: Vec<ActorCommand>,
}

impl ActorContext<'_> {
    /// Opens a session to a replica, without any indication of whether the replica is up.
    pub fn open(&mut self, replica: ReplicaId) -> SessionId {
        self.open_as(replica, SessionTransport::Unordered)
    }

    /// Opens a session over a stream, which delivers messages in order or breaks.
    pub fn open_stream(&mut self, replica: ReplicaId) -> SessionId {
        self.open_as(replica, SessionTransport::Stream)
    }

    fn open_as(&mut self, replica: ReplicaId, transport: SessionTransport) -> SessionId {
        *self.next_session += 1;
        let session = SessionId(*self.next_session);
        self.commands
            .push(ActorCommand::Open(session, replica, transport));
        session
    }

    pub fn close(&mut self, session: SessionId) {
        self.commands.push(ActorCommand::Close(session));
    }

    pub fn send_request(&mut self, session: SessionId, request: SessionRequest) {
        self.commands.push(ActorCommand::Request(session, request));
    }

    pub fn send(&mut self, to: ActorId, message: ActorMessage) {
        self.commands.push(ActorCommand::Send(to, message));
    }

    /// Schedules a wakeup after `delay` that carries `token`.
    pub fn wake_after(&mut self, delay: Micros, token: u64) {
        self.commands.push(ActorCommand::Wake(delay, token));
    }

    /// Returns `true` with a probability of `ppm` in a million.
    pub fn happens(&mut self, ppm: u64) -> bool {
        self.random.between(0, 999_999) < ppm
    }
}

/// A simulated service process. Its own state is lost in a crash; the contents of the [`ModelDatabases`] are not.
pub trait Actor: fmt::Debug {
    /// Returns the subject of the actor's sessions in a run with authentication.
    fn subject(&self, own: ActorId) -> Subject {
        identities::subject(Role::Service, &own.0.to_string())
    }

    /// Called when the process starts, initially or after a crash. Must discard all volatile state.
    fn on_start(&mut self, context: &mut ActorContext<'_>);

    /// Called for a response from the coordinator.
    fn on_response(
        &mut self,
        _context: &mut ActorContext<'_>,
        _session: SessionId,
        _response: SessionResponse,
    ) {
    }

    /// Called when a session has closed or is detected as broken.
    fn on_session_lost(&mut self, _context: &mut ActorContext<'_>, _session: SessionId) {}

    fn on_message(&mut self, _context: &mut ActorContext<'_>, _from: ActorId, _message: ActorMessage) {}

    /// Called when a requested timer fires.
    fn on_wake(&mut self, context: &mut ActorContext<'_>, token: u64);

    /// Called to inject a fault into the machine of a service that uses the participant library.
    fn on_service_fault(&mut self, _context: &mut ActorContext<'_>, _fault: service::ServiceFault) {}

    /// Stops starting new work; work in progress is finished.
    fn on_quiesce(&mut self) {}

    /// Called after all faults have stopped, to perform one more operation that must succeed.
    fn on_probe(&mut self, _context: &mut ActorContext<'_>) {}

    /// Returns the queue lengths of the actor's real session core, and their limits.
    fn session_queues(&self) -> Option<(SessionQueueSizes, SessionQueueSizes)> {
        None
    }

    /// Describes the remaining work, if any.
    fn unfinished(&self) -> Option<&'static str> {
        None
    }
}
