//! A bank's database server, as the test controls and inspects it. The test's connections bypass the proxies.

use std::collections::BTreeSet;
use std::fs;

use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection, PgConnection, Row as _};
use synod::BoxError;
use synod_conformance::PrivateServer;
use synod_processes::process::{Signal, send_signal};

pub(super) struct BankDatabase {
    pub(super) server: PrivateServer,
    url: String,
    accounts: BTreeSet<String>,
    /// Path of the file whose first line is the server's process id.
    pid_file: String,
}

/// What transactions hold in a database.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HeldLocks {
    pub(super) accounts: BTreeSet<String>,
    pub(super) prepared_count: usize,
}

impl BankDatabase {
    /// Creates the tables. Every account starts with a balance of 0, and may be overdrawn.
    pub(super) async fn create(server: PrivateServer, accounts: BTreeSet<String>) -> Result<Self, BoxError> {
        let rows: Vec<_> = accounts.iter().map(|name| format!("('{name}', 0)")).collect();
        let mut database = Self {
            url: server.create_database("bank")?,
            server,
            accounts,
            pid_file: String::new(),
        };
        let create = format!(
            "CREATE TABLE accounts (name VARCHAR(40) PRIMARY KEY, balance BIGINT NOT NULL);
             CREATE TABLE transfers (name VARCHAR(40) PRIMARY KEY, account VARCHAR(40), amount BIGINT);
             INSERT INTO accounts VALUES {}",
            rows.join(", ")
        );
        let pid_file = match database.is_postgres() {
            true => "SELECT current_setting('data_directory') || '/postmaster.pid'",
            false => "SELECT @@pid_file",
        };
        let [_, mut pid_file] = database.query([&create, pid_file]).await?;
        database.pid_file = pid_file.remove(0);
        Ok(database)
    }

    fn is_postgres(&self) -> bool {
        self.url.starts_with("postgres:")
    }

    /// Returns the server's `HOST:PORT`.
    pub(super) fn address(&self) -> &str {
        self.server.url().rsplit_once('@').unwrap().1
    }

    /// Returns the URL of this database behind a proxy.
    pub(super) fn url_via(&self, proxy: &str) -> String {
        self.url.replace(self.address(), proxy)
    }

    /// Stops all of the server's processes with SIGSTOP, and returns their ids, the parent first.
    pub(super) fn pause(&self) -> Vec<u32> {
        let ids = |path: &str| fs::read_to_string(path).unwrap();
        let parent = ids(&self.pid_file).lines().next().unwrap().parse().unwrap();
        send_signal(parent, Signal::STOP);
        // Once it has stopped, the parent neither starts nor reaps a child.
        while !ids(&format!("/proc/{parent}/stat")).contains(") T ") {
            std::thread::yield_now();
        }
        let children = ids(&format!("/proc/{parent}/task/{parent}/children"));
        let children = children.split_whitespace().map(|id| id.parse().unwrap());
        let children = children.inspect(|id| send_signal(*id, Signal::STOP));
        [parent].into_iter().chain(children).collect()
    }

    pub(super) async fn held_locks(&self) -> Result<HeldLocks, BoxError> {
        let prepared = match self.is_postgres() {
            true => "SELECT gid FROM pg_prepared_xacts",
            false => "XA RECOVER",
        };
        let free = "SELECT name FROM accounts FOR UPDATE SKIP LOCKED";
        let [free, prepared] = self.query([free, prepared]).await?;
        Ok(HeldLocks {
            accounts: &self.accounts - &free.into_iter().collect(),
            prepared_count: prepared.len(),
        })
    }

    /// Returns each booked leg as `NAME AMOUNT`. Panics unless every balance is the sum of its legs.
    pub(super) async fn audit(&self) -> Result<Vec<String>, BoxError> {
        let legs = "SELECT concat(name, ' ', amount) FROM transfers";
        let wrong = "SELECT name FROM accounts \
            WHERE balance <> (SELECT coalesce(sum(amount), 0) FROM transfers WHERE account = accounts.name)";
        let [legs, wrong] = self.query([legs, wrong]).await?;
        assert!(wrong.is_empty(), "balances differ from their legs: {wrong:?}");
        Ok(legs)
    }

    /// Runs the statements on a new connection. Returns the first column of each row, or "" if it is not text.
    async fn query(&self, statements: [&str; 2]) -> Result<[Vec<String>; 2], BoxError> {
        let mut results = [Vec::new(), Vec::new()];
        let statements = statements.map(|sql| sqlx::raw_sql(AssertSqlSafe(sql.to_owned())));
        if self.is_postgres() {
            let mut connection = PgConnection::connect(&self.url).await?;
            for (statement, result) in statements.into_iter().zip(&mut results) {
                let rows = statement.fetch_all(&mut connection).await?;
                result.extend(rows.iter().map(|row| row.try_get(0).unwrap_or_default()));
            }
        } else {
            let mut connection = MySqlConnection::connect(&self.url).await?;
            for (statement, result) in statements.into_iter().zip(&mut results) {
                let rows = statement.fetch_all(&mut connection).await?;
                result.extend(rows.iter().map(|row| row.try_get(0).unwrap_or_default()));
            }
        }
        Ok(results)
    }
}
