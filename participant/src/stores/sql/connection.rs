//! One SQL connection, for statements on Synod's own tables.

use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use sqlx::{AssertSqlSafe, Column as _, Either, Executor as _, Row, TypeInfo as _};

/// A value of a statement or a row. There is no null: the columns of our tables have defaults instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    Integer(i64),
    Text(String),
    Bytes(Vec<u8>),
}

impl From<i64> for Value {
    fn from(value: i64) -> Self {
        Self::Integer(value)
    }
}

impl From<u64> for Value {
    /// Positions, times and counts stay far below 2^63; a number that fills all 64 bits keeps them.
    fn from(value: u64) -> Self {
        Self::Integer(value.cast_signed())
    }
}

impl From<&str> for Value {
    fn from(value: &str) -> Self {
        Self::Text(value.to_owned())
    }
}

impl From<&[u8]> for Value {
    fn from(value: &[u8]) -> Self {
        Self::Bytes(value.to_vec())
    }
}

impl Value {
    pub(crate) fn integer(&self) -> u64 {
        match self {
            Self::Integer(value) => value.cast_unsigned(),
            Self::Text(_) | Self::Bytes(_) => 0,
        }
    }

    pub(crate) fn text(&self) -> &str {
        match self {
            Self::Text(value) => value,
            // MariaDB reports a text with a binary collation as bytes.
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
pub(crate) struct Answer {
    pub(crate) rows: Vec<Vec<Value>>,
    pub(crate) changed_count: u64,
}

impl Answer {
    /// The only value of the only row.
    pub(crate) fn value(&self) -> Option<&Value> {
        self.rows.first().and_then(|row| row.first())
    }
}

/// A connection to an SQL database.
pub(crate) trait SqlConnection: Send {
    /// Runs one statement with a `?` for each value; it is prepared once for the connection.
    fn run(&mut self, sql: String, values: Vec<Value>) -> BoxFuture<'_, Result<Answer, sqlx::Error>>;

    /// Runs a text of several statements, in one round trip.
    fn run_text(&mut self, sql: String) -> BoxFuture<'_, Result<Answer, sqlx::Error>>;
}

/// The same code for the connections of both databases, whose types have no common trait for it.
macro_rules! connection {
    ($connection:ty, $placeholders:expr) => {
        impl SqlConnection for $connection {
            fn run(&mut self, sql: String, values: Vec<Value>) -> BoxFuture<'_, Result<Answer, sqlx::Error>> {
                let mut query = sqlx::query(AssertSqlSafe(($placeholders)(sql)));
                for value in values {
                    query = match value {
                        Value::Integer(value) => query.bind(value),
                        Value::Text(value) => query.bind(value),
                        Value::Bytes(value) => query.bind(value),
                    };
                }
                Box::pin(async move {
                    let mut answers = self.fetch_many(query);
                    let mut answer = Answer::default();
                    while let Some(next) = answers.try_next().await? {
                        match next {
                            Either::Left(done) => answer.changed_count += done.rows_affected(),
                            Either::Right(row) => answer.rows.push(values_of(&row)?),
                        }
                    }
                    Ok(answer)
                })
            }

            fn run_text(&mut self, sql: String) -> BoxFuture<'_, Result<Answer, sqlx::Error>> {
                Box::pin(async move {
                    let mut answers = self.fetch_many(sqlx::raw_sql(AssertSqlSafe(sql)));
                    let mut answer = Answer::default();
                    while let Some(next) = answers.try_next().await? {
                        match next {
                            Either::Left(done) => answer.changed_count += done.rows_affected(),
                            Either::Right(row) => answer.rows.push(values_of(&row)?),
                        }
                    }
                    Ok(answer)
                })
            }
        }
    };
}

#[cfg(feature = "postgres")]
connection!(sqlx::PgConnection, |sql: String| numbered(&sql));
#[cfg(feature = "mysql")]
connection!(sqlx::MySqlConnection, std::convert::identity);

/// PostgreSQL's `$1`, `$2` for `?`.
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

fn values_of<'row, R: Row>(row: &'row R) -> Result<Vec<Value>, sqlx::Error>
where
    usize: sqlx::ColumnIndex<R>,
    i64: sqlx::Decode<'row, R::Database>,
    String: sqlx::Decode<'row, R::Database>,
    Vec<u8>: sqlx::Decode<'row, R::Database>,
{
    let value = |column: &<R::Database as sqlx::Database>::Column| {
        let (at, kind) = (column.ordinal(), column.type_info().name());
        Ok(if kind.contains("INT") {
            Value::Integer(row.try_get_unchecked(at)?)
        } else if ["BYTEA", "BLOB", "BINARY"]
            .iter()
            .any(|bytes| kind.contains(bytes))
        {
            Value::Bytes(row.try_get_unchecked(at)?)
        } else {
            Value::Text(row.try_get_unchecked(at)?)
        })
    };
    row.columns().iter().map(value).collect()
}
