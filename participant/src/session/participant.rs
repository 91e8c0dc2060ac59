//! The [`Participant`]: a process's connection to its coordinator, where transactions begin and databases are attached.

use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::open::Limits;
use synod_proto::environment::{Connector, WallClock};
use synod_proto::ids::{BranchId, Gtid, ResourceId, UnixMillis};
use synod_proto::session::TransactionStatus;

use super::{SessionHandle, SessionOptions};
use crate::error::{ConnectError, OutcomeError};

/// How long [`ParticipantBuilder::connect`] waits for a leader unless told otherwise.
const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// How long a commit waits for the log's answer before it is in doubt, unless told otherwise. Well above the
/// time in which a cluster replaces a dead leader, so that such a change is a delay and not an error.
const OUTCOME_TIMEOUT_DEFAULT: Duration = Duration::from_secs(15);

/// This process's connection to the coordinator: begins transactions, and takes part in those of others.
/// Cheap to clone; one per process is enough, and its session is shared by everything in it.
#[derive(Clone)]
pub struct Participant {
    session: Arc<SessionHandle>,
}

impl std::fmt::Debug for Participant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Participant")
            .field("session", &self.session)
            .finish_non_exhaustive()
    }
}

/// Configures a [`Participant`].
#[derive(Clone, Debug)]
pub struct ParticipantBuilder {
    coordinators: Vec<String>,
    connect_timeout: Duration,
    session: SessionOptions,
}

impl ParticipantBuilder {
    /// The coordinator's replicas, each as `http://host:port`. Name them all: one that answers is enough to find the leader, but it must be
    /// alive. Once connected, the participant learns the addresses of all replicas from the leader, also of those that join later.
    #[must_use]
    pub fn coordinators(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.coordinators = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// How long [`connect`](Self::connect) waits for a leader; 10 s by default.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// How long a commit waits for the log's answer before it is [in doubt](crate::CommitError::InDoubt); 15
    /// s by default. The request is repeated to each new leader in between.
    #[must_use]
    pub fn outcome_timeout(mut self, timeout: Duration) -> Self {
        self.session.outcome_timeout = timeout;
        self
    }

    /// How long an [open branch](crate::Resource::open_branch) waits for its next call, or for the commit, before it is rolled back; 10 s by
    /// default. It keeps its locks meanwhile, also when its callers are gone. The transaction's deadline ends it in any case.
    #[must_use]
    pub fn open_idle_timeout(mut self, timeout: Duration) -> Self {
        self.session.open_idle_timeout = timeout;
        self
    }

    /// The wall clock that deadlines are compared with; the system's by default.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn clock(mut self, clock: WallClock) -> Self {
        self.session.clock = clock;
        self
    }

    /// How the coordinator is reached; by TCP unless told otherwise. Calls to other participants go through
    /// channels of the caller's own.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn connector(mut self, connector: Connector) -> Self {
        self.session.connector = connector;
        self
    }

    /// Connects, and waits until a leader has answered: for programs that begin transactions at once.
    ///
    /// # Errors
    /// [`ConnectError::Invalid`]: no address was given, or a malformed one. [`ConnectError::Unavailable`]: no leader
    /// answered in time.
    pub async fn connect(self) -> Result<Participant, ConnectError> {
        let timeout = self.connect_timeout;
        let participant = self.connect_lazy()?;
        if let Err(source) = participant.session().ready(timeout).await {
            participant.shutdown().await;
            return Err(ConnectError::Unavailable {
                waited: timeout,
                source: source.into(),
            });
        }
        Ok(participant)
    }

    /// Connects in the background: for services, which then start in any order. The participant stays connected across leader changes and
    /// restarts of replicas.
    ///
    /// Until the coordinator can be reached, everything else works: calls outside of transactions, local transactions, messages. Branches, and
    /// calls under a transaction, are refused with the status `UNAVAILABLE`, for which [`retry`](crate::retry) tries again.
    ///
    /// # Errors
    /// [`ConnectError::Invalid`]: no address was given, or a malformed one.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn connect_lazy(self) -> Result<Participant, ConnectError> {
        let session = Arc::new(SessionHandle::start(self.coordinators, self.session)?);
        Ok(Participant { session })
    }
}

impl Participant {
    /// Starts the configuration.
    #[must_use]
    pub fn builder() -> ParticipantBuilder {
        ParticipantBuilder {
            coordinators: Vec::new(),
            connect_timeout: CONNECT_TIMEOUT_DEFAULT,
            session: SessionOptions {
                outcome_timeout: OUTCOME_TIMEOUT_DEFAULT,
                clock: WallClock::system(),
                connector: Connector::tcp(),
                open_idle_timeout: Limits::default().idle_timeout,
            },
        }
    }

    /// The outcome of a transaction, as the coordinator's log has it.
    ///
    /// # Errors
    /// No leader answered: ask again.
    pub async fn outcome(&self, gtid: Gtid) -> Result<TransactionStatus, OutcomeError> {
        let outcome = self.session.outcome(gtid).await;
        outcome.map_err(|source| OutcomeError {
            gtid,
            source: source.into(),
        })
    }

    /// The branches of the attached databases that voted and wait for their outcome, with their age. An age above a few
    /// seconds means that the coordinator cannot be reached, or that the initiator died before its deadline.
    #[must_use]
    pub fn in_doubt(&self) -> Vec<(BranchId, ResourceId, Duration)> {
        self.session.in_doubt()
    }

    /// Ends the session, once the coordinator has heard of transactions that were dropped. Call it before the process ends, also
    /// after an error. Prepared branches stay in their databases for the next process.
    pub async fn shutdown(&self) {
        self.session.shutdown().await;
    }

    pub(crate) fn session(&self) -> &SessionHandle {
        &self.session
    }

    pub(crate) fn now(&self) -> UnixMillis {
        self.session.now()
    }
}
