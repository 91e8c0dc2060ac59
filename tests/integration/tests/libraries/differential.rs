//! Runs each generated SQL program in a plain transaction of the library, and as a branch, an inbox's handler and a barrier's handler.
//!
//! - If Synod reports success, the data equals that of the plain transaction.
//! - A reported failure leaves nothing, except what the stores' own differential test allows.
//! - A program that succeeds in a plain transaction must succeed, unless it has its own `COMMIT` or `ROLLBACK`, or drops a future.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use synod::inbox::{Delivery, Inbox};
use synod::outbox::{Message, SendErrorKind};
use synod::resource::ResourceError;
use synod::steps::{Barrier, BarrierError};
use synod::testing::consume;
use synod::{Attached, BoxError};
use synod_conformance::PrivateServer;
use synod_sdk_tests::programs::{self, Action, GroupKind, NestedEnd, Program, Step, poll_at_most};

use crate::fixture::{Shop, query};
use crate::library::{Library, Session, Settings, Store, Work, block};

const PROGRAM_COUNT: u64 = 120;

/// After a future was dropped, the library may wait for a response that never comes. The program then gives up.
const OUT_OF_SYNC_TIMEOUT: Duration = Duration::from_millis(500);

/// How far a dropped future gets depends on timing, so a plain run is repeated until it gets equally far.
const MAX_PLAIN_RUNS: usize = 100;

/// The number and note of each row that a run has left.
type Rows = Vec<String>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    Branch,
    Inbox,
    Barrier,
}

