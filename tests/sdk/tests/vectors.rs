//! Replays `participant/sdk/vectors/sessions.json` against the agent. The README beside it describes the format.

use serde_json::{Value, json};
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::{Engine, World, schema};
use tokio::net::UnixStream;

use crate::adapter;

const VECTORS: &str = include_str!("../../../participant/sdk/vectors/sessions.json");

/// The latest value of each field of a reply.
struct Replies(Value);

impl Replies {
    /// Returns an exchange's request, with its references to earlier replies resolved.
    fn request_of(&self, exchange: &Value) -> Value {
        let mut request = exchange["send"].clone();
        for value in request
            .as_object_mut()
            .into_iter()
            .flat_map(|fields| fields.values_mut())
        {
            if let Some(field) = value.as_str().and_then(|text| text.strip_prefix('$')) {
                *value = self.0[field].clone();
            }
        }
        request
    }

    fn check(&mut self, name: &str, exchange: &Value, reply: &Value) {
        assert!(
            matches(&exchange["receive"], reply),
            "{name}: {exchange} got {reply}"
        );
        for (field, value) in reply.as_object().unwrap() {
            self.0[field] = value.clone();
        }
    }
}

fn matches(expected: &Value, actual: &Value) -> bool {
    match expected.as_object() {
        Some(fields) => fields.iter().all(|(name, value)| {
            actual
                .get(name)
                .map_or(value.is_null(), |other| matches(value, other))
        }),
        None => expected == "*" || expected == actual,
    }
}

async fn replay_session(world: &World, name: &str, exchanges: &[Value]) {
    let mut wire = Wire::new(UnixStream::connect(world.socket(0)).await.unwrap());
    let mut replies = Replies(json!({}));
    for exchange in exchanges {
        let request = replies.request_of(exchange);
        let line = request
            .as_str()
            .map_or_else(|| request.to_string(), str::to_owned);
        wire.write(&line).await.unwrap();
        let reply = wire.read().await.unwrap();
        replies.check(name, exchange, &reply);
        if request["seq"].is_u64() {
            schema::check_reply(&request, &reply).unwrap();
        }
        if exchange["closed"] == true {
            wire.read().await.unwrap_err();
        }
    }
}

async fn replay_scope(world: &World, name: &str, exchanges: &[Value]) {
    let connect = async || Wire::connect(&world.socket(0)).await.unwrap();
    let (mut own, mut callees) = (connect().await, connect().await);
    let mut replies = Replies(json!({}));
    for exchange in exchanges {
        let wire = if exchange["callee"] == true {
            &mut callees
        } else {
            &mut own
        };
        let request = wire.numbered(&replies.request_of(exchange));
        let reply = wire.exchange(&request).await.unwrap();
        replies.check(name, exchange, &reply);
        schema::check_reply(&request, &reply).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn agent_replies_as_the_vectors_say() {
    let world = World::without_apps(adapter(Engine::Postgres)).await;
    let vectors: Value = serde_json::from_str(VECTORS).unwrap();
    for (name, exchanges) in vectors["sessions"].as_object().unwrap() {
        replay_session(&world, name, exchanges.as_array().unwrap()).await;
    }
    for (name, exchanges) in vectors["scopes"].as_object().unwrap() {
        replay_scope(&world, name, exchanges.as_array().unwrap()).await;
    }
}
