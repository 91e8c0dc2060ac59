//! Follows the pages and tabs for Rust in `coordinator/docs/develop`: builds their code in an empty crate, runs their SQL, starts
//! their services and replays their transcripts. Only the addresses and the path to the library are replaced.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};
use synod::stores::postgres::PostgresDatabase;
use synod::testing::Coordinator;
use synod_conformance::PrivateServer;
use synod_rigs::dev::DevCluster;
use synod_rigs::eventually;
use synod_rigs::markdown::{blocks, curl};
use synod_rigs::process::{self, ChildProcess, ReservedPort, command};
use synod_sdk_tests::tutorial::{RunningShop, code, exchanges, files, guide, wait_for_rows};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::sync::Mutex;

#[tokio::test]
#[ignore = "tutorial"]
async fn http_services_build_without_grpc_and_match_the_transcript() {
    let mut page = guide("rust");
    let dependencies = &code(&page, "toml");
    for name in ["tonic", "prost", "grpc"] {
        assert!(!dependencies.contains(name), "the manifest names {name}");
    }
    let directory = tempfile::tempdir().unwrap();
    let dev = DevCluster::start(directory.path(), &[]).await;
    let (_, database_address) = dev.database_url().split_once('@').unwrap();
    let (inventory, orders) = (ReservedPort::take(), ReservedPort::take());
    for (documented, actual) in [
        (
            "127.0.0.1:7401",
            dev.output.coordinators.split(',').next().unwrap(),
        ),
        ("127.0.0.1:7405", database_address.trim_end_matches("/app")),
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
    run_psql_script(&dev, &code(&page, "sql")).await;
    let _inventory = start(&binaries.join("inventory"), &inventory).await;
    let [quickstart, orders_transcript] = Vec::from_iter(blocks(&page, "console"))[..] else {
        panic!("expected two transcripts");
    };
    for (line, expected) in exchanges(quickstart) {
        let Some(sku) = line.strip_prefix("cargo run --quiet --bin buy ") else {
            wait_for_rows(&dev.url_of("orders"), line, expected).await;
            continue;
        };
        let mut buy = command(binaries.join("buy").to_str().unwrap());
        buy.arg(sku);
        let printed = process::run(buy).await.stdout;
        assert_eq!(String::from_utf8_lossy(&printed).trim_end(), expected);
    }
    let shop = RunningShop {
        service: start(&binaries.join("orders"), &orders).await,
        address: &orders.address(),
        database_url: &dev.url_of("orders"),
        coordinators: &dev.output.coordinators,
    };
    shop.check(orders_transcript, curl).await;
}

#[tokio::test]
#[ignore = "tutorial"]
async fn quickstart_commits_until_the_wallet_is_empty() {
    let (coordinator, directory) = (Coordinator::start().await.unwrap(), tempfile::tempdir().unwrap());
    let mut source = include_str!("../../../examples/quickstart/main.rs").to_owned();
    for port in 7401..=7403 {
        source = source.replace(
            &format!("http://127.0.0.1:{port}\""),
            &format!("{}\"", coordinator.address()),
        );
    }
    let dependencies = r#"[dependencies]
        synod-participant = { path = "../synod/participant" }
        tokio = { version = "1", features = ["macros", "rt-multi-thread"] }"#;
    let binaries = build("tutorial", dependencies, [("bin/quickstart.rs", &*source)]).await;
    for expected in ["committed order-1", "committed order-1", "insufficient funds"] {
        let mut quickstart = command(binaries.join("quickstart").to_str().unwrap());
        quickstart.current_dir(&directory);
        let output = process::run(quickstart).await;
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(printed.contains(expected), "{printed}");
    }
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
    // Tests share a directory for its compiled dependencies, and `--long` runs them concurrently.
    static BUILDING: Mutex<()> = Mutex::const_new(());
    let _building = BUILDING.lock().await;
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
async fn run_psql_script(dev: &DevCluster, script: &str) {
    let mut connection = PgConnection::connect(dev.database_url()).await.unwrap();
    for line in script.lines() {
        if let Some(database) = line.strip_prefix("\\c ") {
            connection = PgConnection::connect(&dev.url_of(database)).await.unwrap();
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
