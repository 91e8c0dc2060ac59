//! What the rest of the library calls. A handle moves values to the driver and waits for answers; it decides nothing.

use super::driver::{self, Command, Shared};
use super::resource::ErasedResource;
use super::shared_branch::OpenHost;
use crate::error::{AttachError, BranchFailure, ConnectError};
use crate::resource::BranchContext;
use std::fmt::Display;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use synod_participant_core::session::{Config, Failure, Input, Question, Reply, Ticket};
use synod_participant_core::transaction::Commit;
use synod_proto::command::Decide;
use synod_proto::database::Database;
use synod_proto::environment::{Connector, WallClock};
use synod_proto::ids::{BranchId, Gtid, Lineage, ResourceId, UnixMillis};
use synod_proto::limits::RESOURCE_COUNT_MAX;
use synod_proto::locks::{Answer, Ask};
use synod_proto::session::{Decision, TransactionStatus};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// How long a question about an outcome waits before it is "unavailable".
const OUTCOME_PATIENCE: Duration = Duration::from_secs(5);

/// How long to wait for the attachment of a database: a leader change must fit in.
const ATTACH_PATIENCE: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(crate) struct SessionOptions {
    /// How long a proposal waits for its answer before the outcome is in doubt.
    pub(crate) outcome_timeout: Duration,
    pub(crate) clock: WallClock,
    pub(crate) connector: Connector,
    /// How long an open branch waits for its next call, or for the commit.
    pub(crate) open_idle_timeout: Duration,
}

/// The library's way to the coordinator. Cheap to clone; the session ends with [`shutdown`](Self::shutdown), or when
/// the last handle is dropped.
#[derive(Clone)]
pub(crate) struct SessionHandle {
    commands: mpsc::UnboundedSender<Command>,
    shared: Arc<Shared>,
    /// The lineage of the first leader that has attached this session.
    met: watch::Receiver<Option<Lineage>>,
    outcome_timeout: Duration,
}

impl SessionHandle {
    /// Starts the session's task, with the replicas' addresses as `http://host:port`. It connects in the background.
    ///
    /// # Errors
    /// [`ConnectError::Invalid`]; nothing was started.
    pub(crate) fn start(addresses: Vec<String>, options: SessionOptions) -> Result<Self, ConnectError> {
        Self::start_with(Config::new(addresses), options)
    }

    pub(crate) fn start_with(config: Config, options: SessionOptions) -> Result<Self, ConnectError> {
        let invalid = |text| Err(ConnectError::Invalid(text));
        if config.addresses.is_empty() {
            return invalid("no coordinator address".to_owned());
        }
        for address in &config.addresses {
            if let Err(reason) = super::stream::endpoint(address) {
                return invalid(format!("`{address}` is no address of a replica: {reason}"));
            }
        }
        let outcome_timeout = options.outcome_timeout;
        let (commands, shared, met) = driver::spawn(config, options);
        Ok(Self {
            commands,
            shared,
            met,
            outcome_timeout,
        })
    }

    /// Proposes a commit, as [`decide`](Self::decide) does. The transaction's open branches are prepared first.
    pub(crate) async fn commit(&self, commit: &Commit) -> Result<Decision, Failure> {
        let Commit { decide, open } = commit;
        let question = match &open[..] {
            [] => proposal(decide),
            open => Question::PrepareAndDecide {
                gtid: decide.gtid,
                command: decide.encode(),
                open: open.to_vec(),
            },
        };
        self.ask(question, self.outcome_timeout).await.decision()
    }

    /// Proposes an outcome, and waits for what the log says, at most for the configured time. Once this has been called
    /// the proposal goes on even if the future is dropped.
    pub(crate) async fn decide(&self, decide: Decide) -> Result<Decision, Failure> {
        let question = proposal(&decide);
        self.ask(question, self.outcome_timeout).await.decision()
    }

    /// Proposes an outcome, and waits for nothing: for dropped transactions. If it is lost, the branches inquire.
    pub(crate) fn decide_in_background(&self, decide: &Decide) {
        let _unawaited = self.hand_over(proposal(decide), self.outcome_timeout);
    }

    /// The outcome of a transaction, as the coordinator's log has it.
    pub(crate) async fn outcome(&self, gtid: Gtid) -> Result<TransactionStatus, Failure> {
        self.ask(Question::Outcome(gtid), OUTCOME_PATIENCE).await.status()
    }

