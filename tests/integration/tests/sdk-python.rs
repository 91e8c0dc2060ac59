//! The Python SDK, from its built wheel.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use synod_conformance::PrivateServer;
use synod_rigs::process::{binary, command};
use synod_sdk_tests::sdk_tests;
use synod_sdk_tests::tutorial::{Tutorial, guide, shell, succeed};
use tokio::process::Command;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
static GUIDE: LazyLock<String> = LazyLock::new(|| guide("python"));

fn installed(path: &str) -> PathBuf {
    Path::new(&std::env::var("SDK_PYTHON").expect("`./tests/run --integration` sets it")).join(path)
}

fn adapter() -> Command {
    let mut python = command(installed("venv/bin/python").to_str().unwrap());
    python.arg(format!("{ROOT}/tests/sdk/python/serve.py"));
    python
}

fn oldest_django() -> Command {
    let mut python = adapter();
    python.env("PYTHONPATH", installed("oldest-django"));
    python
}

sdk_tests! {
    &GUIDE;
    psycopg: Postgres "psycopg" adapter [Agent],
    async_psycopg: Postgres "async-psycopg" adapter [Application],
    django: Postgres "django" adapter [],
    django_mariadb: MariaDb "django-pymysql" oldest_django,
    django_mysql: MySql "django-mysqlclient" adapter [],
    sqlalchemy: Postgres "flask-sqlalchemy-psycopg" adapter,
    sqlalchemy_mariadb: MariaDb "sqlalchemy-pymysql" adapter [],
    sqlalchemy_mysql: MySql "sqlalchemy-pymysql" adapter,
    async_sqlalchemy: Postgres "async-sqlalchemy-psycopg" adapter [Database],
    async_sqlalchemy_asyncpg: Postgres "async-sqlmodel-asyncpg" adapter,
    async_sqlalchemy_mariadb: MariaDb "async-sqlalchemy-aiomysql" adapter,
}

/// Returns a command that runs a script in the SDK's directory, with the virtual environment activated.
fn in_environment(script: &str) -> Command {
    let activate = installed("venv/bin/activate");
    let directory = Path::new(ROOT).join("participant/sdk/python");
    let mut command = shell(&directory, &format!("source {activate:?}; {script}"));
    command
        .env("PYTEST_ADDOPTS", "-q -p no:cacheprovider")
        .env("SYNOD_BINARY", binary("synod"));
    command
}

#[tokio::test]
async fn own_tests_pass() {
    pass_with_mariadb(in_environment("pytest")).await;
}

#[tokio::test]
async fn oldest_django_passes_its_tests_with_mysqlclient() {
    let script = "pytest tests/test_django.py tests/test_django_guide.py tests/test_interfaces.py";
    let mut pytest = in_environment(script);
    pytest
        .env("DJANGO_DRIVER", "mysqlclient")
        .env("PYTHONPATH", installed("oldest-django"));
    pass_with_mariadb(pytest).await;
}

async fn pass_with_mariadb(mut pytest: Command) {
    let mariadb = PrivateServer::mariadb().unwrap();
    pytest.env("MYSQL_URL", mariadb.create_database("own").unwrap());
    let output = succeed(pytest).await;
    assert!(!output.contains("SKIPPED"), "{output}");
}

#[tokio::test]
async fn tutorial_works_in_an_empty_project() {
    let version = env!("CARGO_PKG_VERSION").replace("-rc.", "rc");
    let tutorial = Tutorial {
        pages: &GUIDE,
        package: &installed(&format!("synod_sdk-{version}-py3-none-any.whl")),
        prepare: &format!(
            "export PIP_CONSTRAINT={ROOT}/participant/sdk/python/tests/requirements.txt PIP_NO_COMPILE=0"
        ),
        activate: "source .venv/bin/activate",
        test_summary: "1 passed",
    };
    tutorial.follow().await;
}
