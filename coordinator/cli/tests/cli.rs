//! End-to-end tests of the binary: output streams, exit codes and startup errors.

use crate::shell::Shell;
use rustix::process::getuid;
use serde_json::Value;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;
use synod_rigs::process::{ChildProcess, ReservedPort};
use synod_rigs::session::{gtid_at, now};
use synod_snapshots::transcript;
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
    assert_eq!(daemon.line("export SYNOD_ENDPOINTS=").await, addresses);
    assert_eq!(daemon.line("ready ").await, addresses);
    (daemon, addresses)
}

pub(crate) fn directory() -> TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

/// A new user's first steps: start, inspect, resolve, stop and restart.
#[tokio::test]
async fn dev_cluster_serves_and_keeps_outcomes_across_restarts() {
    let shell = Shell::recording(transcript!());
    let data = directory();
    let (daemon, addresses) = dev(data.path()).await;

    let status = run_json(&["status"], &addresses).await;
    let replicas = status.as_array().expect("a list");
    assert_eq!(replicas.len(), 3);
    for replica in replicas {
        shell.note("the fields of a replica", &fields(replica).join(" "));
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
    shell
        .record(&format!("synod txn get {future} --endpoints {addresses}"), 1)
        .await;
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
    let settle = "--settle 0000000000000001/0000000000000002";
    let settle = format!("synod {} {settle} --endpoints {addresses}", resolve.join(" "));
    shell.record(&settle, 1).await;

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
        "steps": [],
        "messages": [],
        "story_notes": [],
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
    let abort =
        format!("synod txn resolve {second} --abort --author me --reason stuck --endpoints {addresses}");
    shell.prepare(&abort).await;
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
    shell.note("the fields of the in-doubt list", &fields(&in_doubt).join(" "));
    assert_eq!(in_doubt["transactions"], Value::Array(Vec::new()));
    assert!(in_doubt["inquiries_since_unix_ms"].as_u64() > Some(began_at.0));
    shell
        .record(&format!("synod txn list --in-doubt --endpoints {addresses}"), 0)
        .await;
    let unfinished = run_json(&["txn", "list", "--unfinished"], &addresses).await;
    assert_eq!(unfinished["transactions"], Value::Array(Vec::new()));
    assert_eq!(daemon.terminate().await, Some(0));
}

/// J3, J4, L10: each startup error has its own exit code and an actionable message, and creates nothing.
#[tokio::test] // Covers J3.
async fn startup_errors_have_distinct_codes_and_messages() {
    let shell = Shell::recording(transcript!());
    let peers = [1, 2, 3]
        .map(|id| format!("--peer={id}=127.0.0.1:741{id}"))
        .join(" ");
    let start = |cluster: &str, replica: u8, data: &str, listen: &str| {
        format!("synod start --cluster={cluster} --replica={replica} --data={data} --listen={listen} {peers}")
    };
    let any = "127.0.0.1:0";

    shell.record(&start("orders", 4, "new", any), 3).await;
    shell.record(&start("Orders", 1, "new", any), 3).await;
    shell.record("synod start", 3).await;
    shell.record("synod start --config=none.toml", 3).await;
    shell.record("synod begin", 2).await;
    for peer in ["1", "one=a:1", "0=a:1", "256=a:1", "1=a"] {
        shell.record(&format!("synod start --peer {peer}"), 2).await;
    }
    let shared_address = start("orders", 1, "new", any) + " --peer=4=127.0.0.1:7413";
    shell.record(&shared_address, 3).await;
    let taken = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = taken.local_addr().expect("an address").to_string();
    shell.record(&start("orders", 1, "new", &address), 4).await;
    assert!(!shell.path("new").exists(), "nothing was created");

    shell
        .prepare("mkdir foreign; echo dear >foreign/letter.txt; touch file")
        .await;
    shell.record(&start("orders", 1, "foreign", any), 3).await;
    shell.record("ls -A foreign", 0).await;
    shell.record(&start("orders", 1, "file", any), 3).await;
    // Not even root can create a directory there.
    shell.record(&start("orders", 1, "/proc/synod", any), 3).await;

    let (daemon, address) = shell.start(&start("orders", 1, "mine", any)).await;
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
    shell.record(&start("orders", 1, "mine", any), 3).await;
    assert_eq!(daemon.terminate().await, Some(0));
    shell.record(&start("billing", 1, "mine", any), 3).await;
    shell.record(&start("orders", 2, "mine", any), 3).await;
}

/// `synod dev` does not start in a directory that contains other files, with the same port for two replicas, or with
/// permanent outcomes for a temporary database.
#[tokio::test]
async fn dev_rejects_invalid_directories_and_ports() {
    let shell = Shell::recording(transcript!());
    shell
        .prepare("mkdir foreign blocked; echo dear >foreign/letter.txt; touch blocked/replica-2")
        .await;
    for data in ["foreign", "foreign/letter.txt", "blocked"] {
        shell
            .record(&format!("synod dev --ports 0,0,0 --data {data}"), 3)
            .await;
    }
    assert_eq!(
        shell.run("ls -A foreign").await.1,
        "letter.txt\n",
        "nothing was created"
    );
    shell
        .record("synod dev --ports 7431,7432,7431 --data new", 2)
        .await;
    shell.record("synod dev --postgres --data new", 2).await;
    assert!(!shell.path("new").exists(), "nothing was created");
}

/// J4: a misspelled key is rejected with its line number. `config/tests.rs` covers the other validation
/// rules.
#[tokio::test] // Covers J4.
async fn config_file_is_loaded_or_rejected_with_a_line_number() {
    let shell = Shell::recording(transcript!());
    let file = shell.path("synod.toml");
    let good = "cluster = \"orders\"\nreplica = 1\ndata = \"data\"\nlisten = \"127.0.0.1:0\"\nlog = \"warn\"\n\n[peers]\n1 = \"127.0.0.1:7421\"\n";
    std::fs::write(&file, good.replace("replica = 1", "replicas = 1")).expect("written");
    shell.record("synod start --config synod.toml", 3).await;
    assert!(!shell.path("data").exists(), "nothing was created");
    // A single replica is a valid cluster and elects itself.
    std::fs::write(&file, good).expect("written");
    let (daemon, address) = shell.start("synod start --config synod.toml").await;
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
    let shell = Shell::recording(transcript!());
    let closed = ReservedPort::take();
    shell
        .record(&format!("synod outbox list --service {}", closed.address()), 6)
        .await;
    let (daemon, addresses) = dev(&shell.path("data")).await;
    let replica = addresses.split(',').next().expect("one");
    shell
        .record(&format!("synod outbox status --service {replica}"), 1)
        .await;
    assert_eq!(daemon.terminate().await, Some(0));
    shell.record("synod outbox status", 2).await;
    let both = format!("synod inbox status --service {replica} --database postgres://h/d");
    shell.record(&both, 2).await;
}

/// If `--endpoints` points to a service, the error gives its address and says that it is not a replica.
#[tokio::test]
async fn service_address_is_not_mistaken_for_a_replica() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let service = listener.local_addr().expect("an address").to_string();
    let (_reporter, health) = tonic_health::server::health_reporter();
    let server = tonic::transport::Server::builder().add_service(health);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let shell = Shell::recording(transcript!());
    for (line, code) in [
        ("status", 6),
        ("txn list", 1),
        ("txn list --in-doubt", 1),
        (&format!("txn get {GTID}"), 1),
        (&format!("txn resolve {GTID} --abort --author a --reason r"), 1),
        ("bench --seconds 1", 6),
    ] {
        shell
            .record(&format!("synod {line} --endpoints {service}"), code)
            .await;
    }
    shell
        .record(&format!("synod outbox list --service {service}"), 1)
        .await;
}

