//! The checks that apply only to SQL databases.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use synod::BoxError;
use synod::inbox::HandlerTransaction;
use synod::steps::Barrier;
use synod::steps::Phase::{Cancel, Confirm, Try};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::Response::{Done, Expired, Failed, NotTried, Receipt};
use super::{BLOCKED, Provider, effect, new_step, open, send, send_then, step_at};

pub(super) trait SqlProvider: Provider {
    /// Whether a handler's own `COMMIT` succeeds.
    const ACCEPTS_COMMIT: bool;
    /// Qualifies the name of one of Synod's tables.
    const SCHEMA: &str;

    async fn run(tx: &mut HandlerTransaction<Self>, sql: String) -> Result<(), BoxError>;

    /// Runs two scripts in one transaction, and awaits a future between them.
    async fn run_around(&self, before: String, between: impl Future, after: String);
}

// Covers C4.
pub(super) async fn handler_that_ends_its_transaction_fails<S: SqlProvider>(stores: &[S; 2], name: &str) {
    let barrier = open(&stores[0], name).await;
    for statement in ["ROLLBACK", "COMMIT", "ROLLBACK; START TRANSACTION READ WRITE"] {
        let id = new_step();
        // The handler ignores all errors, and continues to write.
        let response = send_then(&barrier, id, Try, async |mut tx| {
            S::run(&mut tx, statement.into()).await.ok();
            S::record(&mut tx, effect(id, Cancel)).await.ok();
            Ok(())
        })
        .await;
        assert!(
            matches!(&response, Failed(error) if error.contains("ended")),
            "{statement}: {response:?}"
        );
        let [tried, _, written_later] = stores[0].effects(id).await;
        assert_eq!(
            tried,
            u64::from(statement == "COMMIT" && S::ACCEPTS_COMMIT),
            "{statement}"
        );
        assert_eq!(written_later, 0, "{statement}");
        assert_eq!(send(&barrier, id, Confirm).await, NotTried, "{statement}");
        assert!(matches!(send(&barrier, id, Try).await, Receipt(_)), "{statement}");
    }
}

/// The request begins before the horizon is raised, and finds its row missing.
// Covers T13.
pub(super) async fn request_that_waits_for_pruning_sees_the_horizon<S: SqlProvider>(
    stores: &[S; 2],
    name: &str,
) {
    let (barrier, id) = (open(&stores[0], name).await, step_at(1000));
    assert!(matches!(send(&barrier, id, Try).await, Receipt(_)));
    let (schema, stored_name) = (S::SCHEMA, format!("'barrier:{name}'"));
    let delete = format!("DELETE FROM {schema}synod_barrier WHERE barrier = {stored_name} AND id = '{id}'");
    let raise = format!(
        "DELETE FROM {schema}synod_inbox_horizon WHERE consumer = {stored_name}; \
         INSERT INTO {schema}synod_inbox_horizon VALUES ({stored_name}, '2000-01-01')"
    );
    let mut duplicate = pin!(send(&barrier, id, Try));
    let is_blocked = async { assert_eq!(timeout(BLOCKED, &mut duplicate).await.ok(), None) };
    stores[1].run_around(delete, is_blocked, raise).await;
    assert_eq!(duplicate.await, Expired);
}

/// Locks the row that follows the last expired one, as a running handler does. The test uses no handler, because in
/// MySQL a serializable one also holds a read lock on the horizon, for which pruning must wait.
// Covers T13.
pub(super) async fn pruning_does_not_wait_for_a_newer_row<S: SqlProvider>(stores: &[S; 2], name: &str) {
    let barrier = open(&stores[0], name).await;
    let (old, recent) = (step_at(1000), new_step());
    for id in [old, recent] {
        assert!(matches!(send(&barrier, id, Try).await, Receipt(_)));
    }
    let stored_name = format!("barrier:{name}");
    let lock = format!(
        "SELECT 1 FROM {}synod_barrier WHERE barrier = '{stored_name}' AND id = '{recent}' FOR UPDATE",
        S::SCHEMA
    );
    let prune = async {
        let retention = Duration::from_secs(3600);
        assert_eq!(stores[1].prune_steps(&stored_name, retention).await.unwrap(), 1);
    };
    stores[0].run_around(lock, prune, "SELECT 1".to_owned()).await;
    assert_eq!(send(&barrier, old, Confirm).await, Expired);
    assert_eq!(send(&barrier, recent, Confirm).await, Done);
}

pub(super) async fn hung_handler_loses_its_lock<S: SqlProvider>(stores: &[S; 2], name: &str) {
    let hasty = Barrier::builder(&stores[0], name).handler_timeout(Duration::from_millis(200));
    let (hasty, patient) = (hasty.open().await.unwrap(), open(&stores[1], name).await);
    let (id, entered) = (new_step(), Notify::new());
    let hanging = async {
        // On a loaded machine, a request may time out before its handler hangs.
        loop {
            send_then(&hasty, id, Try, async |_tx| {
                entered.notify_one();
                pending().await
            })
            .await;
        }
    };
    let cancelling = async {
        entered.notified().await;
        send(&patient, id, Cancel).await
    };
    tokio::select! {
        () = hanging => {}
        response = cancelling => assert_eq!(response, Done),
    }
    assert_eq!(stores[0].effects(id).await, [0, 0, 0]);
}
