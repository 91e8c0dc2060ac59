//! The model's participant: the real session and a database of a few rows.

use super::event::{BEGIN, DEADLINE, ProcessRole, TransactionEvent};
use super::session::ModelSession;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};
use synod_participant_core::call_context::{CallContext, UpstreamState};
use synod_participant_core::scope::{BranchMode, TransactionScope};
use synod_participant_core::session::{SessionEffect, SessionInput};
use synod_participant_core::store::{self, BranchContext, InDoubtBranch, PrepareResult};
use synod_proto::ids::{BranchId, CallId, ClusterId, ExecutionId, Gtid, ResourceId};
use synod_proto::session::Outcome;

/// The state of a branch in the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ModelBranchState {
    /// Durable and able to commit.
    Prepared,
    /// Committed, as a commit marker proves.
    Committed,
    /// Rolled back. The database itself has no record of the branch; this state exists for the checkers.
    RolledBack,
}

#[derive(Clone, Debug)]
pub struct ModelParticipant {
    role: ProcessRole,
    gtid: Gtid,
    cluster_id: ClusterId,
    max_executions: u64,
    session: ModelSession,
    /// Execution ids are never reused, even across crashes, like the real random ones.
    execution_count: u64,
    rows: BTreeMap<BranchId, ModelBranchState>,
}

impl ModelParticipant {
    /// Creates a participant with an empty database. Returns it with the messages that it sends.
    pub fn new(
        role: ProcessRole,
        gtid: Gtid,
        cluster_id: ClusterId,
        max_executions: u64,
    ) -> Result<(Self, Vec<TransactionEvent>), String> {
        let session = ModelSession::new(role, 0);
        let rows = BTreeMap::new();
        let mut participant = Self {
            role,
            gtid,
            cluster_id,
            max_executions,
            session,
            execution_count: 0,
            rows,
        };
        let mut sent = Vec::new();
        participant.attach(&mut sent)?;
        Ok((participant, sent))
    }

    pub fn resource(role: ProcessRole) -> ResourceId {
        ResourceId([role as u8; 16])
    }

    pub fn rows(&self) -> &BTreeMap<BranchId, ModelBranchState> {
        &self.rows
    }

    /// Hashes everything that distinguishes states.
    pub fn hash_state(&self, state: &mut impl Hasher) {
        self.session.hash_state(state);
        (self.execution_count, &self.rows).hash(state);
    }

    /// Handles an event. Returns the messages that it sends.
    ///
    /// # Errors
    ///
    /// Fails if a committed branch receives an abort, or a rolled-back one receives a commit.
    pub fn on_event(&mut self, event: &TransactionEvent) -> Result<Vec<TransactionEvent>, String> {
        let mut sent = Vec::new();
        match event {
            TransactionEvent::Call { call, .. } => self.on_call(*call, &mut sent)?,
            TransactionEvent::Response { .. } | TransactionEvent::Lost { .. } => {
                if let Some(input) = self.session.input_of(event) {
                    self.step(input, &mut sent)?;
                }
            }
            TransactionEvent::Timer(_) | TransactionEvent::AllTimers(_) => {
                let is_long = matches!(event, TransactionEvent::AllTimers(_));
                let effects = if is_long {
                    self.session.fire_all(&mut sent)
                } else {
                    self.session.fire(&mut sent)
                }?;
                self.serve(effects, &mut sent)?;
            }
            TransactionEvent::Crash(_) => {
                self.session = ModelSession::new(self.role, self.session.start_count() + 1);
                self.attach(&mut sent)?;
            }
            _ => {}
        }
        Ok(sent)
    }

    fn attach(&mut self, sent: &mut Vec<TransactionEvent>) -> Result<(), String> {
        self.step(
            SessionInput::Attach {
                resource: Self::resource(self.role).into(),
                restore_count: 0,
                server: None,
            },
            sent,
        )
    }

