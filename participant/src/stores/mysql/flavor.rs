//! The differences between MySQL and MariaDB. Those in replication and its settings are in `server.rs`.

use crate::resource::ResourceError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flavor {
    MySql,
    MariaDb,
}

impl Flavor {
    /// Parses the result of `VERSION()`, and rejects a version that is too old.
    pub(super) fn of(version: &str) -> Result<Self, ResourceError> {
        let (flavor, min_version) = match version.contains("MariaDB") {
            // Steps need `SKIP LOCKED`.
            true => (Self::MariaDb, [10, 6, 0]),
            false => (Self::MySql, [8, 4, 0]),
        };
        let mut numbers = version.split(['.', '-']).map(str::parse::<u64>);
        if [(); 3].map(|()| numbers.next().and_then(Result::ok).unwrap_or_default()) < min_version {
            return Err(ResourceError::Invalid(format!(
                "unsupported server version {version}; use MySQL 8.4 or later, or MariaDB 10.6 or later"
            )));
        }
        Ok(flavor)
    }

    /// Returns whether `XA PREPARE` frees the connection. Otherwise only that connection can finish the branch, for
    /// as long as it is open.
    pub(super) fn detaches_on_prepare(self) -> bool {
        self == Self::MySql
    }

    /// Returns whether a read-only server lets every role finish branches. Such a server is a replica or a demoted
    /// primary, and the outcome would never reach the real primary.
    pub(super) fn finishes_while_read_only(self) -> bool {
        self == Self::MySql
    }

    /// Returns the assignments that make the server close a connection whose transaction is idle for this long. A
    /// shorter global timeout still applies.
    pub(super) fn set_idle_timeout_sql(self, seconds: u64) -> String {
        match self {
            Self::MySql => {
                format!("wait_timeout = CAST(LEAST(@@GLOBAL.wait_timeout, {seconds}) AS UNSIGNED)")
            }
            // The two specific timeouts would override the general one.
            Self::MariaDb => format!(
                "idle_transaction_timeout = IF(@@GLOBAL.idle_transaction_timeout BETWEEN 1 AND {seconds}, \
                 @@GLOBAL.idle_transaction_timeout, {seconds}), idle_write_transaction_timeout = 0, \
                 idle_readonly_transaction_timeout = 0"
            ),
        }
    }

    /// Returns the variables that [`set_idle_timeout_sql`](Self::set_idle_timeout_sql) assigns.
    pub(super) fn idle_timeouts(self) -> &'static [&'static str] {
        match self {
            Self::MySql => &["wait_timeout"],
            Self::MariaDb => &[
                "idle_transaction_timeout",
                "idle_write_transaction_timeout",
                "idle_readonly_transaction_timeout",
            ],
        }
    }

    /// Returns the assignment that undoes [`set_idle_timeout_sql`](Self::set_idle_timeout_sql) on a connection of the library.
    pub(super) fn clear_idle_timeout_sql(self) -> &'static str {
        match self {
            Self::MySql => "wait_timeout = DEFAULT",
            Self::MariaDb => "idle_transaction_timeout = 0",
        }
    }

    /// Returns a script that fails with [`no_transaction_error`](Self::no_transaction_error) if each statement commits on its own.
    pub(super) fn require_transaction_sql(self) -> &'static str {
        match self {
            // No variable shows a transaction, but a savepoint lasts only inside one.
            Self::MySql => "SAVEPOINT synod$probe; RELEASE SAVEPOINT synod$probe",
            // A savepoint would fail after a read of an Aria table.
            Self::MariaDb => {
                "SET @synod.unused = IF(@@in_transaction OR NOT @@autocommit, 0, (SELECT 1 UNION SELECT 2))"
            }
        }
    }

    pub(super) fn no_transaction_error(self) -> u16 {
        match self {
            Self::MySql => 1305,
            Self::MariaDb => 1242,
        }
    }

    /// Returns the tables that need care with XA: the catalog and the condition that find them, and the problem.
    pub(super) fn unsafe_tables(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::MySql => &[FULLTEXT, PARTITIONED, ENCODED_NAME, NO_KEY],
            Self::MariaDb => &[FULLTEXT, PARTITIONED, TRANSACTION_HISTORY, VECTOR],
        }
    }
}

const FULLTEXT: (&str, &str) = (
    "statistics WHERE index_type = 'FULLTEXT'",
    "a FULLTEXT index can miss the rows of a branch that is in doubt during a server restart; rebuild it with \
     `OPTIMIZE TABLE` after such a restart",
);

const PARTITIONED: (&str, &str) = (
    "partitions WHERE partition_name IS NOT NULL",
    "partition maintenance can destroy committed rows while a branch is in doubt; run it only when `XA RECOVER` \
     lists nothing",
);

const TRANSACTION_HISTORY: (&str, &str) = (
    "columns WHERE data_type = 'bigint' AND generation_expression = 'ROW START'",
    "the table has transaction-precise history; `AS OF` a timestamp fails after a branch has modified it",
);

const VECTOR: (&str, &str) = (
    "statistics WHERE index_type = 'VECTOR'",
    "a branch that writes to a table with a vector index cannot prepare; write to it in a message's handler instead",
);

const ENCODED_NAME: (&str, &str) = (
    "tables WHERE table_type = 'BASE TABLE' AND CONCAT(table_schema, table_name) REGEXP '[^0-9A-Za-z_]'",
    "the name of the table or its database has a special character, such as a hyphen; after a server restart, \
     `TRUNCATE` and schema changes do not wait for an in-doubt branch, and can destroy its rows",
);

const NO_KEY: (&str, &str) = (
    "tables WHERE table_type = 'BASE TABLE' AND @@GLOBAL.log_bin AND table_name NOT IN \
     (SELECT table_name FROM information_schema.statistics WHERE table_schema = DATABASE() AND non_unique = 0)",
    "the table has no primary key; a replica must scan it, and can stall behind the locks of an in-doubt branch",
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_determines_the_flavor() {
        for (version, flavor) in [
            ("8.4.2", Some(Flavor::MySql)),
            ("9.6.0-log", Some(Flavor::MySql)),
            ("10.11.19-MariaDB-0+deb12u1", Some(Flavor::MariaDb)),
            ("8.0.43", None),
            ("10.5.29-MariaDB", None),
            ("", None),
        ] {
            assert_eq!(Flavor::of(version).ok(), flavor, "{version}");
        }
    }
}
