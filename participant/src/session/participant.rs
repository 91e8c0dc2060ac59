//! The [`Participant`]: a process's connection to the coordinator, used to begin transactions and attach
//! databases.

use std::env::{self, VarError};
use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::session::SessionConfig;
use synod_participant_core::shared_branch::SharedBranchLimits;
use synod_proto::environment::WallClock;
use synod_proto::ids::{BranchId, Gtid, ResourceId, UnixMillis};
use synod_proto::net::Connector;
use synod_proto::session::TransactionStatus;

use super::SessionHandle;
use super::driver::SessionOptions;
use crate::error::{ConnectError, OutcomeError};
#[cfg(feature = "tls")]
use crate::tls::Tls;

/// Default time that [`ParticipantBuilder::connect`] waits for a leader.
const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Time after [`ParticipantBuilder::connect_lazy`] during which [`Participant::attach`] waits for a leader. Otherwise a
/// service could listen before its databases are attached, and reject requests in a rolling deployment.
const STARTUP_GRACE: Duration = Duration::from_secs(3);

/// Default time that a commit waits for the outcome before it is reported as in doubt. Well above the
/// failover time, so that a leader failure causes a delay rather than an error.
const OUTCOME_TIMEOUT_DEFAULT: Duration = Duration::from_secs(15);

/// Default time that a shutdown waits for outcomes. Covers a failover or a lost initiator, and leaves most of Kubernetes'
/// grace period of 30 s to the application.
const SHUTDOWN_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// A process's connection to the coordinator. Begins global transactions and takes part in those begun by
/// other processes.
///
/// Cheap to clone. All clones share one session, and one participant per process is enough.
#[derive(Clone)]
pub struct Participant {
    session: Arc<SessionHandle>,
    #[cfg(feature = "testing")]
    pub(crate) next_commit: Arc<super::NextCommit>,
}

impl std::fmt::Debug for Participant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Participant")
            .field("session", &self.session)
            .finish_non_exhaustive()
    }
}

/// Builder for a [`Participant`].
#[derive(Clone, Debug)]
pub struct ParticipantBuilder {
    config: SessionConfig,
    connect_timeout: Duration,
    session: SessionOptions,
}

impl ParticipantBuilder {
    /// Sets the addresses of the coordinator's replicas, each as `host:port`. List all of them, although one
    /// live replica is enough to find the leader. Once connected, the participant learns all replica addresses
    /// from the leader, including those of replicas added later.
    ///
    /// An address may start with `http://`, or with `https://` if TLS is configured. The scheme does not select
    /// the transport.
    #[must_use]
    pub fn coordinators(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.config.addresses = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// Uses mutual TLS for every connection to the coordinator. The certificate needs the service role, and its
    /// identity owns the databases that this process is the first to attach.
    #[cfg(feature = "tls")]
    #[must_use]
    #[allow(clippy::needless_pass_by_value, reason = "a builder owns its options")]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.session.connector = tls.connector();
        self
    }

    /// Sets how long [`connect`](Self::connect) waits for a leader. Defaults to 10 s.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets how long a commit waits for the outcome before it is reported as [in
    /// doubt](crate::Error::InDoubt). Defaults to 15 s. During this time the request is resent to each
    /// new leader.
    #[must_use]
    pub fn outcome_timeout(mut self, timeout: Duration) -> Self {
        self.session.outcome_timeout = timeout;
        self
    }

