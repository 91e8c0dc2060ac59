//! What a database server's error codes mean. The library, the agent and the pools all use this one list.
//!
//! A code is PostgreSQL's SQLSTATE, which has five characters, or the error number of MySQL or MariaDB, which has four.

/// Why a new transaction may succeed after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransientCause {
    /// A conflict, a timeout, or a server that is stopping or starting.
    Interruption,
    /// The role, the database or the server has too many connections.
    ConnectionLimit,
    /// The server is read-only, as during a switchover. PostgreSQL has the same code for a transaction that is.
    ReadOnly,
    /// The connection has failed. On PostgreSQL, the same codes can also be about a foreign server, or be raised by a function.
    BrokenConnection,
    /// The server rejects the credentials, as it may during their rotation. A PostgreSQL function can raise these codes too.
    RejectedLogin,
}

/// Returns `None` if the error would recur.
pub(crate) fn transient_cause(code: &str) -> Option<TransientCause> {
    Some(match code {
        // PostgreSQL's conflicts, deadlocks and timeouts, exhausted prepared transactions, and terminated connections.
        "40001" | "40P01" | "55P03" | "57014" | "53200" | "25P03" | "25P04" | "57P01" | "57P02" | "57P03"
        | "57P05" => TransientCause::Interruption,
        // The conflicts, deadlocks and timeouts of MySQL and MariaDB. 1412 is a snapshot that is older than a table's definition.
        "1213" | "1205" | "1020" | "1412" | "1969" | "3024" | "3572" | "4031" => TransientCause::Interruption,
        // MySQL's deadlock of named locks, for which MariaDB has the ordinary number.
        "3058" => TransientCause::Interruption,
        // A shutdown, a killed statement or connection, and MySQL's offline mode.
        "1053" | "1317" | "1927" | "3032" => TransientCause::Interruption,
        // The server has rolled back an XA transaction, or the work has ended its own and then written.
        "1402" | "1613" | "1614" | "1792" => TransientCause::Interruption,
        "53300" | "1040" | "1203" | "1226" => TransientCause::ConnectionLimit,
        // 1836 is `innodb_read_only`, which is all that an Aurora reader sets.
        "25006" | "1290" | "1836" => TransientCause::ReadOnly,
        // A wrong password (1045, 1698), an expired one (1820, 1862), or a locked account.
        "1045" | "1698" | "1820" | "1862" | "3118" | "3955" | "4151" => TransientCause::RejectedLogin,
        // PgBouncer reports all of its own errors as 08P01.
        _ if code.len() == 5 && code.starts_with("08") => TransientCause::BrokenConnection,
        _ if code.len() == 5 && code.starts_with("28") => TransientCause::RejectedLogin,
        _ => return None,
    })
}
