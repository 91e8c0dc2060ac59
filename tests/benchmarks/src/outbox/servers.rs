//! The two PostgreSQL servers, and the databases that each run creates on them.

use crate::ComparisonError;
use crate::cluster::{cpu_of, cpu_with_children};
use crate::shop::{postmaster_id, sales_tables, warehouse_tables};
use sqlx::{AssertSqlSafe, Connection as _, PgConnection, query_scalar, raw_sql};
use std::time::Duration;
use synod_conformance::PrivateServer;

pub(super) struct Servers {
    sales: PrivateServer,
    warehouse: PrivateServer,
    postmaster_ids: Vec<u32>,
}

impl Servers {
    pub(super) async fn start() -> Result<Self, ComparisonError> {
        let (sales, warehouse) = (PrivateServer::postgres()?, PrivateServer::postgres()?);
        let mut postmaster_ids = Vec::new();
        for server in [&sales, &warehouse] {
            server.start_with(&[("track_commit_timestamp", "on")])?;
            postmaster_ids.push(postmaster_id(&mut PgConnection::connect(server.url()).await?).await?);
        }
        Ok(Self {
            sales,
            warehouse,
            postmaster_ids,
        })
    }

    /// Replaces the sales database with an empty one or with a copy of a template, and returns its URL.
    pub(super) async fn create_sales(&self, template: Option<&str>) -> Result<String, ComparisonError> {
        let url = recreate(&self.sales, "sales", template.unwrap_or("template1")).await?;
        if template.is_none() {
            execute(&url, &[&sales_tables(), super::plain::OUTBOX_TABLE]).await?;
        }
        Ok(url)
    }

    /// Replaces the warehouse database with an empty one, and returns its URL.
    pub(super) async fn create_warehouse(&self) -> Result<String, ComparisonError> {
        let url = recreate(&self.warehouse, "warehouse", "template1").await?;
        execute(&url, &[&warehouse_tables(), super::plain::INBOX_TABLE]).await?;
        Ok(url)
    }

    pub(super) async fn has_template(&self, name: &str) -> Result<bool, sqlx::Error> {
        let select = query_scalar("SELECT EXISTS (SELECT FROM pg_database WHERE datname = $1)").bind(name);
        select
            .fetch_one(&mut PgConnection::connect(self.sales.url()).await?)
            .await
    }

    /// Turns the sales database into a template, with the statistics that autovacuum would have collected.
    pub(super) async fn save_template(&self, name: &str) -> Result<(), sqlx::Error> {
        execute(&format!("{}/sales", self.sales.url()), &["VACUUM ANALYZE"]).await?;
        let statements = [
            "ALTER DATABASE sales ALLOW_CONNECTIONS false",
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'sales'",
            &format!("ALTER DATABASE sales RENAME TO {name}"),
        ];
        execute(self.sales.url(), &statements).await
    }

    /// Returns the CPU time so far of this process, and of both servers together.
    pub(super) fn cpu(&self) -> Result<[Duration; 2], ComparisonError> {
        let servers = self.postmaster_ids.iter().copied().map(cpu_with_children);
        Ok([cpu_of(std::process::id())?, servers.sum::<Result<_, _>>()?])
    }
}

async fn recreate(server: &PrivateServer, name: &str, template: &str) -> Result<String, sqlx::Error> {
    let statements = [
        &format!("DROP DATABASE IF EXISTS {name} WITH (FORCE)"),
        &format!("CREATE DATABASE {name} TEMPLATE {template}"),
        // Otherwise a checkpoint would write these pages during some of the runs.
        "CHECKPOINT",
    ];
    execute(server.url(), &statements).await?;
    Ok(format!("{}/{name}", server.url()))
}

/// Runs each script in a transaction of its own, on a new connection.
async fn execute(url: &str, scripts: &[&str]) -> Result<(), sqlx::Error> {
    let mut connection = PgConnection::connect(url).await?;
    for script in scripts {
        raw_sql(AssertSqlSafe(*script)).execute(&mut connection).await?;
    }
    connection.close().await
}
