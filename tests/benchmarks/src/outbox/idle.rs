//! The statements that an idle service with steps, an outbox and an inbox sends to PostgreSQL.

use crate::ComparisonError;
use sqlx::{query_as, raw_sql};
use std::time::Duration;
use synod::BoxError;
use synod::inbox::Inbox;
use synod::outbox::{Consumer, Outbox};
use synod::steps::{Step, StepContext, Steps};
use synod::stores::postgres::PostgresDatabase;
use synod::testing::Coordinator;
use synod_conformance::PrivateServer;
use tokio::time::sleep;

const DURATION: Duration = Duration::from_secs(20);

struct IdleStep;

impl Step for IdleStep {
    const NAME: &str = "unused";
    type Input = ();
    type Output = ();
    type Error = BoxError;

    async fn on_try(&self, _: StepContext, (): &()) -> Result<(), BoxError> {
        Ok(())
    }

    async fn on_cancel(&self, _: StepContext, (): ()) -> Result<(), BoxError> {
        Ok(())
    }
}

pub(super) async fn statements_per_second() -> Result<f64, ComparisonError> {
    let (server, coordinator) = (PrivateServer::postgres()?, Coordinator::start().await?);
    server.start_with(&[("shared_preload_libraries", "pg_stat_statements")])?;
    let participant = synod::Participant::builder()
        .coordinators([coordinator.address()])
        .connect()
        .await?;
    let db = participant
        .attach(PostgresDatabase::open(&server.create_database("idle")?).await?)
        .await?;
    let _steps = Steps::builder(&db, "idle").step(IdleStep).open().await?;
    let inbox = Inbox::builder(&db, "idle")
        .handle("idle", async |_, _| Ok(()))
        .open()
        .await?;
    let _intake = inbox.intake().await?;
    let _outbox = Outbox::builder(&db)
        .consumer(Consumer::new("idle", inbox).topic("idle"))
        .open()
        .await?;
    sleep(Duration::from_secs(3)).await;
    raw_sql("CREATE EXTENSION pg_stat_statements; SELECT pg_stat_statements_reset()")
        .execute(db.pool())
        .await?;
    sleep(DURATION).await;
    let select = query_as(
        "SELECT calls::float8, left(query, 80) FROM pg_stat_statements WHERE query NOT LIKE '%pg_stat_statements%'",
    );
    let statements: Vec<(f64, String)> = select.fetch_all(db.pool()).await?;
    for (count, text) in &statements {
        eprintln!("{count:4} {text}");
    }
    Ok(statements.iter().map(|(count, _)| count).sum::<f64>() / DURATION.as_secs_f64())
}
