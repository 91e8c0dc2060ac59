//! Sends a message from one agent to another, through a broker.

use serde_json::json;
use synod_conformance::PrivateServer;
use synod_processes::process::{ChildProcess, command};

use crate::sql::Sql;
use crate::wire::Wire;

/// `consumer` and `source` are variables of the two agents, without their prefixes. The first gets a message on `topic`,
/// and a worker of the second, which reads the source's `TOPICS`, must receive it.
/// Both trust the certificates in `ca_file`, if it is given.
pub async fn check(topic: &str, consumer: &[(&str, &str)], source: &[(&str, &str)], ca_file: Option<&str>) {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let start = async |name: &str, table: &str, variables: &[(&str, &str)]| {
        let (url, socket) = (server.create_database(name).unwrap(), directory.path().join(name));
        let mut agent = command("synod");
        agent.args(["agent", "--database", &url, "--listen"]).arg(&socket);
        agent.envs(ca_file.map(|file| ("SSL_CERT_FILE", file)));
        for (key, value) in variables {
            agent.env(format!("SYNOD_{table}__BROKER__{key}"), value);
        }
        let mut agent = ChildProcess::start(name, agent, directory.path());
        agent.line("listening").await;
        (agent, url, socket)
    };
    let (_relay, url, _) = start("orders", "CONSUMERS", &[consumer, &[("TOPICS", topic)]].concat()).await;
    let (receiver, _, socket) = start("billing", "SOURCES", source).await;
    let publish = format!("SELECT synod.publish('{topic}', 'order 17')");
    Sql::connect(&url).await.unwrap().run(&publish).await.unwrap();

    let mut worker = Wire::connect(&socket).await.unwrap();
    let (_, name) = source.iter().find(|(key, _)| *key == "TOPICS").unwrap();
    worker
        .request(&json!({ "op": "subscribe", "topic": name }))
        .await
        .unwrap();
    // Each request waits for 5 s.
    for _ in 0..24 {
        let reply = worker.request(&json!({ "op": "next" })).await.unwrap();
        if reply.get("message").is_some() {
            return assert_eq!(reply["message"]["body"], "b3JkZXIgMTc=");
        }
    }
    panic!("no message arrived: {}", receiver.log_output());
}
