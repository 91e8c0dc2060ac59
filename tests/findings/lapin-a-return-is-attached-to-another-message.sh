#!/usr/bin/env bash
# lapin 4.13.1 with RabbitMQ 4.2.5 (requires micromamba): an application publishes mandatory messages with confirms,
# several at a time. Every second one is unroutable. lapin attaches each returned message to whichever confirmation
# completes next. An unroutable message can therefore get `Ack(None)`, which means delivered, while a stored message gets
# `Ack(Some(..))` with the other's content. An application that checks each confirmation on its own loses messages.
#
# Observed (the numbers vary):
#   9 of 2000 unroutable messages got Ack(None); 9 stored messages got a return
set -euo pipefail

work=$(mktemp -d)
pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null; wait 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
micromamba create --yes --quiet --prefix "$work/server" --channel conda-forge rabbitmq-server=4.2.5

mkdir -p program/src
cat >program/Cargo.toml <<'TOML'
[package]
name = "program"
version = "0.0.0"
edition = "2024"

[dependencies]
lapin = { version = "=4.13.1", default-features = false, features = ["tokio"] }
tokio = { version = "1", features = ["macros", "rt", "time"] }

[profile.dev]
debug = false
TOML
cat >program/src/main.rs <<'RUST'
use lapin::options::{BasicPublishOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Confirmation, Connection};

#[tokio::main(flavor = "current_thread")]
async fn main() -> lapin::Result<()> {
    let uri = std::env::args().nth(1).unwrap();
    let connection = loop {
        match Connection::connect(&uri, Default::default()).await {
            Ok(connection) => break connection,
            Err(_) => tokio::time::sleep(std::time::Duration::from_millis(500)).await,
        }
    };
    let channel = connection.create_channel().await?;
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    channel.queue_declare("queue".into(), QueueDeclareOptions::durable(), arguments).await?;
    channel.confirm_select(Default::default()).await?;
    let mandatory = BasicPublishOptions { mandatory: true, immediate: false };
    let mut confirms = Vec::new();
    for key in ["queue", "nowhere"].repeat(2000) {
        confirms.push((key, channel.basic_publish("".into(), key.into(), mandatory, b"", Default::default()).await?));
    }
    let (mut lost, mut misreported) = (0, 0);
    for (key, confirm) in confirms {
        match (key, confirm.await?) {
            ("nowhere", Confirmation::Ack(None)) => lost += 1,
            ("queue", Confirmation::Ack(Some(_))) => misreported += 1,
            _ => {}
        }
    }
    println!("{lost} of 2000 unroutable messages got Ack(None); {misreported} stored messages got a return");
    assert!(lost > 0);
    Ok(())
}
RUST
CARGO_TARGET_DIR=$work/target cargo build --quiet --manifest-path program/Cargo.toml

port=$((20000 + RANDOM % 10000))
export PATH=$work/server/lib/rabbitmq/sbin:$work/server/lib/erlang/bin:$PATH ERL_EPMD_PORT=$((port + 1))
epmd -address 127.0.0.1 &
pids+=($!)
# With RUNNING_UNDER_SYSTEMD, the script replaces itself with the server.
HOME=$work RUNNING_UNDER_SYSTEMD=true RABBITMQ_NODENAME=rabbit@localhost RABBITMQ_NODE_IP_ADDRESS=127.0.0.1 \
    RABBITMQ_NODE_PORT=$port RABBITMQ_DIST_PORT=$((port + 2)) rabbitmq-server >log &
pids+=($!)
timeout 300 target/debug/program "amqp://127.0.0.1:$port"
