//! Deletes a range of rows without waiting for the uncommitted rows in it or next to it.
//!
//! In MySQL and MariaDB, only a `DELETE` of one whole primary key is certain to lock nothing else. A range also locks
//! the row that follows it, a key prefix locks the uncommitted rows that share it, and for a list of keys MariaDB may
//! scan the table in spite of an index hint.

use super::connection::SqlValue;
use super::database::SystemDatabase;
use super::statement::{Statement, statement};
use crate::resource::ResourceError;

/// Deletes the committed rows that meet the condition, in one transaction, and returns their number.
///
/// The condition must select a bounded number of rows. It is evaluated without locks, and is not checked again.
pub(in crate::stores) async fn delete_by_key(
    database: &dyn SystemDatabase,
    table: &str,
    primary_key: &[&str],
    condition: Statement,
) -> Result<u64, ResourceError> {
    let columns = primary_key.join(", ");
    let select = statement!(format!("SELECT {columns} FROM {table} WHERE ?"), condition);
    let keys = database.run_messaging(vec![select]).await?.rows;
    if keys.is_empty() {
        return Ok(0);
    }

    let dialect = database.dialect();
    let has_key = Vec::from_iter(primary_key.iter().map(|column| format!("{column} = ?"))).join(" AND ");
    let delete = |key: Vec<SqlValue>| {
        let is_row = statement!(dialect.fill(&has_key, &key));
        dialect.messages.delete(table, is_row)
    };
    let deletes = Statement::join("; ", keys.into_iter().map(delete));
    let script = statement!("START TRANSACTION; ?; COMMIT", deletes);
    Ok(database.run_messaging(vec![script]).await?.rows_affected)
}
