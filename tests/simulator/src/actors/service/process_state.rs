//! State shared by the tasks of one service process: its clock, session, resource manager and pending
//! requests.

use super::messages::Messaging;
use super::process::{PendingCalls, to_service};
use super::scope::SimScope;
use super::shared_branch::SimSharedBranches;
use super::steps::SimSteps;
use super::store::{MAX_HEALTHY_DISK_US, SimStore};
use super::tasks::VirtualClock;
use super::{CallWork, ServiceMessage, SharedBankHistory};
use crate::actors::{ActorId, ActorMessage};
use futures::channel::{mpsc, oneshot};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::time::Duration;
use synod_coordinator_core::random::Random;
use synod_participant_core::call_context::CallContext;
use synod_participant_core::session::{CallerReply, CallerRequest, RequestTicket, Session, SessionInput};
use synod_participant_core::{Timestamp, transaction};
use synod_proto::ids::{BranchId, ClusterId, ExecutionId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallResponse {
    pub result: Result<(), String>,
    /// The votes for the caller; `None` if no transactional handler ran.
    pub votes: Option<transaction::CallVotes>,
}

pub(super) type BoxTask = Pin<Box<dyn Future<Output = ()>>>;

/// Notifies a handler that its caller has disconnected; `None` once it has.
type DisconnectSignal = Option<oneshot::Sender<()>>;

/// Actions requested by tasks, executed at the end of their turn.
#[derive(Default)]
pub(super) struct TaskActions {
    pub(super) inputs: Vec<SessionInput>,
    pub(super) messages_to_send: Vec<(ActorId, ActorMessage)>,
    pub(super) spawned: Vec<BoxTask>,
}

pub(super) struct ProcessState {
    pub(super) own: ActorId,
    pub(super) clock: VirtualClock,
    pub(super) core: RefCell<Session>,
    pub(super) store: Option<SimStore>,
    pub(super) messages: Option<Rc<Messaging>>,
    pub(super) steps: Option<SimSteps>,
    pub(super) history: SharedBankHistory,
    pub(super) cluster_id: Cell<Option<ClusterId>>,
    pub(super) is_attached: Cell<bool>,
    /// Maximum latency of a disk operation.
    pub(super) max_disk_us: Cell<u64>,
    /// Number of unfinished transactions that began in this process.
    pub(super) active_count: Cell<usize>,
    random: RefCell<Random>,
    outgoing: RefCell<TaskActions>,
    responders: RefCell<BTreeMap<RequestTicket, oneshot::Sender<CallerReply>>>,
    waiting: RefCell<PendingCalls>,
    working: RefCell<BTreeMap<BranchId, oneshot::Sender<()>>>,
    /// Calls being served, each with the signal that its caller has disconnected.
    served: RefCell<BTreeMap<(ActorId, u64), DisconnectSignal>>,
    /// The scopes of the branches whose waits may have been reported.
    pub(super) waiters: RefCell<BTreeMap<BranchId, Weak<SimScope>>>,
    next: Cell<u64>,
    /// The shared branches that are open in this process.
    pub(super) shared_branches: SimSharedBranches,
}

impl fmt::Debug for ProcessState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProcessState")
            .field("own", &self.own)
            .finish_non_exhaustive()
    }
}

impl ProcessState {
    /// Fails during a coordinator outage, when the library rejects new work.
    pub(super) fn check_available(&self) -> Result<(), String> {
        let Some(outage) = self.core.borrow().outage() else {
            return Ok(());
        };
        self.count("work rejected during an outage");
        Err(outage.to_string())
    }

    pub(super) fn new(
        own: ActorId,
        clock: VirtualClock,
        core: Session,
        store: Option<SimStore>,
        messages: Option<Rc<Messaging>>,
        setup: &super::ServiceSetup,
        seed: u64,
    ) -> Self {
        let random = Random::new(seed);
        let instance = core.instance();
        Self {
            own,
            clock,
            core: RefCell::new(core),
            store,
            messages,
            steps: setup.steps.as_ref().map(SimSteps::new),
            history: setup.history.clone(),
            cluster_id: Cell::new(None),
            is_attached: Cell::new(false),
            max_disk_us: Cell::new(1_000),
            active_count: Cell::new(0),
            random: RefCell::new(random),
            outgoing: RefCell::default(),
            responders: RefCell::default(),
            waiting: RefCell::default(),
            working: RefCell::default(),
            served: RefCell::default(),
            waiters: RefCell::default(),
            // Ids from a previous run must not be mistaken for ids of this one.
            next: Cell::new(seed >> 1),
            shared_branches: SimSharedBranches::new(instance),
        }
    }

    pub(super) fn own_store(&self) -> &SimStore {
        self.store
            .as_ref()
            .expect("only a service with a database runs branches")
    }

    pub(super) fn own_steps(&self) -> &SimSteps {
        self.steps.as_ref().expect("the service has steps")
    }

    pub(super) fn now(&self) -> Timestamp {
        Timestamp(self.clock.now())
    }

    /// Increments a coverage counter.
    pub(super) fn count(&self, what: &'static str) {
        self.history.borrow_mut().count(what);
    }

