//! `synod database` with real servers: recovery before a migration, rebinding, DDL, schemas and TLS.

use std::process::Stdio;
use std::time::Duration;

use synod::resource::{BranchContext, ResourceManager};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::{PostgresDatabase, PostgresOptions};
use synod::{ClusterId, Participant, Transaction, TransactionOptions};
use synod_conformance::PrivateServer;
use synod_rigs::bank::MoveRequest;
use synod_rigs::bank::bank_client::BankClient;
use synod_rigs::cluster::Cluster;
use synod_rigs::process::{ChildProcess, ReservedPort, command, run};
use synod_rigs::{STEP_TIMEOUT, eventually};
use synod_snapshots::{transcript, without_numbers};
use tempfile::TempDir;
use tokio::io::AsyncBufReadExt as _;
use tonic::transport::Endpoint;

use crate::bank::{create_database, start_service};
use crate::{CLUSTER_ID, branch};

const NEXT: ClusterId = ClusterId([8; 16]);

/// A deadline that no test reaches.
pub(crate) const LONG: Duration = Duration::from_secs(240);

/// Runs a script and returns the first column of its rows, which must be text.
pub(crate) async fn sql(url: &str, script: &str) -> Vec<String> {
    let [rows] = crate::query(url, [script]).await.unwrap();
    rows
}

/// Returns the name of the table `synod_resource` for a statement.
fn resource_table(url: &str) -> &'static str {
    match url.starts_with("postgres:") {
        true => "synod.synod_resource",
        false => "synod_resource",
    }
}

async fn synod_tables(url: &str) -> Vec<String> {
    sql(
        url,
        "SELECT table_name FROM information_schema.tables WHERE table_name LIKE 'synod%'",
    )
    .await
}

/// Runs `synod database` and asserts its exit code. Returns stdout and stderr.
pub(crate) async fn database(arguments: &[&str], code: i32) -> (String, String) {
    let mut synod = command("synod");
    synod.arg("database").args(arguments);
    let output = run(synod).await;
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert_eq!(
        output.status.code(),
        Some(code),
        "{arguments:?}: {stdout}{stderr}"
    );
    (stdout, stderr)
}

async fn rebind(url: &str, options: &[&str], code: i32) -> String {
    let (from, to) = (CLUSTER_ID.to_string(), NEXT.to_string());
    let command = [
        "rebind",
        url,
        "--from",
        &from,
        "--to",
        &to,
        "--author",
        "ann",
        "--reason",
        "a new cluster",
    ];
    database(&[&command[..], options].concat(), code).await.1
}

/// A cluster, an initiator, and the only instance of a service.
pub(crate) struct Deployment {
    pub(crate) url: String,
    pub(crate) cluster: Cluster,
    pub(crate) initiator: Participant,
    pub(crate) service: ChildProcess,
    port: ReservedPort,
    _directory: TempDir,
}

impl Deployment {
    pub(crate) async fn start(server: &PrivateServer) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let url = create_database(server, &["ada", "bob"].map(String::from), 0).await;
        let mut cluster = Cluster::new("deploy", directory.path()).with_stable_leader();
        cluster.start_all().await;
        let initiator = cluster.participant().await;
        let port = ReservedPort::take();
        let arguments = ["grpc", &port.address(), &url, &cluster.addresses()];
        let service = start_service("service", arguments, directory.path()).await;
        Self {
            url,
            cluster,
            initiator,
            service,
            port,
            _directory: directory,
        }
    }

    /// Returns an undecided transaction whose branch in the service is prepared.
    pub(crate) async fn deposit(&self, account: &str, deadline: Duration) -> Transaction {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.port.address())).unwrap();
        let channel = endpoint.connect_lazy();
        // The service rejects calls until it has attached its database.
        eventually("the service prepares a branch", async || {
            let txn = self
                .initiator
                .begin_with(TransactionOptions::default().deadline(deadline))
                .unwrap();
            let leg = MoveRequest {
                transfer: account.to_owned(),
                account: account.to_owned(),
                amount: 5,
                ..MoveRequest::default()
            };
            let moved = txn.client(&channel, BankClient::new).r#move(leg).await;
            moved.ok().map(|_| txn)
        })
        .await
    }
}