/// An unreachable replica and a rejected request have different exit codes.
#[tokio::test]
async fn unreachable_replicas_and_bad_arguments() {
    let shell = Shell::recording(transcript!());
    let port = ReservedPort::take();
    let closed_address = port.address();
    let output = run(&["status", "--endpoints", &closed_address, "--json"]).await;
    assert_eq!(output.status.code(), Some(6));
    let status = json(&output);
    assert_eq!(
        (&status[0]["reachable"], status[0]["error"].is_string()),
        (&Value::from(false), true)
    );
    let get = format!("synod txn get {GTID} --timeout-ms 300 --endpoints {closed_address} 2>&1 >stdout");
    shell.expect(&get, 6, "no leader found").await;
    assert_eq!(shell.read("stdout"), "");
    // The kernel accepts the connection, but nothing responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = silent.local_addr().expect("an address").to_string();
    let status = ["status", "--json", "--timeout-ms", "300", "--endpoints", &address];
    assert_eq!(json(&run(&status).await)[0]["error"], "no response within 300 ms");
    for line in [
        "txn get not-a-gtid",
        "txn get 550e8400-e29b-41d4-a716-446655440000",
        &format!("txn resolve {GTID} --author me --reason none"),
        &format!("txn resolve {GTID} --settle 1/2 --author me --reason none"),
        "dev --ports 1,2",
        "clock confirm --author '' --reason checked",
    ] {
        shell.record(&format!("synod {line}"), 2).await;
    }
}

/// An `https` address is rejected without a certificate, and so is an address without a port.
#[tokio::test]
async fn every_address_flag_is_validated() {
    let shell = Shell::recording(transcript!());
    for line in [
        "status --endpoints",
        "txn list --endpoints",
        "bench --endpoints",
        "outbox list --service",
        "inbox status --service",
    ] {
        for address in ["https://127.0.0.1:7401", "9202"] {
            shell.record(&format!("synod {line} {address}"), 2).await;
        }
    }
}
