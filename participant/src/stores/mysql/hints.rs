//! Carries [hints](crate::outbox::store::Hints) on MySQL and MariaDB, which have no `NOTIFY`.
//!
//! A process that holds leases waits in `SLEEP`, on a connection that has a named lock with its name. A sender finds that
//! connection through the subscriptions, and interrupts it with `KILL QUERY`. So a hint has no topic, and only reaches a
//! process whose connections the sender may kill.

use sqlx::{ConnectOptions as _, Connection as _, MySqlConnection};
use tokio::time::timeout;

use super::dialect::DIALECT;
use super::error_number;
use super::server::IS_READ_ONLY;
use crate::outbox::store::{HintChannel, HintHandler};
use crate::resource::ResourceError;
use crate::stores::sql::{
    HINT_CHECK_INTERVAL, SqlConnection as _, SqlStore, Statement, SystemDatabase as _, statement,
    timeout_error,
};

const QUERY_INTERRUPTED: u16 = 1317;

/// Returns the expression for the name of a relay's lock, which may have at most 64 characters.
fn lock_name(relay: Statement) -> Statement {
    statement!("CONCAT('synod.hints.', LEFT(SHA2(?, 256), 32))", relay)
}

#[tonic::async_trait]
impl HintChannel for SqlStore<MySqlConnection> {
    async fn send(&self, topics: &[String]) -> Result<(), ResourceError> {
        let topics = topics.iter().map(|topic| Statement::from(topic.as_bytes()));
        let find = statement!(
            "SELECT DISTINCT CAST(coalesce(IS_USED_LOCK(?), 0) AS SIGNED) FROM synod_outbox_subscription WHERE topic IN (?)",
            lock_name(statement!("relay")),
            Statement::join(", ", topics)
        );
        let found = self.leases().run_hint(find).await?;
        for id in Vec::from_iter(found.integers().filter(|&id| id != 0)) {
            self.leases().run_hint(statement!("KILL QUERY ?", id)).await?;
        }
        Ok(())
    }

    async fn receive(&self, relay: &str, on_hint: HintHandler<'_>) -> Result<(), ResourceError> {
        let Some(permit) = self.hint_permit().await else {
            return Ok(());
        };
        let silent = |_| timeout_error("the server did not respond in time");
        // sqlx would log each wait as a slow statement.
        let options = permit.connect_options().disable_statement_logging();
        let connecting = timeout(HINT_CHECK_INTERVAL, MySqlConnection::connect_with(&options));
        let mut connection = connecting.await.map_err(silent)??;
        // The setting keeps the waits out of the slow query log.
        let lock = statement!(
            "SET SESSION long_query_time = 3600; DO GET_LOCK(?, 0)",
            lock_name(relay.as_bytes().into())
        );
        let locking = connection.run_script(DIALECT.literal_sql(&lock));
        timeout(HINT_CHECK_INTERVAL, locking).await.map_err(silent)??;
        let wait = format!(
            "SELECT CAST(SLEEP({}) AS SIGNED), CAST({IS_READ_ONLY} AS SIGNED) LIMIT 1",
            HINT_CHECK_INTERVAL.as_secs()
        );
        while permit.is_valid() {
            let waiting = timeout(2 * HINT_CHECK_INTERVAL, connection.run_script(wait.clone()));
            match waiting.await.map_err(silent)? {
                Ok(waited) => match Vec::from_iter(waited.integers())[..] {
                    [0, 0] => {}
                    [_was_interrupted, 0] => on_hint(None),
                    // The server is no longer the primary.
                    _ => break,
                },
                Err(error) if error_number(&error) == Some(QUERY_INTERRUPTED) => on_hint(None),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}
