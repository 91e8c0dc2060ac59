//! A connection to either kind of server.

use serde_json::Value;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, MySqlConnection, PgConnection, Row as _, raw_sql};

#[derive(Debug)]
pub enum Sql {
    Postgres(PgConnection),
    MySql(MySqlConnection),
}

impl Sql {
    pub async fn connect(url: &str) -> sqlx::Result<Self> {
        Ok(match url.starts_with("postgres") {
            true => Self::Postgres(PgConnection::connect(url).await?),
            false => Self::MySql(MySqlConnection::connect(url).await?),
        })
    }

    /// Runs a script, and returns the first column of its rows as text.
    pub async fn run(&mut self, script: &str) -> sqlx::Result<Vec<String>> {
        let query = raw_sql(AssertSqlSafe(script.to_owned()));
        let text = |value: sqlx::Result<String>| value.unwrap_or_default();
        Ok(match self {
            Self::Postgres(one) => one
                .fetch_all(query)
                .await?
                .iter()
                .map(|row| text(row.try_get_unchecked(0)))
                .collect(),
            Self::MySql(one) => one
                .fetch_all(query)
                .await?
                .iter()
                .map(|row| text(row.try_get_unchecked(0)))
                .collect(),
        })
    }
}

/// Joins the statements of one of the agent's scripts, and optionally the query for the receipt. `scripts` is the branch's set.
pub fn join_script(scripts: &Value, statements: &Value, with_receipt: bool) -> String {
    let statements = statements.as_array().unwrap().iter();
    let receipt = scripts.get("receipt").filter(|_| with_receipt);
    let joined = Vec::from_iter(statements.chain(receipt).map(|text| text.as_str().unwrap())).join(";");
    match scripts["compound"] == true {
        true => format!("BEGIN NOT ATOMIC {joined}; END"),
        false => joined,
    }
}
