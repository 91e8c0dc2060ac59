//! Random trees of calls, and which of them follow the rules. This shares no code with the check under test.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

/// The number of a program's rows in each database.
pub(super) const ROW_COUNT: u32 = 3;

const MAX_DEPTH: u32 = 3;
const MAX_HANDLERS: u32 = 7;

/// The values that each handler has read, by its number. Discarded calls are left out.
pub(super) type Reads = BTreeMap<u32, Vec<String>>;

#[derive(Debug)]
pub(super) struct Program {
    pub(super) seed: u32,
    pub(super) initiator: Handler,
    pub(super) handler_count: u32,
}

/// The work of the initiator or of one call, on its service's database.
#[derive(Debug)]
pub(super) struct Handler {
    pub(super) number: u32,
    pub(super) service: usize,
    pub(super) instance: usize,
    pub(super) uses_agent: bool,
    pub(super) mode: Mode,
    /// The only row that it touches.
    pub(super) key: Option<u32>,
    pub(super) actions: Vec<Action>,
    pub(super) ignores_failed_calls: bool,
    /// Whether it fails after its actions.
    pub(super) fails: bool,
    pub(super) is_discarded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Writing,
    ReadOnly,
    StaleReads,
}

#[derive(Debug)]
pub(super) enum Action {
    Read(u32),
    Write(u32),
    /// One call, or two in parallel.
    Calls(Vec<Handler>),
}

impl Program {
    pub(super) fn generate(seed: u32) -> Self {
        let mut rng = Rng::with_seed(seed.into());
        let mut generator = Generator {
            seed,
            key_percent: rng.choice([0, 50, 100]).unwrap(),
            rng,
            handler_count: 0,
        };
        Self {
            seed,
            initiator: generator.handler(0, Mode::Writing),
            handler_count: generator.handler_count,
        }
    }

    /// Returns whether it follows the rules, has no undiscarded failure, and needs no lock of a discarded call.
    pub(super) fn must_commit(&self) -> bool {
        let mut branches = Vec::new();
        self.initiator.list_branches(&[], None, &mut branches);
        branches.sort_by_key(|branch| branch.position.clone());
        let are_compatible = branches
            .iter()
            .enumerate()
            .all(|(index, later)| branches[..index].iter().all(|earlier| earlier.permits(later)));
        are_compatible && !self.initiator.has_undiscarded_failure()
    }
}

pub(super) fn read_sql(table: &str, row: u32) -> String {
    format!("SELECT value FROM {table} WHERE id = {row}")
}

impl Handler {
    /// The result depends on the order of the writes.
    pub(super) fn write_sql(&self, table: &str, row: u32) -> String {
        format!(
            "UPDATE {table} SET value = (value * 11 + {}) % 1000003 WHERE id = {row}",
            self.number + 1
        )
    }

    pub(super) fn has_undiscarded_failure(&self) -> bool {
        let has_failed_call = self.actions.iter().any(|action| match action {
            Action::Calls(callees) => callees.iter().any(Self::has_undiscarded_failure),
            Action::Read(_) | Action::Write(_) => false,
        });
        !self.is_discarded && (self.fails || has_failed_call)
    }

    fn list_branches<'a>(
        &'a self,
        path: &[Position],
        discard_depth: Option<usize>,
        all: &mut Vec<PlannedBranch<'a>>,
    ) {
        let mut own = None;
        for (action, work) in self.actions.iter().enumerate() {
            let position = |call| [path, &[Position { action, call }]].concat();
            if let Action::Calls(callees) = work {
                for (call, callee) in callees.iter().enumerate() {
                    let discard_depth = callee.is_discarded.then_some(path.len()).or(discard_depth);
                    callee.list_branches(&position(call), discard_depth, all);
                }
                continue;
            }
            let own = own.get_or_insert_with(|| PlannedBranch {
                handler: self,
                position: position(0),
                discard_depth,
                service: Some(self.service),
                written: BTreeSet::new(),
            });
            if let Action::Write(row) = work {
                own.written.insert(*row);
            }
        }
        // A lookup without a statement may have answered from a cache, and each process has attached all databases.
        let assumed_read = (self.mode == Mode::ReadOnly).then(|| PlannedBranch {
            handler: self,
            position: [
                path,
                &[Position {
                    action: self.actions.len(),
                    call: 0,
                }],
            ]
            .concat(),
            discard_depth,
            service: None,
            written: BTreeSet::new(),
        });
        all.extend(own.or(assumed_read).filter(|_| self.mode != Mode::StaleReads));
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    action: usize,
    /// Distinguishes parallel calls.
    call: usize,
}