    /// Sets how long [`shutdown`](Participant::shutdown) waits for this process's branches. Defaults to 10 s; the
    /// maximum is an hour. A branch may have to wait until its transaction's deadline.
    #[must_use]
    pub fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.session.shutdown_timeout = timeout.min(Duration::from_secs(3600));
        self
    }

    /// Sets how long a [shared branch](crate::TransactionHandle::begin_shared) waits for the next call or the commit
    /// before it is rolled back. Defaults to 10 s. The branch holds its locks while it waits, even if its
    /// callers are gone. The transaction's deadline also applies.
    #[must_use]
    pub fn shared_branch_idle_timeout(mut self, timeout: Duration) -> Self {
        self.session.shared_branch_idle_timeout = timeout;
        self
    }

    /// Connects without the service role, to use locks or to recover branches, and claims no database. Such a
    /// participant must not run transactions. Used by the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn for_tool(mut self) -> Self {
        self.config.is_tool = true;
        self
    }

    /// Sets the wall clock used for deadlines. Defaults to the system clock.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn clock(mut self, clock: WallClock) -> Self {
        self.session.clock = clock;
        self
    }

    /// Sets the transport to the coordinator. Defaults to TCP. Calls to other participants use the caller's
    /// own channels.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn connector(mut self, connector: Connector) -> Self {
        self.session.connector = connector;
        self
    }

    /// Connects to the coordinator and waits for a leader. Use this in applications that begin transactions
    /// immediately.
    ///
    /// # Errors
    /// - [`ConnectError::Invalid`] if there is no address or one is malformed.
    /// - [`ConnectError::Unavailable`] if no leader accepts the session in time. None does if the certificate
    ///   lacks the service role.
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

    /// Connects in the background, so that services can start in any order. The participant reconnects after
    /// leader changes and replica restarts.
    ///
    /// Non-transactional calls, local transactions and messages work before the coordinator is reachable.
    /// Branches and transactional calls fail with [`Error::Unavailable`](crate::Error::Unavailable),
    /// which is retryable.
    ///
    /// # Errors
    /// Returns [`ConnectError::Invalid`] if there is no address or one is malformed.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn connect_lazy(self) -> Result<Participant, ConnectError> {
        let session = Arc::new(SessionHandle::start(self.config, self.session)?);
        Ok(Participant {
            session,
            #[cfg(feature = "testing")]
            next_commit: Arc::default(),
        })
    }

    #[cfg(feature = "tls")]
    fn tls_from_env(self) -> Result<Self, ConnectError> {
        let tls = Tls::from_env().map_err(|error| ConnectError::Invalid(error.to_string()))?;
        Ok(match tls {
            Some(tls) => self.tls(tls),
            None => self,
        })
    }

    #[cfg(not(feature = "tls"))]
    fn tls_from_env(self) -> Result<Self, ConnectError> {
        let mut names = synod_proto::environment::TLS_VARIABLES.into_iter();
        match names.find(|name| env::var_os(name).is_some()) {
            Some(name) => Err(ConnectError::Invalid(format!(
                "{name} is set, but this binary was built without TLS; enable the feature `tls` of synod-participant"
            ))),
            None => Ok(self),
        }
    }
}

impl Participant {
    /// Returns a builder with the default options.
    #[must_use]
    pub fn builder() -> ParticipantBuilder {
        ParticipantBuilder {
            config: SessionConfig::new(Vec::new()),
            connect_timeout: CONNECT_TIMEOUT_DEFAULT,
            session: SessionOptions {
                startup_grace: STARTUP_GRACE,
                outcome_timeout: OUTCOME_TIMEOUT_DEFAULT,
                shutdown_timeout: SHUTDOWN_TIMEOUT_DEFAULT,
                clock: WallClock::system(),
                connector: Connector::tcp(),
                shared_branch_idle_timeout: SharedBranchLimits::default().idle_timeout,
            },
        }
    }

