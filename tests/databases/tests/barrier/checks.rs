//! The checks for all stores. Each gets two instances of a service, and an unused name for its barrier.

use std::future::{pending, ready};
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use synod::BoxError;
use synod::inbox::HandlerTransaction;
use synod::steps::Phase::{Cancel, Confirm, Try};
use synod::steps::{Barrier, BarrierError};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::Response::{Cancelled, Confirmed, Done, Expired, Failed, NotTried, Receipt};
use super::{BLOCKED, PATIENCE, PHASES, Provider, effect, new_step, open, send, send_then, step_at};

/// Three requests reach every state, and send every phase in it.
// Covers G1, G2, G3.
pub(super) async fn requests_in_any_order_take_effect_once<S: Provider>(stores: &[S; 2], name: &str) {
    let barriers = [open(&stores[0], name).await, open(&stores[1], name).await];
    for number in 0..27 {
        let (id, phases) = (new_step(), [1, 3, 9].map(|digit| PHASES[number / digit % 3]));
        let (mut receipt, mut end) = (None, None);
        for (phase, barrier) in phases.into_iter().zip(barriers.iter().cycle()) {
            let response = send(barrier, id, phase).await;
            let expected = match (phase, end) {
                (Try | Confirm, Some(Cancel)) => Cancelled,
                (Try, _) if matches!(response, Receipt(_)) => receipt.get_or_insert(response.clone()).clone(),
                (Try, _) => panic!("{phases:?}: {response:?}"),
                (Confirm, _) if receipt.is_none() => NotTried,
                (Cancel, Some(Confirm)) => Confirmed,
                (Confirm | Cancel, _) => {
                    end = Some(phase);
                    Done
                }
            };
            assert_eq!(response, expected, "{phases:?}");
        }
        let effects =
            PHASES.map(|phase| u64::from(receipt.is_some() && (phase == Try || Some(phase) == end)));
        assert_eq!(stores[0].effects(id).await, effects, "{phases:?}");
    }
}

// Covers G2.
pub(super) async fn repeated_phase_with_another_input_is_rejected<S: Provider>(stores: &[S; 2], name: &str) {
    let (here, there) = (open(&stores[0], name).await, open(&stores[1], name).await);
    for (end, effects) in [(Confirm, [1, 1, 0]), (Cancel, [1, 0, 1])] {
        let id = new_step();
        let is_accepted = async |barrier: &Barrier<S>, phase, cents: u64| {
            let handler = async |mut tx: HandlerTransaction<S>| S::record(&mut tx, effect(id, phase)).await;
            let result = match phase {
                Try => Box::pin(barrier.on_try(id, &cents, handler)).await,
                Confirm => Box::pin(barrier.on_confirm(id, &cents, handler)).await,
                Cancel => Box::pin(barrier.on_cancel(id, &cents, handler)).await,
            };
            let Err(error) = result else { return true };
            assert!(
                matches!(error.downcast_ref(), Some(BarrierError::Mismatch)),
                "{error}"
            );
            false
        };
        for (phase, first, other) in [(Try, 5, 4), (end, 4, 5)] {
            assert!(is_accepted(&here, phase, first).await);
            assert!(!is_accepted(&there, phase, other).await);
            assert!(is_accepted(&there, phase, first).await);
        }
        if end == Confirm {
            assert!(!is_accepted(&here, Try, 4).await && is_accepted(&here, Try, 5).await);
        }
        assert_eq!(stores[0].effects(id).await, effects);
    }
}

// Covers G2.
pub(super) async fn result_is_repeated_exactly_or_fails_the_try<S: Provider>(stores: &[S; 2], name: &str) {
    let (barrier, id) = (open(&stores[0], name).await, new_step());
    let try_returning = async |result: Option<f64>| {
        let handler = async |mut tx: HandlerTransaction<S>| {
            S::record(&mut tx, effect(id, Try)).await?;
            Ok::<_, BoxError>(result)
        };
        Box::pin(barrier.on_try(id, &(), handler)).await
    };
    let error = try_returning(Some(f64::NAN)).await.unwrap_err();
    assert!(
        matches!(error.downcast_ref(), Some(BarrierError::Invalid(_))),
        "{error}"
    );
    let amount = Some(11.899_999_999_999_999);
    for result in [amount, None] {
        assert_eq!(try_returning(result).await.unwrap(), amount);
    }
    assert_eq!(stores[0].effects(id).await, [1, 0, 0]);
}

