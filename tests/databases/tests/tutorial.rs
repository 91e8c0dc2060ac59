//! Follows the guide in `participant/README.md`: builds its code in an empty crate, runs its SQL, starts its
//! services and replays its transcript. Only the addresses and the path to the library are replaced.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};
use synod::stores::postgres::PostgresDatabase;
use synod::testing::Coordinator;
use synod_conformance::PrivateServer;
use synod_processes::eventually;
use synod_processes::process::{ChildProcess, ReservedPort, command};
use synod_sdk_tests::tutorial::{RunningShop, code, files};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::markdown::curl;

const TUTORIAL: &str = include_str!("../../../participant/README.md");

#[tokio::test]
#[ignore = "tutorial"]
async fn http_services_build_without_grpc_and_match_the_transcript() {
    let dependencies = &code(TUTORIAL, "toml");
    for name in ["tonic", "prost", "grpc"] {
        assert!(!dependencies.contains(name), "the manifest names {name}");
    }
    let server = PrivateServer::postgres().unwrap();
    let coordinator = Coordinator::start().await.unwrap();
    let (inventory, orders) = (ReservedPort::take(), ReservedPort::take());
    let mut page = TUTORIAL.to_owned();
    for (documented, actual) in [
        ("127.0.0.1:7401", coordinator.address()),
        ("127.0.0.1:5432", server.url().split_once('@').unwrap().1),
        ("127.0.0.1:9001", &inventory.address()),
        ("127.0.0.1:8080", &orders.address()),
    ] {
        // Match the delimiter too, because a documented port can be a prefix of an actual one.
        for end in ['"', '/'] {
            page = page.replace(&format!("{documented}{end}"), &format!("{actual}{end}"));
        }
    }

    let sources = files(&page);
    let sources = sources
        .iter()
        .map(|(path, source)| (&path["src/".len()..], &**source));
    let binaries = build("tutorial", dependencies, sources).await;
    run_psql_script(server.url(), &code(&page, "sql")).await;
    let _inventory = start(&binaries.join("inventory"), &inventory).await;
    let shop = RunningShop {
        service: start(&binaries.join("orders"), &orders).await,
        address: &orders.address(),
        database_url: &format!("{}/orders", server.url()),
        coordinators: coordinator.address(),
    };
    shop.check(&code(&page, "console"), curl).await;
}

/// The guide quotes this. In the guide's own crate, it would compile the coordinator a second time.
#[tokio::test]
async fn testing_example_commits_on_postgres() -> Result<(), synod::BoxError> {
    let server = PrivateServer::postgres()?;
    let database_url = server.create_database("test")?;

    let coordinator = synod::testing::Coordinator::start().await?;
    let synod = coordinator.participant().await?;
    let store = PostgresDatabase::open(&database_url).await?;
    let db = synod.attach(store).await?;
    db.pool().execute("CREATE TABLE orders (id TEXT)").await?;

    let txn = synod.begin();
    let mut tx = txn.begin(&db).await?;
    tx.execute("INSERT INTO orders VALUES ('T1')").await?;
    tx.end();
    txn.commit().await?.completed(Duration::from_secs(10)).await?;

    let select = sqlx::query_scalar::<_, String>("SELECT id FROM orders");
    assert_eq!(select.fetch_all(db.pool()).await?, ["T1"]);
    Ok(())
}

/// Builds a crate outside the workspace from files under `src`, and returns the directory of its binaries. The
/// compiled dependencies are kept between runs.
pub(crate) async fn build(
    directory: &str,
    dependencies: &str,
    sources: impl IntoIterator<Item = (&str, &str)>,
) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let project = Path::new(env!("CARGO_TARGET_TMPDIR")).join(directory);
    let _is_first_run = fs::remove_dir_all(project.join("src"));
    fs::create_dir_all(project.join("src/bin")).unwrap();
    let dependencies = dependencies.replace("../synod", root.to_str().unwrap());
    // `[workspace]` keeps the crate out of the workspace that contains its directory.
    let manifest = format!("[workspace]\n[package]\nname = \"shop\"\nedition = \"2024\"\n{dependencies}\n");
    fs::write(project.join("Cargo.toml"), manifest).unwrap();
    // With the workspace's versions, every dependency has already been downloaded.
    fs::copy(root.join("Cargo.lock"), project.join("Cargo.lock")).unwrap();
    for (name, source) in sources {
        fs::write(project.join("src").join(name), source).unwrap();
    }
    let output = Command::new(env!("CARGO"))
        .args(["build", "--offline", "--quiet", "--target-dir=target"])
        .envs([("CARGO_PROFILE_DEV_DEBUG", "false"), ("CARGO_INCREMENTAL", "0")])
        // rustup's `rustc` would obey the toolchain file that a dependency may ship.
        .env("RUSTC", Path::new(env!("CARGO")).with_file_name("rustc"))
        .current_dir(&project)
        .kill_on_drop(true)
        .output()
        .await
        .unwrap();
    let diagnostics = String::from_utf8_lossy(&output.stderr);
    let has_compiler_warnings = diagnostics.contains("-->");
    assert!(output.status.success() && !has_compiler_warnings, "{diagnostics}");
    project.join("target/debug")
}

/// Runs a script that has one statement or `\c DATABASE` per line.
async fn run_psql_script(server_url: &str, script: &str) {
    let mut connection = PgConnection::connect(server_url).await.unwrap();
    for line in script.lines() {
        if let Some(database) = line.strip_prefix("\\c ") {
            let url = format!("{server_url}/{database}");
            connection = PgConnection::connect(&url).await.unwrap();
        } else {
            let statement = sqlx::raw_sql(AssertSqlSafe(line));
            statement.execute(&mut connection).await.unwrap();
        }
    }
}

async fn start(binary: &Path, port: &ReservedPort) -> ChildProcess {
    let name = binary.to_str().unwrap();
    let service = ChildProcess::spawn(name, command(name));
    let connect = async || TcpStream::connect(port.address()).await.ok();
    eventually(&format!("{name} listens"), connect).await;
    service
}