    /// Waits until every branch of a committed transaction has taken effect. There are at most `branch_count`.
    pub(crate) async fn await_delivery(
        &self,
        gtid: Gtid,
        branch_count: usize,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let question = Question::AwaitDelivery { gtid, branch_count };
        self.ask(question, timeout).await.delivered()
    }

    /// Asks about leases, locks and values.
    pub(crate) async fn locks(&self, ask: Ask, patience: Duration) -> Result<Answer, Failure> {
        self.ask(Question::Locks(ask), patience).await.locks()
    }

    /// As [`locks`](Self::locks), and waits for nothing.
    pub(crate) fn locks_in_background(&self, ask: Ask, patience: Duration) {
        let _unawaited = self.hand_over(Question::Locks(ask), patience);
    }

    /// The lineage of this process's coordinator, once a leader was met or a database has named it.
    pub(crate) fn lineage(&self) -> Option<Lineage> {
        self.shared.core().lineage()
    }

    /// The last thing that was seen of the coordinator, for people.
    pub(crate) fn last_seen(&self) -> String {
        self.shared.core().last_seen().to_owned()
    }

    /// Waits for the first attachment.
    pub(crate) async fn ready(&self, timeout: Duration) -> Result<Lineage, Failure> {
        let mut met = self.met.clone();
        let known = tokio::time::timeout(timeout, met.wait_for(Option::is_some)).await;
        match known {
            Ok(Ok(known)) => known.ok_or(Failure::Closed),
            Ok(Err(_closed)) => Err(Failure::Closed),
            Err(_elapsed) => Err(Failure::NotHandedOver {
                last: self.last_seen(),
            }),
        }
    }

    /// Serves a database: binds it to the coordinator if it is new, attaches it for deliveries, and resolves every
    /// prepared branch that it lists, now and later. All of that waits for the coordinator in the background, for ever.
    /// Once a leader was met, this waits for the attachment, so that the first branch is not refused.
    pub(crate) async fn attach(&self, store: Arc<dyn ErasedResource>) -> Result<ResourceId, AttachError> {
        let met = *self.met.borrow();
        let mut identity = store.identity_bound_to(None).await?;
        if identity.lineage.is_none() && met.is_some() {
            identity = store.identity_bound_to(met).await?;
        }
        let id = identity.resource;
        let name = store.database_name();
        let database = Database { id, name };
        if let Some(found) = identity.lineage {
            let expected = self.shared.core().belong_to(found);
            if expected != found {
                return Err(AttachError::ForeignLineage {
                    database,
                    expected,
                    found,
                });
            }
        }
        let restore_count = self.shared.core().restore_count();
        let restore_count = store.restore_noted(restore_count).await?;
        let refused = |text: &dyn Display| Err(AttachError::Refused(text.to_string()));
        if self.shared.add_resource(id, store).is_err() {
            return refused(&format_args!(
                "more than {RESOURCE_COUNT_MAX} databases in one process"
            ));
        }
        let (answer, attached) = oneshot::channel();
        self.send(Command::Attach {
            resource: database,
            restore_count,
            is_bound: identity.lineage.is_some(),
            attached: answer,
        });
        if met.is_none() {
            return Ok(id);
        }
        match tokio::time::timeout(ATTACH_PATIENCE, attached).await {
            Ok(Ok(Err(refusal))) => refused(&refusal),
            Ok(Err(_ended)) => refused(&Failure::Closed),
            // Without an answer the attachment goes on in the background.
            Ok(Ok(Ok(()))) | Err(_) => Ok(id),
        }
    }

    pub(crate) fn now(&self) -> UnixMillis {
        self.shared.clocks.now().wall
    }

    pub(crate) fn open(&self) -> &OpenHost {
        &self.shared.open
    }

    /// Work on a branch begins. The guard tells when the transaction has its outcome without this branch. Dropping the
    /// guard says that the work is over, which changes nothing for a prepared branch.
    pub(crate) fn branch_started(&self, branch: BranchId) -> WorkGuard {
        let cancelled = CancellationToken::new();
        self.send(Command::Started {
            branch,
            cancelled: cancelled.clone(),
        });
        WorkGuard {
            branch,
            cancelled,
            commands: self.commands.clone(),
        }
    }