// Covers G1, C6.
pub(super) async fn concurrent_requests_take_effect_once<S: Provider>(stores: &[S; 2], name: &str) {
    let (here, there) = (open(&stores[0], name).await, open(&stores[1], name).await);
    // Above `READ COMMITTED`, PostgreSQL makes other steps wait for a barrier's very first commit.
    assert_eq!(send(&here, new_step(), Cancel).await, Done);

    // Two requests wait for a try, which then commits or rolls back.
    for (waiting, commits) in [(Try, true), (Try, false), (Cancel, true), (Cancel, false)] {
        let (id, entered, resume) = (new_step(), Notify::new(), Notify::new());
        let first = send_then(&here, id, Try, async |_tx| {
            entered.notify_one();
            resume.notified().await;
            commits.then_some(()).ok_or("declined".into())
        });
        let others = async {
            entered.notified().await;
            let mut others = pin!(join_all(
                [&here, &there].map(|barrier| send(barrier, id, waiting))
            ));
            assert_eq!(timeout(BLOCKED, &mut others).await.ok(), None);
            assert_eq!(
                send(&there, new_step(), Cancel).await,
                Done,
                "other steps do not wait"
            );
            resume.notify_one();
            others.await
        };
        let (first, others) = tokio::join!(first, others);
        assert_eq!(matches!(first, Receipt(_)), commits, "{first:?}");
        let (response, effects) = match waiting {
            Try if commits => (first, [1, 0, 0]),
            Try => (send(&here, id, Try).await, [1, 0, 0]),
            _ => (Done, [commits.into(), 0, commits.into()]),
        };
        assert_eq!(others, [response.clone(), response]);
        assert_eq!(stores[0].effects(id).await, effects);
    }

    // Steps race with themselves and with each other, and no request fails.
    let race = async |phases: [_; 4]| {
        let id = new_step();
        let requests = phases.into_iter().zip([&here, &there, &there, &here]);
        let responses = join_all(requests.map(|(phase, barrier)| send(barrier, id, phase))).await;
        assert!(
            !responses.iter().any(|response| matches!(response, Failed(_))),
            "{responses:?}"
        );
        let tried = u64::from(responses.iter().any(|response| matches!(response, Receipt(_))));
        let [confirmed, cancelled] = [Confirm, Cancel].map(|end| {
            u64::from(
                phases
                    .iter()
                    .zip(&responses)
                    .any(|request| request == (&end, &Done)),
            )
        });
        assert_eq!(confirmed + cancelled, 1, "{responses:?}");
        assert_eq!(stores[0].effects(id).await, [tried, confirmed, tried * cancelled]);
    };
    for _ in 0..4 {
        join_all(
            [
                [Try, Cancel, Try, Cancel],
                [Cancel, Try, Try, Cancel],
                [Try, Try, Confirm, Cancel],
            ]
            .map(&race),
        )
        .await;
    }
}

