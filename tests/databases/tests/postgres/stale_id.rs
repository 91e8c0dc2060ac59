//! A restarted server may reuse process ids, especially in a container.

use std::time::Duration;

use synod::resource::ResourceManager as _;

use super::{SERVER, connect, open, run, text};
use crate::branch;

/// A test cannot choose a process id. It shadows the catalog instead, so that the branch's connection appears to
/// have the bystander's id until the simulated restart.
#[tokio::test(flavor = "multi_thread")]
async fn rollback_after_a_restart_spares_a_connection_with_the_same_id() {
    let url = SERVER.create_database("stale_id").unwrap();
    let mut bystander = connect(&url).await;
    let id = text(&mut bystander, "pg_backend_pid()").await;
    let shadow = format!(
        "ALTER DATABASE stale_id SET search_path = public, pg_catalog; \
         CREATE FUNCTION public.pg_backend_pid() RETURNS int LANGUAGE sql AS 'SELECT {id}'; \
         CREATE VIEW public.pg_stat_activity AS SELECT {id} AS pid, backend_start \
         FROM pg_catalog.pg_stat_activity WHERE pid = pg_catalog.pg_backend_pid()"
    );
    run(&mut bystander, &shadow).await.unwrap();
    let store = open(&url).await.unwrap();
    let mut tx = store.begin(&branch(Duration::from_secs(300))).await.unwrap();

    let restart = "DROP VIEW public.pg_stat_activity; DROP FUNCTION public.pg_backend_pid()";
    run(&mut bystander, restart).await.unwrap();
    // The rollback gets no response, so the library tries to kill the branch's connection.
    let sleeping = tokio::time::timeout(Duration::from_millis(500), run(&mut tx, "SELECT pg_sleep(10)"));
    sleeping.await.unwrap_err();
    drop(tx);
    tokio::time::sleep(Duration::from_secs(3)).await;
    run(&mut bystander, "SELECT 1").await.unwrap();
}
