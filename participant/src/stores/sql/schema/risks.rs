//! The table `synod_acceptance`, and the assessment of a server's risks (T36).

use std::sync::Arc;

use futures::future::BoxFuture;

use crate::resource::ResourceError;
use crate::risk::{self, Acceptance, AcceptanceTable, Acceptances, Finding, RiskMonitor, RiskWatch, Usage};
use crate::stores::sql::connection::{QueryResult, SqlValue, SqlxConnection};
use crate::stores::sql::database::{SqlStore, SystemDatabase as _};
use crate::stores::sql::dialect::Dialect;
use crate::stores::sql::pool::timeouts::with_timeout;
use crate::stores::sql::statement::{Statement, statement};

pub(in crate::stores) const SELECT_ACCEPTANCES: &str = "SELECT kind, topic, consumer FROM synod_acceptance";

/// Returns the risks of a connection's server.
pub(in crate::stores) type InspectServer<C> = fn(&mut C) -> BoxFuture<'_, Result<Vec<Finding>, sqlx::Error>>;

impl<C: SqlxConnection> SqlStore<C> {
    /// Lets a usage of the server begin, and watches its risks. `usage` is told whether the database is bound.
    pub(in crate::stores) async fn admit_usage(
        self: &Arc<Self>,
        usage: fn(bool) -> Usage,
        inspect: InspectServer<C>,
    ) -> Result<RiskWatch, ResourceError> {
        let store = Arc::downgrade(self);
        risk::admit(move || {
            let store = store.upgrade();
            async move { store.ok_or(ResourceError::Closed)?.assess(usage, inspect).await }
        })
        .await
    }

    async fn assess(&self, usage: fn(bool) -> Usage, inspect: InspectServer<C>) -> Result<(), ResourceError> {
        let mut connection = self.connections.acquire_reserved().await?;
        let inspected = with_timeout(connection.query(inspect)).await;
        let inspected = connection.finish(inspected);
        // Another process may have bound the database since this one opened it.
        let is_bound = self.identity().cluster_id.is_some() || {
            let select = "SELECT id FROM synod_resource WHERE length(cluster_id) > 0".to_owned();
            !self.change(&[select]).await?.rows.is_empty()
        };
        risk::assess(self, &usage(is_bound), inspected.map_err(Into::into)).await
    }
}

#[tonic::async_trait]
impl<C: SqlxConnection> AcceptanceTable for SqlStore<C> {
    fn monitor(&self) -> &RiskMonitor {
        &self.risks
    }

    async fn read(&self) -> Result<Acceptances, ResourceError> {
        Ok(decode_acceptances(
            self.change(&[SELECT_ACCEPTANCES.to_owned()]).await?,
        ))
    }

    async fn record_first(&self, row: Acceptance) -> Result<(), ResourceError> {
        let dialect = self.dialect();
        let [kind, topic, consumer] = [row.kind, row.topic, row.consumer].map(|text| (dialect.name)(&text));
        let insert = statement!(
            "INSERT INTO synod_acceptance (kind, topic, consumer) SELECT ?, ?, ? FROM (SELECT 1) AS one_row \
             WHERE NOT EXISTS (SELECT 1 FROM synod_acceptance WHERE kind = ? AND topic = ?)",
            kind.clone(),
            topic.clone(),
            consumer,
            kind,
            topic
        );
        // The key cannot exclude a row with another consumer, so the calls take turns.
        let lock = "UPDATE synod_schema SET singleton = 1 WHERE singleton = 1".to_owned();
        self.change(&[lock, dialect.literal_sql(&insert)]).await.map(drop)
    }
}

/// Decodes the result of [`SELECT_ACCEPTANCES`].
pub(in crate::stores) fn decode_acceptances(found: QueryResult) -> Acceptances {
    let rows = found.into_arrays().map(|row| {
        let [kind, topic, consumer] = row.map(SqlValue::into_text);
        Acceptance {
            kind,
            topic,
            consumer,
        }
    });
    Acceptances(rows.collect())
}

/// Returns the statement that adds a row, unless it exists.
pub(in crate::stores) fn insert_sql(dialect: &Dialect, row: &Acceptance) -> Statement {
    statement!(
        (dialect.insert_if_absent)("synod_acceptance (kind, topic, consumer) VALUES (?, ?, ?)"),
        &*row.kind,
        &*row.topic,
        &*row.consumer
    )
}
