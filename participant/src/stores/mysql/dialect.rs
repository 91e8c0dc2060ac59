//! The fragments of MySQL's and MariaDB's SQL for the statements that all stores share.

use super::message_sql::MySqlMessageSql;
use crate::stores::sql::Dialect;

pub(super) static DIALECT: Dialect = Dialect {
    begin: "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; START TRANSACTION",
    bytes: |hex| format!("x'{hex}'"),
    text: |hex| format!("_utf8mb4 x'{hex}'"),
    name: |text| text.as_bytes().into(),
    lease_settings: "",
    may_delete_range: false,
    insert_if_absent: |row| format!("INSERT IGNORE INTO {row}"),
    on_conflict: |_| "ON DUPLICATE KEY UPDATE".to_owned(),
    // An ordinary role cannot tell which transactions are open. Tombstones are rare, since a commit checks no constraint.
    is_prunable: "NOT is_tombstone",
    body_bytes: "body_bytes",
    is_not_dead: "is_dead = FALSE",
    any_failure_state: "is_dead IN (FALSE, TRUE) AND is_retrying IN (FALSE, TRUE)",
    inbox_consumer: "consumer",
    // A replica may have been seeded from a dump, so it shares only the name with its primary.
    home: "(SELECT IF(@@lower_case_table_names, LOWER(name), name) FROM (SELECT ? AS name) AS own)",
    server: "CONCAT_WS(' ', @@hostname, @@port, @@datadir, @@server_id /*!80400 , @@server_uuid */)",
    // Above its counter, `UUID_SHORT` has the server's start time.
    server_run: "CAST((UUID_SHORT() >> 24) + CRC32(CONCAT_WS(' ', @@hostname, @@port, @@datadir, @@server_id)) AS SIGNED)",
    messages: &MySqlMessageSql,
};
