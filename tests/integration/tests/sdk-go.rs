//! The Go SDK. With the newest libraries, its adapter runs under the race detector.

use std::path::Path;
use std::sync::LazyLock;

use synod_conformance::PrivateServer;
use synod_rigs::process::{binary, command};
use synod_sdk_tests::tutorial::{Tutorial, guide, shell, succeed};
use synod_sdk_tests::{World, grpc, sdk_tests};
use tokio::process::Command;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
static GUIDE: LazyLock<String> = LazyLock::new(|| guide("go"));

fn installed(name: &str) -> String {
    let directory = std::env::var("SDK_GO").expect("`./tests/run --integration` sets it");
    format!("{directory}/{name}")
}

fn newest() -> Command {
    let mut adapter = command(&installed("adapter"));
    adapter.env("GORACE", "halt_on_error=1");
    adapter
}

/// The adapter with the oldest supported libraries.
fn oldest() -> Command {
    command(&installed("oldest-adapter"))
}

sdk_tests! {
    &GUIDE;
    pgx_with_sqlc: Postgres "pgx" newest {Unregistered} [Application],
    pq_with_sqlc: Postgres "pq chi" newest {Unregistered},
    gorm_on_postgres: Postgres "gorm gin" newest {Unregistered} [Agent],
    gorm_on_mariadb: MariaDb "gorm gin" oldest {Unregistered} [],
    database_sql_on_mysql: MySql "mysql echo4" newest {Unregistered},
    sqlx_on_postgres: Postgres "sqlx echo4" oldest {Unregistered},
    ent_on_mariadb: MariaDb "ent echo5" newest {Unregistered},
}

#[tokio::test]
async fn grpc_calls_work_with_tonic() {
    grpc::check(&mut World::start(pgx_with_sqlc::ADAPTER).await).await;
}

#[tokio::test]
async fn own_tests_pass() {
    let mariadb = PrivateServer::mariadb().unwrap();
    let mut tests = shell(
        &Path::new(ROOT).join("participant/sdk/go"),
        "go test -race -v -timeout=20m ./...",
    );
    tests
        .env("MYSQL_URL", mariadb.url())
        .env("SYNOD_BINARY", binary("synod"));
    let output = succeed(tests).await;
    assert!(!output.contains("--- SKIP"), "{output}");
    // One from each module that has tests.
    for name in [
        "ExampleRegisterStep",
        "ExampleEnlist",
        "TestLocalTransactionIsASavepoint/mysql",
    ] {
        assert!(output.contains(&format!("--- PASS: {name} ")), "{output}");
    }
}

#[tokio::test]
async fn tutorial_works_in_an_empty_project() {
    let tutorial = Tutorial {
        pages: &GUIDE,
        package: &Path::new(ROOT).join("participant/sdk/go"),
        prepare: "",
        activate: "",
        test_summary: "--- PASS: TestAnOrderIsBilledOnce",
    };
    tutorial.follow().await;
}
