//! A database-independent connection interface for statements on Synod's system tables.

use std::panic::AssertUnwindSafe;

use futures::future::BoxFuture;
use futures::{FutureExt as _, TryStreamExt as _};
use sqlx::{AssertSqlSafe, Column as _, Either, Executor as _, Row, TypeInfo as _};

use crate::random::random_u64;

/// A bind parameter or column value. There is no null, because the system tables do not use it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SqlValue {
    Integer(i64),
    Text(String),
    Bytes(Vec<u8>),
}

impl From<i64> for SqlValue {
    fn from(value: i64) -> Self {
        Self::Integer(value)
    }
}

impl From<u64> for SqlValue {
    /// Positions, timestamps and counts stay far below 2^63. Larger numbers are stored bit for bit.
    fn from(value: u64) -> Self {
        Self::Integer(value.cast_signed())
    }
}

impl From<&str> for SqlValue {
    fn from(value: &str) -> Self {
        Self::Text(value.to_owned())
    }
}

impl From<&[u8]> for SqlValue {
    fn from(value: &[u8]) -> Self {
        Self::Bytes(value.to_vec())
    }
}

impl SqlValue {
    pub(crate) fn integer(&self) -> u64 {
        match self {
            Self::Integer(value) => value.cast_unsigned(),
            Self::Text(_) | Self::Bytes(_) => 0,
        }
    }

    pub(crate) fn text(&self) -> &str {
        match self {
            Self::Text(value) => value,
            // MariaDB returns text with a binary collation as bytes.
            Self::Bytes(value) => std::str::from_utf8(value).unwrap_or_default(),
            Self::Integer(_) => "",
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::Bytes(value) => value,
            Self::Integer(_) | Self::Text(_) => &[],
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct QueryResult {
    pub(crate) rows: Vec<Vec<SqlValue>>,
    pub(crate) rows_affected: u64,
}

impl QueryResult {
    /// Returns the first column of the first row.
    pub(crate) fn value(&self) -> Option<&SqlValue> {
        self.rows.first().and_then(|row| row.first())
    }
}

/// A connection to an SQL database.
pub(crate) trait SqlConnection: Send {
    /// Runs one statement with `?` placeholders. The statement is prepared once per connection.
    fn run(&mut self, sql: String, values: Vec<SqlValue>) -> BoxFuture<'_, Result<QueryResult, sqlx::Error>>;

    /// Runs a multi-statement script in one round trip.
    fn run_script(&mut self, sql: String) -> BoxFuture<'_, Result<QueryResult, sqlx::Error>>;
}

/// Runs a script on a connection that user code has had, and checks that the response belongs to that script.
/// The script returns no rows, and is empty or ends with a semicolon.
///
/// After a query's future is dropped, the MySQL driver of sqlx 0.9.1 may parse the rest of its response, even
/// the contents of a row, as the response to the next statement. It then fails, hangs, panics or reports a
/// false success. Only the real response can contain the nonce.
pub(in crate::stores) async fn run_verified(
    connection: &mut impl SqlConnection,
    script: &str,
) -> Result<(), sqlx::Error> {
    let nonce = random_u64() >> 1;
    let running = connection.run_script(format!("{script} SELECT {nonce}"));
    match AssertUnwindSafe(running).catch_unwind().await {
        Ok(Ok(result)) if result.rows == [[SqlValue::from(nonce)]] => Ok(()),
        Ok(Err(error)) => Err(error),
        Ok(Ok(_)) | Err(_) => Err(sqlx::Error::Protocol(
            "the connection is out of sync, because a query was dropped before it finished".to_owned(),
        )),
    }
}

/// Implements [`SqlConnection`] for a sqlx connection type. A macro, because the two types share no suitable
/// trait.
macro_rules! connection {
    ($connection:ty, $placeholders:expr) => {
        impl SqlConnection for $connection {
            fn run(
                &mut self,
                sql: String,
                values: Vec<SqlValue>,
            ) -> BoxFuture<'_, Result<QueryResult, sqlx::Error>> {
                let mut query = sqlx::query(AssertSqlSafe(($placeholders)(sql)));
                for value in values {
                    query = match value {
                        SqlValue::Integer(value) => query.bind(value),
                        SqlValue::Text(value) => query.bind(value),
                        SqlValue::Bytes(value) => query.bind(value),
                    };
                }
                Box::pin(async move {
                    let mut stream = self.fetch_many(query);
                    let mut result = QueryResult::default();
                    while let Some(next) = stream.try_next().await? {
                        match next {
                            Either::Left(done) => result.rows_affected += done.rows_affected(),
                            Either::Right(row) => result.rows.push(values_of(&row)?),
                        }
                    }
                    Ok(result)
                })
            }

            fn run_script(&mut self, sql: String) -> BoxFuture<'_, Result<QueryResult, sqlx::Error>> {
                Box::pin(async move {
                    let mut stream = self.fetch_many(sqlx::raw_sql(AssertSqlSafe(sql)));
                    let mut result = QueryResult::default();
                    while let Some(next) = stream.try_next().await? {
                        match next {
                            Either::Left(done) => result.rows_affected += done.rows_affected(),
                            Either::Right(row) => result.rows.push(values_of(&row)?),
                        }
                    }
                    Ok(result)
                })
            }
        }
    };
}

#[cfg(feature = "postgres")]
connection!(sqlx::PgConnection, |sql: String| numbered(&sql));
#[cfg(feature = "mysql")]
connection!(sqlx::MySqlConnection, std::convert::identity);

/// Replaces `?` placeholders with PostgreSQL's `$1`, `$2` and so on.
#[cfg(feature = "postgres")]
fn numbered(sql: &str) -> String {
    let mut parts = sql.split('?');
    let mut numbered = parts.next().unwrap_or_default().to_owned();
    for (number, part) in (1..).zip(parts) {
        numbered.push('$');
        numbered.push_str(&i32::to_string(&number));
        numbered.push_str(part);
    }
    numbered
}

fn values_of<'row, R: Row>(row: &'row R) -> Result<Vec<SqlValue>, sqlx::Error>
where
    usize: sqlx::ColumnIndex<R>,
    i64: sqlx::Decode<'row, R::Database>,
    String: sqlx::Decode<'row, R::Database>,
    Vec<u8>: sqlx::Decode<'row, R::Database>,
{
    let value = |column: &<R::Database as sqlx::Database>::Column| {
        let (at, kind) = (column.ordinal(), column.type_info().name());
        Ok(if kind.contains("INT") {
            SqlValue::Integer(row.try_get_unchecked(at)?)
        } else if ["BYTEA", "BLOB", "BINARY"]
            .iter()
            .any(|bytes| kind.contains(bytes))
        {
            SqlValue::Bytes(row.try_get_unchecked(at)?)
        } else {
            SqlValue::Text(row.try_get_unchecked(at)?)
        })
    };
    row.columns().iter().map(value).collect()
}
