//! Tests that the messaging checker detects violations.

use super::*;

fn id(number: u8) -> MessageId {
    MessageId([number; 16])
}

fn business(topic: &str, number: u64) -> PublishedRow {
    PublishedRow {
        topic: topic.to_string(),
        key: "a".to_string(),
        number,
        at: 0,
    }
}

/// Checks three messages of one key, given the order in which the consumer applied them and the operators'
/// actions.
fn check(policy: DeadLetterPolicy, effects: &[u8], requeued: &[u8], discarded: &[u8]) -> CheckKind {
    let published = (1..=3).map(|number| (id(number), business("moved", number.into())));
    let effects = effects
        .iter()
        .map(|number| (id(*number), business("moved", (*number).into())));
    let named = |numbers: &[u8]| {
        let numbers = numbers.iter();
        numbers
            .map(|number| ("billing".to_string(), id(*number).to_string()))
            .collect()
    };
    let record = OperatorActions {
        requeued: named(requeued),
        discarded: named(discarded),
    };
    let pair = SourceConsumerPair {
        text: "test".to_string(),
        consumer: "billing".to_string(),
        policy,
        topics: &["moved"],
    };
    let applied = AppliedMessages::from([(b"moved a".to_vec(), effects.collect())]);
    pair.check(&published.collect(), &record, &applied)
}

/// H1, H7, H9: every message that was not discarded is applied exactly once, in order.
#[test]
fn messages_are_applied_exactly_once_in_order() {
    use DeadLetterPolicy::{HoldKey, Skip};
    assert!(check(HoldKey, &[1, 2, 3], &[], &[]).is_ok());
    assert!(check(HoldKey, &[1, 3], &[], &[2]).is_ok());
    assert!(check(HoldKey, &[1, 2, 3], &[2], &[]).is_ok());
    assert!(check(Skip, &[1, 3, 2], &[2], &[]).is_ok());
    for (policy, effects, requeued, discarded) in [
        (HoldKey, &[1, 2][..], &[][..], &[][..]),
        (HoldKey, &[1, 2, 2, 3], &[], &[]),
        (HoldKey, &[1, 3, 2], &[], &[]),
        (HoldKey, &[1, 3, 2], &[2], &[]),
        (Skip, &[1, 3, 2], &[], &[]),
        (HoldKey, &[1, 2, 3], &[], &[2]),
        (HoldKey, &[1, 2, 3, 4], &[], &[]),
    ] {
        assert!(
            check(policy, effects, requeued, discarded).is_err(),
            "{policy:?}: {effects:?}, requeued {requeued:?}, discarded {discarded:?}"
        );
    }
}

/// H14: scheduled messages are delivered in order of their times, and those with equal times in publishing
/// order. A message published after others were sent comes after them.
#[test]
fn h14_scheduled_messages_keep_guaranteed_order() {
    // Each message is given by its number (from 1, in publishing order) and its time.
    let check = |effects: &[(u8, u64)]| {
        let effects: Vec<_> = effects
            .iter()
            .map(|(number, at)| {
                let business = PublishedRow {
                    at: *at,
                    ..business("later", (*number).into())
                };
                (id(*number), business)
            })
            .collect();
        let pair = SourceConsumerPair {
            text: "test".to_string(),
            consumer: "billing".to_string(),
            policy: DeadLetterPolicy::HoldKey,
            topics: &["later"],
        };
        pair.check_order(&effects, |_| false)
    };
    for promised in [
        &[(1, 20), (2, 20), (3, 20)][..],
        &[(2, 10), (1, 20), (3, 20)],
        &[(1, 20), (2, 10)],
    ] {
        assert!(check(promised).is_ok(), "{promised:?}");
    }
    for broken in [&[(2, 20), (1, 20)][..], &[(1, 10), (3, 30), (2, 20)]] {
        assert!(check(broken).is_err(), "{broken:?}");
    }
}
