//! Generates SQL programs for the differential tests, which run each in a plain transaction and under Synod.

pub mod mysql;
pub mod postgres;

use std::pin::pin;
use std::task::Poll;

/// The statements of one server. In them, `{run}` stands for the run of the program, and `{n}` for a new row number.
pub struct Statements {
    writes: &'static [&'static str],
    /// Statements that fail, either at once or at the commit.
    failures: &'static [&'static str],
    /// Roles, settings and constraint modes.
    settings: &'static [&'static str],
    /// Whether a program may ignore that its own `COMMIT` or `ROLLBACK` was rejected. MySQL continues the transaction
    /// as if the statement had not been sent.
    may_ignore_rejected_end: bool,
}

#[derive(Clone, Debug)]
pub struct Program {
    pub steps: Vec<Step>,
    /// The step before which a branch ends its guard and begins another.
    pub second_guard_at: usize,
    /// How often the abandoned future is polled before it is dropped, if the program has one.
    pub poll_count: Option<usize>,
}

#[derive(Clone, Debug)]
pub struct Step {
    pub action: Action,
    /// The program continues after an error. It always does after it has abandoned a future.
    pub ignores_error: bool,
    /// The future of the statement, or of the end of the nested transaction, is dropped early, as by a timeout.
    pub is_abandoned: bool,
}

#[derive(Clone, Debug)]
pub enum Action {
    Statement(String),
    /// Uses the extended protocol, and is not in the driver's cache.
    Prepared(String),
    /// `COPY` with this row number, or on MySQL a query with a large result.
    Copy(u32),
    Savepoint(String),
    /// `COMMIT` or `ROLLBACK`, and the last row number before it.
    End(&'static str, u32),
    /// A nested `begin`. If `is_begin_abandoned`, its future is dropped early.
    Nested {
        is_begin_abandoned: bool,
        steps: Vec<Step>,
        end: NestedEnd,
    },
}

#[derive(Clone, Copy, Debug)]
pub enum NestedEnd {
    Commit,
    Rollback,
    Drop,
}

/// What the programs of one seed may contain.
#[derive(Clone, Copy)]
pub struct GroupKind {
    pub has_settings: bool,
    /// One failure splits an inbox's batch, which hides what its programs do to each other.
    pub has_failures: bool,
}

struct Generator<'a> {
    random: fastrand::Rng,
    statements: &'a Statements,
    row_count: u32,
    may_abandon: bool,
    group: GroupKind,
}

impl Program {
    pub fn generate(random: &mut fastrand::Rng, statements: &Statements, group: GroupKind) -> Self {
        let may_abandon = random.u8(..3) == 0;
        let mut generator = Generator {
            random: random.fork(),
            statements,
            row_count: 0,
            may_abandon,
            group,
        };
        let steps = generator.steps(0);
        Self {
            second_guard_at: random.usize(..2 * steps.len()),
            poll_count: (may_abandon && !generator.may_abandon).then(|| [1, 1, 1, 2, 3][random.usize(..5)]),
            steps,
        }
    }

    pub fn has(&self, is_wanted: impl Fn(&Action) -> bool + Copy) -> bool {
        has_action(&self.steps, is_wanted)
    }

    /// Returns whether the program can write this row after its transaction has ended. That takes a `RESET ALL`, which
    /// removes the setting that makes a PostgreSQL connection read-only then.
    pub fn can_write_after_end(&self, row: i32) -> bool {
        let is_reset = |action: &Action| matches!(action, Action::Statement(text) if text == "RESET ALL");
        self.steps.iter().enumerate().any(|(index, step)| {
            // A statement writes its own row number, and that plus a multiple of 500.
            matches!(step.action, Action::End(_, last_row) if row.unsigned_abs() % 500 > last_row)
                && has_action(&self.steps[index..], is_reset)
        })
    }

    pub fn has_forbidden_construct(&self) -> bool {
        self.poll_count.is_some() || self.has(|action| matches!(action, Action::End(..)))
    }
}

