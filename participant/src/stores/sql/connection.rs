//! A database-independent connection interface for statements on Synod's system tables.

use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use sqlx::{AssertSqlSafe, Column as _, Either, Executor as _, Row, TypeInfo as _};

/// A bind parameter or column value. There is no null: queries replace it with `coalesce`. A boolean column is read
/// as 0 or 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SqlValue {
    Integer(i64),
    Text(String),
    Bytes(Vec<u8>),
    /// A parameter with at least one element, all of one of the other kinds.
    #[cfg_attr(
        not(feature = "postgres"),
        expect(dead_code, reason = "only PostgreSQL has arrays")
    )]
    Array(Vec<SqlValue>),
}

impl From<i64> for SqlValue {
    fn from(value: i64) -> Self {
        Self::Integer(value)
    }
}

impl From<u64> for SqlValue {
    /// Sequence numbers, timestamps and counts stay far below 2^63. Larger numbers are stored bit for bit.
    fn from(value: u64) -> Self {
        Self::Integer(value.cast_signed())
    }
}

impl From<u32> for SqlValue {
    fn from(value: u32) -> Self {
        Self::Integer(value.into())
    }
}

impl From<usize> for SqlValue {
    /// Saturates, because the value is a limit.
    fn from(value: usize) -> Self {
        Self::Integer(value.try_into().unwrap_or(i64::MAX))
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
            Self::Text(_) | Self::Bytes(_) | Self::Array(_) => 0,
        }
    }

    pub(crate) fn text(&self) -> &str {
        match self {
            Self::Text(value) => value,
            // MariaDB returns text with a binary collation as bytes.
            Self::Bytes(value) => std::str::from_utf8(value).unwrap_or_default(),
            Self::Integer(_) | Self::Array(_) => "",
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::Bytes(value) => value,
            Self::Integer(_) | Self::Text(_) | Self::Array(_) => &[],
        }
    }

    pub(crate) fn into_text(self) -> String {
        match self {
            Self::Text(value) => value,
            other => other.text().to_owned(),
        }
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        match self {
            Self::Bytes(value) => value,
            Self::Integer(_) | Self::Text(_) | Self::Array(_) => Vec::new(),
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

    /// Returns every value of a query whose columns are all integers.
    pub(crate) fn integers(&self) -> impl Iterator<Item = u64> {
        self.rows.iter().flatten().map(SqlValue::integer)
    }

    /// Returns the rows of a query that has `N` columns.
    pub(crate) fn into_arrays<const N: usize>(self) -> impl Iterator<Item = [SqlValue; N]> {
        let rows = self.rows.into_iter();
        rows.map(|row| row.try_into().expect("the query has this many columns"))
    }
}

/// A connection to an SQL database.
pub(crate) trait SqlConnection: Send {
    /// Runs one statement with `?` placeholders. The statement is prepared once per connection.
    fn run(&mut self, sql: String, values: Vec<SqlValue>) -> BoxFuture<'_, Result<QueryResult, sqlx::Error>>;

    /// Runs a multi-statement script in one round trip.
    fn run_script(&mut self, sql: String) -> BoxFuture<'_, Result<QueryResult, sqlx::Error>>;
}

/// sqlx's connection to one of the supported databases.
pub(in crate::stores) trait SqlxConnection:
    sqlx::Connection + SqlConnection + Sync + 'static
{
}

impl<C: sqlx::Connection + SqlConnection + Sync + 'static> SqlxConnection for C {}

/// Implements [`SqlConnection`] for a sqlx connection type. A macro, because the two types share no suitable
/// trait.
macro_rules! connection {
    ($connection:ty, $query:expr, $decode_text:expr) => {
        impl SqlConnection for $connection {
            fn run(
                &mut self,
                sql: String,
                values: Vec<SqlValue>,
            ) -> BoxFuture<'_, Result<QueryResult, sqlx::Error>> {
                let query = $query(sql, values);
                Box::pin(async move {
                    let mut stream = self.fetch_many(query);
                    let mut result = QueryResult::default();
                    while let Some(next) = stream.try_next().await? {
                        match next {
                            Either::Left(done) => result.rows_affected += done.rows_affected(),
                            Either::Right(row) => result.rows.push(values_of(&row, $decode_text)?),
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
                            Either::Right(row) => result.rows.push(values_of(&row, $decode_text)?),
                        }
                    }
                    Ok(result)
                })
            }
        }
    };
}

