//! The Python SDK, from its built wheel.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use synod_conformance::PrivateServer;
use synod_processes::process::{binary, command};
use synod_sdk_tests::sdk_tests;
use synod_sdk_tests::tutorial::{Tutorial, guide, shell, succeed};
use tokio::process::Command;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
static GUIDE: LazyLock<String> = LazyLock::new(|| guide("python"));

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
    &GUIDE;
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
async fn own_tests_pass() {
    pass_with_mariadb(in_environment(OLDEST, "pytest")).await;
}

#[tokio::test]
async fn django_tests_pass_with_mysqlclient_on_the_newest_python() {
    let script = "pytest tests/test_django.py tests/test_django_guide.py tests/test_interfaces.py";
    let mut pytest = in_environment(NEWEST, script);
    pytest.env("DJANGO_DRIVER", "mysqlclient");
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
