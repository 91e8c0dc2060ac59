//! Checks the protocol's traffic against its JSON Schema.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use boon::{Compiler, SchemaIndex, Schemas};
use serde_json::{Value, json};

const SOURCE: &str = include_str!("../../../participant/sdk/protocol.schema.json");

static SCHEMA: LazyLock<ProtocolSchema> = LazyLock::new(ProtocolSchema::compile);

/// Checks a request.
///
/// # Errors
/// Describes the violation.
pub fn check_request(request: &Value) -> Result<(), String> {
    SCHEMA.check("request", request)
}

/// Checks that a reply has its request's number, and is one that the request can get.
///
/// # Errors
/// Describes the violation.
pub fn check_reply(request: &Value, reply: &Value) -> Result<(), String> {
    if reply["seq"] != request["seq"] {
        return Err(format!("{reply} is not the reply to {request}"));
    }
    let op = request["op"].as_str().unwrap_or_default();
    SCHEMA.check(&format!("reply_to_{op}"), reply)
}

struct ProtocolSchema {
    schemas: Schemas,
    by_name: BTreeMap<String, SchemaIndex>,
}

impl ProtocolSchema {
    /// The protocol ignores a line's unknown fields. Here they are rejected, so that a misspelled one is noticed.
    fn compile() -> Self {
        let source: Value = serde_json::from_str(SOURCE).unwrap();
        let mut compiler = Compiler::new();
        compiler.add_resource("synod:protocol", source.clone()).unwrap();
        let mut schemas = Schemas::new();
        let mut by_name = BTreeMap::new();
        for name in source["$defs"].as_object().unwrap().keys() {
            let location = format!("synod:{name}");
            let closed =
                json!({ "$ref": format!("synod:protocol#/$defs/{name}"), "unevaluatedProperties": false });
            compiler.add_resource(&location, closed).unwrap();
            by_name.insert(name.clone(), compiler.compile(&location, &mut schemas).unwrap());
        }
        Self { schemas, by_name }
    }

    fn check(&self, name: &str, line: &Value) -> Result<(), String> {
        let index = self
            .by_name
            .get(name)
            .ok_or_else(|| format!("the schema has no `{name}`"))?;
        self.schemas
            .validate(line, *index)
            .map_err(|error| format!("{line} is not a valid `{name}`: {error}"))
    }
}
