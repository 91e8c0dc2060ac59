//! A synchronous standby of a PostgreSQL server, and its outage.

use std::time::Duration;

use synod_conformance::PrivateServer;
use synod_rigs::eventually;

use crate::sql::Sql;

/// Starts a standby, and makes the primary's commits wait for it. That restarts the primary.
pub async fn start_synchronous(primary: &PrivateServer) -> PrivateServer {
    let standby = primary.start_standby().unwrap();
    set_names(primary, "*");
    await_state(primary, "sync").await;
    standby
}

/// Sets `synchronous_standby_names`.
pub fn set_names(primary: &PrivateServer, names: &str) {
    let set = format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'");
    primary.sql(&set, None).unwrap();
    primary.sql("SELECT pg_reload_conf()", None).unwrap();
}

/// Waits until a standby is streaming with this `sync_state`.
pub async fn await_state(primary: &PrivateServer, sync_state: &str) {
    let select = format!(
        "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = '{sync_state}'"
    );
    let mut sql = Sql::connect(primary.url()).await.unwrap();
    eventually("the standby is streaming", async || {
        sql.run(&select).await.unwrap().pop()
    })
    .await;
}

/// Runs the work while an operator cancels every wait for a standby. The statements then succeed, with a warning.
pub async fn with_cancelled_waits<T>(primary: &PrivateServer, work: impl Future<Output = T>) -> T {
    let mut sql = Sql::connect(primary.url()).await.unwrap();
    let cancelling = async {
        let mut cancelled = Vec::new();
        loop {
            // A second signal for the same wait could hit the session's next statement.
            let select =
                "SELECT concat(pid, ' ', query_start) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
            let waits = sql.run(select).await.unwrap();
            for wait in waits.iter().filter(|wait| !cancelled.contains(*wait)) {
                let (pid, _) = wait.split_once(' ').unwrap();
                sql.run(&format!("SELECT pg_cancel_backend({pid})"))
                    .await
                    .unwrap();
            }
            cancelled = waits;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        value = work => value,
        () = cancelling => unreachable!(),
    }
}
