//! The binary itself: what it prints where, how it ends, and what it says to a wrong start.

use crate::support::{gtid_at, now};
use rustix::process::getuid;
use serde_json::Value;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;
use synod_processes::program::{Program, ReservedPort};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio_stream::wrappers::TcpListenerStream;

/// No transaction has this id.
const GTID: &str = "01932f5e-7a3b-7000-8000-000000000001";

/// A single command ends by then, or the test fails.
pub(crate) const STEP: Duration = Duration::from_secs(20);

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
    command
        .args(arguments)
        .env_remove("SYNOD_TRACE")
        .stderr(Stdio::piped());
    command
}

pub(crate) async fn run(arguments: &[&str]) -> Output {
    let name = format!("synod {arguments:?}");
    Program::spawn(&name, command(arguments)).output(STEP).await
}

/// Runs a command that ends with this exit code, and says why on stderr alone.
async fn refused(arguments: &[&str], code: i32, says: &str) {
    let output = run(arguments).await;
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "", "{arguments:?}");
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {text}");
    assert!(text.contains(says), "{arguments:?}: {text}\nexpected: {says}");
}

pub(crate) fn json(output: &Output) -> Value {
    let value = serde_json::from_slice(&output.stdout).expect("stdout is JSON and nothing else");
    let readme = include_str!("../../README.md");
    let (_, fields) = readme.split_once("| `--json` of | fields |").expect("a table");
    let (fields, _) = fields.split_once("\n\n").expect("its end");
    check_documented(&value, fields);
    value
}

/// Scripts rely on the fields that `coordinator/README.md` lists, so each field must be in its table.
fn check_documented(value: &Value, fields: &str) {
    match value {
        Value::Object(object) => object.iter().for_each(|(name, value)| {
            assert!(
                fields.contains(&format!("`{name}`")),
                "`{name}` is not in the README"
            );
            check_documented(value, fields);
        }),
        Value::Array(values) => values.iter().for_each(|value| check_documented(value, fields)),
        _ => {}
    }
}

/// The JSON of a verb that asks the coordinator.
pub(crate) async fn ask(verb: &[&str], addresses: &str) -> Value {
    json(&run(&[verb, &["--endpoints", addresses, "--json"]].concat()).await)
}

fn fields(value: &Value) -> Vec<&str> {
    let fields = value.as_object().expect("an object").keys();
    fields.map(String::as_str).collect()
}

/// Starts `synod dev` or `synod start` in the background.
pub(crate) fn spawn(arguments: &[&str]) -> Program {
    let mut command = command(arguments);
    command.stderr(Stdio::null());
    Program::spawn("synod", command)
}

pub(crate) async fn dev(data: &Path) -> (Program, String) {
    let data = data.to_str().expect("UTF-8");
    let mut daemon = spawn(&["dev", "--ports", "0,0,0", "--data", data]);
    let addresses = daemon.line("listening ").await;
    assert_eq!(daemon.line("ready ").await, addresses);
    (daemon, addresses)
}

pub(crate) fn directory() -> TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

