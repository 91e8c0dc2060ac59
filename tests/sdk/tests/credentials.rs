//! The agent's privileges, a rotation with two logins, and the renewal of an SDK's certificate.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use synod_rigs::certificates::Certificates;
use synod_rigs::process::{self, ChildProcess, command};
use synod_sdk_tests::logins::{Logins, ROLE, with_login};
use synod_sdk_tests::sql::Sql;
use synod_sdk_tests::wire::{VERSION, Wire};
use synod_sdk_tests::{Engine, World, faults, rules};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

use crate::{adapter, mysql};

/// A transaction of the first agent, whose SQL the test runs itself.
struct Branch {
    wire: Wire,
    sql: Sql,
    scripts: Value,
}

impl Branch {
    async fn begin(world: &World, login: &str, deadline_ms: u64) -> sqlx::Result<Self> {
        let mut sql = Sql::connect(&with_login(&world.database_url("a"), login)).await?;
        if world.adapter.engine == Engine::Postgres {
            sql.run("BEGIN").await?;
        }
        let mut wire = Wire::connect(&world.socket(0)).await?;
        wire.request(&json!({ "op": "begin", "deadline_ms": deadline_ms }))
            .await?;
        let scripts = wire.request(&json!({ "op": "branch", "database": "a" })).await?;
        let mut branch = Self { wire, sql, scripts };
        branch.run_script("begin").await?;
        Ok(branch)
    }

    async fn run_script(&mut self, name: &str) -> sqlx::Result<()> {
        for statement in self.scripts[name].as_array().unwrap() {
            self.sql.run(statement.as_str().unwrap()).await?;
        }
        Ok(())
    }

    /// Locks a row, and disables the server's timeouts, so that only an agent can free it.
    async fn stall(&mut self, engine: Engine) {
        let disable = match engine {
            Engine::Postgres => {
                "SELECT set_config(name, '0', true) FROM pg_settings \
                 WHERE name IN ('idle_in_transaction_session_timeout', 'transaction_timeout')"
            }
            Engine::MySql => "SET wait_timeout = DEFAULT",
            Engine::MariaDb => "SET idle_transaction_timeout = 0",
        };
        self.sql.run(&format!("{disable}; {UPDATE}")).await.unwrap();
    }
}

const UPDATE: &str = "UPDATE counters SET count = count + 1 WHERE id = 0";

fn agent(world: &World) -> Command {
    let mut agent = command("synod");
    agent
        .args(["agent", "--database", &world.login_url(0, "a")])
        .env("SYNOD_NAME", "other")
        .env("SYNOD_LISTEN", world.socket(2));
    agent
}

async fn assert_start_fails(agent: Command, expected: &str) {
    let output = process::run(agent).await;
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && stderr.contains(expected), "{stderr}");
}

async fn check_rotation(engine: Engine) {
    let mut world = World::with_logins(adapter(engine), |cluster| cluster, Logins::Two).await;
    world.start_apps().await;
    rules::check_all(&world).await;
    faults::check_rows_are_freed(&mut world).await;
    world.stop_apps().await;

    // From here on, the only agent has the new login, and the application the old one.
    world.agents[1].take().unwrap().kill().await;
    for is_agent_replaced in [false, true] {
        let mut paused = Branch::begin(&world, "blue", 5000).await.unwrap();
        paused.stall(engine).await;
        if is_agent_replaced {
            world.agents[0].take().unwrap().kill().await;
            world.start_agent(0).await;
        }
        world.query("a", UPDATE).await;
        paused.run_script("end").await.unwrap_err();
    }

    let mut last = Branch::begin(&world, "blue", 30_000).await.unwrap();
    last.sql
        .run("INSERT INTO ledger VALUES (CURRENT_USER)")
        .await
        .unwrap();
    last.run_script("end").await.unwrap();
    drop(last.sql);
    world.query("a", "DROP USER blue").await;
    let ended = last.wire.request(&json!({ "op": "end" })).await.unwrap();
    assert_eq!(ended["error"], Value::Null, "{ended}");
    assert_eq!(world.ledgers("blue").await[0].len(), 1);

    let privileges = match engine {
        Engine::Postgres => ["pg_read_all_stats", "pg_signal_backend"],
        Engine::MySql => ["PROCESS ON *.*", "CONNECTION_ADMIN ON *.*"],
        Engine::MariaDb => ["PROCESS ON *.*", "CONNECTION ADMIN ON *.*"],
    };
    for privilege in privileges {
        world.query("a", &format!("REVOKE {privilege} FROM {ROLE}")).await;
        let mut agent = agent(&world);
        agent.env("SYNOD_ROLE", ROLE);
        assert_start_fails(agent, &format!("{} TO {ROLE}", privileges[1])).await;
        world.query("a", &format!("GRANT {privilege} TO {ROLE}")).await;
    }
}

