//! The Python SDK, from its built wheel.

use std::path::{Path, PathBuf};

use synod_conformance::PrivateServer;
use synod_processes::process::{binary, command};
use synod_sdk_tests::sdk_tests;
use synod_sdk_tests::tutorial::{Tutorial, shell, succeed};
use tokio::process::Command;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const README: &str = include_str!("../../../participant/sdk/python/README.md");

// The virtual environments of the oldest and the newest supported Python.
const OLDEST: &str = "venv";
const NEWEST: &str = "newest";

fn installed(path: &str) -> PathBuf {
    Path::new(&std::env::var("SDK_PYTHON").expect("`./tests/run --integration` sets it")).join(path)
}

fn adapter(environment: &str) -> Command {
    let mut python = command(installed(environment).join("bin/python").to_str().unwrap());
    python.arg(format!("{ROOT}/tests/sdk/python/serve.py"));
    python
}

fn oldest() -> Command {
    adapter(OLDEST)
}

fn newest() -> Command {
    adapter(NEWEST)
}

sdk_tests! {
    README;
    psycopg: Postgres "psycopg" oldest [Agent],
    async_psycopg: Postgres "async-psycopg" oldest [Application],
    django: Postgres "django" oldest [],
    django_mariadb: MariaDb "django-pymysql" oldest,
    django_mysql: MySql "django-mysqlclient" newest [],
    sqlalchemy: Postgres "flask-sqlalchemy-psycopg" newest,
    sqlalchemy_mariadb: MariaDb "sqlalchemy-pymysql" oldest [],
    sqlalchemy_mysql: MySql "sqlalchemy-pymysql" oldest,
    async_sqlalchemy: Postgres "async-sqlalchemy-psycopg" oldest [Database],
    async_sqlalchemy_asyncpg: Postgres "async-sqlmodel-asyncpg" newest,
    async_sqlalchemy_mariadb: MariaDb "async-sqlalchemy-aiomysql" oldest,
}

/// Returns a command that runs a script in the SDK's directory, with a virtual environment activated.
fn in_environment(environment: &str, script: &str) -> Command {
    let activate = installed(environment).join("bin/activate");
    let directory = Path::new(ROOT).join("participant/sdk/python");
    let mut command = shell(&directory, &format!("source {activate:?}; {script}"));
    command
        .env("PYTEST_ADDOPTS", "-q -p no:cacheprovider")
        .env("SYNOD_BINARY", binary("synod"));
    command
}

#[tokio::test]
async fn lints_and_own_tests_pass() {
    let server = PrivateServer::postgres().unwrap();
    let mariadb = PrivateServer::mariadb().unwrap();
    let script = format!(
        "ruff check --no-cache; ruff format --check --no-cache; mypy --cache-dir {:?}; pytest",
        installed("mypy"),
    );
    let mut checks = in_environment(OLDEST, &script);
    checks
        .env("SERVER_URL", server.url())
        .env("MYSQL_URL", mariadb.create_database("own").unwrap());
    succeed(checks).await;
}

/// Django's settings are global, so each driver needs a process of its own.
#[tokio::test]
async fn django_tests_pass_with_the_mysql_drivers() {
    let mariadb = PrivateServer::mariadb().unwrap();
    for (environment, driver) in [(OLDEST, "pymysql"), (NEWEST, "mysqlclient")] {
        let mut tests = in_environment(
            environment,
            "pytest tests/test_django*.py tests/test_interfaces.py",
        );
        tests
            .env("DJANGO_DRIVER", driver)
            .env("MYSQL_URL", mariadb.create_database(driver).unwrap());
        succeed(tests).await;
    }
}

#[tokio::test]
async fn public_api_matches_its_listing() {
    succeed(shell(Path::new("../sdk/api"), "./run python")).await;
}

#[tokio::test]
async fn tutorial_works_in_an_empty_project() {
    let version = env!("CARGO_PKG_VERSION").replace("-rc.", "rc");
    let tutorial = Tutorial {
        readme: README,
        package: &installed(&format!("synod_sdk-{version}-py3-none-any.whl")),
        prepare: &format!("export PIP_CONSTRAINT={ROOT}/tests/sdk/python/requirements.txt PIP_NO_COMPILE=0"),
        activate: "source .venv/bin/activate",
        test_summary: "1 passed",
    };
    tutorial.follow().await;
}
