//! Without `ssl.ca.location`, librdkafka searches for the system's CAs. The OpenSSL in a static binary would not find them.

use synod::outbox::{Admin, MessageFilter};
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_integration::kafka_broker::{PASSWORD, USER};
use synod_rigs::process::{ChildProcess, binary, command_in_path};

use crate::fixture::{BROKER, await_eq, create_topic};

/// In the agent's own mount namespace, the broker's certificate is the system's bundle. It has Red Hat's name, under which the
/// OpenSSL of Debian and Ubuntu does not find it either.
#[tokio::test(flavor = "multi_thread")]
async fn agent_finds_the_cas_of_the_system_where_openssl_does_not() {
    create_topic("trusted", 1, &[]).await;
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let url = server.create_database("orders").unwrap();
    std::fs::copy(BROKER.certificate_path(), directory.path().join("ca-bundle.crt")).unwrap();
    let script = r#"mount --bind "$0" /etc/ssl/certs && exec "$@""#;
    let mut agent = command_in_path("unshare");
    agent
        .args(["--map-root-user", "--mount", "sh", "-c", script])
        .args([directory.path(), &binary("synod")])
        .args(["agent", "--name=orders", "--database", &url])
        .env_remove("SSL_CERT_FILE")
        .env_remove("SSL_CERT_DIR");
    for (key, value) in [
        ("URL", &*format!("kafka://{}", BROKER.sasl_address())),
        ("TOPICS", "trusted"),
        ("PROPERTIES__SECURITY_PROTOCOL", "sasl_ssl"),
        ("PROPERTIES__SASL_MECHANISM", "SCRAM-SHA-512"),
        ("PROPERTIES__SASL_USERNAME", USER),
        ("PROPERTIES__SASL_PASSWORD", PASSWORD),
    ] {
        agent.env(format!("SYNOD_CONSUMERS__BROKER__{key}"), value);
    }
    let mut agent = ChildProcess::start("agent", agent, directory.path());
    agent.line("relaying").await;

    let store = PostgresDatabase::open(&url).await.unwrap();
    let publish = sqlx::raw_sql("SELECT synod.publish('trusted', 'order 17')");
    publish.execute(store.pool()).await.unwrap();
    let admin = Admin::outbox(&store);
    await_eq(0, async || {
        admin.list(&MessageFilter::default()).await.unwrap().len()
    })
    .await;
}
