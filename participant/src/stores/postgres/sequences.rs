//! Keeps the sequences of Synod's tables above their rows.
//!
//! Logical replication copies rows, but no sequences. After such a move, a new message would get a lower number than the
//! pending ones of its key, and overtake them.

use crate::resource::ResourceError;
use crate::stores::sql::{OpenMode, SqlConnection, SystemTables};

/// The tables that take a column's values from a sequence. A tool writes only to the first.
const NUMBERED_COLUMNS: [(&str, &str); 3] = [
    ("synod_audit_log", "number"),
    ("synod_outbox", "sequence"),
    ("synod_step_intent", "sequence"),
];

/// How far above the highest row a sequence restarts. Processes that start together can each raise it, and the later one must not
/// set it below the numbers that have been drawn meanwhile.
const MARGIN: u64 = 1_000_000;

/// Raises each sequence that is below its table's highest value.
pub(super) async fn raise(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
    mode: OpenMode,
) -> Result<(), ResourceError> {
    let columns = match mode {
        OpenMode::Service => &NUMBERED_COLUMNS[..],
        OpenMode::Administration => &NUMBERED_COLUMNS[..1],
        OpenMode::Recovery => return Ok(()),
    };
    let selects = Vec::from_iter(
        columns
            .iter()
            .map(|(table, column)| select_if_behind(table, column)),
    );
    let found = connection
        .run_script(tables.sql(&selects.join(" UNION ALL ")))
        .await?;
    for [set, may_set] in found.into_arrays() {
        if may_set.integer() == 0 {
            return Err(ResourceError::Invalid(format!(
                "a sequence is below the rows of its table, as after a move by logical replication, so new messages would \
                 overtake older ones; this role cannot change it, so run `{}` as the owner of the tables",
                set.text()
            )));
        }
        connection.run_script(set.into_text()).await?;
    }
    Ok(())
}

/// Returns the query for the statement that raises a sequence, if it is behind, and for whether this role may run it. A tool's
/// role may be unable to read the sequence, and then draws no numbers from it either.
fn select_if_behind(table: &str, column: &str) -> String {
    format!(
        "SELECT format('SELECT setval(%L, greatest(%s, nextval(%1$L)))', name, highest + {MARGIN}), \
         has_sequence_privilege(name, 'UPDATE')::int::bigint \
         FROM pg_get_serial_sequence('{table}', '{column}') AS name, (SELECT max({column}) FROM {table}) AS found (highest) \
         WHERE CASE WHEN has_sequence_privilege(name, 'USAGE') \
         THEN highest > coalesce(pg_sequence_last_value(name::regclass), 0) END"
    )
}