fn has_action(steps: &[Step], is_wanted: impl Fn(&Action) -> bool + Copy) -> bool {
    steps.iter().any(|step| match &step.action {
        Action::Nested { steps, .. } => has_action(steps, is_wanted),
        action => is_wanted(action),
    })
}

impl Generator<'_> {
    fn steps(&mut self, depth: u32) -> Vec<Step> {
        let (mut steps, mut savepoints) = (Vec::new(), Vec::new());
        for _ in 0..self.random.u32(1..=6 / (depth + 1)) {
            let action = match self.random.u8(..100) {
                0..34 | 50..60 if !self.group.has_failures => {
                    Action::Statement(self.pick(&self.statements.writes[..2]))
                }
                0..22 => Action::Statement(self.pick(self.statements.writes)),
                22..28 => Action::Prepared(self.pick(&self.statements.writes[..1])),
                28..34 => Action::Statement(self.pick(self.statements.failures)),
                34..50 if self.group.has_settings => Action::Statement(self.pick(self.statements.settings)),
                50..57 => Action::Copy(self.new_row()),
                57..69 if self.group.has_failures => Action::Savepoint(self.savepoint(&mut savepoints)),
                69..72 if self.group.has_failures && depth == 0 => {
                    Action::End(["COMMIT", "ROLLBACK"][self.random.usize(..2)], self.row_count)
                }
                _ if depth == 2 && !self.group.has_failures => {
                    Action::Statement(self.pick(&self.statements.writes[..2]))
                }
                _ if depth == 2 => Action::Statement(self.pick(self.statements.writes)),
                _ => Action::Nested {
                    is_begin_abandoned: self.abandons(12),
                    steps: self.steps(depth + 1),
                    end: [
                        NestedEnd::Commit,
                        NestedEnd::Commit,
                        NestedEnd::Rollback,
                        NestedEnd::Drop,
                    ][self.random.usize(..4)],
                },
            };
            let (ignores_error, is_abandoned) = match action {
                Action::End(..) => (
                    self.statements.may_ignore_rejected_end && self.random.bool(),
                    false,
                ),
                Action::Nested {
                    end: NestedEnd::Drop, ..
                } => (true, false),
                Action::Nested { .. } | Action::Copy(_) => (self.random.u8(..4) > 0, self.abandons(2)),
                _ => (self.random.bool(), self.abandons(12)),
            };
            steps.push(Step {
                action,
                ignores_error,
                is_abandoned,
            });
        }
        steps
    }

    fn new_row(&mut self) -> u32 {
        self.row_count += 1;
        self.row_count
    }

    fn pick(&mut self, statements: &[&str]) -> String {
        statements[self.random.usize(..statements.len())].replace("{n}", &self.new_row().to_string())
    }

    /// Most statements name a savepoint that this block has defined. The others can reach one of earlier work.
    fn savepoint(&mut self, defined: &mut Vec<&str>) -> String {
        let name = ["a", "b"][self.random.usize(..2)];
        if !defined.contains(&name) && self.random.u8(..5) > 0 {
            defined.push(name);
            return format!("SAVEPOINT {name}");
        }
        let command = ["ROLLBACK TO", "ROLLBACK TO", "RELEASE"][self.random.usize(..3)];
        format!("{command} SAVEPOINT {name}")
    }

    /// A program abandons at most one future, which keeps the number of its possible results small.
    fn abandons(&mut self, one_in: u8) -> bool {
        let abandons = self.may_abandon && self.random.u8(..one_in) == 0;
        self.may_abandon &= !abandons;
        abandons
    }
}

/// Polls a future at most `count` times, and then drops it.
pub async fn poll_at_most<T>(count: usize, future: impl Future<Output = T>) -> Option<T> {
    let (mut future, mut left) = (pin!(future), count);
    std::future::poll_fn(|context| {
        left -= 1;
        match future.as_mut().poll(context) {
            Poll::Pending if left == 0 => Poll::Ready(None),
            polled => polled.map(Some),
        }
    })
    .await
}
