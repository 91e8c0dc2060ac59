//! The Go SDK. Its adapter runs under the race detector.

use std::path::Path;

use synod_conformance::PrivateServer;
use synod_processes::process::{binary, command};
use synod_sdk_tests::tutorial::{Tutorial, shell, succeed};
use synod_sdk_tests::{Adapter, Engine, World, grpc, sdk_tests};
use tokio::process::Command;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

fn adapter() -> Command {
    let built = std::env::var("SDK_GO").expect("`./tests/run --integration` sets it");
    let mut adapter = command(&format!("{built}/adapter"));
    adapter.env("GORACE", "halt_on_error=1");
    adapter
}

sdk_tests! {
    adapter;
    pgx_with_sqlc: Postgres "pgx" [Application],
    pq_with_sqlc: Postgres "pq",
    gorm_on_postgres: Postgres "gorm" [Agent],
    gorm_on_mariadb: MariaDb "gorm" [],
    database_sql_on_mysql: MySql "mysql",
}

#[tokio::test]
async fn grpc_calls_work_with_tonic() {
    let (engine, integration, command) = (Engine::Postgres, "pgx", adapter);
    grpc::check(
        &World::start(Adapter {
            engine,
            integration,
            command,
        })
        .await,
    )
    .await;
}

#[tokio::test]
async fn lints_and_own_tests_pass() {
    let directory = Path::new(ROOT).join("tests/sdk/go");
    succeed(shell(&directory, "./lint")).await;

    let (postgres, mariadb) = (
        PrivateServer::postgres().unwrap(),
        PrivateServer::mariadb().unwrap(),
    );
    // The second command uses the oldest supported version of pgx.
    let mut checks = shell(
        &directory,
        "go test -race -count=1 -p=1 synod.example/... ./...
         go -C ../../../participant/sdk/go/synodpgx test -count=1",
    );
    checks
        .env("POSTGRES_URL", postgres.create_database("drivers").unwrap())
        .env("MYSQL_URL", mariadb.create_database("own").unwrap())
        .env("SYNOD_BINARY", binary("synod"));
    succeed(checks).await;
}

#[tokio::test]
async fn tutorial_works_in_an_empty_project() {
    let tutorial = Tutorial {
        readme: include_str!("../../../participant/sdk/go/README.md"),
        package: &Path::new(ROOT).join("participant/sdk/go"),
        prepare: "",
        activate: "",
        test_summary: "--- PASS: TestAnOrderIsBilledOnce",
    };
    tutorial.follow().await;
}
