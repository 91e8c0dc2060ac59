//! A participant: the real session, and a database of a few rows.

use super::event::{BEGIN, DEADLINE, Event, Place};
use super::line::Line;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};
use synod_participant_core::branch::{Caller, Voted, may_prepare};
use synod_participant_core::session::{Effect, Input};
use synod_participant_core::store::{self, BranchContext, InDoubtBranch, Prepared};
use synod_participant_core::transaction::Reply;
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, Lineage, ResourceId};
use synod_proto::session::Outcome;

/// What every branch votes with.
const PROOF: u64 = 762;

/// What the database holds of a branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Row {
    /// Durable and able to commit.
    Prepared,
    /// Its effect is there, and a marker row proves it.
    Committed,
    /// Rolled back; the database knows nothing of it any more. For checkers.
    RolledBack,
}

#[derive(Clone, Debug)]
pub struct Participant {
    place: Place,
    gtid: Gtid,
    lineage: Lineage,
    execution_count_max: u64,
    line: Line,
    /// Never reused, whatever crashes: a real one is random.
    execution_count: u64,
    rows: BTreeMap<BranchId, Row>,
}

impl Participant {
    /// A participant with an empty database; and what it sends.
    pub fn new(
        place: Place,
        gtid: Gtid,
        lineage: Lineage,
        execution_count_max: u64,
    ) -> Result<(Self, Vec<Event>), String> {
        let line = Line::new(place, 0);
        let rows = BTreeMap::new();
        let mut participant = Self {
            place,
            gtid,
            lineage,
            execution_count_max,
            line,
            execution_count: 0,
            rows,
        };
        let mut sent = Vec::new();
        participant.attach(&mut sent)?;
        Ok((participant, sent))
    }

    pub fn resource(place: Place) -> ResourceId {
        ResourceId([place as u8; 16])
    }

    pub fn rows(&self) -> &BTreeMap<BranchId, Row> {
        &self.rows
    }

    /// Feeds what tells states apart.
    pub fn hash_state(&self, state: &mut impl Hasher) {
        self.line.hash_state(state);
        (self.execution_count, &self.rows).hash(state);
    }

    /// Something happens. Returns what is on its way because of it.
    ///
    /// # Errors
    /// A branch that committed is told to roll back, or one that was rolled back to commit.
    pub fn react(&mut self, event: &Event) -> Result<Vec<Event>, String> {
        let mut sent = Vec::new();
        match event {
            Event::Call { call, .. } => self.on_call(*call, &mut sent)?,
            Event::Hear { .. } | Event::Lost { .. } => {
                if let Some(input) = self.line.input_of(event) {
                    self.step(input, &mut sent)?;
                }
            }
            Event::Timer(_) | Event::Silence(_) => {
                let is_long = matches!(event, Event::Silence(_));
                let effects = if is_long {
                    self.line.fire_all(&mut sent)
                } else {
                    self.line.fire(&mut sent)
                }?;
                self.serve(effects, &mut sent)?;
            }
            Event::Crash(_) => {
                self.line = Line::new(self.place, self.line.life() + 1);
                self.attach(&mut sent)?;
            }
            _ => {}
        }
        Ok(sent)
    }

    fn attach(&mut self, sent: &mut Vec<Event>) -> Result<(), String> {
        self.step(
            Input::Attach {
                resource: Self::resource(self.place).into(),
                restore_count: 0,
            },
            sent,
        )
    }

    /// Steps 2 and 3: the work runs as a fresh execution (T2), prepares, and its vote returns with the reply.
    fn on_call(&mut self, call: CallId, sent: &mut Vec<Event>) -> Result<(), String> {
        if self.execution_count >= self.execution_count_max {
            return Ok(());
        }
        self.execution_count += 1;
        let execution = ExecutionId(100 * self.place as u64 + self.execution_count);
        let id = BranchId {
            gtid: self.gtid,
            call,
            execution,
        };
        let resource = Self::resource(self.place);
        let voted = if self.line.session().is_settled(self.gtid) {
            Voted::to_abort(id, resource, "the transaction is decided already".to_string())
        } else {
            let preparing = may_prepare((id, resource), Caller::Waits, DEADLINE, BEGIN);
            let preparing = preparing.map_err(|given_up| format!("{given_up:?}"))?;
            self.step(Input::Started { branch: id }, sent)?;
            self.rows.insert(id, Row::Prepared);
            let context = self.context(id);
            let prepared = Input::Prepared {
                resource,
                context,
                proof: PROOF,
            };
            self.step(prepared, sent)?;
            preparing.answered(Prepared::Durable { proof: PROOF })
        };
        let reply = Reply::of(voted);
        sent.push(Event::Reply { call, reply });
        Ok(())
    }

    fn step(&mut self, input: Input, sent: &mut Vec<Event>) -> Result<(), String> {
        let effects = self.line.step(input, sent)?;
        self.serve(effects, sent)
    }

    fn serve(&mut self, effects: Vec<Effect>, sent: &mut Vec<Event>) -> Result<(), String> {
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            let input = match effect {
                Effect::List { resource } => Input::Listed {
                    resource,
                    branches: Some(self.list()),
                },
                Effect::Finish {
                    branch,
                    outcome: Outcome::Committed,
                    proof,
                    ..
                } if proof != PROOF => return Err(format!("branch {branch} commits with proof {proof}")),
                Effect::Finish { branch, outcome, .. } => Input::Finished {
                    branch,
                    outcome,
                    finished: Ok(self.finish(branch, outcome)?),
                },
                _ => continue,
            };
            effects.extend(self.line.step(input, sent)?);
        }
        Ok(())
    }

    fn context(&self, branch: BranchId) -> BranchContext {
        BranchContext {
            branch,
            lineage: self.lineage,
            deadline: DEADLINE,
        }
    }

    fn list(&self) -> Vec<InDoubtBranch> {
        let prepared = self.rows.iter().filter(|(_, row)| **row == Row::Prepared);
        let listed = |(branch, _): (&BranchId, &Row)| InDoubtBranch {
            context: self.context(*branch),
            prepared_at: None,
            proof: PROOF,
        };
        prepared.map(listed).collect()
    }

    fn finish(&mut self, branch: BranchId, outcome: Outcome) -> Result<store::Effect, String> {
        let unknown = store::Effect::Unknown("no such branch".to_string());
        let Some(row) = self.rows.get_mut(&branch) else {
            return Ok(unknown);
        };
        match (*row, outcome) {
            (Row::Prepared, Outcome::Committed) => *row = Row::Committed,
            (Row::Prepared, Outcome::Aborted) => *row = Row::RolledBack,
            (Row::Committed, Outcome::Committed) => return Ok(store::Effect::AlreadyApplied),
            (Row::RolledBack, Outcome::Aborted) => return Ok(unknown),
            (row, outcome) => return Err(format!("branch {branch} is {row:?} and was told {outcome}")),
        }
        Ok(store::Effect::Applied)
    }
}