#[cfg(feature = "postgres")]
connection!(sqlx::PgConnection, postgres_query, unescape_nul);
#[cfg(feature = "mysql")]
connection!(sqlx::MySqlConnection, mysql_query, std::convert::identity);

#[cfg(feature = "mysql")]
fn mysql_query(
    sql: String,
    values: Vec<SqlValue>,
) -> sqlx::query::Query<'static, sqlx::MySql, sqlx::mysql::MySqlArguments> {
    let query = sqlx::query(AssertSqlSafe(sql));
    values.into_iter().fold(query, |query, value| match value {
        SqlValue::Integer(value) => query.bind(value),
        SqlValue::Text(value) => query.bind(value),
        SqlValue::Bytes(value) => query.bind(value),
        SqlValue::Array(_) => unreachable!("only PostgreSQL has arrays"),
    })
}

#[cfg(feature = "postgres")]
#[expect(
    clippy::needless_pass_by_value,
    reason = "has the same signature as `mysql_query`"
)]
fn postgres_query(
    sql: String,
    values: Vec<SqlValue>,
) -> sqlx::query::Query<'static, sqlx::Postgres, sqlx::postgres::PgArguments> {
    let query = sqlx::query(AssertSqlSafe(numbered(&sql)));
    values.into_iter().fold(query, |query, value| match value {
        SqlValue::Integer(value) => query.bind(value),
        SqlValue::Text(value) => query.bind(escape_nul(value)),
        SqlValue::Bytes(value) => query.bind(value),
        SqlValue::Array(items) => {
            let items = items.into_iter();
            match items.as_slice().first() {
                Some(SqlValue::Text(_)) => {
                    query.bind(Vec::from_iter(items.map(SqlValue::into_text).map(escape_nul)))
                }
                Some(SqlValue::Bytes(_)) => query.bind(Vec::from_iter(items.map(SqlValue::into_bytes))),
                _ => query.bind(Vec::from_iter(items.map(|item| item.integer().cast_signed()))),
            }
        }
    })
}

/// PostgreSQL cannot store NUL in text, but a foreign message's id or a handler's error may contain one. It is stored
/// as `␀0`, and `␀` itself as `␀1`, so distinct texts stay distinct.
#[cfg(feature = "postgres")]
pub(in crate::stores) fn escape_nul(text: String) -> String {
    match text.contains('\0') || text.contains('␀') {
        true => text.replace('␀', "␀1").replace('\0', "␀0"),
        false => text,
    }
}

#[cfg(feature = "postgres")]
fn unescape_nul(text: String) -> String {
    match text.contains('␀') {
        true => text.replace("␀0", "\0").replace("␀1", "␀"),
        false => text,
    }
}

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

fn values_of<'row, R: Row>(
    row: &'row R,
    decode_text: fn(String) -> String,
) -> Result<Vec<SqlValue>, sqlx::Error>
where
    usize: sqlx::ColumnIndex<R>,
    bool: sqlx::Decode<'row, R::Database>,
    i64: sqlx::Decode<'row, R::Database>,
    String: sqlx::Decode<'row, R::Database>,
    Vec<u8>: sqlx::Decode<'row, R::Database>,
{
    let value = |column: &<R::Database as sqlx::Database>::Column| {
        let (at, kind) = (column.ordinal(), column.type_info().name());
        Ok(if kind.contains("INT") {
            SqlValue::Integer(row.try_get_unchecked(at)?)
        } else if kind.starts_with("BOOL") {
            SqlValue::Integer(row.try_get_unchecked::<bool, _>(at)?.into())
        } else if ["BYTEA", "BLOB", "BINARY"]
            .iter()
            .any(|bytes| kind.contains(bytes))
        {
            SqlValue::Bytes(row.try_get_unchecked(at)?)
        } else {
            SqlValue::Text(decode_text(row.try_get_unchecked(at)?))
        })
    };
    row.columns().iter().map(value).collect()
}
