//! A model process's session with the coordinator: the real session core, with a driver that opens every
//! stream immediately.

use super::event::{BEGIN, ProcessRole, TransactionEvent};
use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::time::Duration;
use synod_participant_core::session::{
    ConnectionId, Session, SessionConfig, SessionEffect, SessionInput, SessionNotice,
};
use synod_participant_core::{Now, Timestamp};
use synod_proto::ids::InstanceId;

/// Maximum number of streams per run of a process. Stream ids are unique across runs, since each run counts
/// from its own base.
const MAX_STREAMS: u64 = 100;

/// Longer than any delay in a session's default configuration.
const LONG_DELAY: Duration = Duration::from_secs(20);

#[derive(Clone, Debug)]
pub struct ModelSession {
    role: ProcessRole,
    session: Session,
    start_count: u64,
    connection: ConnectionId,
    now: Timestamp,
}

impl ModelSession {
    /// Creates the session for this run of a process, not yet connected.
    pub fn new(role: ProcessRole, start_count: u64) -> Self {
        let session = Session::new(
            SessionConfig::new(vec!["http://coordinator".to_string()]),
            InstanceId([role as u8 + 1; 16]),
            role as u64,
        );
        Self {
            role,
            session,
            start_count,
            connection: ConnectionId(0),
            now: Timestamp(0),
        }
    }

    /// Hashes everything that distinguishes states.
    pub fn hash_state(&self, state: &mut impl Hasher) {
        self.session.hash_state(state);
        (self.role, self.start_count, self.connection).hash(state);
    }

    pub fn session(&self) -> &Session {
        &self.session
    }

    pub fn start_count(&self) -> u64 {
        self.start_count
    }

    /// Converts a response or a closed stream to a session input. Returns `None` if it belongs to a previous
    /// run.
    pub fn input_of(&self, event: &TransactionEvent) -> Option<SessionInput> {
        let own = |connection: u64| {
            (connection / MAX_STREAMS == self.start_count).then_some(ConnectionId(connection % MAX_STREAMS))
        };
        match event {
            TransactionEvent::Response {
                connection, response, ..
            } => Some(SessionInput::Received {
                connection: own(*connection)?,
                response: response.clone(),
                leader: None,
            }),
            TransactionEvent::Lost { connection, .. } => Some(SessionInput::Lost {
                connection: own(*connection)?,
                reason: "the stream ended".to_string(),
            }),
            _ => None,
        }
    }

    /// Advances time to the next timer.
    pub fn fire(&mut self, sent: &mut Vec<TransactionEvent>) -> Result<Vec<SessionEffect>, String> {
        let Some(at) = self.session.next_timeout() else {
            return Ok(Vec::new());
        };
        self.now = self.now.max(at);
        self.step(SessionInput::Tick, sent)
    }

    /// Advances time until every timer has fired.
    pub fn fire_all(&mut self, sent: &mut Vec<TransactionEvent>) -> Result<Vec<SessionEffect>, String> {
        self.now = self.now.plus_duration(LONG_DELAY);
        self.step(SessionInput::Tick, sent)
    }

    /// Steps the session and returns the effects for its database and its callers.
    ///
    /// # Errors
    ///
    /// Fails if the session reports that a branch received both outcomes, or that a database lost a branch.
    /// Neither may happen in this model.
    pub fn step(
        &mut self,
        input: SessionInput,
        sent: &mut Vec<TransactionEvent>,
    ) -> Result<Vec<SessionEffect>, String> {
        let now = Now {
            monotonic: self.now,
            wall: BEGIN,
        };
        let mut rest = Vec::new();
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for effect in self.session.step(now, input) {
                match effect {
                    SessionEffect::Connect { connection, .. } => {
                        assert!(connection.0 < MAX_STREAMS, "a bounded model has few streams");
                        self.connection = connection;
                        inputs.push_back(SessionInput::Opened { connection });
                    }
                    SessionEffect::Send(request) => {
                        let connection = self.start_count * MAX_STREAMS + self.connection.0;
                        sent.push(TransactionEvent::Request {
                            from: self.role,
                            connection,
                            request,
                        });
                    }
                    SessionEffect::Notice(
                        notice @ (SessionNotice::Contradiction { .. } | SessionNotice::Hazard { .. }),
                    ) => {
                        return Err(format!("{:?}: {notice:?}", self.role));
                    }
                    SessionEffect::Finish { .. }
                    | SessionEffect::List { .. }
                    | SessionEffect::Reply { .. } => rest.push(effect),
                    _ => {}
                }
            }
        }
        Ok(rest)
    }
}