    /// The branch is durable: from now on the session asks for its outcome.
    pub(crate) fn branch_prepared(&self, context: &BranchContext, resource: ResourceId, proof: u64) {
        self.send(Command::Input(Input::Prepared {
            resource,
            context: context.clone(),
            proof,
        }));
    }

    /// Whether the transaction is known to have its outcome, so that work that begins now could never be part of it.
    /// Only an optimisation: "no" proves nothing.
    pub(crate) fn is_settled(&self, gtid: Gtid) -> bool {
        self.shared.core().is_settled(gtid)
    }

    /// Whether a branch may begin on this database. Returns the lineage of the coordinator that will decide.
    pub(crate) fn admit(&self, gtid: Gtid, resource: ResourceId) -> Result<Lineage, BranchFailure> {
        let core = self.shared.core();
        match core.lineage() {
            _ if core.is_settled(gtid) => Err(BranchFailure::Closed {
                gtid,
                text: "it has its outcome already".to_owned(),
            }),
            Some(lineage) if core.is_attached(resource) => Ok(lineage),
            _ => Err(BranchFailure::NotAttached(core.last_seen().to_owned())),
        }
    }

    /// The prepared branches that wait for their outcome or its application, with their age.
    pub(crate) fn in_doubt(&self) -> Vec<(BranchId, ResourceId, Duration)> {
        let unfinished = self.shared.core().unfinished(self.now());
        unfinished
            .into_iter()
            .map(|one| (one.branch, one.resource, Duration::from_millis(one.age_ms)))
            .collect()
    }

    /// Ends the session: no more questions, branches whose outcome is being applied at this moment are waited for (a
    /// few seconds at most), acknowledgements are flushed. Prepared branches stay in their databases.
    pub(crate) async fn shutdown(&self) {
        let (done, is_done) = oneshot::channel();
        self.send(Command::Shutdown { done });
        let _closed = is_done.await;
    }

    fn send(&self, command: Command) {
        // A session that was shut down serves nobody: its branches wait in their databases for the next one.
        let _is_shut_down = self.commands.send(command);
    }

    /// `None` if the session was shut down: nothing was sent.
    fn hand_over(
        &self,
        question: Question,
        patience: Duration,
    ) -> Option<(Ticket, oneshot::Receiver<Reply>)> {
        let ticket = self.shared.ticket();
        let (answer, answered) = oneshot::channel();
        let ask = Command::Ask {
            ticket,
            question,
            patience,
            answer,
        };
        self.commands.send(ask).ok()?;
        Some((ticket, answered))
    }

    async fn ask(&self, question: Question, patience: Duration) -> Reply {
        let Some((ticket, answered)) = self.hand_over(question, patience) else {
            return Reply::Failed(Failure::Closed);
        };
        let mut asked = Asked {
            handle: self,
            ticket,
            is_answered: false,
        };
        let reply = answered.await;
        asked.is_answered = true;
        reply.unwrap_or_else(|_closed| {
            let last = "the session ended".to_owned();
            Reply::Failed(Failure::Unanswered { last })
        })
    }
}

fn proposal(decide: &Decide) -> Question {
    Question::Decide {
        gtid: decide.gtid,
        command: decide.encode(),
    }
}

impl std::fmt::Debug for SessionHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SessionHandle")
            .field("lineage", &self.lineage())
            .finish_non_exhaustive()
    }
}

/// Tells the session when the caller no longer waits. A proposal goes on.
struct Asked<'a> {
    handle: &'a SessionHandle,
    ticket: Ticket,
    is_answered: bool,
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.handle
                .send(Command::Input(Input::Abandon { ticket: self.ticket }));
        }
    }
}

/// Work on one branch, while it lasts. See [`SessionHandle::branch_started`].
#[derive(Debug)]
pub(crate) struct WorkGuard {
    branch: BranchId,
    cancelled: CancellationToken,
    commands: mpsc::UnboundedSender<Command>,
}

impl WorkGuard {
    /// Waits until the transaction is known to have its outcome without this branch.
    pub(crate) async fn cancelled(&self) {
        self.cancelled.cancelled().await;
    }
}

impl Drop for WorkGuard {
    fn drop(&mut self) {
        let _is_shut_down = self.commands.send(Command::Ended { branch: self.branch });
    }
}

/// Ignores poisoning: the core is changed only by calls that do not panic half way.
pub(super) fn unpoisoned<T>(locked: Result<T, PoisonError<T>>) -> T {
    locked.unwrap_or_else(PoisonError::into_inner)
}
