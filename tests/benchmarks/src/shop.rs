//! The workload of the PostgreSQL benchmarks. A purchase runs an `INSERT` and an `UPDATE` in the sales database, and
//! again in the warehouse database, which is on another server.

use crate::ComparisonError;
use sqlx::{PgConnection, query, query_scalar};

/// Number of concurrent purchases.
pub(crate) const CUSTOMER_COUNT: i32 = 16;

/// Number of rows in `customers` and in `stock`.
pub(crate) const ROW_COUNT: i32 = 1024;

/// Returns the script that creates the sales database's tables.
pub(crate) fn sales_tables() -> String {
    format!(
        "CREATE TABLE customers (id INT PRIMARY KEY, spent BIGINT NOT NULL);
         CREATE TABLE orders (id BIGSERIAL PRIMARY KEY, customer INT NOT NULL, item INT NOT NULL);
         INSERT INTO customers SELECT generate_series(0, {ROW_COUNT} - 1), 0"
    )
}

/// Returns the script that creates the warehouse database's tables.
pub(crate) fn warehouse_tables() -> String {
    format!(
        "CREATE TABLE stock (item INT PRIMARY KEY, quantity BIGINT NOT NULL);
         CREATE TABLE movements (id BIGSERIAL PRIMARY KEY, customer INT NOT NULL, item INT NOT NULL);
         INSERT INTO stock SELECT generate_series(0, {ROW_COUNT} - 1), 1000000000"
    )
}

pub(crate) async fn sell(tx: &mut PgConnection, customer: i32, item: i32) -> Result<(), sqlx::Error> {
    let insert = "INSERT INTO orders (customer, item) VALUES ($1, $2)";
    query(insert).bind(customer).bind(item).execute(&mut *tx).await?;
    let update = "UPDATE customers SET spent = spent + 5 WHERE id = $1";
    query(update).bind(customer).execute(tx).await?;
    Ok(())
}

/// Removes an item from stock. Updates the item's row last to minimize the lock hold time.
pub(crate) async fn remove_stock(tx: &mut PgConnection, customer: i32, item: i32) -> Result<(), sqlx::Error> {
    let insert = "INSERT INTO movements (customer, item) VALUES ($1, $2)";
    query(insert).bind(customer).bind(item).execute(&mut *tx).await?;
    let update = "UPDATE stock SET quantity = quantity - 1 WHERE item = $1";
    query(update).bind(item).execute(tx).await?;
    Ok(())
}

/// Returns the process id of the server's postmaster.
pub(crate) async fn postmaster_id(connection: &mut PgConnection) -> Result<u32, ComparisonError> {
    let first_line = "SELECT split_part(pg_read_file('postmaster.pid'), E'\\n', 1)";
    let id: String = query_scalar(first_line).fetch_one(connection).await?;
    Ok(id.parse()?)
}