struct PlannedBranch<'a> {
    handler: &'a Handler,
    /// Leads from the initiator to the first statement.
    position: Vec<Position>,
    /// The index in `position` of the innermost call that is discarded.
    discard_depth: Option<usize>,
    /// `None` stands for all services.
    service: Option<usize>,
    written: BTreeSet<u32>,
}

impl PlannedBranch<'_> {
    fn permits(&self, later: &Self) -> bool {
        let [first, second] = [self.handler, later.handler];
        let are_independent = first.key.zip(second.key).is_some_and(|(one, other)| one != other);
        let are_reads = first.mode == Mode::ReadOnly && second.mode == Mode::ReadOnly;
        let are_apart = self
            .service
            .zip(later.service)
            .is_some_and(|(one, other)| one != other);
        if are_apart || are_independent || are_reads {
            return true;
        }
        // The depth of the handler in which their paths part.
        let depth = self
            .position
            .iter()
            .zip(&later.position)
            .position(|(one, other)| one != other)
            .unwrap();
        let is_discarded = |branch: &Self| branch.discard_depth >= Some(depth);
        let share_a_lock = !self.written.is_disjoint(&later.written);
        if self.position[depth].action == later.position[depth].action {
            return (is_discarded(self) || is_discarded(later)) && !share_a_lock;
        }
        // A handler that fails releases its locks.
        first.mode == Mode::ReadOnly || (is_discarded(self) && (first.fails || !share_a_lock))
    }
}

struct Generator {
    seed: u32,
    rng: Rng,
    key_percent: u32,
    handler_count: u32,
}

impl Generator {
    fn handler(&mut self, depth: u32, caller: Mode) -> Handler {
        let number = self.handler_count;
        self.handler_count += 1;
        let is_callee = depth > 0;
        let mode = match caller != Mode::Writing || (is_callee && self.happens(30)) {
            true if self.happens(20) => Mode::StaleReads,
            true => Mode::ReadOnly,
            false => Mode::Writing,
        };
        let key = self.happens(self.key_percent).then(|| self.row());
        let fails = is_callee && self.happens(10);
        let action_count = if is_callee {
            self.rng.u32(1..=3)
        } else {
            self.rng.u32(2..=4)
        };
        Handler {
            number,
            service: self.rng.choice(0..3).unwrap(),
            instance: self.rng.bool().into(),
            // A third of the programs use only the library, a third only the agent, and the rest both.
            uses_agent: [false, true, self.rng.bool()][self.seed as usize % 3],
            mode,
            key,
            actions: (0..action_count).map(|_| self.action(depth, mode, key)).collect(),
            ignores_failed_calls: self.happens(30),
            fails,
            is_discarded: is_callee && self.happens(if fails { 70 } else { 12 }),
        }
    }

    fn action(&mut self, depth: u32, mode: Mode, key: Option<u32>) -> Action {
        let may_call = depth < MAX_DEPTH && self.handler_count < MAX_HANDLERS;
        if may_call && self.happens(if depth == 0 { 65 } else { 20 }) {
            let count = if self.happens(25) { 2 } else { 1 };
            return Action::Calls((0..count).map(|_| self.handler(depth + 1, mode)).collect());
        }
        let row = key.unwrap_or_else(|| self.row());
        match mode == Mode::Writing && self.happens(50) {
            true => Action::Write(row),
            false => Action::Read(row),
        }
    }

    fn row(&mut self) -> u32 {
        self.seed * ROW_COUNT + self.rng.u32(..ROW_COUNT)
    }

    fn happens(&mut self, percent: u32) -> bool {
        self.rng.u32(..100) < percent
    }
}