#[tokio::test] // Covers T24.
#[ignore = "harness"]
async fn agent_finishes_and_terminates_the_work_of_another_login_on_postgres() {
    check_rotation(Engine::Postgres).await;
}

#[tokio::test] // Covers T24.
#[ignore = "needs PostgreSQL and MariaDB"]
async fn agent_finishes_and_terminates_the_work_of_another_login_on_mysql() {
    check_rotation(mysql()).await;
}

#[tokio::test]
#[ignore = "harness"]
async fn printed_grants_move_an_existing_deployment_to_a_shared_role() {
    let mut world = World::without_apps(adapter(Engine::Postgres)).await;
    world
        .query("a", &format!("CREATE ROLE shared; GRANT shared TO {ROLE}"))
        .await;
    let mut schema = command("synod");
    schema.args(["database", "schema", "--role=shared", &world.login_url(0, "a")]);
    let script = String::from_utf8(process::run(schema).await.stdout).unwrap();
    let grants: String = script.lines().filter(|line| line.starts_with("GRANT")).collect();
    for database in ["a", "b"] {
        world.query(database, &grants).await;
    }
    world.agents[0].take().unwrap().kill().await;
    world.start_agent_with(0, &[("SYNOD_ROLE", "shared")]).await;

    let mut branch = Branch::begin(&world, ROLE, 30_000).await.unwrap();
    branch.run_script("end").await.unwrap();
    let ended = branch.wire.request(&json!({ "op": "end" })).await.unwrap();
    assert_eq!(ended["error"], Value::Null, "{ended}");
}

async fn check_incomplete_setup(engine: Engine) {
    let world = World::without_apps(adapter(engine)).await;
    let (other_login, routine) = match engine {
        Engine::Postgres => (
            "postgres",
            "FUNCTION synod.publish(text, bytea, text, jsonb, timestamptz)",
        ),
        _ => ("root", "PROCEDURE synod_publish"),
    };
    let preparing = async {
        Branch::begin(&world, other_login, 30_000)
            .await?
            .run_script("end")
            .await
    };
    let error = preparing.await.unwrap_err().to_string();
    assert!(error.contains("SYNOD_ROLE"), "{error}");

    world
        .query("a", &format!("REVOKE EXECUTE ON {routine} FROM {ROLE}"))
        .await;
    assert_start_fails(agent(&world), "EXECUTE").await;
    world.query("a", &format!("DROP {routine}")).await;
    assert_start_fails(agent(&world), "synod database schema").await;
}

#[tokio::test]
#[ignore = "harness"]
async fn incomplete_setup_is_rejected_with_its_remedy_on_postgres() {
    check_incomplete_setup(Engine::Postgres).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn incomplete_setup_is_rejected_with_its_remedy_on_mysql() {
    check_incomplete_setup(mysql()).await;
}

#[tokio::test]
#[ignore = "harness"]
async fn tls_connection_is_closed_before_the_expiry_but_not_within_a_scope() {
    const LIFETIME: Duration = Duration::from_secs(20);
    let world = World::without_apps(adapter(Engine::Postgres)).await;
    let mut certificates = Certificates::create(world.directory.path());
    let mut agent = agent(&world);
    agent
        .env(
            "SYNOD_TLS_DIR",
            certificates.issue("service/shop", &["127.0.0.1".to_owned()]),
        )
        .env("SYNOD_LISTEN", "127.0.0.1:0");
    let mut agent = ChildProcess::start("tls-agent", agent, world.directory.path());
    let url = agent.line("listening").await;
    let id = format!("{}/1/1/1", world.cluster.participant().await.begin().gtid());

    certificates.expires_at = SystemTime::now() + LIFETIME;
    let files = world.directory.path().join("client");
    certificates
        .sign("service/shop", &[])
        .write_to(&files, &certificates.bundle)
        .unwrap();
    let connector = synod::tls::Tls::from_dir(files).unwrap().connector();
    let mut io = BufReader::new(connector.open(url.trim_start_matches("tls://")).await.unwrap());
    let barrier = json!({ "seq": 2, "op": "barrier", "id": id, "phase": "try", "input": "1" });
    for (request, pause) in [
        (
            json!({ "seq": 1, "op": "hello", "version": VERSION }),
            Duration::ZERO,
        ),
        (barrier, LIFETIME / 2),
        (json!({ "seq": 3, "op": "end" }), Duration::ZERO),
    ] {
        io.write_all(format!("{request}\n").as_bytes()).await.unwrap();
        assert_ne!(io.read_line(&mut String::new()).await.unwrap(), 0, "{request}");
        tokio::time::sleep(pause).await;
    }
    // At the expiry, this side's read would fail instead.
    assert_eq!(io.read_line(&mut String::new()).await.unwrap(), 0);
}
