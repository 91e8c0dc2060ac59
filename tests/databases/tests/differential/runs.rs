//! Runs the programs and compares their results. This file is a submodule of both `postgres` and `mysql`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::{Method, StatusCode};
use futures::future::{BoxFuture, FutureExt as _, join_all};
use futures::stream::{self, StreamExt as _};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _};
use synod::inbox::{Delivery, Inbox};
use synod::outbox::{SendError, SendErrorKind, Sink as _};
use synod::resource::{ResourceError, ResourceManager as _};
use synod::steps::{Barrier, BarrierError, StepId};
use synod::testing::Coordinator;
use synod::{Attached, BoxError, Participant, Transaction, TransactionOptions};
use synod_rigs::{STEP_TIMEOUT, eventually};
use synod_sdk_tests::programs::{Action, GroupKind, NestedEnd, Program, Step, poll_at_most};
use tokio::time::timeout;

use super::agent::AgentSubject;
use super::{Connection, HANDLER_CAN_COMMIT, PARAMETER, STATEMENTS, Store, copy, schema, start_server};
use crate::branch;
use crate::differential::GROUP_LEN;

/// Several databases, because a connection that is out of sync can take seconds to fail.
const DATABASE_COUNT: u64 = 4;

/// After a future was abandoned, the driver may wait for a response that never comes. The program then gives up.
const OUT_OF_SYNC_TIMEOUT: Duration = Duration::from_millis(500);

/// How far an abandoned future gets depends on timing, so a plain run is repeated until it gets equally far.
const MAX_PLAIN_RUNS: usize = 200;

/// The search in a database stops after this many.
const MAX_VIOLATIONS: usize = 40;

const TOPIC: &str = "programs";

