//! The lock of a bulk job on PostgreSQL, which excludes the topic's other publishers.

use synod::BoxError;
use synod_rigs::eventually;

use super::LOCK_TOPIC;
use super::shared::fixture::{connect, run, texts};
use super::shared::publishing::open;
use crate::messages::TOPIC;
use crate::safe_defaults::assert_mentions;

#[tokio::test]
async fn publisher_waits_for_a_bulk_job_beyond_the_default_timeout_but_not_its_own() -> Result<(), BoxError> {
    let (_orders, _, url) = open().await;
    let (mut job, mut publisher) = (connect(&url).await, connect(&url).await);
    run(&mut job, "BEGIN").await?;
    run(&mut job, &format!("{LOCK_TOPIC}('{TOPIC}')")).await?;
    let lock_key = format!("SELECT synod.synod_lock_key('{TOPIC}', 'key', '200ms')");

    let limited = run(
        &mut publisher,
        &format!("SET LOCAL lock_timeout = 10; {lock_key}"),
    )
    .await;
    assert_mentions(&limited.unwrap_err().to_string(), &["lock timeout"]);

    let commit = async {
        let waiting = "SELECT query FROM pg_stat_activity WHERE datname = current_database() \
                       AND wait_event = 'advisory' AND query_start < now() - INTERVAL '400 ms'";
        let mut observer = connect(&url).await;
        eventually("the publisher has waited", async || {
            texts(&mut observer, waiting).await.pop()
        })
        .await;
        run(&mut job, "COMMIT").await
    };
    tokio::try_join!(run(&mut publisher, &lock_key), commit)?;
    Ok(())
}
