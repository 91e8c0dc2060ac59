//! The [`Participant`]: a process's connection to its coordinator, where transactions begin and databases are attached.

use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::arrival::{ArrivalRefused, CallContext};
use synod_participant_core::open::Limits;
use synod_proto::environment::{Connector, WallClock};
use synod_proto::ids::{BranchId, Gtid, ResourceId, UnixMillis};
use synod_proto::limits::{DEADLINE_MS_DEFAULT, DEADLINE_MS_MAX};
use synod_proto::session::TransactionStatus;
use tonic::Status;

use crate::branch::Resource;
use crate::error::{AttachError, ConnectError, OutcomeError};
use crate::resource::ResourceManager;
use crate::scope::Scope;
use crate::server::TransactionLayer;
use crate::session::{SessionHandle, SessionOptions};
use crate::transaction::Transaction;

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

    /// How long an [open branch](Resource::open_branch) waits for its next call, or for the commit, before it is rolled back; 10 s by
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

/// How one transaction differs from the default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionOptions {
    deadline: Duration,
}

impl Default for TransactionOptions {
    fn default() -> Self {
        Self {
            deadline: Duration::from_millis(DEADLINE_MS_DEFAULT),
        }
    }
}

impl TransactionOptions {
    /// How long after begin the branches may still work and vote; 30 s by default, at most 5 minutes. A branch that has
    /// voted waits for the outcome, also after the deadline. From then on the coordinator aborts the transaction if
    /// such a branch asks and there is no outcome yet.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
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

    /// Begins a global transaction with the default options. This costs no round trip, since the id is made here. If
    /// this process has not reached the coordinator yet, the transaction refuses all work: begin another one later.
    pub fn begin(&self) -> Transaction {
        self.begin_with(TransactionOptions::default())
    }

    /// Begins a global transaction.
    pub fn begin_with(&self, options: TransactionOptions) -> Transaction {
        let now = self.now();
        let mut random = [0; 10];
        fill_random(&mut random);
        let deadline_ms = u64::try_from(options.deadline.as_millis())
            .unwrap_or(u64::MAX)
            .clamp(1, DEADLINE_MS_MAX);
        Transaction::new(Scope::begun(
            self.clone(),
            Gtid::new(now, random),
            now.plus(deadline_ms),
        ))
    }

    /// Attaches a database: from now on it takes part in transactions. A new database is bound to this participant's coordinator, and only an
    /// operator can [bind it](crate::resource::Rebind) to another one. This process then finishes every branch that is in doubt in the database,
    /// also those that other processes prepared. The coordinator lists the database by its [name](ResourceManager::name).
    ///
    /// While the coordinator cannot be reached, this happens in the background as soon as it can.
    ///
    /// # Errors
    /// [`AttachError::ForeignLineage`]: the database belongs to another coordinator. Before this process has reached a
    /// leader, it cannot know that: then calls under a transaction are refused later, and the trace says why. For other
    /// errors see [`AttachError`].
    pub async fn attach<R: ResourceManager>(&self, manager: R) -> Result<Resource<R>, AttachError> {
        let manager = Arc::new(manager);
        let id = self.session.attach(manager.clone()).await?;
        Ok(Resource::new(self.clone(), manager, id))
    }

    /// The server side's tower layer: `Server::builder().layer(participant.layer())`. It reads and checks the context of every call, and puts
    /// the votes on the replies. Calls without a context pass through. An error reply with more text, details and metadata than HTTP/2 clients
    /// accept (16 KiB) is cut, and says so: otherwise it would arrive as a broken stream.
    #[must_use]
    pub fn layer(&self) -> TransactionLayer {
        TransactionLayer::new(self.clone())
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

    /// Whether work may be done under a call's context.
    #[allow(clippy::result_large_err, reason = "gRPC's own error type")]
    pub(crate) fn check(&self, context: &CallContext, now: UnixMillis) -> Result<(), Status> {
        let session = &self.session;
        let Some(own) = session.lineage() else {
            let text = format!(
                "this service has not reached its coordinator yet ({})",
                session.last_seen()
            );
            return Err(Status::unavailable(text));
        };
        context
            .check(own, now, session.is_settled(context.gtid))
            .map_err(|refused| {
                let text = refused.to_string();
                match refused {
                    ArrivalRefused::DeadlineTooFar { .. } => Status::invalid_argument(text),
                    ArrivalRefused::DeadlinePassed { .. } => Status::deadline_exceeded(text),
                    _ => Status::failed_precondition(text),
                }
            })
    }
}

/// A fresh random number from the operating system: ids must not repeat in forked or restored processes.
pub(crate) fn random_u64() -> u64 {
    let mut bytes = [0; 8];
    fill_random(&mut bytes);
    u64::from_be_bytes(bytes)
}

/// A fresh random id, for the same reason.
pub(crate) fn random_id() -> [u8; 16] {
    let mut bytes = [0; 16];
    fill_random(&mut bytes);
    bytes
}

fn fill_random(bytes: &mut [u8]) {
    getrandom::fill(bytes).expect("the operating system gives random bytes");
}
