//! End-to-end test of the `webhook` binary.

use std::time::Duration;

use crate::support;

#[tokio::test]
async fn event_is_resent_with_the_same_id_after_a_server_error() {
    let command = support::command(env!("CARGO_BIN_EXE_webhook"), &[]);
    let output = support::finish(command, Duration::from_secs(120)).await;
    assert!(output.status.success(), "{output:?}");
    let stdout = String::from_utf8(output.stdout).unwrap();
    let id = stdout.split('"').nth(1).unwrap();
    let event = format!(r#""{id}" "orders.placed" 2 bolts"#);
    assert_eq!(
        stdout,
        format!("503 Service Unavailable: {event}\n200 OK: {event}\n")
    );
}
