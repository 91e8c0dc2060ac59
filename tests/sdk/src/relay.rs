//! Sends messages from one agent to another, through a broker or HTTP.

use serde_json::json;
use synod_conformance::PrivateServer;
use synod_rigs::eventually;
use synod_rigs::process::{ChildProcess, command};

use crate::sql::Sql;
use crate::worker::{Worker, check_concurrency};

/// `consumer` and `source` are variables of the two agents, without their prefixes. The first gets messages on `topic`,
/// and the workers of the second, which reads the source's `TOPICS`, must receive them.
/// Both trust the certificates in `ca_file`, if it is given.
pub async fn check(topic: &str, consumer: &[(&str, &str)], source: &[(&str, &str)], ca_file: Option<&str>) {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let start = async |name: &str, table: &str, variables: &[(&str, &str)]| {
        let (url, socket) = (server.create_database(name).unwrap(), directory.path().join(name));
        let mut agent = command("synod");
        agent
            .args(["agent", "--name", name, "--database", &url, "--listen"])
            .arg(&socket);
        agent.envs(ca_file.map(|file| ("SSL_CERT_FILE", file)));
        for (key, value) in variables {
            agent.env(format!("SYNOD_{table}__BROKER__{key}"), value);
        }
        let mut agent = ChildProcess::start(name, agent, directory.path());
        // An HTTP source prints its address first.
        while !agent.line("").await.starts_with("listening") {}
        (agent, url, socket)
    };
    let (_relay, url, _) = start("orders", "CONSUMERS", &[consumer, &[("TOPICS", topic)]].concat()).await;
    let (receiver, receiver_url, socket) = start("billing", "SOURCES", source).await;
    let (_, name) = source.iter().find(|(key, _)| *key == "TOPICS").unwrap();
    check_concurrency(&socket, &receiver_url, name, &url, topic).await;

    // A slow handler holds up no other key, and is not started again, even after its message was parked.
    let fields = json!({ "topic": name, "timeout_ms": 300_000 });
    let mut slow = Worker::subscribe(&socket, fields.clone()).await;
    let mut other = Worker::subscribe(&socket, fields).await;
    for (worker, body) in [(&mut slow, "slow"), (&mut other, "fast")] {
        let publish = format!("SELECT synod.publish('{topic}', '{body}')");
        Sql::connect(&url).await.unwrap().run(&publish).await.unwrap();
        assert_eq!(worker.next().await, body, "{}", receiver.log_output());
    }
    other.commit(&receiver_url).await;
    assert_eq!(other.poll().await, None);
    slow.commit(&receiver_url).await;
    let mut sql = Sql::connect(&receiver_url).await.unwrap();
    eventually("no message is parked", async || {
        let parked = sql.run("SELECT id FROM synod.synod_outbox").await.unwrap();
        parked.is_empty()
    })
    .await;
}