#[tokio::test(flavor = "multi_thread")]
async fn programs_behave_as_in_a_plain_transaction() {
    check_seeds(0..48).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn programs_behave_as_plain_in_long_run() {
    check_seeds(48..304).await;
}

async fn check_seeds(mut seeds: Range<u64>) {
    if let Ok(seed) = std::env::var("SYNOD_TEST_SEED") {
        seeds = seed.parse().map(|seed| seed..seed + 1).unwrap();
    }
    let (server, coordinator) = (start_server().unwrap(), Coordinator::start().await.unwrap());
    let check_database = async |variant| {
        let url = server.create_database(&format!("programs_{variant}")).unwrap();
        let mut subject = Subject::new(&coordinator, url, variant).await;
        for seed in seeds.clone().filter(|seed| seed % DATABASE_COUNT == variant) {
            if subject.violations.len() < MAX_VIOLATIONS {
                subject.check_seed(seed).await;
            }
        }
        subject.finish().await
    };
    let violations = join_all((0..DATABASE_COUNT).map(check_database)).await.concat();
    assert!(violations.is_empty(), "{}", violations.join("\n\n"));
}

/// The number and note of each row that a run has left.
type Rows = Vec<(i32, String)>;

#[derive(Clone, Debug)]
pub(super) enum Report {
    Success,
    Failure(#[expect(dead_code, reason = "only printed")] String),
    /// The result contradicts what the database has recorded.
    Contradiction,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    Branch,
    SharedBranch,
    Inbox,
    Barrier,
}

/// One execution of a program. It writes only rows with its own `id`.
#[derive(Clone)]
pub(super) struct Run {
    pub(super) id: u64,
    program: Program,
    has_abandoned: bool,
    has_missed_savepoint: bool,
    /// A nested `begin` has failed, after which sqlx rolls back the enclosing transaction too.
    has_failed_begin: bool,
}

enum Stop {
    Failed(sqlx::Error),
    Abandoned,
    Hung,
}

impl Run {
    async fn execute(&mut self, connection: &mut Connection, steps: Range<usize>) -> Result<(), BoxError> {
        let program = self.program.steps.clone();
        for step in program.iter().take(steps.end).skip(steps.start) {
            match self.step(connection, step).await {
                Ok(()) | Err(Stop::Abandoned) => {}
                Err(Stop::Failed(error)) => return Err(error.into()),
                Err(Stop::Hung) => return Err("the driver hangs".into()),
            }
        }
        Ok(())
    }

    pub(super) async fn execute_all(mut self, connection: &mut Connection) -> Result<(), BoxError> {
        self.execute(connection, 0..usize::MAX).await
    }

    fn step<'a>(
        &'a mut self,
        connection: &'a mut Connection,
        step: &'a Step,
    ) -> BoxFuture<'a, Result<(), Stop>> {
        Box::pin(async move {
            let result = self.act(connection, step).await;
            self.has_missed_savepoint |= result.is_err() && matches!(step.action, Action::Savepoint(_));
            match result {
                Err(Stop::Failed(_)) if step.ignores_error => Ok(()),
                result => result,
            }
        })
    }

    async fn act(&mut self, connection: &mut Connection, step: &Step) -> Result<(), Stop> {
        let id = self.id;
        let sql = |text: &str| AssertSqlSafe(text.replace("{run}", &id.to_string()));
        let future = match &step.action {
            Action::Statement(text) | Action::Savepoint(text) => connection
                .execute(sql(text))
                .map(|result| result.map(drop))
                .boxed(),
            Action::End(text, _) => connection.execute(*text).map(|result| result.map(drop)).boxed(),
            Action::Prepared(text) => {
                let query = sqlx::query(sql(&text.replace("{run}", &format!("{{run}} + {PARAMETER}"))));
                connection
                    .execute(query.bind(0))
                    .map(|result| result.map(drop))
                    .boxed()
            }
            Action::Copy(n) => copy(connection, id, *n).boxed(),
            Action::Nested {
                is_begin_abandoned,
                steps,
                end,
            } => {
                let begun = self.wait(connection.begin(), *is_begin_abandoned).await;
                self.has_failed_begin |= begun.is_err();
                let mut nested = begun?;
                for step in steps {
                    self.step(&mut nested, step).await?;
                }
                match end {
                    NestedEnd::Commit => nested.commit().boxed(),
                    NestedEnd::Rollback => nested.rollback().boxed(),
                    NestedEnd::Drop => return Ok(()),
                }
            }
        };
        self.wait(future, step.is_abandoned).await
    }

    async fn wait<T>(
        &mut self,
        future: impl Future<Output = sqlx::Result<T>>,
        abandons: bool,
    ) -> Result<T, Stop> {
        // The MySQL driver can panic when it is out of sync.
        let future = std::panic::AssertUnwindSafe(future).catch_unwind();
        let result = match self.program.poll_count {
            Some(count) if abandons => {
                self.has_abandoned = true;
                let polled = if count == 0 {
                    None
                } else {
                    poll_at_most(count, future).await
                };
                polled.ok_or(Stop::Abandoned)?
            }
            _ if self.has_abandoned => timeout(OUT_OF_SYNC_TIMEOUT, future)
                .await
                .map_err(|_| Stop::Hung)?,
            _ => future.await,
        };
        result.map_err(|_| Stop::Hung)?.map_err(Stop::Failed)
    }
}

/// A database, and a service that uses it in every way.
struct Subject {
    url: String,
    admin: Connection,
    participant: Participant,
    database: Attached<Store>,
    inbox: Inbox,
    barrier: Barrier<Store>,
    agent: AgentSubject,
    /// What the inbox's handler runs, by message id. It fails for a message that is not listed.
    handlers: Arc<Mutex<BTreeMap<String, Option<Run>>>>,
    /// The rows that each run had when it was checked.
    checked: BTreeMap<u64, Rows>,
    violations: Vec<String>,
}

impl Subject {
    async fn new(coordinator: &Coordinator, url: String, variant: u64) -> Self {
        let mut admin = Connection::connect(&url).await.unwrap();
        admin.execute(AssertSqlSafe(schema(variant))).await.unwrap();
        let store = Store::open(&url).await.unwrap();
        let handlers = Arc::<Mutex<BTreeMap<String, Option<Run>>>>::default();
        let listed = handlers.clone();
        let inbox = Inbox::builder(&store, "programs").handle(TOPIC, move |delivery, mut tx| {
            let run = listed.lock().unwrap().get(&delivery.id).cloned();
            async move {
                match run.ok_or("the message is not recorded as applied")? {
                    Some(run) => run.execute_all(&mut tx).await,
                    None => Ok(()),
                }
            }
        });
        let participant = coordinator.participant().await.unwrap();
        Self {
            inbox: inbox.open().await.unwrap(),
            barrier: Barrier::builder(&store, "programs").open().await.unwrap(),
            database: participant.attach(store).await.unwrap(),
            agent: AgentSubject::new(coordinator.participant().await.unwrap(), &url).await,
            participant,
            url,
            admin,
            handlers,
            checked: BTreeMap::new(),
            violations: Vec::new(),
        }
    }

