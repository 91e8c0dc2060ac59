//! J9: the versions of Synod's tables and routines.

mod checksums;
mod deployment;
mod earlier_versions;
mod recovery;
mod upgrade;

/// Runs a script with unqualified names of Synod's tables, and returns the first column of its rows.
async fn sql(url: &str, script: &str) -> Vec<String> {
    let setup = match url.starts_with("postgres:") {
        true => "SET search_path = public, synod",
        false => "DO 0",
    };
    let [_, rows] = crate::query(url, [setup, script]).await.expect(script);
    rows
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Release {
    Current,
    /// Has the migration in `src/next_migration`.
    Next,
}

/// Makes new tables look like those of a build before 0.1.0.
const BEFORE_FIRST_RELEASE: &str = "DROP TABLE synod_schema, synod_branch_horizon; \
    ALTER TABLE synod_resource ADD COLUMN schema_version BIGINT NOT NULL DEFAULT 1; \
    ALTER TABLE synod_branch DROP COLUMN is_tombstone, DROP COLUMN resolution_count";

/// Returns the version of the tables that [`Release::Next`] creates.
fn next_version(url: &str) -> u32 {
    if url.starts_with("postgres:") { 9 } else { 6 }
}