pub(crate) async fn check<L: Library>(server: PrivateServer) {
    let (statements, schema) = match L::Store::IS_POSTGRES {
        true => (programs::postgres::STATEMENTS, programs::postgres::schema(0)),
        false => (programs::mysql::STATEMENTS, programs::mysql::schema(0)),
    };
    let shop = Shop::<L>::start(server.into(), Settings::DEFAULT).await;
    query(&shop.orders.url, &schema).await.unwrap();
    let mut subject = Subject { shop, run_count: 0 };
    let (mut violations, mut success_count) = (Vec::new(), 0);
    for seed in 0..PROGRAM_COUNT {
        let group = GroupKind {
            has_settings: seed % 4 == 0,
            has_failures: seed % 3 != 0,
        };
        let program = Program::generate(&mut fastrand::Rng::with_seed(seed), &statements, group);
        let (expected, plain_run) = subject.run_plain(&program).await;
        let may_fail = expected.is_none()
            || program.has_forbidden_construct()
            || plain_run.has_failed_begin.load(Ordering::Relaxed);
        for mode in [Mode::Branch, Mode::Inbox, Mode::Barrier] {
            let (result, rows) = subject.run(&program, mode, group.has_settings).await;
            let is_valid = match result {
                Ok(()) => subject.is_plain_result(&program, expected.as_ref(), &rows).await,
                Err(_) => may_fail && may_remain::<L>(&program, mode, &rows),
            };
            success_count += u64::from(result.is_ok());
            if !is_valid {
                violations.push(format!(
                    "seed {seed} as {mode:?}: {result:?} with {rows:?}, but plain {expected:?}\n{program:?}"
                ));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n\n"));
    assert!(
        success_count > PROGRAM_COUNT,
        "only {success_count} runs have committed"
    );
}

/// Returns whether a program that has failed may have left these rows.
fn may_remain<L: Library>(program: &Program, mode: Mode, rows: &Rows) -> bool {
    let has_committed_itself = !L::Store::IS_POSTGRES
        && mode != Mode::Branch
        && program.has(|action| matches!(action, Action::End("COMMIT", _)));
    let number = |row: &String| row.split(' ').next().unwrap().parse().unwrap();
    has_committed_itself || rows.iter().all(|row| program.can_write_after_end(number(row)))
}

struct Subject<L: Library> {
    shop: Shop<L>,
    run_count: u64,
}

impl<L: Library> Subject<L> {
    async fn new_run(&mut self, program: &Program) -> Arc<Run> {
        self.run_count += 1;
        let insert = format!("INSERT INTO entries (run, n) VALUES ({}, 0)", self.run_count);
        query(&self.shop.orders.url, &insert).await.unwrap();
        Arc::new(Run {
            id: self.run_count,
            program: program.clone(),
            has_abandoned: AtomicBool::new(false),
            has_failed_begin: AtomicBool::new(false),
        })
    }

    async fn rows(&self, run: &Run) -> Rows {
        let select = format!(
            "SELECT CONCAT(n, ' ', note) FROM entries WHERE run = {} AND n > 0 ORDER BY n",
            run.id
        );
        self.shop.orders.select(&select).await
    }

    /// Opens the database again, because a program's settings stay on the connections of an application's pool.
    async fn with_new_pool(&self) -> Attached<L::Database> {
        let url = &self.shop.orders.url;
        let store = L::Store::open_with(url, Settings::DEFAULT).await;
        let database = L::open(store, url, 2).await.unwrap();
        self.shop.orders.attached.with(|_| database)
    }

    /// Returns the rows if the transaction has committed.
    async fn run_plain(&mut self, program: &Program) -> (Option<Rows>, Arc<Run>) {
        let (run, database) = (self.new_run(program).await, self.with_new_pool().await);
        let body = run.clone();
        let mut connection = L::connect(&database).await.unwrap();
        let committing = connection.atomically(block(move |tx| {
            Box::pin(async move {
                body.execute(tx).await?;
                // PostgreSQL's `COMMIT` reports success in a transaction that has failed.
                body.wait(tx.run("SELECT 1"), false).await
            })
        }));
        let has_committed = tokio::time::timeout(20 * OUT_OF_SYNC_TIMEOUT, committing).await;
        let rows = match has_committed {
            Ok(Ok(())) => Some(self.rows(&run).await),
            _ => None,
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
            if self.run_plain(&program).await.0.as_ref() == Some(rows) {
                return true;
            }
        }
        false
    }

    async fn run(
        &mut self,
        program: &Program,
        mode: Mode,
        has_settings: bool,
    ) -> (Result<(), BoxError>, Rows) {
        let run = self.new_run(program).await;
        let database = match has_settings {
            true => self.with_new_pool().await,
            false => self.shop.orders.attached.clone(),
        };
        let result = match mode {
            Mode::Branch => self.run_branch(&database, &run).await,
            Mode::Inbox => Self::run_inbox(&database, run.clone()).await,
            Mode::Barrier => self.run_barrier(&database, &run).await,
        };
        (result, self.rows(&run).await)
    }

    async fn run_branch(&self, database: &Attached<L::Database>, run: &Arc<Run>) -> Result<(), BoxError> {
        let txn = self.shop.synod.begin();
        let mut tx = txn.begin(database).await?;
        run.execute(L::branch(&mut tx)).await?;
        tx.end();
        Ok(txn.commit().await.map(drop)?)
    }

    async fn run_inbox(database: &Attached<L::Database>, run: Arc<Run>) -> Result<(), BoxError> {
        let has_run = Arc::new(AtomicBool::new(false));
        let inbox = Inbox::builder(database, "programs").handle("programs", move |_, mut tx| {
            let (run, has_run) = (run.clone(), has_run.swap(true, Ordering::Relaxed));
            async move {
                match has_run {
                    false => run.execute(L::handler(&mut tx)).await,
                    true => Err("the message is not recorded as applied".into()),
                }
            }
        });
        let (inbox, delivery) = (
            inbox.open().await.unwrap(),
            Delivery::from(Message::new("programs", "")),
        );
        let result = consume(&inbox, delivery.clone()).await;
        let is_unknown = matches!(&result, Err(error) if error.kind == SendErrorKind::Unavailable);
        let is_recorded = consume(&inbox, delivery.with_attempt(2)).await.is_ok();
        resolve(result.map_err(BoxError::from), is_unknown, is_recorded)
    }

    async fn run_barrier(&self, database: &Attached<L::Database>, run: &Arc<Run>) -> Result<(), BoxError> {
        let barrier = Barrier::builder(database, "programs").open().await.unwrap();
        let id = format!("{}/1/1/1", self.shop.synod.begin().gtid())
            .parse()
            .unwrap();
        let result = barrier
            .on_try(id, &(), async |mut tx| run.execute(L::handler(&mut tx)).await)
            .await;
        let error = result.as_ref().err().and_then(|error| error.downcast_ref());
        let is_unknown = matches!(error, Some(BarrierError::Resource(ResourceError::Unavailable(_))));
        // The program may have left a role on the connections of its own pool.
        let barrier = Barrier::builder(&self.shop.orders.attached, "programs")
            .open()
            .await
            .unwrap();
        let duplicate = barrier.on_try(id, &(), async |_| Err::<(), BoxError>("not recorded".into()));
        resolve(result, is_unknown, duplicate.await.is_ok())
    }
}

/// Whether a request is recorded as applied must agree with its result, and resolves one that is unknown.
fn resolve(result: Result<(), BoxError>, is_unknown: bool, is_recorded: bool) -> Result<(), BoxError> {
    if is_unknown && is_recorded {
        return Ok(());
    }
    assert_eq!(result.is_ok(), is_recorded, "{result:?}");
    result
}

/// One execution of a program. It writes only rows with its own `id`.
struct Run {
    id: u64,
    program: Program,
    has_abandoned: AtomicBool,
    /// A nested transaction has failed to begin, after which a library may roll back the enclosing one too.
    has_failed_begin: AtomicBool,
}

impl Run {
    async fn execute(self: &Arc<Self>, session: &mut dyn Session) -> Result<(), BoxError> {
        self.clone().steps(session, self.program.steps.clone()).await
    }

    fn steps(self: Arc<Self>, session: &mut dyn Session, steps: Vec<Step>) -> Work<'_> {
        Box::pin(async move {
            for step in steps {
                match self.act(session, &step).await {
                    Err(error) if !step.ignores_error || error.is::<Hung>() => return Err(error),
                    _ => {}
                }
            }
            Ok(())
        })
    }

    async fn act(self: &Arc<Self>, session: &mut dyn Session, step: &Step) -> Result<(), BoxError> {
        let sql = |text: &str| text.replace("{run}", &self.id.to_string());
        match &step.action {
            Action::Statement(text) | Action::Savepoint(text) => {
                self.wait(session.run(&sql(text)), step.is_abandoned).await
            }
            Action::End(text, _) => self.wait(session.run(text), step.is_abandoned).await,
            Action::Prepared(text) => {
                self.wait(session.run_prepared(&sql(text)), step.is_abandoned)
                    .await
            }
            // Not every library has `COPY`, so this is a statement with a large result.
            Action::Copy(_) => {
                self.wait(
                    session.run_prepared("SELECT REPEAT('x', 200000)"),
                    step.is_abandoned,
                )
                .await
            }
            Action::Nested {
                is_begin_abandoned,
                steps,
                end,
            } => {
                let (run, steps, end) = (self.clone(), steps.clone(), *end);
                let has_begun = Arc::new(AtomicBool::new(false));
                let on_begin = has_begun.clone();
                let nested = session.atomically(block(move |tx| {
                    on_begin.store(true, Ordering::Relaxed);
                    Box::pin(async move {
                        run.steps(tx, steps).await?;
                        matches!(end, NestedEnd::Commit)
                            .then_some(())
                            .ok_or(RolledBack.into())
                    })
                }));
                let result = self.wait(nested, step.is_abandoned || *is_begin_abandoned).await;
                self.has_failed_begin
                    .fetch_or(!has_begun.load(Ordering::Relaxed), Ordering::Relaxed);
                result.or_else(|error| error.is::<RolledBack>().then_some(()).ok_or(error))
            }
        }
    }

    async fn wait(&self, work: Work<'_>, abandons: bool) -> Result<(), BoxError> {
        // A library can panic when it is out of sync.
        let work = std::panic::AssertUnwindSafe(work).catch_unwind();
        let result = match self.program.poll_count {
            Some(count) if abandons => {
                self.has_abandoned.store(true, Ordering::Relaxed);
                match count {
                    0 => Ok(Ok(())),
                    _ => poll_at_most(count, work).await.unwrap_or(Ok(Ok(()))),
                }
            }
            _ if self.has_abandoned.load(Ordering::Relaxed) => {
                tokio::time::timeout(OUT_OF_SYNC_TIMEOUT, work)
                    .await
                    .map_err(|_| Hung)?
            }
            _ => work.await,
        };
        result.map_err(|_| Hung)?
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the library hangs")]
struct Hung;

#[derive(Debug, thiserror::Error)]
#[error("the block has asked for its rollback")]
struct RolledBack;
