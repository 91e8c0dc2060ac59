//! The Python SDK, from its built wheel.

use std::path::{Path, PathBuf};

use synod_processes::process::{binary, command};
use synod_sdk_tests::sdk_tests;
use synod_sdk_tests::tutorial::{Tutorial, shell, succeed};
use tokio::process::Command;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

fn installed(path: &str) -> PathBuf {
    Path::new(&std::env::var("SDK_PYTHON").expect("`./tests/run --integration` sets it")).join(path)
}

fn adapter() -> Command {
    let mut python = command(installed("venv/bin/python").to_str().unwrap());
    python.arg(format!("{ROOT}/tests/sdk/python/serve.py"));
    python
}

sdk_tests! {
    adapter;
    psycopg: Postgres "psycopg" [Agent],
    async_psycopg: Postgres "async-psycopg" [Application],
    django: Postgres "django" [],
    sqlalchemy: Postgres "sqlalchemy-psycopg",
    sqlalchemy_mariadb: MariaDb "sqlalchemy-pymysql" [],
    sqlalchemy_mysql: MySql "sqlalchemy-pymysql",
    async_sqlalchemy: Postgres "async-sqlalchemy-psycopg" [Database],
    async_sqlalchemy_asyncpg: Postgres "async-sqlalchemy-asyncpg",
    async_sqlalchemy_mariadb: MariaDb "async-sqlalchemy-aiomysql",
}

#[tokio::test]
async fn lints_and_own_tests_pass() {
    let server = synod_conformance::PrivateServer::postgres().unwrap();
    let mariadb = synod_conformance::PrivateServer::mariadb().unwrap();
    let script = format!(
        "source {:?}; ruff check --no-cache; ruff format --check --no-cache; mypy --cache-dir {:?}; pytest -q -p no:cacheprovider",
        installed("venv/bin/activate"),
        installed("mypy"),
    );
    let mut checks = shell(&Path::new(ROOT).join("participant/sdk/python"), &script);
    checks
        .env("SERVER_URL", server.url())
        .env("MYSQL_URL", mariadb.create_database("own").unwrap())
        .env("SYNOD_BINARY", binary("synod"));
    succeed(checks).await;
}

#[tokio::test]
async fn tutorial_works_in_an_empty_project() {
    let tutorial = Tutorial {
        readme: include_str!("../../../participant/sdk/python/README.md"),
        package: &installed(concat!(
            "synod_sdk-",
            env!("CARGO_PKG_VERSION"),
            "-py3-none-any.whl"
        )),
        prepare: &format!("export PIP_CONSTRAINT={ROOT}/tests/sdk/python/requirements.txt PIP_NO_COMPILE=0"),
        activate: "source .venv/bin/activate",
        test_summary: "1 passed",
    };
    tutorial.follow().await;
}
