use alloc::string::String;
use serde_json::{Value, json};

use super::{Cause, EndlessWait, Findings, PartFailure, Response, Retry, Verdict, WorkResult, judge};
use crate::shared_vectors;

fn work_of(case: &Value) -> WorkResult {
    match case["work"].as_str().unwrap() {
        "succeeded" => WorkResult::Succeeded,
        "failed" => WorkResult::Failed,
        "transient" => WorkResult::Transient,
        "overloaded" => WorkResult::Overloaded,
        "expired" => WorkResult::Expired,
        "permanent" => WorkResult::Permanent,
        "in_doubt" => WorkResult::InDoubt,
        other => panic!("unknown work: {other}"),
    }
}

fn findings_of(findings: &Value) -> Findings {
    Findings {
        overlap: findings["overlap"].as_bool().map(|_| String::new()),
        endless_wait: findings["wait"].as_str().map(|wait| match wait {
            "deadlock" => EndlessWait::Deadlock(String::new()),
            "sibling" => EndlessWait::SiblingLock,
            other => panic!("unknown wait: {other}"),
        }),
        failed_part: findings["failed_part"].as_str().map(|failure| match failure {
            "final" => PartFailure::Final,
            "transient" => PartFailure::Transient,
            "overload" => PartFailure::Overload,
            "deadlock" => PartFailure::Deadlock(String::new()),
            other => panic!("unknown failure: {other}"),
        }),
        may_have_run_step: findings["step"] == true,
    }
}

/// Returns the fields `error` and `reason` of the agent's reply.
fn reply_for(verdict: &Verdict) -> Value {
    let error = verdict.cause.as_ref().map(|_| {
        if verdict.retry.is_advised() {
            "retry"
        } else {
            "failed"
        }
    });
    let reason = match &verdict.cause {
        Some(Cause::Overlap(_)) => Some("overlap"),
        Some(Cause::Wait(EndlessWait::Deadlock(_))) => Some("deadlock"),
        Some(Cause::Wait(EndlessWait::SiblingLock)) => Some("sibling"),
        Some(Cause::Deadline) => Some("deadline"),
        _ => (verdict.retry == Retry::AfterOverload).then_some("overload"),
    };
    json!([error, reason])
}

#[test]
fn scopes_end_as_the_shared_vectors_say() {
    let lists = shared_vectors("endings");
    let cases = ["initiators", "routes"].map(|list| lists[list].as_array().unwrap());
    for case in cases.into_iter().flatten() {
        let status = case["status"].as_u64().map(|status| status.try_into().unwrap());
        let verdict = judge(work_of(case), status, findings_of(&case["findings"]));
        assert_eq!(
            reply_for(&verdict),
            json!([case["error"], case["reason"]]),
            "{case}"
        );
        let response = status.map(|_| match verdict.response {
            Response::Own => "own",
            Response::Masked => "masked",
            Response::Replaced => "replaced",
        });
        assert_eq!(response, case["response"].as_str(), "{case}");
    }
}

#[test]
fn application_cannot_force_a_retry_after_an_overlap_or_a_transaction_in_doubt() {
    let retry = |work, findings| judge(work, None, findings_of(&findings)).retry;
    assert_eq!(
        retry(WorkResult::Transient, json!({ "overlap": true })),
        Retry::Forbidden
    );
    assert_eq!(
        retry(WorkResult::InDoubt, json!({ "wait": "deadlock" })),
        Retry::Forbidden
    );
    assert_eq!(retry(WorkResult::Permanent, json!({})), Retry::NotAdvised);
}