/// The first two minutes of a new user: start, look, resolve, stop, start again.
#[tokio::test]
async fn dev_serves_and_keeps_what_it_decided() {
    let data = directory();
    let (daemon, addresses) = dev(data.path()).await;

    let status = ask(&["status"], &addresses).await;
    let replicas = status.as_array().expect("a list");
    assert_eq!(replicas.len(), 3);
    let expected = [
        "address",
        "admission",
        "admission_text",
        "applied_up_to",
        "ballot",
        "checkpoint_up_to",
        "cluster",
        "database_count",
        "databases",
        "decided_up_to",
        "error",
        "hazard_count",
        "incarnation",
        "leader",
        "lineage",
        "log_write_count",
        "outcome_count",
        "peers",
        "process_id",
        "protocol_version",
        "reachable",
        "read_only",
        "replica",
        "role",
        "session_count",
        "stamp_unix_ms",
        "unfinished_count",
        "version",
        "warnings",
        "watermark_unix_ms",
    ];
    for replica in replicas {
        assert_eq!(fields(replica), expected, "documented fields, stable from now on");
        assert_eq!(fields(&replica["ballot"]), ["replica", "round", "start"]);
        assert_eq!(fields(&replica["peers"][0]), ["address", "connected", "replica"]);
        assert_eq!(replica["cluster"], "dev");
        assert_eq!(replica["read_only"], Value::Null);
    }
    let leaders = replicas.iter().filter(|replica| replica["role"] == "leader");
    assert_eq!(leaders.count(), 1);
    let people = run(&["status", "--endpoints", &addresses]).await;
    assert_eq!(people.status.code(), Some(0));
    // Below the table may stand why a replica is not admitted yet.
    let text = String::from_utf8_lossy(&people.stdout);
    let rows = text.lines().take(4);
    let firsts: Vec<_> = rows.filter_map(|row| row.split_whitespace().next()).collect();
    let expected: Vec<_> = std::iter::once("ADDRESS").chain(addresses.split(',')).collect();
    assert_eq!((firsts, text.contains("leader")), (expected, true), "{text}");

    let began_at = now();
    let gtid = gtid_at(began_at).to_string();
    let get = ["txn", "get", &gtid, "--endpoints", &addresses, "--json"];
    let undecided = run(&get).await;
    assert_eq!(
        (undecided.status.code(), &json(&undecided)["status"]),
        (Some(7), &Value::from("undecided"))
    );
    let future = gtid_at(began_at.plus(3_600_000)).to_string();
    let get_future = ["txn", "get", &future, "--endpoints", &addresses];
    refused(&get_future, 1, "too far ahead of the coordinator's clock").await;
    let resolve = ["txn", "resolve", &gtid, "--author", "me", "--reason", "stuck"];
    let endpoints = ["--endpoints", &addresses];
    for _ in 0..2 {
        let resolved = run(&[&resolve[..], &endpoints, &["--abort", "--json"]].concat()).await;
        assert_eq!(
            (resolved.status.code(), &json(&resolved)["decision"]),
            (Some(0), &Value::from("aborted"))
        );
    }
    // There is nothing to settle in an aborted transaction.
    let settle = ["--settle", "0000000000000001/0000000000000002"];
    refused(&[&resolve[..], &endpoints, &settle].concat(), 1, "").await;

    assert_eq!(daemon.terminate().await, Some(0), "SIGTERM is an orderly end");
    let (daemon, addresses) = dev(data.path()).await;
    let again = run(&["txn", "get", &gtid, "--endpoints", &addresses, "--json"]).await;
    let expected = serde_json::json!({
        "gtid": gtid,
        "began_at_unix_ms": began_at,
        "status": "aborted",
        "branches": [],
        "read_only_count": 0,
        "cause": { "kind": "operator", "call": null, "execution": null, "text": "me: stuck" },
    });
    assert_eq!((again.status.code(), json(&again)), (Some(0), expected));
    let records = ask(&["records"], &addresses).await;
    assert_eq!(
        records["records"][1]["text"],
        Value::from(format!("me aborted {gtid}: stuck")),
        "{records}"
    );
    let listed = ask(&["txn", "list"], &addresses).await;
    let rows = listed["transactions"].as_array().expect("a list");
    assert_eq!(
        (rows.len(), &rows[0]["gtid"], &listed["more"]),
        (1, &Value::from(gtid), &Value::from(false))
    );
    assert!(rows[0]["recorded_at_unix_ms"].is_u64());
    let second = gtid_at(began_at.plus(1)).to_string();
    let abort = [
        "txn",
        "resolve",
        &second,
        "--abort",
        "--author",
        "me",
        "--reason",
        "stuck, too",
    ];
    let aborted = run(&[&abort[..], &["--endpoints", &addresses]].concat()).await;
    assert_eq!(
        aborted.status.code(),
        Some(0),
        "{}",
        String::from_utf8_lossy(&aborted.stderr)
    );
    let newest = ask(&["txn", "list", "--aborted", "--count", "1"], &addresses).await;
    let gtids: Vec<_> = newest["transactions"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|one| &one["gtid"])
        .collect();
    assert_eq!(
        (gtids, &newest["more"]),
        (vec![&Value::from(second)], &Value::from(true)),
        "{newest}"
    );
    let confirm = ["clock", "confirm", "--author", "me", "--reason", "checked"];
    let confirmed = run(&[&confirm[..], &["--endpoints", &addresses]].concat()).await;
    assert_eq!(confirmed.status.code(), Some(0), "{confirmed:?}");
    let in_doubt = ask(&["txn", "list", "--in-doubt"], &addresses).await;
    assert_eq!(
        fields(&in_doubt),
        [
            "inquiries_dropped_count",
            "inquiries_since_unix_ms",
            "more",
            "transactions"
        ]
    );
    assert_eq!(in_doubt["transactions"], Value::Array(Vec::new()));
    assert!(in_doubt["inquiries_since_unix_ms"].as_u64() > Some(began_at.0));
    let people = run(&["txn", "list", "--in-doubt", "--endpoints", &addresses]).await;
    assert_eq!(
        String::from_utf8_lossy(&people.stdout),
        "GTID  STATE  SINCE  BRANCH  DATABASE  WAITS FOR\n"
    );
    assert!(String::from_utf8_lossy(&people.stderr).contains("remembers inquiries since"));
    let unfinished = ask(&["txn", "list", "--unfinished"], &addresses).await;
    assert_eq!(unfinished["transactions"], Value::Array(Vec::new()));
    assert_eq!(daemon.terminate().await, Some(0));
}