    async fn check_seed(&mut self, seed: u64) {
        let mut random = fastrand::Rng::with_seed(seed);
        let group = GroupKind {
            has_settings: random.bool(),
            has_failures: !seed.is_multiple_of(3),
        };
        let programs = [(); GROUP_LEN].map(|()| Program::generate(&mut random, &STATEMENTS, group));
        let mut plain = Vec::new();
        for program in &programs {
            plain.push(self.run_plain(program.clone()).await);
        }
        for mode in [Mode::Branch, Mode::SharedBranch, Mode::Inbox, Mode::Barrier] {
            let runs = self.new_runs(&programs).await;
            let reports = match mode {
                Mode::Branch => join_all(runs.iter().map(|run| self.run_branch(run.clone()))).await,
                Mode::SharedBranch => join_all(runs.chunks(2).map(|pair| self.run_shared(pair)))
                    .await
                    .concat(),
                Mode::Inbox => self.run_inbox(&runs).await,
                Mode::Barrier => join_all(runs.iter().map(|run| self.run_barrier(run))).await,
            };
            // A savepoint must not outlive its guard, and a statement must not name that of another call.
            let must_succeed = |index: usize| {
                let (program, (rows, run)) = (&programs[index], &plain[index]);
                let is_savepoint_misused = match mode {
                    Mode::Branch => {
                        program.second_guard_at < program.steps.len()
                            && program.has(|action| matches!(action, Action::Savepoint(_)))
                    }
                    Mode::SharedBranch => run.has_missed_savepoint,
                    Mode::Inbox | Mode::Barrier => false,
                };
                rows.is_some()
                    && !program.has_forbidden_construct()
                    && !run.has_failed_begin
                    && !is_savepoint_misused
            };
            for (index, (run, report)) in runs.iter().zip(reports).enumerate() {
                let (program, expected) = (&run.program, &plain[index].0);
                let rows = self.rows(run.id).await;
                let has_committed_itself = HANDLER_CAN_COMMIT
                    && matches!(mode, Mode::Inbox | Mode::Barrier)
                    && program.has(|action| matches!(action, Action::End("COMMIT", _)));
                let is_valid = match report {
                    Report::Success => self.is_plain_result(program, expected.as_ref(), &rows).await,
                    Report::Failure(_) => {
                        let may_fail =
                            !must_succeed(index) || (mode == Mode::SharedBranch && !must_succeed(index ^ 1));
                        may_fail
                            && (has_committed_itself
                                || rows.iter().all(|(row, _)| program.can_write_after_end(*row)))
                    }
                    Report::Contradiction => false,
                };
                if !is_valid {
                    self.violations.push(format!(
                        "seed {seed}, program {index} as {mode:?}: {report:?} with {rows:?}, but plain {expected:?}\n{program:?}"
                    ));
                }
                self.checked.insert(run.id, rows);
            }
        }
        plain.retain(|(_, run)| run.program.poll_count.is_none());
        for mode in [Mode::Branch, Mode::Inbox, Mode::Barrier] {
            if !plain.is_empty() {
                self.check_agent(seed, mode, &plain).await;
            }
        }
    }

    /// Runs the programs through the agent, and compares them with their plain runs.
    async fn check_agent(&mut self, seed: u64, mode: Mode, plain: &[(Option<Rows>, Run)]) {
        let programs = Vec::from_iter(plain.iter().map(|(_, run)| run.program.clone()));
        let runs = self.new_runs(&programs).await;
        let agent = &self.agent;
        let reports = match mode {
            Mode::Branch => join_all(runs.iter().map(|run| agent.run_branch(run))).await,
            Mode::SharedBranch => unreachable!("the agent has no shared branches"),
            // One at a time, because any worker could get any message.
            Mode::Inbox => {
                stream::iter(&runs)
                    .then(|run| agent.run_handler(run))
                    .collect()
                    .await
            }
            Mode::Barrier => join_all(runs.iter().map(|run| agent.run_barrier(run))).await,
        };
        self.wait_for_branches().await;
        for ((run, report), (expected, plain_run)) in runs.iter().zip(reports).zip(plain) {
            let program = &run.program;
            let rows = self.rows(run.id).await;
            let may_fail =
                expected.is_none() || program.has_forbidden_construct() || plain_run.has_failed_begin;
            let is_valid = match report {
                Report::Success => expected.as_ref() == Some(&rows),
                Report::Failure(_) => may_fail && rows.is_empty(),
                Report::Contradiction => false,
            };
            if !is_valid {
                self.violations.push(format!(
                    "seed {seed}, as the agent's {mode:?}: {report:?} with {rows:?}, but plain {expected:?}\n{program:?}"
                ));
            }
            self.checked.insert(run.id, rows);
        }
    }

