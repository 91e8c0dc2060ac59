//! Tests of configuration parsing and validation.

use super::*;
use clap::CommandFactory as _;
use std::ffi::OsString;
use synod_snapshots::transcript;

const GOOD: &str = "cluster = \"orders\"\nreplica = 2\ndata = \"/var/lib/synod\"\nheartbeat_ms = 20\n\n[peers]\n1 = \"a:7401\"\n2 = \"b:7401\"\n3 = \"c:7401\"\n";

fn finish(text: &str) -> Result<ReplicaSettings, String> {
    RawConfig::parse(Path::new("synod.toml"), text.to_owned())
        .and_then(RawConfig::finish)
        .map_err(|error| error.to_string())
}

fn addresses() -> BTreeMap<ReplicaId, String> {
    [(1, "a:7401"), (2, "b:7401"), (3, "c:7401")]
        .map(|(id, address)| (ReplicaId(id), address.to_owned()))
        .into()
}

#[test]
fn omitted_keys_take_their_defaults() {
    let cluster = "orders".parse().expect("a valid cluster name");
    let expected = ReplicaSettings {
        heartbeat_ms: 20,
        ..ReplicaSettings::new(
            cluster,
            ReplicaId(2),
            addresses(),
            PathBuf::from("/var/lib/synod"),
        )
    };
    assert_eq!(finish(GOOD), Ok(expected.clone()));
    assert_eq!(expected.listen, "b:7401");
}

#[test]
fn flags_override_the_file() {
    let mut draft = RawConfig::parse(Path::new("synod.toml"), GOOD.to_owned()).expect("parses");
    draft.replica = Some(flag(3));
    draft.listen = Some(flag("0.0.0.0:7401".to_owned()));
    let settings = draft.finish().expect("valid");
    assert_eq!(
        (settings.replica, settings.listen.as_str()),
        (ReplicaId(3), "0.0.0.0:7401")
    );
}

/// J4: an invalid value is rejected with its line number and never replaced by a default.
#[test] // Covers J4.
fn validation_errors_include_the_line_number() {
    let transcript = transcript!();
    for (good, bad, line) in [
        ("heartbeat_ms", "hartbeat_ms", 4),
        ("= 2", "= \"2\"", 2),
        ("= 2\n", "= 4\n", 2),
        ("\"orders\"", "\"Orders\"", 1),
        ("b:7401", "b", 8),
        ("b:7401", "b:0", 8),
        ("b:7401", "a:7401", 8),
        ("3 = ", "300 = ", 9),
        ("= 20", "= 0", 4),
        ("heartbeat_ms = 20", "min_election_timeout_ms = 60", 4),
        ("heartbeat_ms = 20", "watermark_lag_ms = 1000", 4),
        ("heartbeat_ms = 20", "max_outcomes = 0", 4),
        ("heartbeat_ms = 20", "log = \"x=y=z\"", 4),
        ("= 2\n", "= \n", 2),
        ("[peers]", "[peers", 6),
    ] {
        let text = GOOD.replacen(good, bad, 1);
        let error = finish(&text).expect_err(bad);
        assert!(error.starts_with(&format!("synod.toml:{line}: ")), "{error}");
        transcript.add(text.lines().nth(line - 1).unwrap().trim(), error);
    }
}

#[test]
fn required_keys_have_no_default() {
    let transcript = transcript!();
    let without_data = GOOD.replace("data = \"/var/lib/synod\"\n", "");
    transcript.add("no data directory", finish(&without_data).unwrap_err());
    let without_peers = "cluster = \"a\"\nreplica = 1\ndata = \"d\"\n";
    transcript.add("no peers", finish(without_peers).unwrap_err());
}

#[test]
fn peers_on_the_command_line() {
    let peers = |list: &[&str]| {
        let list: Result<Vec<_>, _> = list.iter().copied().map(parse_peer).collect();
        RawConfig::default()
            .set_peers(&list?)
            .map_err(|error| error.to_string())
    };
    assert_eq!(peers(&["1=a:1", "2=[::1]:2"]), Ok(()));
    assert_eq!(peers(&["1"]), Err("expected ID=HOST:PORT".to_owned()));
    assert_eq!(
        peers(&["1=a:1", "1=b:1"]),
        Err("--peer: replica 1 is specified twice".to_owned())
    );
}

