//! The TypeScript SDK, from its built tarball.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use synod_rigs::process::{binary, command, command_in_path};
use synod_sdk_tests::tutorial::{Tutorial, files, guide, shell, succeed};
use synod_sdk_tests::{Adapter, Engine, World, rules, sdk_tests};
use tokio::process::Command;
use tokio::sync::Mutex;

static GUIDE: LazyLock<String> = LazyLock::new(|| guide("typescript"));

/// The scripts for tests each rebuild the SDK in the same directory.
static SDK_DIRECTORY: Mutex<()> = Mutex::const_new(());

fn installed(path: &str) -> PathBuf {
    Path::new(&std::env::var("SDK_TYPESCRIPT").expect("`./tests/run --integration` sets it")).join(path)
}

fn adapter() -> Command {
    let mut node = command_in_path("node");
    node.arg(installed("adapter/adapter.ts"));
    node
}

sdk_tests! {
    &GUIDE;
    pg: Postgres "pg express fetch" adapter [Agent],
    drizzle: Postgres "pg+drizzle express fetch" adapter [Application],
    prisma: Postgres "pg+prisma express fetch" adapter [Database],
    mysql2: MariaDb "mysql2 http fetch" adapter [Leader],
    mysql2_mysql: MySql "mysql2 http fetch" adapter,
    typeorm: Postgres "pg+typeorm nest-express axios" adapter,
    typeorm_mysql: MySql "mysql2+typeorm-0.3 nest-fastify axios" adapter,
    kysely: Postgres "pg+kysely hono fetch" adapter,
    kysely_mariadb: MariaDb "mysql2+kysely web fetch" adapter,
    sequelize: Postgres "pg+sequelize fastify fetch" adapter,
    sequelize_mysql: MySql "mysql2+sequelize fastify axios" adapter,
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
        undetected: &[],
    };
    let mut world = World::start(with("pg+prisma express fetch", adapter)).await;
    rules::check_with(&mut world, with("async-sqlalchemy-psycopg", python)).await;
}

#[tokio::test]
async fn own_tests_pass() {
    let _directory = SDK_DIRECTORY.lock().await;
    let mariadb = synod_conformance::PrivateServer::mariadb().unwrap();
    let mut tests = shell(&installed("sdk"), "npm test");
    tests
        .env("MYSQL_URL", mariadb.create_database("own").unwrap())
        .env("SYNOD_BINARY", binary("synod"));
    let output = succeed(tests).await;
    assert!(output.contains(" skipped 0"), "{output}");
}

#[tokio::test]
async fn applications_with_nest_and_next_pass_their_tests() {
    let _directory = SDK_DIRECTORY.lock().await;
    let mut tests = shell(&installed("sdk"), "npm run test:applications");
    tests.env("SYNOD_BINARY", binary("synod"));
    succeed(tests).await;
}

/// Node.js runs the guide's files without checking their types.
#[tokio::test]
async fn guide_passes_the_type_checker() {
    std::fs::create_dir_all(installed("adapter/tutorial")).unwrap();
    for (path, source) in files(&GUIDE) {
        std::fs::write(installed("adapter/tutorial").join(path), source).unwrap();
    }
    succeed(shell(&installed("adapter"), "../sdk/node_modules/.bin/tsc")).await;
}

#[tokio::test]
async fn tutorial_works_in_an_empty_project() {
    let tutorial = Tutorial {
        pages: &GUIDE,
        package: &installed(concat!("sdk/synod-sdk-", env!("CARGO_PKG_VERSION"), ".tgz")),
        prepare: &format!(
            "[ -e package.json ] || {{ echo '{{}}' > package.json; cp {:?} .; }}",
            installed("sdk/package-lock.json")
        ),
        activate: "",
        test_summary: "pass 1",
    };
    tutorial.follow().await;
}