/// J3, J4: every wrong start has its own code and says what to do; nothing is begun.
#[tokio::test]
async fn wrong_starts_are_refused_by_name() {
    let data = directory();
    let path = |name: &str| data.path().join(name).to_str().expect("UTF-8").to_owned();
    let peers = [1, 2, 3].map(|id| format!("--peer={id}=127.0.0.1:741{id}"));
    let start = |cluster: &str, replica: u8, data: &str, listen: &str| {
        let own = [
            format!("--cluster={cluster}"),
            format!("--replica={replica}"),
            format!("--data={}", path(data)),
            format!("--listen={listen}"),
        ];
        [&["start".to_owned()][..], &own, &peers].concat()
    };
    let refused = async |arguments: Vec<String>, code: i32, says: &str| {
        let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
        refused(&arguments, code, says).await;
    };
    let any = "127.0.0.1:0";

    let stranger = start("orders", 4, "new", any);
    refused(stranger, 3, "replica 4 is not among the peers (1, 2, 3)").await;
    refused(start("Orders", 1, "new", any), 3, "`Orders` is not a cluster id").await;
    refused(vec!["start".to_owned()], 3, "`cluster` is missing").await;
    let no_file = vec!["start".to_owned(), format!("--config={}", path("none.toml"))];
    refused(no_file, 3, "none.toml: cannot read the configuration").await;
    // This error is clap's own.
    refused(vec!["begin".to_owned()], 2, "").await;
    assert!(!data.path().join("new").exists(), "nothing was begun");

    let taken = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = taken.local_addr().expect("an address").to_string();
    let second = start("orders", 1, "new", &address);
    refused(second, 4, "another process listens there").await;

    std::fs::create_dir(path("foreign")).expect("a directory");
    std::fs::write(path("foreign/letter.txt"), "dear").expect("a file");
    let foreign = start("orders", 1, "foreign", any);
    refused(foreign, 3, "is not a Synod data directory and not empty").await;
    std::fs::write(path("file"), "").expect("a file");
    refused(start("orders", 1, "file", any), 3, "is not a directory").await;

    let arguments = start("orders", 1, "mine", any);
    let mut daemon = spawn(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    let address = daemon.line("listening ").await;
    let status = run(&["status", "--endpoints", &address, "--json"]).await;
    let own = &json(&status)[0];
    assert_eq!(
        (status.status.code(), &own["role"], &own["admission"]),
        (Some(1), &Value::from("follower"), &Value::from("pending")),
        "alone, no leader"
    );
    let waits = own["admission_text"].as_str().expect("a sentence");
    assert!(waits.starts_with("waits to hear from replica 2, 3"), "{waits}");
    for key in [
        "stamp_unix_ms",
        "watermark_unix_ms",
        "read_only",
        "lineage",
        "leader",
    ] {
        assert_eq!(own[key], Value::Null, "{key}");
    }
    let people = run(&["status", "--endpoints", &address]).await;
    let text = String::from_utf8_lossy(&people.stdout).into_owned();
    assert!(
        text.contains(&format!("  pending\n{address}: waits to hear")),
        "{text}"
    );
    refused(start("orders", 1, "mine", any), 3, "is in use by another process").await;
    assert_eq!(daemon.terminate().await, Some(0));
    let other_cluster = start("billing", 1, "mine", any);
    refused(other_cluster, 3, "belongs to cluster `orders`, not `billing`").await;
    refused(start("orders", 2, "mine", any), 3, "belongs to replica 1, not 2").await;
}

/// The same for `dev`: it starts nothing in a directory that holds other files, or with one port for two replicas.
#[tokio::test]
async fn wrong_developments_are_refused_by_name() {
    let data = directory();
    let dev = async |data: &Path, ports: &str, code: i32, says: &str| {
        let data = data.to_str().expect("UTF-8");
        refused(&["dev", "--ports", ports, "--data", data], code, says).await;
    };
    std::fs::write(data.path().join("letter.txt"), "dear").expect("a file");
    let says = "holds `letter.txt`, which `synod dev` has not made";
    dev(data.path(), "0,0,0", 3, says).await;
    let names: Vec<_> = std::fs::read_dir(data.path())
        .expect("readable")
        .map(|entry| entry.expect("readable").file_name())
        .collect();
    assert_eq!(names, ["letter.txt"], "nothing was begun");
    dev(&data.path().join("letter.txt"), "0,0,0", 3, "is not a directory").await;

    let data = directory();
    let second = data.path().join("replica-2");
    std::fs::write(&second, "").expect("a file");
    let says = format!("replica 2: `{}` is not a directory", second.display());
    dev(data.path(), "0,0,0", 3, &says).await;
    let new = data.path().join("new");
    dev(&new, "7431,7432,7431", 2, "--ports names 7431 twice").await;
    assert!(!new.exists(), "nothing was begun");
}

/// J4: a file with a misspelt key is refused with its line. (The other rules have their cases in `config/tests.rs`.)
#[tokio::test]
async fn a_configuration_file_is_read_or_refused_with_its_line() {
    let data = directory();
    let file = data.path().join("synod.toml");
    let file_name = file.to_str().expect("UTF-8");
    let good = format!(
        "cluster = \"orders\"\nreplica = 1\ndata = {:?}\nlisten = \"127.0.0.1:0\"\ntrace = \"warn\"\n\n[peers]\n1 = \"127.0.0.1:7421\"\n",
        data.path().join("data").to_str().expect("UTF-8")
    );
    std::fs::write(&file, good.replace("replica = 1", "replicas = 1")).expect("written");
    let says = "synod.toml:2: unknown field `replicas`";
    refused(&["start", "--config", file_name], 3, says).await;
    // One replica is a coordinator as well: it leads itself.
    std::fs::write(&file, good).expect("written");
    let mut daemon = spawn(&["start", "--config", file_name]);
    let address = daemon.line("listening ").await;
    let answer = run(&["txn", "get", GTID, "--endpoints", &address, "--json"]).await;
    assert_eq!(answer.status.code(), Some(7));
    assert_eq!(daemon.terminate().await, Some(0));
}

/// On many machines `localhost` is several addresses. A replica listens at each, since clients may use any.
#[tokio::test]
async fn a_replica_answers_at_every_address_of_its_name() {
    let data = directory();
    let hosts = data.path().join("hosts");
    let names = "::1 localhost\n127.0.0.1 localhost\n127.0.0.2 localhost\n";
    std::fs::write(&hosts, names).expect("written");
    // Only this program sees the file as `/etc/hosts`. To mount, other users become root in a namespace.
    let with_hosts = |program: &str| {
        let mut command = Command::new("unshare");
        command.args(if getuid().is_root() {
            &["--mount"][..]
        } else {
            &["--mount", "--map-root-user"]
        });
        command
            .args(["sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""])
            .arg(&hosts)
            .arg(program)
            .stderr(Stdio::null());
        command
    };
    if !with_hosts("true")
        .status()
        .await
        .expect("`unshare` is there")
        .success()
    {
        eprintln!("left out: this machine lets nobody mount a file over another one");
        return;
    }
    let mut replica = with_hosts(env!("CARGO_BIN_EXE_synod"));
    replica
        .args(["start", "--cluster", "named", "--replica", "1"])
        .args(["--peer", "1=localhost:1", "--listen", "localhost:0", "--data"])
        .arg(data.path().join("data"));
    let mut daemon = Program::spawn("synod", replica);
    let listed = daemon.line("listening ").await;
    let port = listed.rsplit(':').next().expect("a port");
    for host in ["127.0.0.1", "127.0.0.2"] {
        let status = run(&["status", "--endpoints", &format!("{host}:{port}"), "--json"]).await;
        assert_eq!(json(&status)[0]["reachable"], true, "{host}, of {listed}");
    }
    assert_eq!(daemon.terminate().await, Some(0));
}

/// The verbs that ask a service say why they get no answer.
#[tokio::test]
async fn an_outbox_that_does_not_answer_is_told() {
    let port = ReservedPort::take();
    let closed = port.address();
    refused(
        &["outbox", "list", "--service", &closed],
        6,
        "no service answers at",
    )
    .await;
    let data = directory();
    let (daemon, addresses) = dev(data.path()).await;
    let replica = addresses.split(',').next().expect("one");
    let says = format!("{replica} is a replica of the coordinator, which has no outbox");
    refused(&["outbox", "dead", "--service", replica], 1, &says).await;
    assert_eq!(daemon.terminate().await, Some(0));
    let requeue = ["outbox", "requeue", "1", "--service", replica];
    let who = ["--author", "a", "--reason", "r"];
    refused(&[&requeue[..], &who].concat(), 2, "is not a message id").await;
}

/// If `--endpoints` names a service, the error names its address, and says that no replica is there.
#[tokio::test]
async fn a_service_is_told_from_a_replica() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let service = listener.local_addr().expect("an address").to_string();
    let (_reporter, health) = tonic_health::server::health_reporter();
    let server = tonic::transport::Server::builder().add_service(health);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let resolve = [
        "txn", "resolve", GTID, "--abort", "--author", "a", "--reason", "r",
    ];
    for (verb, expected) in [
        (&["status"][..], 6),
        (&["txn", "list"], 1),
        (&["txn", "list", "--in-doubt"], 1),
        (&["txn", "get", GTID], 1),
        (&resolve, 1),
        (&["bench", "--seconds", "1"], 6),
    ] {
        let output = run(&[verb, &["--endpoints", &service]].concat()).await;
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        assert_eq!(output.status.code(), Some(expected), "{verb:?}: {text}");
        let told = format!("{service}: a service answers there, or another gRPC server, and no replica");
        assert!(text.contains(&told), "{verb:?}: {text}");
    }
}

/// An unreachable replica gives another exit code than a refusal.
#[tokio::test]
async fn unreachable_replicas_and_bad_arguments() {
    let port = ReservedPort::take();
    let closed = port.address();
    let output = run(&["status", "--endpoints", &closed, "--json"]).await;
    assert_eq!(output.status.code(), Some(6));
    let status = json(&output);
    assert_eq!(
        (&status[0]["reachable"], status[0]["error"].is_string()),
        (&Value::from(false), true)
    );
    let within = ["--timeout-ms", "300", "--endpoints"];
    let get = [&["txn", "get", GTID][..], &within, &[&*closed]].concat();
    refused(&get, 6, "no leader was found").await;
    // The kernel takes the connection, and nobody answers.
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = silent.local_addr().expect("an address").to_string();
    let status = [&["status", "--json"][..], &within, &[&*address]].concat();
    assert_eq!(json(&run(&status).await)[0]["error"], "no answer within 300 ms");
    for arguments in [
        &["txn", "get", "not-a-gtid"][..],
        &["txn", "get", "550e8400-e29b-41d4-a716-446655440000"],
        &["txn", "resolve", GTID, "--author", "me", "--reason", "none"],
        &[
            "txn", "resolve", GTID, "--settle", "1/2", "--author", "me", "--reason", "none",
        ],
        &["dev", "--ports", "1,2"],
    ] {
        refused(arguments, 2, "").await;
    }
}

/// `https` is refused, since there is no TLS yet, and so is an address without a port.
#[tokio::test]
async fn addresses_are_checked_wherever_they_are_given() {
    for verb in [
        &["status", "--endpoints"][..],
        &["txn", "list", "--endpoints"],
        &["bench", "--endpoints"],
        &["outbox", "list", "--service"],
        &["inbox", "origins", "--service"],
    ] {
        for (address, says) in [("https://127.0.0.1:7401", "TLS"), ("9202", "HOST:PORT")] {
            refused(&[verb, &[address]].concat(), 2, says).await;
        }
    }
}
