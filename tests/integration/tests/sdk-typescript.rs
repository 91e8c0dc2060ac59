//! The TypeScript SDK, from its built tarball.

use std::path::{Path, PathBuf};

use synod_processes::process::{binary, command, command_in_path};
use synod_sdk_tests::tutorial::{Tutorial, files, shell, succeed};
use synod_sdk_tests::{Adapter, Engine, World, rules, sdk_tests};
use tokio::process::Command;

const README: &str = include_str!("../../../participant/sdk/typescript/README.md");

fn installed(path: &str) -> PathBuf {
    Path::new(&std::env::var("SDK_TYPESCRIPT").expect("`./tests/run --integration` sets it")).join(path)
}

fn adapter() -> Command {
    let mut node = command_in_path("node");
    node.arg(installed("adapter/adapter.ts"));
    node
}

sdk_tests! {
    adapter;
    pg: Postgres "pg" [Agent],
    drizzle: Postgres "drizzle" [Application],
    prisma: Postgres "prisma" [Database],
    mysql2: MariaDb "mysql2" [Leader],
    mysql2_mysql: MySql "mysql2",
}

#[tokio::test]
async fn express_with_prisma_commits_together_with_fastapi_and_sqlalchemy() {
    let python = || {
        let mut python = command(&format!(
            "{}/venv/bin/python",
            std::env::var("SDK_PYTHON").unwrap()
        ));
        python.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../sdk/python/serve.py"));
        python
    };
    let with = |integration, command: fn() -> Command| Adapter {
        engine: Engine::Postgres,
        integration,
        command,
    };
    let mut world = World::start(with("prisma", adapter)).await;
    rules::check_with(&mut world, with("async-sqlalchemy-psycopg", python)).await;
}

#[tokio::test]
async fn lints_and_own_tests_pass() {
    let server = synod_conformance::PrivateServer::postgres().unwrap();
    let mariadb = synod_conformance::PrivateServer::mariadb().unwrap();
    // Node.js runs the guide's files without checking their types.
    std::fs::create_dir_all(installed("adapter/tutorial")).unwrap();
    for (path, source) in files(README) {
        std::fs::write(installed("adapter/tutorial").join(path), source).unwrap();
    }
    let mut checks = shell(
        &installed("sdk"),
        "npm run lint; env -u DATABASE_URL npm test; cd ../adapter; ../sdk/node_modules/.bin/tsc; node --test *.test.ts",
    );
    checks
        .env("DATABASE_URL", server.create_database("own").unwrap())
        .env("POSTGRES_URL", server.create_database("mistakes").unwrap())
        .env("MYSQL_URL", mariadb.create_database("mistakes").unwrap())
        .env("SYNOD_BINARY", binary("synod"));
    succeed(checks).await;
}

#[tokio::test]
async fn tutorial_works_in_an_empty_project() {
    let tutorial = Tutorial {
        readme: README,
        package: &installed(concat!("sdk/synod-sdk-", env!("CARGO_PKG_VERSION"), ".tgz")),
        prepare: &format!(
            "[ -e package.json ] || {{ echo '{{}}' > package.json; cp {:?} .; }}",
            installed("adapter/package-lock.json")
        ),
        activate: "",
        test_summary: "pass 1",
    };
    tutorial.follow().await;
}
