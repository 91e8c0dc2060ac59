//! Carries [hints](crate::outbox::store::Hints) with `NOTIFY`, whose payload is the topic.

use sqlx::postgres::{PgListener, PgPoolOptions};
use sqlx::{AssertSqlSafe, PgConnection};
use tokio::time::{Instant, timeout, timeout_at};

use crate::outbox::store::{HintChannel, HintHandler};
use crate::resource::ResourceError;
use crate::stores::sql::{HINT_CHECK_INTERVAL, SqlStore, Statement, SystemDatabase as _, statement};

impl SqlStore<PgConnection> {
    /// Several services may share a database, each with its own schema.
    fn channel_name(&self) -> String {
        format!("synod:{}", self.resource())
    }
}

#[tonic::async_trait]
impl HintChannel for SqlStore<PgConnection> {
    async fn send(&self, topics: &[String]) -> Result<(), ResourceError> {
        let rows = topics.iter().map(|topic| statement!("(?)", &**topic));
        let notify = statement!(
            "SELECT 1 FROM (VALUES ?) AS hints (topic) WHERE pg_notify(?, topic) IS NULL",
            Statement::join(", ", rows),
            &*self.channel_name()
        );
        self.leases().run_hint(notify).await.map(drop)
    }

    async fn receive(&self, _relay: &str, on_hint: HintHandler<'_>) -> Result<(), ResourceError> {
        let Some(permit) = self.hint_permit().await else {
            return Ok(());
        };
        // sqlx reports notifications only through a listener, which needs a pool.
        let options = permit.connect_options();
        let pool = PgPoolOptions::new()
            .max_connections(1)
            .acquire_timeout(HINT_CHECK_INTERVAL)
            .connect_lazy_with(options.clone());
        let mut listener = PgListener::connect_with(&pool).await?;
        listener.eager_reconnect(false);
        let listen = format!("LISTEN \"{}\"", self.channel_name());
        let has_same_server = || {
            let current = permit.connect_options();
            (current.get_host(), current.get_port()) == (options.get_host(), options.get_port())
        };
        while permit.is_valid() && has_same_server() {
            // Listening again changes nothing, but shows that the connection works.
            let listening = sqlx::raw_sql(AssertSqlSafe(&*listen)).execute(&mut listener);
            let Ok(listening) = timeout(HINT_CHECK_INTERVAL, listening).await else {
                break;
            };
            listening?;
            let check_at = Instant::now() + HINT_CHECK_INTERVAL;
            while let Ok(received) = timeout_at(check_at, listener.try_recv()).await {
                let Some(notification) = received? else {
                    return Ok(());
                };
                on_hint(Some(notification.payload()));
            }
        }
        Ok(())
    }
}
