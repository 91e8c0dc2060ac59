//! Tests of the barrier. Each runs on redb, and at every isolation level on PostgreSQL and MySQL.

mod checks;
mod sql;

use std::future::ready;
use std::sync::atomic::Ordering;
use std::time::Duration;

use synod::inbox::HandlerTransaction;
use synod::steps::BarrierStore;
use synod::steps::{Barrier, BarrierError, Phase, StepId};
use synod::stores::redb::{RedbDatabase, RedbOptions};
use synod::{BoxError, Gtid, UnixMillis};

use crate::{COUNT, branch};

/// The limit for lock waits and handlers, which a loaded machine must not reach.
const PATIENCE: Duration = Duration::from_secs(60);

/// How long a request must stay pending to count as blocked.
const BLOCKED: Duration = Duration::from_millis(100);

const PHASES: [Phase; 3] = [Phase::Try, Phase::Confirm, Phase::Cancel];

/// A store that records each committed run of a handler.
trait Provider: BarrierStore {
    async fn record(tx: &mut HandlerTransaction<Self>, effect: String) -> Result<(), BoxError>;

    async fn count(&self, effect: String) -> u64;

    /// Returns how often the try, the confirm and the cancel have taken effect.
    async fn effects(&self, id: StepId) -> [u64; 3] {
        let mut counts = [0; 3];
        for phase in PHASES {
            counts[phase as usize] = self.count(effect(id, phase)).await;
        }
        counts
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Response {
    /// The result of a try, which differs between runs of its handler.
    Receipt(u64),
    Done,
    Cancelled,
    Confirmed,
    NotTried,
    Expired,
    Failed(String),
}

fn effect(id: StepId, phase: Phase) -> String {
    format!("{id} {phase:?}")
}

pub(crate) fn new_step() -> StepId {
    StepId {
        branch: branch(PATIENCE).branch,
        number: 1,
    }
}

fn step_at(unix_ms: u64) -> StepId {
    let mut id = new_step();
    id.branch.gtid = Gtid::new(UnixMillis(unix_ms), [0; 10]);
    id
}

async fn open<S: Provider>(store: &S, name: &str) -> Barrier<S> {
    Barrier::builder(store, name)
        .handler_timeout(PATIENCE)
        .open()
        .await
        .unwrap()
}

async fn send<S: Provider>(barrier: &Barrier<S>, id: StepId, phase: Phase) -> Response {
    send_then(barrier, id, phase, |_| ready(Ok(()))).await
}

/// Sends a request whose handler records its effect, and then continues with `rest`.
async fn send_then<S: Provider, Fut: Future<Output = Result<(), BoxError>>>(
    barrier: &Barrier<S>,
    id: StepId,
    phase: Phase,
    rest: impl FnOnce(HandlerTransaction<S>) -> Fut,
) -> Response {
    let handler = async |mut tx: HandlerTransaction<S>| {
        S::record(&mut tx, effect(id, phase)).await?;
        rest(tx).await
    };
    let result = match phase {
        Phase::Try => {
            let handler = async |tx| handler(tx).await.map(|()| COUNT.fetch_add(1, Ordering::Relaxed));
            Box::pin(barrier.on_try(id, &(), handler))
                .await
                .map(Response::Receipt)
        }
        Phase::Confirm => Box::pin(barrier.on_confirm(id, &(), handler))
            .await
            .map(|()| Response::Done),
        Phase::Cancel => Box::pin(barrier.on_cancel(id, &(), handler))
            .await
            .map(|()| Response::Done),
    };
    result.unwrap_or_else(|error| match error.downcast_ref() {
        Some(BarrierError::Cancelled) => Response::Cancelled,
        Some(BarrierError::Confirmed) => Response::Confirmed,
        Some(BarrierError::NotTried) => Response::NotTried,
        Some(BarrierError::Expired) => Response::Expired,
        _ => Response::Failed(error.to_string()),
    })
}

/// Defines tests that run their check on each result of `instances()`: two handles of one database.
macro_rules! tests {
    (run $module:ident::$name:ident) => {
        let (_directory, instances) = instances().await;
        for (number, stores) in instances.iter().enumerate() {
            crate::barrier::$module::$name(stores, &format!("payments{number}")).await;
        }
    };
    ($module:ident: $($name:ident),+ $(,)?) => {$(
        #[tokio::test]
        async fn $name() {
            tests!(run $module::$name);
        }
    )+};
    () => {
        // Written out, because the check of `FAILURE_MODES.md` searches the source text for tests.
        #[tokio::test] // Covers G1, G2, G3.
        async fn requests_in_any_order_take_effect_once() {
            tests!(run checks::requests_in_any_order_take_effect_once);
        }
        tests!(
            checks: concurrent_requests_take_effect_once,
            request_that_does_not_finish_has_no_effect,
            repeated_phase_with_another_input_is_rejected,
            result_is_repeated_exactly_or_fails_the_try,
            pruned_steps_are_rejected,
        );
    };
}

mod redb {
    use super::*;

    impl Provider for RedbDatabase {
        async fn record(tx: &mut HandlerTransaction<Self>, effect: String) -> Result<(), BoxError> {
            let count = tx.get_u64_for_update("effects", &effect).await?.unwrap_or(0);
            Ok(tx.put_u64("effects", &effect, count + 1).await?)
        }

        async fn count(&self, effect: String) -> u64 {
            let count = self.read(|snapshot| snapshot.get_u64("effects", effect)).await;
            count.unwrap().unwrap_or(0)
        }
    }

    #[allow(clippy::unused_async, reason = "has the same signature for all stores")]
    async fn instances() -> (tempfile::TempDir, [[RedbDatabase; 2]; 1]) {
        let directory = tempfile::tempdir().unwrap();
        let options = RedbOptions::default().lock_timeout(PATIENCE);
        let store = options.open(directory.path().join("provider.redb")).unwrap();
        (directory, [[store.clone(), store]])
    }

    tests!();
}

macro_rules! sql_provider {
    ($module:ident, $store:ident, $options:ident, $server:expr, accepts_commit: $accepts_commit:expr, schema: $schema:expr) => {
        mod $module {
            use sqlx::AssertSqlSafe;
            use synod::stores::$module::{Isolation, $options, $store};

            use super::*;

            impl sql::SqlProvider for $store {
                const ACCEPTS_COMMIT: bool = $accepts_commit;
                const SCHEMA: &str = $schema;

                async fn run(tx: &mut HandlerTransaction<Self>, sql: String) -> Result<(), BoxError> {
                    Ok(sqlx::raw_sql(AssertSqlSafe(sql)).execute(&mut **tx).await.map(drop)?)
                }

                async fn run_around(&self, before: String, between: impl Future, after: String) {
                    let mut tx = self.pool().begin().await.unwrap();
                    sqlx::raw_sql(AssertSqlSafe(before)).execute(&mut *tx).await.unwrap();
                    between.await;
                    sqlx::raw_sql(AssertSqlSafe(after)).execute(&mut *tx).await.unwrap();
                    tx.commit().await.unwrap();
                }
            }

            impl Provider for $store {
                async fn record(tx: &mut HandlerTransaction<Self>, effect: String) -> Result<(), BoxError> {
                    <Self as sql::SqlProvider>::run(tx, format!("INSERT INTO effects VALUES ('{effect}')")).await
                }

                async fn count(&self, effect: String) -> u64 {
                    let select = format!("SELECT name FROM effects WHERE name = '{effect}'");
                    let rows = sqlx::raw_sql(AssertSqlSafe(select)).fetch_all(self.pool()).await;
                    rows.unwrap().len() as u64
                }
            }

            async fn instances() -> ((), [[$store; 2]; 3]) {
                let name = format!("barrier_{}", COUNT.fetch_add(1, Ordering::Relaxed));
                let url = $server.create_database(&name).unwrap();
                let open = || $options::default().lock_timeout(PATIENCE).max_connections(4).open(&url);
                let stores = [open().await.unwrap(), open().await.unwrap()];
                let create = sqlx::raw_sql("CREATE TABLE effects (name VARCHAR(100))");
                create.execute(stores[0].pool()).await.unwrap();
                let levels = [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable];
                ((), levels.map(|level| stores.clone().map(|store| store.isolation(level))))
            }

            tests!();
            tests!(
                sql: handler_that_ends_its_transaction_fails,
                request_that_waits_for_pruning_sees_the_horizon,
                pruning_does_not_wait_for_a_newer_row,
                hung_handler_loses_its_lock,
            );
        }
    };
}

sql_provider!(postgres, PostgresDatabase, PostgresOptions, crate::postgres::SERVER, accepts_commit: false, schema: "synod.");
sql_provider!(mysql, MySqlDatabase, MySqlOptions, crate::mysql::SERVER, accepts_commit: true, schema: "");
