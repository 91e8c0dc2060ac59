//! The programs' SQL on MySQL and MariaDB.

use super::Statements;

pub const PARAMETER: &str = "?";

pub const STATEMENTS: Statements = Statements {
    writes: &[
        "INSERT INTO entries (run, n, note) VALUES ({run}, {n}, CONCAT_WS(' ', CURRENT_ROLE(), CRC32(@@sql_mode), \
         @@time_zone, @@foreign_key_checks, @@character_set_client))",
        "UPDATE entries SET note = CONCAT(note, ' {n}') WHERE run = {run} AND n = {n} - 1",
        "CALL write_and_recover({run}, {n})",
    ],
    failures: &[
        "INSERT INTO entries (run, n) VALUES ({run}, {n}), ({run}, {n})",
        "INSERT INTO entries (run, n, parent) VALUES ({run}, {n}, 999)",
    ],
    settings: &[
        "SET ROLE auditor",
        "SET foreign_key_checks = 0",
        "SET sql_mode = 'ANSI'",
        "SET time_zone = '+09:00'",
        "SET NAMES latin1",
        "SET completion_type = 'CHAIN'",
    ],
    may_ignore_rejected_end: false,
};

pub fn schema(_variant: u64) -> String {
    "CREATE ROLE IF NOT EXISTS auditor; GRANT auditor TO CURRENT_USER; \
     CREATE TABLE entries (run BIGINT, n INT, parent INT, note VARCHAR(200) DEFAULT '', PRIMARY KEY (run, n), \
       FOREIGN KEY (run, parent) REFERENCES entries (run, n)); \
     CREATE PROCEDURE write_and_recover(r BIGINT, i INT) BEGIN \
       DECLARE EXIT HANDLER FOR 1062 ROLLBACK TO SAVEPOINT routine; \
       INSERT INTO entries (run, n, note) VALUES (r, i, 'routine'); SAVEPOINT routine; \
       INSERT INTO entries (run, n) VALUES (r, 500 + i); INSERT INTO entries (run, n) VALUES (r, i); END"
        .to_owned()
}
