//! The Java SDK, from its built jars.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use synod_conformance::PrivateServer;
use synod_rigs::cluster::Cluster;
use synod_rigs::process::{ChildProcess, ReservedPort, binary, command, command_in_path};
use synod_rigs::{eventually, wait_for_listener};
use synod_sdk_tests::sql::Sql;
use synod_sdk_tests::tutorial::{Tutorial, code, guide, jdbc_url, shell, succeed};
use synod_sdk_tests::{Adapter, Engine, Escape, World, grpc, sdk_tests};
use tokio::process::Command;

static GUIDE: LazyLock<String> = LazyLock::new(|| guide("java"));

/// These processes run briefly, so the optimizing compiler would only take CPU time.
const JAVA_OPTIONS: &str = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx400m";

fn installed(path: &str) -> PathBuf {
    Path::new(&std::env::var("SDK_JAVA").expect("`./tests/run --integration` sets it")).join(path)
}

/// Runs a class of the project `boot3` or `boot4`.
fn java(project: &str, class: &str) -> Command {
    let mut java = command_in_path("java");
    java.current_dir(installed(project).join("target"))
        .args(JAVA_OPTIONS.split(' '));
    java.args(["-cp", "classes:dependency/*", class]);
    java
}

fn plain() -> Command {
    java("boot4", "adapter.PlainAdapter")
}

fn boot3() -> Command {
    java("boot3", "adapter.spring.SpringAdapter")
}

fn boot4() -> Command {
    java("boot4", "adapter.spring.SpringAdapter")
}

sdk_tests! {
    &GUIDE;
    jdbc_on_postgres: Postgres "jdbc-postgresql" plain {Unregistered} [Application],
    jdbc_template_on_mariadb: MariaDb "template-mariadb feign" boot4 {Unregistered, Lookup},
    jooq_on_postgres: Postgres "jooq-postgresql druid dynamic interface" boot4 {Unregistered, Lookup},
    jpa_on_mysql: MySql "jpa-mysql resttemplate" boot3 {Unregistered, Lookup},
    jpa_on_postgres: Postgres "jpa-postgresql restclient" boot4 {Unregistered, Lookup} [Agent],
    mybatis_on_mysql: MySql "mybatis-mysql druid dynamic feign" boot3 {Unregistered, Lookup},
}

#[tokio::test]
async fn grpc_calls_work_with_tonic() {
    let (engine, integration, command) = (Engine::Postgres, "grpc-postgresql", plain);
    grpc::check(
        &mut World::start(Adapter {
            engine,
            integration,
            command,
            undetected: &[Escape::Unregistered],
        })
        .await,
    )
    .await;
}

#[tokio::test]
async fn own_tests_pass() {
    run_own_tests("").await;
}

#[tokio::test]
async fn suite_passes_on_boot_3() {
    run_own_tests("-Dboot3").await;
}

/// Runs them in a copy, because concurrent builds cannot share a directory.
async fn run_own_tests(options: &str) {
    let mariadb = PrivateServer::mariadb().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let sdk = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../participant/sdk/java");
    let script =
        format!("tar --dereference -cC {sdk:?} --exclude target . | tar -x; mvn --batch-mode {options} test");
    let mut tests = shell(copy.path(), &script);
    tests
        .env("MYSQL_URL", mariadb.url())
        .env("SYNOD_BINARY", binary("synod"));
    let output = succeed(tests).await;
    let total = output.lines().rfind(|line| line.contains("Tests run: "));
    assert!(total.is_some_and(|line| line.ends_with("Skipped: 0")), "{output}");
}

#[tokio::test]
async fn reference_builds() {
    succeed(shell(
        &installed("sdk"),
        "mvn --batch-mode --quiet -DskipTests javadoc:javadoc",
    ))
    .await;
}

#[tokio::test]
async fn boot_2_is_rejected_by_name() {
    let script = "mvn --batch-mode --quiet dependency:copy-dependencies
        ! java -cp 'target/dependency/*' org.springframework.boot.SpringApplication";
    let output = succeed(shell(&installed("boot3/boot2"), script)).await;
    let expected = "Synod does not support Spring Boot 2.7.18; use Spring Boot 3.5 or 4";
    assert!(output.contains(expected), "{output}");
}

#[tokio::test]
async fn tutorial_works_in_an_empty_project() {
    let export_options = format!("export JAVA_TOOL_OPTIONS='{JAVA_OPTIONS}'");
    let tutorial = Tutorial {
        pages: &GUIDE,
        package: &installed("sdk"),
        prepare: &export_options,
        activate: &export_options,
        test_summary: "Tests run: 3, Failures: 0, Errors: 0, Skipped: 0",
    };
    tutorial.follow().await;
}

#[tokio::test]
async fn plain_jpa_service_joins_after_the_patch_in_the_readme() {
    let (project, patch) = (installed("boot3/plain"), code(&GUIDE, "diff"));
    let changes = patch
        .lines()
        .filter(|line| !line.starts_with("+++") && !line.starts_with("---"));
    assert!(changes.filter(|line| line.starts_with(['+', '-'])).count() <= 10);
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("synod.patch"), patch).unwrap();
    let build = format!(
        "cp -r {project:?}/. .; git apply --unidiff-zero synod.patch; mvn --batch-mode --quiet package"
    );
    succeed(shell(directory.path(), &build)).await;

    let (server, port) = (PrivateServer::postgres().unwrap(), ReservedPort::take());
    let (url, cluster) = (
        server.create_database("plain").unwrap(),
        Cluster::start("plain", directory.path()).await,
    );
    let socket = directory.path().join("agent.sock");
    let mut agent = command("synod");
    agent
        .args([
            "agent",
            "--name=shop",
            "--endpoints",
            &cluster.addresses(),
            "--database",
            &url,
            "--listen",
        ])
        .arg(&socket);
    let mut agent = ChildProcess::start("agent", agent, directory.path());
    agent.line("listening").await;
    let mut service = shell(
        directory.path(),
        &format!("exec java {JAVA_OPTIONS} -jar target/plain.jar >&2"),
    );
    service
        .env("SYNOD_AGENT", format!("unix://{}", socket.display()))
        .env("SPRING_DATASOURCE_URL", jdbc_url(&url))
        .env("SERVER_PORT", port.address().rsplit_once(':').unwrap().1);
    let mut service = ChildProcess::start("service", service, directory.path());
    wait_for_listener(&mut service, &port.address()).await;

    let (participant, http) = (cluster.participant().await, reqwest::Client::new());
    for (item, commits) in [("bolt", false), ("nut", true)] {
        let (txn, request) = (
            participant.begin(),
            http.post(format!("http://{}/reservations/{item}", port.address())),
        );
        assert_eq!(
            txn.send(request).await.unwrap().status(),
            200,
            "{}",
            service.log_output()
        );
        match commits {
            true => drop(txn.commit().await.unwrap()),
            false => txn.abort("a test").await.unwrap(),
        }
    }
    eventually("only the committed reservation exists", async || {
        let select = "SELECT item FROM reservation UNION ALL SELECT gid FROM pg_prepared_xacts";
        Sql::connect(&url).await.unwrap().run(select).await.unwrap() == ["nut"]
    })
    .await;
}
