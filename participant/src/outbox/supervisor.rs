//! Runs a task of the outbox again after a panic, since nobody else does its work, and tells the operator.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use tokio::time::Instant;

use super::{MAX_STORE_RETRY, STORE_RETRY_INITIAL};
use crate::panic::payload_message;

/// Runs a task to its end, again after each panic. `report` is called with the reason after a panic, and with an empty
/// text when the task runs again. It must not log: the log subscriber may be what panics.
pub(super) async fn supervise<Fut: Future<Output = ()>>(run: impl Fn() -> Fut, report: impl Fn(String)) {
    let mut wait = STORE_RETRY_INITIAL;
    loop {
        let begun = Instant::now();
        let Err(panic) = AssertUnwindSafe(run()).catch_unwind().await else {
            return;
        };
        if begun.elapsed() > MAX_STORE_RETRY {
            wait = STORE_RETRY_INITIAL;
        }
        let panic = payload_message(panic);
        report(format!(
            "a part of the relay has panicked, which is a bug, and is run again: {panic}"
        ));
        tokio::time::sleep(wait).await;
        report(String::new());
        wait = (wait * 2).min(MAX_STORE_RETRY);
    }
}
