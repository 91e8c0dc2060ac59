//! The rules that every database library follows. A number refers to the SDKs' rules in `participant/sdk/protocol.md`.

mod branches;
mod errors;
mod handlers;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt as _;
use synod_conformance::PrivateServer;

use crate::library::Library;

/// Runs each case with its own databases and coordinator, and reports all that fail.
pub(crate) async fn check_all<L: Library>(server: PrivateServer) {
    let server = Arc::new(server);
    let mut failures = Vec::new();
    macro_rules! check {
        ($($module:ident::$case:ident),* $(,)?) => {$(
            match AssertUnwindSafe($module::$case::<L>(server.clone()).boxed_local()).catch_unwind().await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => failures.push(format!("{}: {error:?}", stringify!($case))),
                Err(_) => failures.push(format!("{} has panicked", stringify!($case))),
            }
        )*};
    }
    check!(
        branches::two_databases_commit_or_abort_together,
        branches::later_guard_continues_the_branch,
        branches::callee_joins_through_actix_web,
        branches::dropped_future_leaves_no_transaction_open,
        branches::deadline_frees_the_rows_of_stalled_work,
        branches::pool_is_only_for_work_outside,
        branches::small_pool_serves_many_transactions,
        branches::savepoint_is_never_undone_in_part,
        branches::isolation_level_is_the_stores,
        branches::pool_for_another_server_is_rejected,
        errors::errors_are_classified_as_those_of_sqlx,
        errors::lock_timeout_is_retried,
        errors::deadlock_across_databases_has_one_victim,
        errors::deadlock_of_pools_has_one_victim,
        handlers::message_is_published_with_its_transaction,
        handlers::handler_takes_effect_once,
        handlers::batch_takes_effect_once,
        handlers::hung_handler_frees_its_rows,
        handlers::transactional_handler_commits_in_both_databases,
        handlers::barrier_orders_the_phases,
        handlers::steps_follow_the_outcome,
        // This one comes last, because it restarts the server.
        errors::work_resumes_after_a_restart_of_the_server,
    );
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
