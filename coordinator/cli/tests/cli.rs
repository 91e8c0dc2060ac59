//! End-to-end tests of the binary: output streams, exit codes and startup errors.

use crate::support::{gtid_at, now};
use rustix::process::getuid;
use serde_json::Value;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;
use synod_processes::process::{ChildProcess, ReservedPort};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio_stream::wrappers::TcpListenerStream;

/// A gtid that no transaction has.
const GTID: &str = "01932f5e-7a3b-7000-8000-000000000001";

/// Timeout for a single command.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(30);

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
    command
        .args(arguments)
        .env_remove("SYNOD_LOG")
        .stderr(Stdio::piped());
    command
}

pub(crate) async fn run(arguments: &[&str]) -> Output {
    let name = format!("synod {arguments:?}");
    ChildProcess::spawn(&name, command(arguments))
        .output(STEP_TIMEOUT)
        .await
}

/// Runs a command and asserts its exit code, its error message on stderr, and that stdout is empty.
async fn assert_fails(arguments: &[&str], code: i32, expected_message: &str) {
    let output = run(arguments).await;
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "", "{arguments:?}");
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {text}");
    assert!(
        text.contains(expected_message),
        "{arguments:?}: {text}\nexpected: {expected_message}"
    );
}

pub(crate) fn json(output: &Output) -> Value {
    let value = serde_json::from_slice(&output.stdout).expect("stdout contains only JSON");
    let reference = include_str!("../../docs/reference.md");
    let (_, fields) = reference.split_once("\n## JSON output\n").expect("a section");
    let (fields, _) = fields.split_once("\n## ").expect("the section ends");
    check_documented(&value, fields);
    value
}

/// Asserts that each JSON field is listed in `coordinator/docs/reference.md`, since scripts rely on it.
fn check_documented(value: &Value, fields: &str) {
    match value {
        Value::Object(object) => object.iter().for_each(|(name, value)| {
            assert!(
                fields.contains(&format!("`{name}`")),
                "`{name}` is not documented"
            );
            check_documented(value, fields);
        }),
        Value::Array(values) => values.iter().for_each(|value| check_documented(value, fields)),
        _ => {}
    }
}

/// Runs a subcommand against the coordinator and returns its JSON output.
pub(crate) async fn run_json(subcommand: &[&str], addresses: &str) -> Value {
    json(&run(&[subcommand, &["--endpoints", addresses, "--json"]].concat()).await)
}

fn fields(value: &Value) -> Vec<&str> {
    let fields = value.as_object().expect("an object").keys();
    fields.map(String::as_str).collect()
}

/// Starts `synod dev` or `synod start` in the background.
pub(crate) fn spawn(arguments: &[&str]) -> ChildProcess {
    let mut command = command(arguments);
    command.stderr(Stdio::null());
    ChildProcess::spawn("synod", command)
}

pub(crate) async fn dev(data: &Path) -> (ChildProcess, String) {
    let data = data.to_str().expect("UTF-8");
    let mut daemon = spawn(&["dev", "--ports", "0,0,0", "--data", data]);
    let addresses = daemon.line("listening ").await;
    assert_eq!(daemon.line("metrics ").await.split(',').count(), 3);
    assert_eq!(daemon.line("ready ").await, addresses);
    (daemon, addresses)
}

pub(crate) fn directory() -> TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