    /// Returns whether all work that started in this process has finished.
    pub(super) fn is_quiescent(&self) -> bool {
        self.active_count.get() == 0
            && self.served.borrow().is_empty()
            && self.shared_branches.open_count() == 0
    }

    pub(super) fn random<T>(&self, draw: impl FnOnce(&mut Random) -> T) -> T {
        draw(&mut self.random.borrow_mut())
    }

    pub(super) fn happens(&self, ppm: u64) -> bool {
        self.random(|random| random.between(0, 999_999)) < ppm
    }

    pub(super) fn next(&self) -> u64 {
        self.next.set(self.next.get() + 1);
        self.next.get()
    }

    /// Waits for the simulated latency of a write or sync.
    pub(super) async fn disk_latency(&self) {
        let length = self.random(|random| random.between(1, self.max_disk_us.get()));
        if length > MAX_HEALTHY_DISK_US {
            self.count("slow disk operation");
        }
        self.clock.sleep(length).await;
    }

    // ---- task actions ----

    pub(super) fn input(&self, input: SessionInput) {
        self.outgoing.borrow_mut().inputs.push(input);
    }

    pub(super) fn send(&self, to: ActorId, message: ServiceMessage) {
        self.outgoing
            .borrow_mut()
            .messages_to_send
            .push(to_service(to, message));
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.outgoing.borrow_mut().spawned.push(Box::pin(task));
    }

    pub(super) fn take_outgoing(&self) -> TaskActions {
        self.outgoing.take()
    }

    // ---- requests to the coordinator ----

    /// Sends a request and returns a receiver for the response.
    pub(super) fn request_coordinator(
        &self,
        body: CallerRequest,
        timeout: Duration,
    ) -> oneshot::Receiver<CallerReply> {
        let ticket = RequestTicket(self.next());
        let (responder, response) = oneshot::channel();
        self.responders.borrow_mut().insert(ticket, responder);
        self.input(SessionInput::Request {
            ticket,
            body,
            timeout,
        });
        response
    }

    pub(super) fn on_reply(&self, ticket: RequestTicket, reply: CallerReply) {
        if let Some(responder) = self.responders.borrow_mut().remove(&ticket) {
            let _receiver_dropped = responder.send(reply);
        }
    }

    // ---- calls ----

    /// Sends a call whose response is delivered to `responses`. Returns the attempt's id.
    pub(super) fn request(
        &self,
        to: ActorId,
        context: CallContext,
        work: CallWork,
        responses: mpsc::UnboundedSender<CallResponse>,
    ) -> u64 {
        let number = self.next();
        self.waiting.borrow_mut().insert(number, responses);
        self.send(
            to,
            ServiceMessage::Request {
                number,
                context,
                work,
            },
        );
        number
    }

    pub(super) fn on_call_response(&self, number: u64, response: CallResponse) {
        if let Some(responses) = self.waiting.borrow_mut().remove(&number) {
            let _receiver_dropped = responses.unbounded_send(response);
        }
    }

    pub(super) fn forget_requests(&self, numbers: &[u64]) {
        let mut waiting = self.waiting.borrow_mut();
        for number in numbers {
            waiting.remove(number);
        }
    }

    // ---- work ----

    /// Registers an incoming call. The receiver fires if its caller disconnects.
    pub(super) fn begin_serving(&self, from: ActorId, number: u64) -> oneshot::Receiver<()> {
        let (disconnect, disconnected) = oneshot::channel();
        self.served.borrow_mut().insert((from, number), Some(disconnect));
        disconnected
    }

    pub(super) fn end_serving(&self, from: ActorId, number: u64) {
        self.served.borrow_mut().remove(&(from, number));
    }

    pub(super) fn on_caller_gone(&self, from: ActorId, number: u64) {
        if let Some(disconnect) = self
            .served
            .borrow_mut()
            .get_mut(&(from, number))
            .and_then(Option::take)
        {
            let _call_is_over = disconnect.send(());
        }
    }

    /// Registers the start of work on a branch. The receiver fires if the transaction is decided without the
    /// branch.
    pub(super) fn branch_started(self: &Rc<Self>, branch: BranchId) -> (SimWorkGuard, oneshot::Receiver<()>) {
        let (cancel, cancelled) = oneshot::channel();
        self.working.borrow_mut().insert(branch, cancel);
        self.input(SessionInput::Started { branch });
        let state = self.clone();
        (SimWorkGuard { state, branch }, cancelled)
    }

    pub(super) fn cancel(&self, branch: BranchId) {
        if let Some(cancel) = self.working.borrow_mut().remove(&branch) {
            let _work_is_over = cancel.send(());
        }
    }

    pub(super) fn execution(&self) -> ExecutionId {
        ExecutionId(self.random(Random::next_u64))
    }
}

/// Guard that reports the end of the work on a branch when it is dropped.
pub(super) struct SimWorkGuard {
    state: Rc<ProcessState>,
    branch: BranchId,
}

impl Drop for SimWorkGuard {
    fn drop(&mut self) {
        self.state.working.borrow_mut().remove(&self.branch);
        self.state.input(SessionInput::Ended { branch: self.branch });
    }
}
