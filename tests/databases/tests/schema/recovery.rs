//! Prepared branches in tables that no service can start on.

use synod_conformance::PrivateServer;
use synod_rigs::console::ConsoleProcess;
use synod_rigs::process::{command, run};

use super::Release::{Current, Next};
use super::deployment::{Deployment, ServiceInstance, create_database, effects};
use super::{BEFORE_FIRST_RELEASE, next_version, sql};
use crate::database_cli::database;

const EDITED_MIGRATION: &str = "UPDATE synod_schema SET checksum_1 = 'other'";

const EDITED_FUNCTION: &str =
    "CREATE OR REPLACE FUNCTION synod.lock_topic(topic TEXT) RETURNS VOID LANGUAGE sql AS ''";

const EDITED_PROCEDURE: &str =
    "ALTER PROCEDURE synod_lock_topic COMMENT 'Synod procedure version 1, checksum other'";

#[tokio::test(flavor = "multi_thread")] // Covers J9.
#[ignore = "needs PostgreSQL and MariaDB"]
async fn branches_are_recovered_from_tables_that_every_other_command_rejects() {
    let (postgres, mysql) = (PrivateServer::postgres().unwrap(), crate::start_mysql().unwrap());
    let deployment = Deployment::start().await;
    let check_server = async |server: &PrivateServer, edited_routine: (&str, &str)| {
        let next = next_version(server.url());
        let incompatible_migration = format!(
            "ALTER TABLE synod_schema ADD COLUMN checksum_{next} VARCHAR(64) NOT NULL DEFAULT 'later', \
             ADD COLUMN oldest_compatible_{next} BIGINT NOT NULL DEFAULT {next}"
        );
        let too_new = format!("require schema version {next}");
        for (change, expected) in [
            (EDITED_MIGRATION, "has the checksum other"),
            (&*incompatible_migration, &*too_new),
            (BEFORE_FIRST_RELEASE, "a build before Synod 0.1.0"),
            edited_routine,
        ] {
            let url = create_database(server).await;
            let instance = deployment.spawn(Current, &url).listening().await;
            sql(&url, change).await;
            let committed = abandon_branches(&deployment, instance).await;
            assert_rejected(&deployment, &url, expected).await;
            recover(&deployment, &url, &committed).await;
        }
        check_blocked_migration(&deployment, server).await;
    };
    tokio::join!(
        check_server(&postgres, (EDITED_FUNCTION, "differs from its migration")),
        check_server(&mysql, (EDITED_PROCEDURE, "has the checksum other")),
    );
    deployment.cluster.wait_all_delivered().await;
}

/// The last instance of one release leaves prepared branches to the first of the next.
async fn check_blocked_migration(deployment: &Deployment, server: &PrivateServer) {
    let url = create_database(server).await;
    let instance = deployment.spawn(Current, &url).listening().await;
    let committed = abandon_branches(deployment, instance).await;
    let upgraded = deployment.spawn(Next, &url).blocked().await;
    recover(deployment, &url, &committed).await;
    upgraded.listening().await;
}

/// Kills the instance before one of its branches commits and another aborts. Returns the committed order.
async fn abandon_branches(deployment: &Deployment, instance: ServiceInstance) -> String {
    let committed = deployment.prepare(&[instance.address()]).await;
    let aborted = deployment.prepare(&[instance.address()]).await;
    drop(instance);
    committed.txn.commit().await.unwrap();
    aborted.txn.abort("requested").await.unwrap();
    committed.name
}

/// Checks the agent, the CLI and the console.
async fn assert_rejected(deployment: &Deployment, url: &str, expected: &str) {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("agent.sock");
    let agent = ["agent", "--name", "orders", "--listen", socket.to_str().unwrap()];
    for arguments in [&agent[..], &["outbox", "list"]] {
        let mut synod = command("synod");
        synod.args(arguments).args(["--database", url]);
        let output = run(synod).await;
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success() && error.contains(expected),
            "{arguments:?}: {error}"
        );
    }
    let console = ConsoleProcess::start(&deployment.cluster, None, &["--database", url]).await;
    console.wait_for_page("/outboxes", &[expected]).await;
}

async fn recover(deployment: &Deployment, url: &str, committed: &str) {
    let (listed, _) = database(&["in-doubt", url], 0).await;
    assert!(listed.contains("BRANCH"), "{listed}");
    database(
        &["recover", url, "--endpoints", &deployment.cluster.addresses()],
        0,
    )
    .await;
    assert_eq!(sql(url, crate::list_prepared(url)).await, [""; 0]);
    assert_eq!(effects(url, "orders").await, [committed]);
}
