//! Tests of the metrics port and of JSON logs while a replica starts.

use crate::cli::{STEP_TIMEOUT, directory, run};
use rustix::fs::{CWD, Mode, mkfifoat};
use serde_json::Value;
use std::fs;
use synod_rigs::eventually;
use synod_rigs::metrics::{Scrape, get};
use synod_rigs::process::ReservedPort;

/// Returns the level and the message of each line of JSON log output.
fn parse_log(output: &[u8]) -> Vec<(String, String)> {
    let parse = |line: &str| {
        let event: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        let [_timestamp, _target, level, message] = ["timestamp", "target", "level", "message"]
            .map(|field| event[field].as_str().expect(field).to_owned());
        (level, message)
    };
    String::from_utf8_lossy(output).lines().map(parse).collect()
}

/// The replica's `identity` file is a FIFO, so its start lasts until the test writes to it.
#[tokio::test]
async fn starting_replica_is_live_and_logs_its_failure_as_json() {
    let (directory, port) = (directory(), ReservedPort::take());
    let (config, data) = (directory.path().join("synod.toml"), directory.path().join("data"));
    fs::create_dir(&data).expect("a new directory");
    let identity = data.join("identity");
    mkfifoat(CWD, &identity, Mode::RWXU).expect("a FIFO");
    let address = port.address();
    let settings = format!(
        "cluster = 'slow'\nreplica = 1\ndata = {data:?}\nlisten = '127.0.0.1:0'\nmetrics_listen = '{address}'\n\
         log_format = 'json'\npeers.1 = '127.0.0.1:1'\n"
    );
    fs::write(&config, settings).expect("written");
    let start = ["start", "--config", config.to_str().expect("UTF-8")];

    let observe = async {
        let live = eventually("the port responds", async || get(&address, "/livez").await).await;
        assert_eq!(live, (200, "ok\n".to_owned()));
        let ready = get(&address, "/readyz").await;
        assert_eq!(ready, Some((503, "starting: reading the log\n".to_owned())));
        let scrape = Scrape::take(&address).await.expect("a response");
        let values = ["synod_ready", "synod_has_leader"].map(|series| scrape.value(series));
        assert_eq!(values, [Some(0.0), None]);

        let second = run(&start).await;
        let log = parse_log(&second.stderr);
        assert_eq!((second.status.code(), log.len()), (Some(4), 1), "{log:?}");
        assert!(
            log[0]
                .1
                .starts_with(&format!("cannot listen on {address} for metrics")),
            "{log:?}"
        );
        let written = tokio::task::spawn_blocking(|| fs::write(identity, "invalid"));
        tokio::time::timeout(STEP_TIMEOUT, written)
            .await
            .expect("in time")
            .expect("no panic")
            .expect("written");
    };
    let (output, ()) = tokio::join!(run(&start), observe);
    let log = parse_log(&output.stderr);
    let levels: Vec<_> = log.iter().map(|(level, _)| level.as_str()).collect();
    assert_eq!(
        (output.status.code(), levels),
        (Some(3), vec!["INFO", "ERROR"]),
        "{log:?}"
    );
}

#[tokio::test]
async fn json_logs_hide_passwords() {
    let url = "postgres://ada:hunter2@localhost/shop";
    let output = run(&["dump", "--data", url, "--log-format", "json"]).await;
    let log = parse_log(&output.stderr);
    let levels: Vec<_> = log.iter().map(|(level, _)| level.as_str()).collect();
    assert_eq!(levels, ["WARN", "ERROR"], "{log:?}");
    assert!(log[1].1.contains("postgres://…"), "{log:?}");
}
