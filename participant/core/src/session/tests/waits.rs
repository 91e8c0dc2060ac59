//! Tests of the reports for the deadlock detector (T28).

use super::*;
use synod_proto::deadlock::{Cycle, CycleWait, Wait, WaitKind, WaitReport, WaitTarget};

fn lock_of(blocker: u8) -> Wait {
    Wait {
        kind: WaitKind::Lock,
        blocker: gtid(blocker),
    }
}

fn report(blocker: Option<u8>) -> WaitReport {
    WaitReport {
        branch: branch(1),
        resource: RESOURCE,
        wait: blocker.map(lock_of),
    }
}

#[test] // Covers T28.
fn wait_is_reported_when_it_changes_and_before_it_expires() {
    let mut session = serving();
    for (ms, blocker, is_sent) in [
        (10, None, false),
        (20, Some(2), true),
        (30, Some(3), true),
        (279, Some(3), false),
        (280, Some(3), true),
        (290, None, true),
        (600, None, false),
    ] {
        let sent = is_sent.then(|| SessionEffect::Send(SessionRequest::Waiting(report(blocker))));
        let effects = session.step(at(ms), SessionInput::Waiting(report(blocker)));
        assert_eq!(effects, Vec::from_iter(sent), "at {ms} ms");
    }
}

#[test] // Covers T28.
fn victim_is_spared_if_its_wait_has_ended_since_the_report() {
    let branch = branch(1);
    let cycle = Cycle(vec![CycleWait {
        target: WaitTarget::Database(RESOURCE.into(), WaitKind::Lock),
        blocker: lock_of(2).blocker,
    }]);
    for (blocker, is_failed) in [(Some(2), true), (Some(3), false), (None, false)] {
        let mut session = serving();
        session.step(at(10), SessionInput::Waiting(report(Some(2))));
        session.step(at(20), SessionInput::Waiting(report(blocker)));
        let notification = SessionResponse::Deadlock {
            branch,
            cycle: cycle.clone(),
        };
        let failed = is_failed.then(|| SessionEffect::FailVictim {
            branch,
            cycle: cycle.clone(),
        });
        assert_eq!(
            session.step(at(30), received(1, notification)),
            Vec::from_iter(failed)
        );
    }
}