    async fn wait_for_branches(&self) {
        let store = &*self.database;
        eventually("no branch is in doubt", async || {
            store.in_doubt().await.ok()?.is_empty().then_some(())
        })
        .await;
    }

    /// Checks that no branch stays prepared, and that later work has not changed the rows of any run.
    async fn finish(mut self) -> Vec<String> {
        self.wait_for_branches().await;
        for (id, checked) in std::mem::take(&mut self.checked) {
            assert_eq!(self.rows(id).await, checked, "run {id}");
        }
        self.violations
    }

    /// Commits a first row for each run, so that InnoDB's gap locks of one run do not reach the next.
    async fn new_runs(&mut self, programs: &[Program]) -> Vec<Run> {
        static RUN_COUNT: AtomicU64 = AtomicU64::new(0);
        let new = |program: &Program| Run {
            id: RUN_COUNT.fetch_add(1, Ordering::Relaxed),
            program: program.clone(),
            has_abandoned: false,
            has_missed_savepoint: false,
            has_failed_begin: false,
        };
        let runs: Vec<_> = programs.iter().map(new).collect();
        let rows: Vec<_> = runs.iter().map(|run| format!("({}, 0)", run.id)).collect();
        let insert = format!("INSERT INTO entries (run, n) VALUES {}", rows.join(", "));
        self.admin.execute(AssertSqlSafe(insert)).await.unwrap();
        runs
    }

    async fn rows(&mut self, id: u64) -> Rows {
        let select = format!("SELECT n, note FROM entries WHERE run = {id} AND n > 0 ORDER BY n");
        let select = sqlx::query_as(AssertSqlSafe(select)).persistent(false);
        select.fetch_all(&mut self.admin).await.unwrap()
    }

    /// Returns the rows if the transaction has committed.
    async fn run_plain(&mut self, program: Program) -> (Option<Rows>, Run) {
        let mut run = self.new_runs(&[program]).await.remove(0);
        let mut connection = Connection::connect(&self.url).await.unwrap();
        let mut tx = connection.begin().await.unwrap();
        let committing = async {
            run.execute(&mut tx, 0..usize::MAX).await.ok()?;
            // PostgreSQL's `COMMIT` reports success in a transaction that has failed.
            run.wait(tx.execute("SELECT 1"), false).await.ok()?;
            run.wait(tx.commit(), false).await.ok()
        };
        let rows = match committing.await {
            Some(()) => Some(self.rows(run.id).await),
            None => None,
        };
        (rows, run)
    }

    async fn is_plain_result(&mut self, program: &Program, first: Option<&Rows>, rows: &Rows) -> bool {
        if first == Some(rows) || program.poll_count.is_none() {
            return first == Some(rows);
        }
        for count in [usize::MAX, 1, 0, 2, 3].into_iter().cycle().take(MAX_PLAIN_RUNS) {
            let mut program = program.clone();
            program.poll_count = Some(count);
            if self.run_plain(program).await.0.as_ref() == Some(rows) {
                return true;
            }
        }
        false
    }

    fn begin(&self) -> Transaction {
        let options = TransactionOptions::default().visibility_timeout(STEP_TIMEOUT);
        self.participant.begin_with(options).unwrap()
    }

    async fn run_branch(&self, mut run: Run) -> Report {
        let (txn, at) = (self.begin(), run.program.second_guard_at);
        let committing = async {
            let guard_count = 1 + usize::from(at < run.program.steps.len());
            for steps in [0..at, at..usize::MAX].into_iter().take(guard_count) {
                let mut tx = txn.begin(&self.database).await?;
                run.execute(&mut tx, steps).await?;
                tx.end();
            }
            Ok(txn.commit().await?.is_visible())
        };
        match committing.await {
            Ok(false) => Report::Contradiction,
            result => report(result.map(drop)),
        }
    }

