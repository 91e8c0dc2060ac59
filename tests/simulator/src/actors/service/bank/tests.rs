//! Checks that every generated transaction conserves money.

use super::*;
use crate::actors::service::ServiceSetup;

fn sum<'a>(parts: impl Iterator<Item = &'a TransferPart>) -> i64 {
    let legs = parts.flat_map(|part| part.work.legs());
    legs.filter_map(|leg| leg.delta()).sum()
}

/// T4 lets a transaction commit without a call that it explicitly discarded, so the total must not depend on
/// such calls.
#[test]
fn money_is_conserved_when_optional_calls_are_discarded() {
    let setup = ServiceSetup {
        replicas: Vec::new(),
        store: None,
        transactions: (0, 0),
        banks: (0..3)
            .map(|number| (ActorId(number), ResourceId([0; 16])))
            .collect(),
        seed: 0,
        history: SharedBankHistory::default(),
        crash_point: None,
        messages: None,
        steps: None,
    };
    let mut random = Random::new(7_100_268);
    let mut optional_shared_count = 0;
    for number in 0..5_000 {
        let shape = TransferPlan::draw(&mut random, &setup, number % 2 == 0);
        assert_eq!(sum(shape.parts.iter()), 0, "{shape:?}");
        for part in shape.parts.iter().filter(|part| part.is_optional) {
            assert_eq!(sum(std::iter::once(part)), 0, "{part:?} of {shape:?}");
            optional_shared_count += u32::from(part.work.is_shared);
        }
    }
    assert!(
        optional_shared_count > 50,
        "only {optional_shared_count} optional calls on shared branches"
    );
}