/// A new user's first steps: start, inspect, resolve, stop and restart.
#[tokio::test]
async fn dev_cluster_serves_and_keeps_outcomes_across_restarts() {
    let data = directory();
    let (daemon, addresses) = dev(data.path()).await;

    let status = run_json(&["status"], &addresses).await;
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
        "cluster_id",
        "database_count",
        "databases",
        "decided_up_to",
        "error",
        "hazard_count",
        "incarnation",
        "leader",
        "log_write_count",
        "outcome_count",
        "peers",
        "process_id",
        "protocol_version",
        "reachable",
        "read_only",
        "redacted",
        "replica",
        "role",
        "session_count",
        "timestamp_unix_ms",
        "unfinished_count",
        "version",
        "warnings",
        "watermark_unix_ms",
    ];
    for replica in replicas {
        assert_eq!(fields(replica), expected, "the documented fields are stable");
        assert_eq!(fields(&replica["ballot"]), ["replica", "round", "start"]);
        assert_eq!(fields(&replica["peers"][0]), ["address", "connected", "replica"]);
        assert_eq!(replica["cluster"], "dev");
        assert_eq!(replica["read_only"], Value::Null);
    }
    let leaders = replicas.iter().filter(|replica| replica["role"] == "leader");
    assert_eq!(leaders.count(), 1);
    let text_output = run(&["status", "--endpoints", &addresses]).await;
    assert_eq!(text_output.status.code(), Some(0));
    // The table may be followed by the reason why a replica is not yet admitted.
    let text = String::from_utf8_lossy(&text_output.stdout);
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
    assert_fails(&get_future, 1, "too far ahead of the coordinator's clock").await;
    let resolve = ["txn", "resolve", &gtid, "--author", "me", "--reason", "stuck"];
    let endpoints = ["--endpoints", &addresses];
    for _ in 0..2 {
        let resolved = run(&[&resolve[..], &endpoints, &["--abort", "--json"]].concat()).await;
        assert_eq!(
            (resolved.status.code(), &json(&resolved)["decision"]),
            (Some(0), &Value::from("aborted"))
        );
    }
    // An aborted transaction has no delivery to settle.
    let settle = ["--settle", "0000000000000001/0000000000000002"];
    assert_fails(&[&resolve[..], &endpoints, &settle].concat(), 1, "").await;

    assert_eq!(daemon.terminate().await, Some(0), "SIGTERM shuts down gracefully");
    let (daemon, addresses) = dev(data.path()).await;
    let again = run(&["txn", "get", &gtid, "--endpoints", &addresses, "--json"]).await;
    let note = &json(&again)["history_note"];
    assert!(
        note.to_string().contains("the current leader took over"),
        "{note}"
    );
    let expected = serde_json::json!({
        "attempts": [],
        "history_note": note,
        "gtid": gtid,
        "began_at_unix_ms": began_at,
        "status": "aborted",
        "branches": [],
        "read_only_count": 0,
        "cause": { "kind": "operator", "call": null, "execution": null, "text": "me: stuck" },
    });
    assert_eq!((again.status.code(), json(&again)), (Some(0), expected));
    let records = run_json(&["audit"], &addresses).await;
    assert_eq!(
        records["records"][1]["text"],
        Value::from(format!("me aborted {gtid}: stuck")),
        "{records}"
    );
    let listed = run_json(&["txn", "list"], &addresses).await;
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
    let newest = run_json(&["txn", "list", "--aborted", "--count", "1"], &addresses).await;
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
    let in_doubt = run_json(&["txn", "list", "--in-doubt"], &addresses).await;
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
    let text_output = run(&["txn", "list", "--in-doubt", "--endpoints", &addresses]).await;
    assert_eq!(
        String::from_utf8_lossy(&text_output.stdout),
        "GTID  STATE  SINCE  BRANCH  DATABASE  WAITS FOR\n"
    );
    assert!(String::from_utf8_lossy(&text_output.stderr).contains("has tracked inquiries since"));
    let unfinished = run_json(&["txn", "list", "--unfinished"], &addresses).await;
    assert_eq!(unfinished["transactions"], Value::Array(Vec::new()));
    assert_eq!(daemon.terminate().await, Some(0));
}

