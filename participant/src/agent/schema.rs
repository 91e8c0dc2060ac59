//! Generates `participant/sdk/protocol.schema.json` from the types of the requests and replies. The SDK harness checks
//! all traffic against that file. `INSTA_UPDATE=always ./tests/run protocol_schema` rewrites it.

use schemars::JsonSchema as _;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::failure::FailureReply;
use super::protocol::{NumberedRequest, VERSION};
use super::reply::{Reply, ScopeReport};

/// The variants of [`Reply`] with which each request can succeed.
const REPLIES: [(&str, &[&str]); 23] = [
    ("hello", &["Hello"]),
    ("authenticate", &["Authenticated"]),
    ("begin", &["Transaction"]),
    ("join", &["Transaction"]),
    ("resolve", &["Resolved"]),
    ("retry", &["Retry", "Empty"]),
    ("await_commit", &["Resolved", "Empty"]),
    ("hook_failed", &["Empty"]),
    ("subscribe", &["Empty"]),
    ("next", &["Handler", "Transaction", "Empty"]),
    ("published", &["Empty"]),
    ("barrier", &["Handler", "BarrierDone"]),
    ("independent", &["Independent"]),
    ("branch", &["Branch"]),
    ("pool_wait", &["Retry"]),
    ("call", &["Call"]),
    ("result", &["Empty"]),
    ("discard", &["Empty"]),
    ("try", &["Try"]),
    ("tried", &["Empty"]),
    ("lock", &["Lock"]),
    ("output", &["EndScript"]),
    ("end", &["Committed", "Ticket", "BarrierDone", "Handler", "Empty"]),
];

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/$defs/{name}") })
}

/// Returns `reply_to_OP` for each request, and the definitions that those refer to.
fn reply_definitions() -> Map<String, Value> {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.untagged_enum_variant_titles = true;
    let mut generator = settings.into_generator();
    let variants = Reply::json_schema(&mut generator).to_value();
    let report = ScopeReport::json_schema(&mut generator).to_value();
    let failure = generator.subschema_for::<FailureReply>();

    let mut definitions = generator.take_definitions(true);
    for variant in variants["anyOf"].as_array().unwrap() {
        let title = variant["title"].as_str().unwrap();
        definitions.insert(format!("{title}Reply"), variant.clone());
    }
    // Its fields are optional here, because a handler's scope has no report.
    definitions.insert(
        "ScopeReport".to_owned(),
        json!({ "properties": report["properties"] }),
    );
    // A shutdown sends the reply to `end` in place of any other.
    definitions.insert(
        "ErrorReply".to_owned(),
        json!({ "allOf": [failure, reference("ScopeReport")] }),
    );
    for (op, successes) in REPLIES {
        let names = successes.iter().chain(&["Error"]);
        let mut reply = json!({
            "properties": { "seq": { "type": "integer" } },
            "required": ["seq"],
            "anyOf": Vec::from_iter(names.map(|name| reference(&format!("{name}Reply")))),
        });
        if op == "end" {
            reply["allOf"] = json!([reference("ScopeReport")]);
        }
        definitions.insert(format!("reply_to_{op}"), reply);
    }
    definitions
}

fn generate() -> Value {
    let mut generator = SchemaSettings::draft2020_12().for_deserialize().into_generator();
    let request = NumberedRequest::json_schema(&mut generator).to_value();
    assert_eq!(request["oneOf"].as_array().unwrap().len(), REPLIES.len());
    let mut definitions = generator.take_definitions(true);
    definitions.insert("request".to_owned(), request);
    definitions.extend(reply_definitions());

    let mut lines = vec![reference("request")];
    lines.extend(REPLIES.map(|(op, _)| reference(&format!("reply_to_{op}"))));
    json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": format!("A line of Synod's agent protocol, version {VERSION}"),
        "description": "Generated from the agent's types. Validate a line against `request` or `reply_to_OP` in `$defs`.",
        "anyOf": lines,
        "$defs": definitions,
    })
}

#[test]
fn protocol_schema_matches_the_types() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/sdk/protocol.schema.json");
    let generated = generate();
    if std::env::var("INSTA_UPDATE").as_deref() == Ok("always") {
        std::fs::write(path, format!("{generated:#}\n")).unwrap();
    }
    let committed: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    assert!(
        committed == generated,
        "{path} is outdated; run `INSTA_UPDATE=always ./tests/run protocol_schema`"
    );
}