    /// The work runs as a new execution (T2), the branch prepares when the handler returns, and
    /// its vote is returned with the response.
    fn on_call(&mut self, call: CallId, sent: &mut Vec<TransactionEvent>) -> Result<(), String> {
        if self.execution_count >= self.max_executions {
            return Ok(());
        }
        self.execution_count += 1;
        let execution = ExecutionId(100 * self.role as u64 + self.execution_count);
        let id = BranchId {
            gtid: self.gtid,
            call,
            execution,
        };
        let resource = Self::resource(self.role);
        let context = CallContext {
            cluster_id: self.cluster_id,
            gtid: self.gtid,
            call,
            deadline: DEADLINE,
            upstream: UpstreamState::default(),
        };
        let mut scope = TransactionScope::incoming(&context, execution, 0);
        let begun = scope.begin(resource, BranchMode::Dedicated, || execution);
        begun.map_err(|rejected| rejected.to_string())?;
        if self.session.session().is_decided(self.gtid) {
            scope.roll_back(id, "the transaction is already decided");
        } else if scope.end(id) {
            self.step(SessionInput::Started { branch: id }, sent)?;
        }
        for pending in scope.close(BEGIN) {
            self.rows.insert(id, ModelBranchState::Prepared);
            let context = self.context(id);
            let prepared = SessionInput::Prepared { resource, context };
            self.step(prepared, sent)?;
            let voted = pending.complete(PrepareResult::Durable);
            scope
                .on_vote(voted, self.session.session().instance())
                .map_err(|ignored| ignored.to_string())?;
        }
        let reply = scope.take_votes().ok_or("the scope has no incoming call")?;
        sent.push(TransactionEvent::Reply { call, reply });
        Ok(())
    }

    fn step(&mut self, input: SessionInput, sent: &mut Vec<TransactionEvent>) -> Result<(), String> {
        let effects = self.session.step(input, sent)?;
        self.serve(effects, sent)
    }

    fn serve(&mut self, effects: Vec<SessionEffect>, sent: &mut Vec<TransactionEvent>) -> Result<(), String> {
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            let input = match effect {
                SessionEffect::List { resource, .. } => SessionInput::Listed {
                    resource,
                    branches: Some(self.list()),
                },
                SessionEffect::Finish { branch, outcome, .. } => SessionInput::Finished {
                    branch,
                    outcome,
                    finished: Ok(self.finish(branch, outcome)?),
                },
                _ => continue,
            };
            effects.extend(self.session.step(input, sent)?);
        }
        Ok(())
    }

    fn context(&self, branch: BranchId) -> BranchContext {
        BranchContext {
            branch,
            cluster_id: self.cluster_id,
            deadline: DEADLINE,
        }
    }

    fn list(&self) -> Vec<InDoubtBranch> {
        let prepared = self
            .rows
            .iter()
            .filter(|(_, row)| **row == ModelBranchState::Prepared);
        let listed = |(branch, _): (&BranchId, &ModelBranchState)| InDoubtBranch {
            context: self.context(*branch),
            prepared_at: None,
        };
        prepared.map(listed).collect()
    }

    fn finish(&mut self, branch: BranchId, outcome: Outcome) -> Result<store::FinishResult, String> {
        let unknown = store::FinishResult::Unknown("no such branch".to_string());
        let Some(row) = self.rows.get_mut(&branch) else {
            return Ok(unknown);
        };
        match (*row, outcome) {
            (ModelBranchState::Prepared, Outcome::Committed) => *row = ModelBranchState::Committed,
            (ModelBranchState::Prepared, Outcome::Aborted) => *row = ModelBranchState::RolledBack,
            (ModelBranchState::Committed, Outcome::Committed) => {
                return Ok(store::FinishResult::AlreadyApplied);
            }
            (ModelBranchState::RolledBack, Outcome::Aborted) => return Ok(unknown),
            (row, outcome) => return Err(format!("branch {branch} is {row:?}, but received {outcome}")),
        }
        Ok(store::FinishResult::Applied)
    }
}