/// J3, J4: each startup error has its own exit code and an actionable message, and creates nothing.
#[tokio::test]
async fn j3_startup_errors_have_distinct_codes_and_messages() {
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
    let assert_fails = async |arguments: Vec<String>, code: i32, expected_message: &str| {
        let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
        assert_fails(&arguments, code, expected_message).await;
    };
    let any = "127.0.0.1:0";

    let non_member = start("orders", 4, "new", any);
    assert_fails(non_member, 3, "replica 4 is not among the peers (1, 2, 3)").await;
    assert_fails(
        start("Orders", 1, "new", any),
        3,
        "`Orders` is not a cluster name",
    )
    .await;
    assert_fails(vec!["start".to_owned()], 3, "`cluster` is missing").await;
    let no_file = vec!["start".to_owned(), format!("--config={}", path("none.toml"))];
    assert_fails(no_file, 3, "none.toml: cannot read the configuration").await;
    // This error comes from clap.
    assert_fails(vec!["begin".to_owned()], 2, "").await;
    assert!(!data.path().join("new").exists(), "nothing was created");

    let taken = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = taken.local_addr().expect("an address").to_string();
    let second = start("orders", 1, "new", &address);
    assert_fails(second, 4, "another process is listening there").await;

    std::fs::create_dir(path("foreign")).expect("a directory");
    std::fs::write(path("foreign/letter.txt"), "dear").expect("a file");
    let foreign = start("orders", 1, "foreign", any);
    assert_fails(foreign, 3, "is not empty and is not a Synod data directory").await;
    std::fs::write(path("file"), "").expect("a file");
    assert_fails(start("orders", 1, "file", any), 3, "is not a directory").await;

    let arguments = start("orders", 1, "mine", any);
    let mut daemon = spawn(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    let address = daemon.line("listening ").await;
    let status = run(&["status", "--endpoints", &address, "--json"]).await;
    let own = &json(&status)[0];
    assert_eq!(
        (status.status.code(), &own["role"], &own["admission"]),
        (Some(1), &Value::from("follower"), &Value::from("pending")),
        "a lone replica has no leader"
    );
    let waits = own["admission_text"].as_str().expect("a sentence");
    assert!(waits.starts_with("waiting for replica 2, 3"), "{waits}");
    for key in [
        "timestamp_unix_ms",
        "watermark_unix_ms",
        "read_only",
        "cluster_id",
        "leader",
    ] {
        assert_eq!(own[key], Value::Null, "{key}");
    }
    let text_output = run(&["status", "--endpoints", &address]).await;
    let text = String::from_utf8_lossy(&text_output.stdout).into_owned();
    assert!(
        text.contains(&format!("  pending\n{address}: waiting for replica")),
        "{text}"
    );
    assert_fails(start("orders", 1, "mine", any), 3, "is in use by another process").await;
    assert_eq!(daemon.terminate().await, Some(0));
    let other_cluster = start("billing", 1, "mine", any);
    assert_fails(other_cluster, 3, "belongs to cluster `orders`, not `billing`").await;
    assert_fails(start("orders", 2, "mine", any), 3, "belongs to replica 1, not 2").await;
}

/// `synod dev` does not start in a directory that contains other files, or with the same port for two
/// replicas.
#[tokio::test]
async fn dev_rejects_invalid_directories_and_ports() {
    let data = directory();
    let dev = async |data: &Path, ports: &str, code: i32, expected_message: &str| {
        let data = data.to_str().expect("UTF-8");
        assert_fails(&["dev", "--ports", ports, "--data", data], code, expected_message).await;
    };
    std::fs::write(data.path().join("letter.txt"), "dear").expect("a file");
    let expected_message = "contains `letter.txt`, which `synod dev` did not create";
    dev(data.path(), "0,0,0", 3, expected_message).await;
    let names: Vec<_> = std::fs::read_dir(data.path())
        .expect("readable")
        .map(|entry| entry.expect("readable").file_name())
        .collect();
    assert_eq!(names, ["letter.txt"], "nothing was created");
    dev(&data.path().join("letter.txt"), "0,0,0", 3, "is not a directory").await;

    let data = directory();
    let second = data.path().join("replica-2");
    std::fs::write(&second, "").expect("a file");
    let expected_message = format!("replica 2: `{}` is not a directory", second.display());
    dev(data.path(), "0,0,0", 3, &expected_message).await;
    let new = data.path().join("new");
    dev(&new, "7431,7432,7431", 2, "--ports lists 7431 twice").await;
    assert!(!new.exists(), "nothing was created");
}

/// J4: a misspelled key is rejected with its line number. `config/tests.rs` covers the other validation
/// rules.
#[tokio::test]
async fn j4_config_file_is_loaded_or_rejected_with_a_line_number() {
    let data = directory();
    let file = data.path().join("synod.toml");
    let file_name = file.to_str().expect("UTF-8");
    let good = format!(
        "cluster = \"orders\"\nreplica = 1\ndata = {:?}\nlisten = \"127.0.0.1:0\"\nlog = \"warn\"\n\n[peers]\n1 = \"127.0.0.1:7421\"\n",
        data.path().join("data").to_str().expect("UTF-8")
    );
    std::fs::write(&file, good.replace("replica = 1", "replicas = 1")).expect("written");
    let expected_message = "synod.toml:2: unknown field `replicas`";
    assert_fails(&["start", "--config", file_name], 3, expected_message).await;
    // A single replica is a valid cluster and elects itself.
    std::fs::write(&file, good).expect("written");
    let mut daemon = spawn(&["start", "--config", file_name]);
    let address = daemon.line("listening ").await;
    let output = run(&["txn", "get", GTID, "--endpoints", &address, "--json"]).await;
    assert_eq!(output.status.code(), Some(7));
    assert_eq!(daemon.terminate().await, Some(0));
}

/// `localhost` often resolves to several addresses. A replica listens on all of them, since clients may use
/// any.
#[tokio::test]
async fn replica_listens_on_every_resolved_address() {
    let data = directory();
    let hosts = data.path().join("hosts");
    let names = "::1 localhost\n127.0.0.1 localhost\n127.0.0.2 localhost\n";
    std::fs::write(&hosts, names).expect("written");
    // Only this process sees the file as `/etc/hosts`. Non-root users mount it inside a user namespace.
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
        .expect("`unshare` is installed")
        .success()
    {
        eprintln!("skipped: bind mounts are not permitted on this machine");
        return;
    }
    let mut replica = with_hosts(env!("CARGO_BIN_EXE_synod"));
    replica
        .args(["start", "--cluster", "named", "--replica", "1"])
        .args(["--peer", "1=localhost:1", "--listen", "localhost:0", "--data"])
        .arg(data.path().join("data"));
    let mut daemon = ChildProcess::spawn("synod", replica);
    let listed = daemon.line("listening ").await;
    let port = listed.rsplit(':').next().expect("a port");
    for host in ["127.0.0.1", "127.0.0.2"] {
        let status = run(&["status", "--endpoints", &format!("{host}:{port}"), "--json"]).await;
        assert_eq!(json(&status)[0]["reachable"], true, "{host}, of {listed}");
    }
    assert_eq!(daemon.terminate().await, Some(0));
}

/// The subcommands that call a service explain why they got no response.
#[tokio::test]
async fn unreachable_outbox_is_explained() {
    let port = ReservedPort::take();
    let closed_address = port.address();
    assert_fails(
        &["outbox", "list", "--service", &closed_address],
        6,
        "cannot connect to a service at",
    )
    .await;
    let data = directory();
    let (daemon, addresses) = dev(data.path()).await;
    let replica = addresses.split(',').next().expect("one");
    let expected_message = format!("{replica} is a coordinator replica, which has no outbox");
    assert_fails(&["outbox", "status", "--service", replica], 1, &expected_message).await;
    assert_eq!(daemon.terminate().await, Some(0));
    assert_fails(&["outbox", "status"], 2, "specify `--database URL`").await;
    let both = [
        "inbox",
        "status",
        "--service",
        replica,
        "--database",
        "postgres://h/d",
    ];
    assert_fails(&both, 2, "cannot be used with").await;
}

/// If `--endpoints` points to a service, the error gives its address and says that it is not a replica.
#[tokio::test]
async fn service_address_is_not_mistaken_for_a_replica() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let service = listener.local_addr().expect("an address").to_string();
    let (_reporter, health) = tonic_health::server::health_reporter();
    let server = tonic::transport::Server::builder().add_service(health);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let resolve = [
        "txn", "resolve", GTID, "--abort", "--author", "a", "--reason", "r",
    ];
    for (subcommand, expected) in [
        (&["status"][..], 6),
        (&["txn", "list"], 1),
        (&["txn", "list", "--in-doubt"], 1),
        (&["txn", "get", GTID], 1),
        (&resolve, 1),
        (&["bench", "--seconds", "1"], 6),
    ] {
        let output = run(&[subcommand, &["--endpoints", &service]].concat()).await;
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        assert_eq!(output.status.code(), Some(expected), "{subcommand:?}: {text}");
        let expected_message = format!("{service}: this gRPC server is not a coordinator replica");
        assert!(text.contains(&expected_message), "{subcommand:?}: {text}");
    }
    assert_fails(
        &["outbox", "list", "--service", &service],
        1,
        "has no admin service",
    )
    .await;
}