/// Follows the runbook "Migrate a service's database". `waiting` lists the statements that are
/// waiting for a lock.
async fn check_recipe(server: &PrivateServer, waiting: &str) {
    let deployment = Deployment::start(server).await;
    let committed = deployment.deposit("ada", LONG).await;
    let undecided = deployment.deposit("bob", Duration::from_secs(12)).await;
    let gtids = [committed.gtid(), undecided.gtid()].map(|gtid| gtid.to_string());
    let Deployment {
        url,
        cluster,
        service,
        ..
    } = deployment;
    service.kill().await;
    committed.commit().await.unwrap();

    let migrated = url.clone();
    let migration =
        tokio::spawn(async move { sql(&migrated, "ALTER TABLE accounts ADD COLUMN note TEXT").await });
    eventually("the migration waits", async || sql(&url, waiting).await.pop()).await;
    let (listed, _) = database(&["in-doubt", &url], 0).await;
    assert!(gtids.iter().all(|gtid| listed.contains(gtid)), "{listed}");
    assert!(!migration.is_finished(), "the migration waits for the branches");

    let guide = include_str!("../../../coordinator/docs/operate/migrate-a-database.md");
    let recipe = guide
        .lines()
        .find_map(|line| line.strip_prefix("synod database recover"));
    let mut recover = command("synod");
    recover.args(["database", "recover", "--endpoints", &cluster.addresses()]);
    recover.args(
        recipe
            .expect("the guide has the command")
            .split_whitespace()
            .take_while(|word| *word != "&&"),
    );
    recover.env("SYNOD_DATABASE_URL", &url);
    let output = run(recover).await;
    assert!(output.status.success(), "{output:?}");

    tokio::time::timeout(STEP_TIMEOUT, migration)
        .await
        .unwrap()
        .unwrap();
    let paid = sql(
        &url,
        "SELECT name FROM accounts WHERE balance = 5 AND note IS NULL",
    )
    .await;
    assert_eq!(paid, ["ada"], "only the committed transaction is applied");
    let (listed, _) = database(&["in-doubt", &url], 0).await;
    assert!(listed.ends_with("no branch is in doubt\n"), "{listed}");
    cluster.wait_all_delivered().await;
    undecided.commit().await.expect_err("the transaction is aborted");
}

/// Returns the printed setup, without the part that needs MySQL's command-line client.
async fn tables_ddl(url: &str) -> String {
    let (script, _) = database(&["schema", url], 0).await;
    script.split("DELIMITER").next().unwrap().to_owned()
}

#[tokio::test]
async fn recover_unblocks_a_migration_on_postgres() {
    let waiting = "SELECT query FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
    check_recipe(&PrivateServer::postgres().unwrap(), waiting).await;
}

#[tokio::test]
async fn recover_unblocks_a_migration_on_mysql() {
    let waiting = "SELECT info FROM information_schema.processlist WHERE info LIKE 'ALTER%' AND time >= 1";
    check_recipe(&crate::start_mysql().unwrap(), waiting).await;
}

/// T1: `recover` does not abort the transaction of a slow initiator.
#[tokio::test]
async fn recover_waits_only_for_the_branches_that_were_prepared_at_its_start() {
    let server = PrivateServer::postgres().unwrap();
    let deployment = Deployment::start(&server).await;
    let (url, addresses) = (&deployment.url, deployment.cluster.addresses());
    let first = deployment.deposit("ada", LONG).await;
    let unreachable = ReservedPort::take();
    for endpoints in [&addresses, &unreachable.address()] {
        let (listed, _) = database(&["recover", url, "--endpoints", endpoints, "--timeout", "5"], 1).await;
        assert!(listed.contains(&first.gtid().to_string()), "{listed}");
    }

    let mut recover = command("synod");
    recover.args(["database", "recover", url, "--endpoints", &addresses]);
    recover.stderr(Stdio::piped());
    let mut recover = ChildProcess::spawn("recover", recover);
    let mut lines = recover.take_stderr().lines();
    while !lines
        .next_line()
        .await
        .unwrap()
        .unwrap()
        .contains("branches to recover: 1")
    {}
    let second = deployment.deposit("bob", LONG).await;
    first.commit().await.unwrap();
    assert_eq!(recover.wait().await, Some(0));
    second.commit().await.unwrap();
}

