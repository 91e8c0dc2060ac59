//! The programs' SQL on PostgreSQL.

use super::Statements;

pub const PARAMETER: &str = "$1::int";

pub const STATEMENTS: Statements = Statements {
    writes: &[
        "INSERT INTO entries (run, n) VALUES ({run}, {n})",
        "UPDATE entries SET note = note || ' {n}' WHERE run = {run}",
        "INSERT INTO entries (run, n, memo) VALUES ({run}, {n}, 'post')",
        "INSERT INTO entries (run, n, parent) VALUES ({run}, {n}, 500 + {n}); \
         INSERT INTO entries (run, n) VALUES ({run}, 500 + {n})",
        "INSERT INTO entries (run, n, code) VALUES ({run}, {n}, 1)",
        "SELECT write_and_recover({run}, {n})",
    ],
    failures: &[
        "INSERT INTO entries (run, n) VALUES ({run}, {n}), ({run}, {n})",
        "INSERT INTO entries (run, n, code) VALUES ({run}, {n}, 2), ({run}, 500 + {n}, 2)",
        "INSERT INTO entries (run, n, code) VALUES ({run}, {n}, 3), ({run}, 500 + {n}, 3)",
        "INSERT INTO entries (run, n, memo) VALUES ({run}, {n}, 'synod: read only')",
        "CALL write_and_commit({run}, {n})",
    ],
    settings: &[
        "SET LOCAL ROLE pg_monitor",
        "SET ROLE pg_read_all_stats",
        "SET LOCAL app.tenant = '{n}'",
        "SET app.tenant = '{n}'",
        "SELECT set_config('TimeZone', 'Asia/Tokyo', true)",
        "RESET ALL",
        "SET CONSTRAINTS ALL IMMEDIATE",
        "SET CONSTRAINTS ALL DEFERRED",
    ],
    may_ignore_rejected_end: true,
};

/// Each row records the role and the settings under which it was written. An inbox shares transactions only in a
/// database without deferrable constraints, so every other database has none.
pub fn schema(variant: u64) -> String {
    let deferred = ["DEFERRABLE INITIALLY DEFERRED", ""][usize::from(variant % 2 == 1)];
    format!(
        "CREATE TABLE entries (run BIGINT, n INT, parent INT, code INT, memo TEXT, note TEXT DEFAULT current_user || ' ' \
           || coalesce(current_setting('app.tenant', true), '') || ' ' || current_setting('TimeZone'), \
           PRIMARY KEY (run, n), UNIQUE (run, code) {deferred}, FOREIGN KEY (run, parent) REFERENCES entries {deferred}); \
         GRANT ALL ON entries TO PUBLIC; \
         CREATE FUNCTION post() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
           IF NEW.memo <> 'post' THEN RAISE EXCEPTION 'cannot post %', NEW.memo; END IF; \
           INSERT INTO entries (run, n) VALUES (NEW.run, 1000 + NEW.n); RETURN NULL; END $$; \
         CREATE CONSTRAINT TRIGGER post AFTER INSERT ON entries {deferred} FOR EACH ROW WHEN (NEW.memo IS NOT NULL) \
           EXECUTE FUNCTION post(); \
         CREATE FUNCTION write_and_recover(BIGINT, INT) RETURNS void LANGUAGE plpgsql AS $$ BEGIN \
           INSERT INTO entries (run, n) VALUES ($1, $2); \
           BEGIN INSERT INTO entries (run, n) VALUES ($1, 500 + $2), ($1, $2); \
           EXCEPTION WHEN unique_violation THEN END; END $$; \
         CREATE PROCEDURE write_and_commit(BIGINT, INT) LANGUAGE plpgsql AS $$ BEGIN \
           INSERT INTO entries (run, n) VALUES ($1, $2); COMMIT; END $$"
    )
}
