//! Runs a task of the outbox again after a panic, since nobody else does its work, and tells the operator.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use tokio::time::Instant;

use super::{STORE_RETRY_FIRST, STORE_RETRY_MAX};
use crate::panic::payload_text;

/// Runs a task to its end, again after each panic. `tell` is called with the reason after a panic, and with an empty
/// text when the task runs again. It must not trace: the trace's subscriber may be what panics.
pub(super) async fn run_again<Fut: Future<Output = ()>>(run: impl Fn() -> Fut, tell: impl Fn(String)) {
    let mut wait = STORE_RETRY_FIRST;
    loop {
        let begun = Instant::now();
        let Err(panic) = AssertUnwindSafe(run()).catch_unwind().await else {
            return;
        };
        if begun.elapsed() > STORE_RETRY_MAX {
            wait = STORE_RETRY_FIRST;
        }
        let panic = payload_text(panic);
        tell(format!(
            "a part of the relay has panicked, which is a bug, and is run again: {panic}"
        ));
        tokio::time::sleep(wait).await;
        tell(String::new());
        wait = (wait * 2).min(STORE_RETRY_MAX);
    }
}