/// Prepares a branch of [`CLUSTER_ID`] that inserts an order.
macro_rules! prepare_order {
    ($store:expr) => {{
        let context = branch(LONG);
        $store.identity(Some(CLUSTER_ID)).await.unwrap();
        let mut tx = $store.begin(&context).await.unwrap();
        let insert = sqlx::query("INSERT INTO orders VALUES ('bolt')");
        insert.execute(&mut *tx).await.unwrap();
        $store.prepare(&context, tx).await.unwrap();
        context
    }};
}

/// Follows a database from empty to rebound. At each stage, the subcommands must leave it alone if it is not
/// the one that they expect.
async fn check_wrong_database_and_rebind<S: ResourceManager>(
    url: &str,
    open: impl AsyncFn() -> S,
    prepare: impl AsyncFn(&S) -> BranchContext,
) {
    let transcript = transcript!();
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("other", directory.path()).await;
    let recover = ["recover", url, "--endpoints", &cluster.addresses()];
    let assert_all_reject = async |case: &str| {
        for error in [
            database(&["in-doubt", url], 1).await.1,
            database(&recover, 1).await.1,
            rebind(url, &[], 1).await,
        ] {
            // On MySQL, the schema is the database.
            transcript.add(case, error.replace("in `shop`", "in `synod`"));
        }
    };
    let ddl = tables_ddl(url).await;
    assert_all_reject("an empty database").await;
    assert_eq!(synod_tables(url).await, [""; 0]);

    sql(url, &format!("CREATE TABLE orders (sku VARCHAR(40)); {ddl}")).await;
    assert_all_reject("an unused database").await;
    assert_eq!(
        sql(
            url,
            &format!("SELECT 'unused' FROM {} WHERE id = ''", resource_table(url))
        )
        .await,
        ["unused"]
    );

    drop(open().await);
    database(&recover, 0).await;
    let store = open().await;
    assert_eq!(
        store.identity(None).await.unwrap().cluster_id,
        None,
        "`recover` does not bind"
    );

    let first = prepare(&store).await;
    let name = first.branch.to_string();
    transcript.add("a running service", without_numbers(rebind(url, &[], 1).await));
    drop(store);
    let (listed, error) = database(&recover, 1).await;
    assert!(error.contains(&CLUSTER_ID.to_string()), "{error}");
    transcript.add("another coordinator", error);
    assert!(listed.contains(&name), "{listed}");

    let error = rebind(url, &[], 1).await;
    assert!(error.contains(&name), "{error}");
    rebind(url, &["--commit", &name], 0).await;
    assert_eq!(sql(url, "SELECT sku FROM orders").await, ["bolt"]);
    let store = open().await;
    let next = BranchContext {
        cluster_id: NEXT,
        ..branch(LONG)
    };
    store.begin(&next).await.map(drop).unwrap();
    let rejected = store.begin(&first).await.map(drop);
    rejected.expect_err("the branch belongs to the old coordinator");
}

#[tokio::test]
async fn only_rebind_changes_the_binding_of_a_postgres_database() {
    let server = PrivateServer::postgres().unwrap();
    let url = server.create_database("shop").unwrap();
    let open = async || PostgresDatabase::open(&url).await.unwrap();
    check_wrong_database_and_rebind(&url, open, async |store: &PostgresDatabase| prepare_order!(store)).await;
}

#[tokio::test]
async fn unsupported_certificate_of_a_postgres_server_is_explained() {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let setup = "COPY (SELECT WHERE false) TO PROGRAM 'openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
                 -sha512 -subj /CN=test -addext basicConstraints=CA:FALSE -keyout server.key -out server.crt';
                 SELECT pg_read_file('server.crt')";
    let certificate = directory.path().join("server.crt");
    std::fs::write(&certificate, server.sql(setup, None).unwrap()).unwrap();
    server.start_with(&[("ssl", "on")]).unwrap();
    let url = format!(
        "{}/postgres?sslmode=verify-full&ssl-ca={}",
        server.url(),
        certificate.display()
    );
    let (_, error) = database(&["in-doubt", &url], 1).await;
    assert!(
        error.contains("signed with an unsupported algorithm") && !error.contains('{'),
        "{error}"
    );
}

