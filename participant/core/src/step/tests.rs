use super::*;

fn step(transaction: u8, number: u32) -> StepId {
    let branch = BranchId {
        gtid: Gtid::new(UnixMillis(0x0123_4567_89ab), [transaction; 10]),
        call: CallId(0x1111_2222_3333_4444),
        execution: ExecutionId(0xffff_eeee_dddd_cccc),
    };
    StepId { branch, number }
}

fn plan(begun: &[StepId], released: &[StepId], wall: u64) -> Vec<StepId> {
    let deadline = UnixMillis(10);
    let intents: Vec<_> = begun.iter().map(|&id| Intent { id, deadline }).collect();
    plan_cancellations(&intents, &released.iter().copied().collect(), UnixMillis(wall))
}

/// A key that changed with an upgrade would make a provider repeat an operation.
#[test]
fn idempotency_keys_are_stable_and_distinct() {
    let keys = [
        (1, Phase::Try),
        (1, Phase::Confirm),
        (1, Phase::Cancel),
        (2, Phase::Try),
    ]
    .map(|(number, phase)| step(0, number).idempotency_key(phase));
    let expected = [
        "10326745-ba98-8444-bfff-eeeeddddccc8",
        "10326745-ba98-8444-bfff-eeeeddddccc9",
        "10326745-ba98-8444-bfff-eeeeddddccca",
        "10326745-ba98-8444-bfff-eeeeddddccc4",
    ];
    assert_eq!(keys, expected);
}

#[test]
fn an_id_round_trips_through_text() {
    let id = step(1, u32::MAX);
    assert_eq!((id.to_string().len(), id.to_string().parse()), (81, Ok(id)));
    for text in [id.branch.to_string(), alloc::format!("{id}/1"), String::new()] {
        assert_eq!(text.parse::<StepId>(), Err(ParseStepIdError));
    }
}

#[test]
fn a_running_step_is_not_cancelled_before_its_deadline() {
    let (running, released) = (step(1, 1), step(2, 1));
    assert_eq!(plan(&[running, released], &[released], 9), [released]);
    assert_eq!(plan(&[running, released], &[], 10), [running, released]);
}

/// T14: the step of a process that crashed while its clock was far ahead used to wait until that time.
#[test]
fn an_implausible_deadline_is_not_awaited() {
    let id = step(1, 1);
    let plan = |deadline| {
        let deadline = UnixMillis(deadline);
        plan_cancellations(&[Intent { id, deadline }], &BTreeSet::new(), UnixMillis(0))
    };
    assert!(plan(MAX_REMAINING_MS).is_empty());
    assert_eq!(plan(MAX_REMAINING_MS + 1), [id]);
}

/// B22: the order is that of the intents, since numbers restart in each branch.
#[test]
fn steps_are_cancelled_in_reverse_order() {
    let [first, second, third] = [step(1, 2), step(1, 3), step(1, 1)];
    let begun = [first, second, third];
    assert_eq!(plan(&begun, &begun, 0), [third]);
    assert_eq!(plan(&begun, &[first, third], 0), [third]);
    assert_eq!(plan(&begun[..2], &begun, 0), [second]);
    assert!(plan(&begun, &[first, second], 0).is_empty());
}