/// Returns the settings of a file under variables, which are given as `NAME=VALUE` and separated by `;`.
fn with_variables(text: &str, variables: &str) -> Result<ReplicaSettings, String> {
    let environment = |name: &str| {
        let mut pairs = variables.split(';').filter_map(|pair| pair.split_once('='));
        pairs.find_map(|(key, value)| (key == name).then(|| OsString::from(value)))
    };
    RawConfig::parse(Path::new("synod.toml"), text.to_owned())
        .and_then(|file| file.with_variables(&environment)?.finish())
        .map_err(|error| error.to_string())
}

#[test]
fn every_key_has_a_variable_and_is_documented() {
    let reference = include_str!("../../../docs/reference.md");
    let command = crate::Cli::command();
    let start = command.find_subcommand("start").expect("a subcommand");
    let unknown = finish("unknown = 1").expect_err("an unknown key");
    let (_, keys) = unknown
        .split_once("expected one of")
        .expect("serde lists the keys");
    for key in keys.split('`').skip(1).step_by(2) {
        let name = format!("SYNOD_{}", key.to_uppercase());
        let is_read = with_variables(GOOD, &format!("{name}=")).is_err_and(|error| error.starts_with(&name));
        let is_read_by_flag = start
            .get_arguments()
            .chain(command.get_arguments())
            .any(|flag| flag.get_env() == Some(name.as_ref()));
        assert!(is_read || is_read_by_flag, "`{key}` has no variable {name}");
        // Kubernetes defines such variables for a service whose name starts with `synod`.
        let is_reserved = ["_HOST", "_PORT", "_ADDR", "_PROTO"]
            .iter()
            .any(|suffix| name.ends_with(suffix));
        assert!(!is_reserved, "{name} may be defined by Kubernetes");
        assert!(
            reference.contains(&format!("`{key}`")),
            "`{key}` is not documented"
        );
    }
}

#[test]
fn variables_override_the_file() {
    let file = "cluster = \"shop\"\nreplica = 1\ndata = \"/data\"\nlisten = \"0.0.0.0:1\"\nheartbeat_ms = 30\n\
                min_election_timeout_ms = 400\nmax_election_timeout_ms = 900\nsegment_bytes = 100000\n\
                watermark_lag_ms = 700000\nmax_outcomes = 20000\npeers = { 1 = \"x:1\", 4 = \"[::1]:4\" }";
    let variables = "SYNOD_CLUSTER=shop;SYNOD_ORDINAL=0;SYNOD_DATA=/data;SYNOD_LISTEN=0.0.0.0:1;\
                     SYNOD_HEARTBEAT_MS=30;SYNOD_MIN_ELECTION_TIMEOUT_MS=400;SYNOD_MAX_ELECTION_TIMEOUT_MS=900;\
                     SYNOD_SEGMENT_BYTES=100000;SYNOD_WATERMARK_LAG_MS=700000;SYNOD_MAX_OUTCOMES=20000;\
                     SYNOD_PEERS=1=x:1, 4=[::1]:4;SYNOD_PORT=tcp://10.96.0.7:7401";
    assert_eq!(with_variables(GOOD, variables), Ok(finish(file).expect("valid")));
}

#[test] // Covers J4.
fn validation_errors_name_the_variable() {
    let transcript = transcript!();
    for variables in [
        "SYNOD_REPLICA=two",
        "SYNOD_ORDINAL=3",
        "SYNOD_ORDINAL=",
        "SYNOD_ORDINAL=0;SYNOD_REPLICA=1",
        "SYNOD_HEARTBEAT_MS=0",
        "SYNOD_PEERS=2=b",
        "SYNOD_PEERS=2=a:1,2=b:1",
        "SYNOD_PEERS=1=a:1,2=a:1",
        "SYNOD_LOG=x=y=z",
    ] {
        transcript.add(variables, with_variables(GOOD, variables).expect_err(variables));
    }
}
