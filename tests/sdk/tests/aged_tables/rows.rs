//! The rows of a database that has been in use for a long time. They belong to the queues, the inbox and the barrier that the
//! features use.

use synod_sdk_tests::Engine;

use super::ROW_COUNT;
use super::features::{SERVICE, TOPIC};

/// The rows of `synod_outbox_lock`.
pub(super) const LOCK_SLOT_COUNT: u64 = 16_385;

const TABLES: &str = "synod_outbox, synod_inbox, synod_barrier, synod_branch, synod_fence, synod_audit_log";

/// Returns the script that inserts them.
pub(super) fn fill_script(engine: Engine) -> String {
    let is_postgres = engine == Engine::Postgres;
    let now = if is_postgres { "now()" } else { "UTC_TIMESTAMP(3)" };
    let tomorrow = format!("{now} + INTERVAL '1' DAY");
    let bytes = |text: &str| match is_postgres {
        true => format!("convert_to({text}, 'UTF8')"),
        false => text.to_owned(),
    };
    let digits = Vec::from_iter((0..200).map(|digit| format!("SELECT {digit} AS digit"))).join(" UNION ALL ");
    let mut statements = vec![format!(
        "CREATE TABLE numbers AS SELECT high.digit * 200 + low.digit AS n FROM ({digits}) AS high, ({digits}) AS low \
         WHERE high.digit * 200 + low.digit < {ROW_COUNT}"
    )];

    // Each kind has its consumer, its key, and a column with its value.
    let inbox = format!("inbox:{SERVICE}");
    let messages = [
        ("dead", SERVICE, "concat('dead', n)", "is_dead", "TRUE"),
        ("retry", SERVICE, "concat('retry', n)", "retry_at", &*tomorrow),
        (
            "scheduled",
            SERVICE,
            "concat('scheduled', n)",
            "deliver_at",
            &*tomorrow,
        ),
        ("blocked-by-one", SERVICE, "'dead0'", "is_forced", "FALSE"),
        (
            "blocked-by-many",
            SERVICE,
            "concat('retry', n)",
            "is_forced",
            "FALSE",
        ),
        (
            "unserved",
            "another service",
            "concat('unserved', n)",
            "is_forced",
            "FALSE",
        ),
        ("parked", &*inbox, "concat('parked', n)", "is_dead", "TRUE"),
    ];
    statements.extend(messages.map(|(kind, consumer, key, column, value)| {
        format!(
            "INSERT INTO synod_outbox (consumer, topic, source, id, message_key, headers, body, message_time, {column}) \
             SELECT '{consumer}', '{TOPIC}', 'old', concat('{kind}', n), {}, '{{}}', '', {now}, {value} FROM numbers",
            bytes(key)
        )
    }));

    // These ids are from the future, so that nothing prunes their rows.
    let gtid = bytes("concat('z', lpad(concat(n, ''), 15, '0'))");
    statements.extend([
        format!(
            "INSERT INTO synod_inbox (consumer, topic, source, id, digest, is_timed, message_time, retained_since) \
             SELECT '{SERVICE}', '{TOPIC}', 'broker', concat('applied', n), n, TRUE, {now}, {now} FROM numbers"
        ),
        format!(
            "INSERT INTO synod_barrier (barrier, id, state, output) \
             SELECT 'barrier:{SERVICE}', concat('f', n), 'confirmed', '' FROM numbers"
        ),
        format!("INSERT INTO synod_branch (gtid, call_number, execution) SELECT {gtid}, 0, 0 FROM numbers"),
        format!("INSERT INTO synod_fence (name, token) SELECT {gtid}, 1 FROM numbers"),
        format!("INSERT INTO synod_audit_log (recorded_at, message) SELECT {now}, 'an action' FROM numbers"),
    ]);
    if !is_postgres {
        let keep_statistics = |table| format!("ALTER TABLE {table} STATS_AUTO_RECALC = 0");
        statements.splice(0..0, TABLES.split(", ").map(keep_statistics));
    }
    statements.join("; ")
}

pub(super) fn analyze_script(engine: Engine) -> String {
    match engine {
        Engine::Postgres => format!("ANALYZE {TABLES}"),
        Engine::MariaDb | Engine::MySql => format!("ANALYZE TABLE {TABLES}"),
    }
}

/// Returns the script that removes the old versions of the rows that were held. PostgreSQL's counters include them.
pub(super) fn forget_deleted_rows_script(engine: Engine) -> &'static str {
    match engine {
        Engine::Postgres => "VACUUM synod_outbox",
        Engine::MariaDb | Engine::MySql => "DO 0",
    }
}