    /// Returns a builder that is configured by the same environment variables as the CLI.
    ///
    /// | variable | value |
    /// |---|---|
    /// | `SYNOD_ENDPOINTS` | the [replica addresses](ParticipantBuilder::coordinators), separated by commas |
    /// | `SYNOD_TLS_DIR` | a directory with `tls.crt`, `tls.key` and `ca.crt`, for mutual TLS |
    /// | `SYNOD_TLS_CERT`, `SYNOD_TLS_KEY`, `SYNOD_TLS_CA` | individual files, which take precedence |
    ///
    /// If no TLS variable is set, connections are plaintext.
    ///
    /// ```no_run
    /// # async fn run() -> Result<(), synod::ConnectError> {
    /// let participant = synod::Participant::from_env()?.connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`ConnectError::Invalid`] if a file cannot be loaded, or if a TLS variable is set without the
    /// feature `tls`.
    pub fn from_env() -> Result<ParticipantBuilder, ConnectError> {
        synod_proto::environment::check_variables().map_err(ConnectError::Invalid)?;
        let endpoints = match env::var("SYNOD_ENDPOINTS") {
            Ok(endpoints) => endpoints,
            Err(VarError::NotPresent) => String::new(),
            Err(error) => return Err(ConnectError::Invalid(format!("SYNOD_ENDPOINTS: {error}"))),
        };
        let addresses = endpoints.split_terminator(',').map(str::trim);
        Self::builder().coordinators(addresses).tls_from_env()
    }

    /// Returns whether this process can take part in global transactions, as far as the coordinator is
    /// concerned. It is `false` until a leader is first reached, while the coordinator has not accepted every
    /// [attached](Self::attach) database, during an outage, and once a [`shutdown`](Self::shutdown) has begun. A
    /// leader change does not affect it, and neither does the health of a database. A process may have no database, so
    /// attach all of them before serving a probe.
    ///
    /// An outage begins after about 5 s without a leader, and is logged as a warning. Until it ends, new
    /// transactions, branches and calls fail with [`Error::Unavailable`](crate::Error::Unavailable) before
    /// they lock anything. Prepared branches keep waiting for their outcomes.
    ///
    /// **Use this as a readiness probe only if the service can do nothing without the coordinator.** All
    /// instances lose the coordinator at the same time, so the probe would also stop their reads, local
    /// transactions and messages. Never use it as a liveness probe: a restart does not help.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.session.is_ready()
    }

    /// Returns the status of a transaction according to the coordinator's replicated log.
    ///
    /// # Errors
    /// Returns an error if no leader responds. The query can be retried.
    pub async fn outcome(&self, gtid: Gtid) -> Result<TransactionStatus, OutcomeError> {
        let outcome = self.session.outcome(gtid).await;
        outcome.map_err(|source| OutcomeError {
            gtid,
            source: source.into(),
        })
    }

    /// Returns the in-doubt branches of the attached databases, each with its age. An age of more than a few
    /// seconds means that the coordinator is unreachable, or that the initiator crashed and the deadline has
    /// not yet expired.
    #[must_use]
    pub fn in_doubt(&self) -> Vec<(BranchId, ResourceId, Duration)> {
        self.session.in_doubt()
    }

    /// Finishes this process's part in running transactions, and closes the session. Call this before the process
    /// exits, also on SIGTERM and after an error.
    ///
    /// New branches and calls fail with [`Error::Unavailable`](crate::Error::Unavailable), which is retryable. The
    /// shutdown waits [up to 10 s](ParticipantBuilder::shutdown_timeout) until the branches that have begun here
    /// are committed or rolled back, and the coordinator has responded to this process's commits and aborts. A
    /// database that hangs can add another 5 s, and so can [after-commit hooks](crate::IncomingCall::after_commit).
    ///
    /// A branch that has voted is never rolled back without its outcome. Each one that remains is logged as a
    /// warning and listed by [`in_doubt`](Self::in_doubt). It keeps its locks until another instance, the next
    /// process or `synod database recover` finishes it. A branch that has not begun to prepare can no longer do so.
    pub async fn shutdown(&self) {
        self.session.shutdown().await;
    }

    pub(crate) fn session(&self) -> &SessionHandle {
        &self.session
    }

    pub(crate) fn now(&self) -> UnixMillis {
        self.session.now()
    }

    /// Returns the time left until a deadline, according to the local clock.
    pub(crate) fn time_until(&self, deadline: UnixMillis) -> Duration {
        Duration::from_millis(deadline.0.saturating_sub(self.now().0))
    }
}