#[tokio::test]
async fn only_rebind_changes_the_binding_of_a_mysql_database() {
    let server = crate::start_mysql().unwrap();
    let url = server.create_database("shop").unwrap();
    let open = async || MySqlDatabase::open(&url).await.unwrap();
    check_wrong_database_and_rebind(&url, open, async |store: &MySqlDatabase| prepare_order!(store)).await;
}

/// The service's role needs TLS and a password, cannot create tables, and keeps Synod's in their own schema.
#[tokio::test]
async fn postgres_with_tls_and_a_schema_is_recovered() {
    const SCHEMA: &str = "Two Phase";
    let directory = tempfile::tempdir().unwrap();
    let server = PrivateServer::postgres().unwrap();
    let admin = server.create_database("shop").unwrap();
    let (_, address) = server.url().split_once('@').unwrap();
    let (ip, _) = address.split_once(':').unwrap();
    // The server runs these commands, so that the files are in its data directory and belong to its user.
    // Debian's PostgreSQL packages depend on `openssl`.
    let setup = format!(
        "COPY (SELECT WHERE false) TO PROGRAM 'openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
         -subj /CN=test -addext subjectAltName=IP:{ip} -addext basicConstraints=CA:FALSE -keyout server.key -out server.crt';
         COPY (VALUES ('host all postgres all trust'), ('hostssl all shop all scram-sha-256')) TO PROGRAM 'cat > pg_hba.conf';
         SELECT pg_read_file('server.crt')"
    );
    let certificate = directory.path().join("server.crt");
    std::fs::write(&certificate, sql(&admin, &setup).await.concat()).unwrap();
    let (ddl, _) = database(&["schema", "postgres://", "--schema", SCHEMA], 0).await;
    let tables = format!(
        "CREATE ROLE shop LOGIN PASSWORD 'hunter2'; CREATE TABLE orders (sku TEXT); {ddl}
         GRANT USAGE ON SCHEMA \"{SCHEMA}\" TO shop; GRANT USAGE ON ALL SEQUENCES IN SCHEMA \"{SCHEMA}\" TO shop;
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public, \"{SCHEMA}\" TO shop"
    );
    sql(&admin, &tables).await;
    server.stop().unwrap();
    server.start_with(&[("ssl", "on")]).unwrap();

    let plain = format!("postgres://shop:hunter2@{address}/shop");
    let url = format!("{plain}?sslmode=verify-full&ssl-ca={}", certificate.display());
    let cluster = Cluster::start("tls", directory.path()).await;
    let (_, cluster_id) = cluster.leader_client().await;
    let store = PostgresOptions::default()
        .schema(SCHEMA)
        .open(&url)
        .await
        .unwrap();
    store.identity(Some(cluster_id)).await.unwrap();
    let context = BranchContext {
        cluster_id,
        ..branch(Duration::from_secs(8))
    };
    let mut tx = store.begin(&context).await.unwrap();
    let insert = sqlx::query("INSERT INTO orders VALUES ('bolt')");
    insert.execute(&mut *tx).await.unwrap();
    store.prepare(&context, tx).await.unwrap();
    drop(store);

    for (url, schema, expected) in [
        (format!("{plain}?sslmode=disable"), SCHEMA, "no encryption"),
        (format!("{plain}?sslmode=verify-full"), SCHEMA, "certificate"),
        (
            url.replace("hunter2", "hunter22"),
            SCHEMA,
            "password authentication failed",
        ),
        (url.clone(), "public", "there is no table `synod_resource`"),
    ] {
        let (_, error) = database(&["in-doubt", &url, "--schema", schema, "--log", "trace"], 1).await;
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
    let (listed, _) = database(&["in-doubt", &url, "--schema", SCHEMA], 0).await;
    assert!(listed.contains(&context.branch.to_string()), "{listed}");
    database(
        &[
            "recover",
            &url,
            "--schema",
            SCHEMA,
            "--endpoints",
            &cluster.addresses(),
        ],
        0,
    )
    .await;
    assert_eq!(
        sql(
            &admin,
            "SELECT gid FROM pg_prepared_xacts UNION SELECT sku FROM orders"
        )
        .await,
        [""; 0]
    );
}
