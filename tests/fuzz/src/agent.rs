//! The lines that an SDK sends to its agent.

use serde_json::{Value, json};

use crate::FuzzTarget;

pub(crate) const TARGET: FuzzTarget = FuzzTarget {
    name: "agent",
    run,
    seeds,
};

fn run(input: &[u8]) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    let replies = runtime.expect("a runtime").block_on(synod::agent::fuzz(input));
    let replies = String::from_utf8(replies).expect("replies are UTF-8");
    assert!(
        replies
            .lines()
            .all(|line| serde_json::from_str::<Value>(line).is_ok_and(|reply| reply.is_object()))
    );
    assert!(replies.lines().count() <= input.split(|&byte| byte == b'\n').count());
    !replies.is_empty()
}

/// Returns each request of the test vectors, after a handshake.
fn seeds() -> Vec<Vec<u8>> {
    let vectors: Value =
        serde_json::from_str(include_str!("../../../participant/sdk/vectors/sessions.json")).expect("JSON");
    let sessions = vectors["sessions"].as_object().expect("an object").values();
    let exchanges = sessions.flat_map(|session| session.as_array().expect("an array"));
    let hello = json!({ "op": "hello", "seq": 1, "version": synod::agent::VERSION });
    exchanges
        .map(|one| format!("{hello}\n{}\n", one["send"]).into_bytes())
        .collect()
}