/// An unreachable replica and a rejected request have different exit codes.
#[tokio::test]
async fn unreachable_replicas_and_bad_arguments() {
    let port = ReservedPort::take();
    let closed_address = port.address();
    let output = run(&["status", "--endpoints", &closed_address, "--json"]).await;
    assert_eq!(output.status.code(), Some(6));
    let status = json(&output);
    assert_eq!(
        (&status[0]["reachable"], status[0]["error"].is_string()),
        (&Value::from(false), true)
    );
    let within = ["--timeout-ms", "300", "--endpoints"];
    let get = [&["txn", "get", GTID][..], &within, &[&*closed_address]].concat();
    assert_fails(&get, 6, "no leader found").await;
    // The kernel accepts the connection, but nothing responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = silent.local_addr().expect("an address").to_string();
    let status = [&["status", "--json"][..], &within, &[&*address]].concat();
    assert_eq!(json(&run(&status).await)[0]["error"], "no response within 300 ms");
    for arguments in [
        &["txn", "get", "not-a-gtid"][..],
        &["txn", "get", "550e8400-e29b-41d4-a716-446655440000"],
        &["txn", "resolve", GTID, "--author", "me", "--reason", "none"],
        &[
            "txn", "resolve", GTID, "--settle", "1/2", "--author", "me", "--reason", "none",
        ],
        &["dev", "--ports", "1,2"],
    ] {
        assert_fails(arguments, 2, "").await;
    }
}

/// An `https` address is rejected without a certificate, and so is an address without a port.
#[tokio::test]
async fn every_address_flag_is_validated() {
    for subcommand in [
        &["status", "--endpoints"][..],
        &["txn", "list", "--endpoints"],
        &["bench", "--endpoints"],
        &["outbox", "list", "--service"],
        &["inbox", "status", "--service"],
    ] {
        for (address, expected_message) in [("https://127.0.0.1:7401", "TLS"), ("9202", "HOST:PORT")] {
            assert_fails(&[subcommand, &[address]].concat(), 2, expected_message).await;
        }
    }
}