// Covers C4.
pub(super) async fn request_that_does_not_finish_has_no_effect<S: Provider>(stores: &[S; 2], name: &str) {
    let (here, there) = (open(&stores[0], name).await, open(&stores[1], name).await);
    let (first, second) = (new_step(), new_step());
    for (id, phase, effects) in [
        (first, Try, [1, 0, 0]),
        (first, Confirm, [1, 1, 0]),
        (second, Try, [1, 0, 0]),
        (second, Cancel, [1, 0, 1]),
    ] {
        let before = stores[0].effects(id).await;
        let failed = send_then(&here, id, phase, |_| ready(Err("declined".into()))).await;
        assert_eq!(failed, Failed("declined".into()));

        let panicking = send_then(&here, id, phase, async |_tx| panic!("a bug in the handler"));
        assert!(AssertUnwindSafe(panicking).catch_unwind().await.is_err());

        let mut kept = None;
        let keeping = send_then(&here, id, phase, |tx| {
            kept = Some(tx);
            ready(Ok(()))
        });
        assert_eq!(
            keeping.await,
            Failed("the handler kept its transaction; drop it before returning".into())
        );
        drop(kept);

        let entered = Notify::new();
        let hanging = send_then(&here, id, phase, async |_tx| {
            entered.notify_one();
            pending().await
        });
        tokio::select! {
            response = hanging => panic!("{response:?}"),
            () = entered.notified() => {}
        }

        assert_eq!(stores[0].effects(id).await, before);
        assert!(matches!(send(&there, id, phase).await, Receipt(_) | Done));
        assert_eq!(stores[0].effects(id).await, effects);
    }

    // A try is dropped at each of its await points. Whether it commits or not, the cancel leaves nothing behind.
    for poll_count in 1.. {
        let id = new_step();
        let response = crate::poll_at_most(poll_count, send(&here, id, Try)).await;
        assert_eq!(send(&there, id, Cancel).await, Done);
        assert!(matches!(stores[0].effects(id).await, [0, 0, 0] | [1, 0, 1]));
        if response.is_some() || poll_count == 12 {
            break;
        }
    }
}

// Covers T13.
pub(super) async fn pruned_steps_are_rejected<S: Provider>(stores: &[S; 2], name: &str) {
    let (barrier, other) = (
        open(&stores[0], name).await,
        open(&stores[0], &format!("{name}-other")).await,
    );
    let histories: [&[_]; 4] = [&[Try], &[Try, Confirm], &[Try, Cancel], &[Cancel]];
    let old = [997, 998, 999, 1000].map(step_at);
    for (id, phases) in old.into_iter().zip(histories) {
        for &phase in phases {
            assert!(matches!(send(&barrier, id, phase).await, Receipt(_) | Done));
        }
    }
    // The largest time that a gtid can hold.
    let (recent, future) = (new_step(), step_at((1 << 48) - 1));
    let kept = [(&barrier, recent), (&barrier, future), (&other, old[0])];
    let try_kept = || join_all(kept.map(|(barrier, id)| send(barrier, id, Try)));
    let receipts = try_kept().await;
    assert!(
        matches!(receipts[..], [Receipt(_), Receipt(_), Receipt(_)]),
        "{receipts:?}"
    );

    let stored_name = format!("barrier:{name}");
    for count in [4, 0] {
        let pruned = stores[1]
            .prune_steps(&stored_name, Duration::from_secs(3600))
            .await;
        assert_eq!(pruned.unwrap(), count);
    }
    for id in old.into_iter().chain([step_at(1000)]) {
        for phase in PHASES {
            assert_eq!(send(&barrier, id, phase).await, Expired);
        }
    }
    assert_eq!(try_kept().await, receipts);
    assert_eq!(send(&other, step_at(1000), Cancel).await, Done);
    // The horizon is just after the newest pruned step, however long ago that was.
    assert_eq!(send(&barrier, step_at(1001), Cancel).await, Done);

    let _pruning = Barrier::builder(&stores[1], name)
        .retention(Duration::ZERO)
        .open()
        .await
        .unwrap();
    let expiring = async {
        while send(&barrier, recent, Try).await != Expired {
            sleep(Duration::from_millis(25)).await;
        }
    };
    timeout(PATIENCE, expiring).await.unwrap();
    assert_eq!(stores[0].effects(recent).await, [1, 0, 0]);
    assert_eq!(send(&barrier, future, Try).await, receipts[1]);
    let next = step_at(recent.branch.gtid.began_at().0 + 1);
    assert_eq!(send(&barrier, next, Confirm).await, NotTried);
}
