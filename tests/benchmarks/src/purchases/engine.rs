//! The parts of a purchase that differ between PostgreSQL and MariaDB.

use crate::ComparisonError;
use crate::shop::{self, ROW_COUNT};
use sqlx::{
    AssertSqlSafe, Connection as _, MySqlConnection, PgConnection, query, query_as, query_scalar, raw_sql,
};
use synod::resource::Connection;
use synod::steps::StepStore;
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;

type Tx<E> = Connection<E>;

pub(crate) trait Engine: StepStore<Transaction: std::ops::Deref<Target: Sized + Send>> {
    const NAME: &str;

    fn start_server() -> std::io::Result<PrivateServer>;

    /// Returns the scripts that create the tables of sales and of the warehouse.
    fn tables() -> [String; 2];

    /// Returns the scripts that begin, prepare and commit a branch without Synod.
    fn two_phases(name: u32) -> [String; 3];

    async fn open_url(url: &str) -> Result<Self, ComparisonError>;

    async fn connect(url: &str) -> Result<Tx<Self>, sqlx::Error>;

    fn run(tx: &mut Tx<Self>, script: String) -> impl Future<Output = Result<(), sqlx::Error>> + Send;

    fn sell(
        tx: &mut Tx<Self>,
        customer: i32,
        item: i32,
    ) -> impl Future<Output = Result<(), sqlx::Error>> + Send;

    fn remove_stock(
        tx: &mut Tx<Self>,
        customer: i32,
        item: i32,
    ) -> impl Future<Output = Result<(), sqlx::Error>> + Send;

    /// Returns the id of the server's first process.
    async fn process_id(tx: &mut Tx<Self>) -> Result<u32, ComparisonError>;

    /// Returns the bytes of one of Synod's tables on disk, with its indexes.
    async fn table_bytes(tx: &mut Tx<Self>, table: &str) -> Result<i64, sqlx::Error>;
}

impl Engine for PostgresDatabase {
    const NAME: &str = "PostgreSQL";

    fn start_server() -> std::io::Result<PrivateServer> {
        PrivateServer::postgres()
    }

    fn tables() -> [String; 2] {
        [shop::sales_tables(), shop::warehouse_tables()]
    }

    fn two_phases(name: u32) -> [String; 3] {
        let [prepare, commit] =
            ["PREPARE TRANSACTION", "COMMIT PREPARED"].map(|phase| format!("{phase} '{name}'"));
        ["BEGIN".to_owned(), prepare, commit]
    }

    async fn open_url(url: &str) -> Result<Self, ComparisonError> {
        Ok(Self::open(url).await?)
    }

    async fn connect(url: &str) -> Result<PgConnection, sqlx::Error> {
        PgConnection::connect(url).await
    }

    async fn run(tx: &mut PgConnection, script: String) -> Result<(), sqlx::Error> {
        sqlx::Executor::execute(tx, raw_sql(AssertSqlSafe(script)))
            .await
            .map(drop)
    }

    async fn sell(tx: &mut PgConnection, customer: i32, item: i32) -> Result<(), sqlx::Error> {
        shop::sell(tx, customer, item).await
    }

    async fn remove_stock(tx: &mut PgConnection, customer: i32, item: i32) -> Result<(), sqlx::Error> {
        shop::remove_stock(tx, customer, item).await
    }

    async fn process_id(tx: &mut PgConnection) -> Result<u32, ComparisonError> {
        shop::postmaster_id(tx).await
    }

    async fn table_bytes(tx: &mut PgConnection, table: &str) -> Result<i64, sqlx::Error> {
        let select = query_scalar("SELECT pg_total_relation_size('synod.' || $1)");
        select.bind(table).fetch_one(tx).await
    }
}

impl Engine for MySqlDatabase {
    const NAME: &str = "MariaDB";

    fn start_server() -> std::io::Result<PrivateServer> {
        PrivateServer::mariadb()
    }

    fn tables() -> [String; 2] {
        // MySQL has no sequence tables.
        let numbers = Vec::from_iter(0..ROW_COUNT);
        let rows = format!("JSON_TABLE('{numbers:?}', '$[*]' COLUMNS (seq INT PATH '$'))");
        PostgresDatabase::tables().map(|script| {
            let series = format!("SELECT generate_series(0, {ROW_COUNT} - 1)");
            let script = script.replace("BIGSERIAL", "BIGINT AUTO_INCREMENT");
            format!("{} FROM {rows} AS numbers", script.replace(&series, "SELECT seq"))
        })
    }

    fn two_phases(name: u32) -> [String; 3] {
        [
            format!("XA START '{name}'"),
            format!("XA END '{name}'; XA PREPARE '{name}'"),
            format!("XA COMMIT '{name}'"),
        ]
    }

    async fn open_url(url: &str) -> Result<Self, ComparisonError> {
        Ok(Self::open(url).await?)
    }

    async fn connect(url: &str) -> Result<MySqlConnection, sqlx::Error> {
        MySqlConnection::connect(url).await
    }

    async fn run(tx: &mut MySqlConnection, script: String) -> Result<(), sqlx::Error> {
        sqlx::Executor::execute(tx, raw_sql(AssertSqlSafe(script)))
            .await
            .map(drop)
    }

    async fn sell(tx: &mut MySqlConnection, customer: i32, item: i32) -> Result<(), sqlx::Error> {
        let insert = query("INSERT INTO orders (customer, item) VALUES (?, ?)");
        insert.bind(customer).bind(item).execute(&mut *tx).await?;
        let update = query("UPDATE customers SET spent = spent + 5 WHERE id = ?");
        update.bind(customer).execute(tx).await.map(drop)
    }

    async fn remove_stock(tx: &mut MySqlConnection, customer: i32, item: i32) -> Result<(), sqlx::Error> {
        let insert = query("INSERT INTO movements (customer, item) VALUES (?, ?)");
        insert.bind(customer).bind(item).execute(&mut *tx).await?;
        let update = query("UPDATE stock SET quantity = quantity - 1 WHERE item = ?");
        update.bind(item).execute(tx).await.map(drop)
    }

    async fn process_id(tx: &mut MySqlConnection) -> Result<u32, ComparisonError> {
        let (path,): (String,) = query_as("SELECT @@pid_file").fetch_one(tx).await?;
        Ok(std::fs::read_to_string(path)?.trim().parse()?)
    }

    async fn table_bytes(tx: &mut MySqlConnection, table: &str) -> Result<i64, sqlx::Error> {
        let select = query_scalar(
            "SELECT CAST(file_size AS SIGNED) FROM information_schema.innodb_sys_tablespaces \
             WHERE name = CONCAT(DATABASE(), '/', ?)",
        );
        select.bind(table).fetch_one(tx).await
    }
}
