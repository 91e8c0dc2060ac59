//! The check that a branch is atomic wherever its connection to the database server drops.

use std::time::Duration;

use synod::resource::{FinishResult, PrepareResult, ResourceManager};
use synod_rigs::proxy::{Proxy, RequestFault};

use crate::{branch, retry_until_ok};

/// Runs a branch repeatedly, dropping the connection one message later each time, until the branch completes
/// first. `proxied` connects via the proxy and `direct` connects directly. A branch must commit if it voted,
/// and must leave nothing behind otherwise.
pub(crate) async fn disconnect_at_every_message<R: ResourceManager>(
    proxy: &Proxy,
    proxied: &R,
    direct: &R,
    work: impl AsyncFn(&mut R::Transaction) -> Result<(), sqlx::Error>,
    mut effect_count: impl AsyncFnMut() -> i64,
) {
    let mut committed_count = 0;
    let lost_messages = [RequestFault::LoseRequest, RequestFault::LoseResponse];
    for (is_warm, lost) in [false, true]
        .into_iter()
        .flat_map(|is_warm| lost_messages.map(|lost| (is_warm, lost)))
    {
        for message in 0.. {
            assert!(message < 100, "the branch did not complete within 100 messages");
            // Opening connections takes a varying number of messages, which would skip some of the branch's own.
            if is_warm {
                drop(retry_until_ok(async || proxied.begin(&branch(Duration::from_secs(60))).await).await);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            let mut numbers = 0..;
            proxy.arm(lost, move |_| numbers.next() == Some(message));
            let context = branch(Duration::from_secs(60));
            let vote = async {
                let mut tx = proxied.begin(&context).await.ok()?;
                work(&mut tx).await.ok()?;
                proxied.prepare(&context, tx).await.ok()
            };
            if let Some(PrepareResult::Durable) = vote.await {
                let effect = retry_until_ok(async || proxied.commit(&context.branch).await).await;
                let is_done = matches!(effect, FinishResult::Applied | FinishResult::AlreadyApplied);
                assert!(is_done, "{lost:?} {message}: {effect:?}");
                committed_count += 1;
            }
            // A branch whose vote was lost may still be prepared. Its transaction aborts.
            retry_until_ok(
                async || match &direct.in_doubt().await.map_err(|error| error.to_string())?[..] {
                    [] => Ok(()),
                    [one, ..] => {
                        let aborted = direct.abort(&one.context.branch).await;
                        Err(format!("{lost:?} {message}: {one:?} {aborted:?}"))
                    }
                },
            )
            .await;
            assert_eq!(effect_count().await, committed_count, "{lost:?} {message}");
            let was_cut = proxy.disarm();
            if !was_cut {
                break;
            }
        }
    }
}