    async fn run_shared(&self, runs: &[Run]) -> Vec<Report> {
        let txn = self.begin();
        let gtid = txn.gtid();
        let committing = async {
            for run in runs {
                let call = txn.start_call(&Method::POST, "the same service")?;
                let accepted = self.participant.accept_call(&Method::POST, &call.headers())?;
                let accepted = accepted.expect("the request has a context");
                let incoming = accepted.join();
                let handler = async {
                    let mut tx = incoming.begin_shared(&self.database).await?;
                    run.clone().execute_all(&mut tx).await.map(|()| tx.end())
                };
                let serving =
                    accepted.serve(handler, |result| result.as_ref().err().map(ToString::to_string));
                let (result, headers) = serving.await;
                result??;
                call.complete(StatusCode::OK, &headers)?;
            }
            txn.commit().await?;
            Ok(())
        };
        let report = report(committing.await);
        // An abort does not wait for its branches.
        eventually("the shared branch is finished", async || {
            let in_doubt = self.database.in_doubt().await.ok()?;
            let is_own = |listed: &synod::resource::InDoubtBranch| listed.context.branch.gtid == gtid;
            (!in_doubt.iter().any(is_own)).then_some(())
        })
        .await;
        vec![report; runs.len()]
    }

    async fn run_inbox(&self, runs: &[Run]) -> Vec<Report> {
        let deliver = |id: String, run: Option<Run>| {
            self.handlers.lock().unwrap().insert(id.clone(), run);
            let (source, topic) = ("test".to_owned(), TOPIC.to_owned());
            Delivery::new(source, id, topic)
        };
        // The inbox doubles its batches with each one that succeeds.
        let empty = (0..2 * GROUP_LEN).map(|number| deliver(format!("{}.{number}", runs[0].id), None));
        self.inbox.send(empty.collect()).await.unwrap();
        let send = async |run: &Run| {
            let delivery = deliver(run.id.to_string(), Some(run.clone()));
            let mut result = self.inbox.send(vec![delivery.clone()]).await;
            // Batches can deadlock, and a relay then sends the message again.
            if is_unavailable(&result) && !run.program.has_forbidden_construct() {
                result = self.inbox.send(vec![delivery.clone().with_attempt(2)]).await;
            }
            self.handlers.lock().unwrap().remove(&delivery.id);
            let is_recorded = self.inbox.send(vec![delivery.with_attempt(2)]).await.is_ok();
            let is_unknown = is_unavailable(&result);
            report_with_record(result.map_err(BoxError::from), is_unknown, is_recorded)
        };
        join_all(runs.iter().map(send)).await
    }

    async fn run_barrier(&self, run: &Run) -> Report {
        let branch = branch(STEP_TIMEOUT).branch;
        let id = StepId { branch, number: 1 };
        let handler =
            async |mut tx: synod::inbox::HandlerTransaction<Store>| run.clone().execute_all(&mut tx).await;
        let result = self.barrier.on_try(id, &(), handler).await;
        let duplicate = self
            .barrier
            .on_try(id, &(), async |_| Err::<(), BoxError>("not recorded".into()));
        let is_recorded = duplicate.await.is_ok();
        let error = result.as_ref().err().and_then(|error| error.downcast_ref());
        let is_unknown = matches!(error, Some(BarrierError::Resource(ResourceError::Unavailable(_))));
        report_with_record(result, is_unknown, is_recorded)
    }
}

fn is_unavailable(result: &Result<(), SendError>) -> bool {
    matches!(result, Err(error) if error.kind == SendErrorKind::Unavailable)
}

pub(super) fn report(result: Result<(), BoxError>) -> Report {
    result.map_or_else(|error| Report::Failure(error.to_string()), |()| Report::Success)
}

/// Whether the request is recorded as applied must agree with its result, and resolves one that is unknown.
pub(super) fn report_with_record(
    result: Result<(), BoxError>,
    is_unknown: bool,
    is_recorded: bool,
) -> Report {
    match (result.is_ok(), is_recorded) {
        (false, true) if is_unknown => Report::Success,
        (true, false) | (false, true) => Report::Contradiction,
        _ => report(result),
    }
}
