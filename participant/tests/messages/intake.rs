//! Messages from a broker, which the inbox parks in its own database if it cannot apply them.

use synod::inbox::{DEFECT_HEADER, Delivery, Inbox};
use synod::outbox::{Admin, DeadLetterPolicy, MessageState};
use tokio::time::{sleep, timeout};

use super::support::{
    Counts, Receiver, SECOND, assert_no_messages, delivery, list, memory, now, options, requeue,
    wait_for_counts,
};
use crate::redb_support::{formatted, on_disk};

fn run(key: &str, bodies: &[&str]) -> Vec<Delivery> {
    bodies.iter().map(|body| delivery(key, body)).collect()
}

/// H9: the broker redelivers every batch, as after a lost acknowledgement.
#[tokio::test(start_paused = true)] // Covers H9, H20.
async fn later_messages_are_parked_behind_a_poison_message() {
    let billing = Receiver::open(&memory(), |builder| builder.max_attempts(3)).await;
    let (intake, admin) = (
        billing.inbox.intake().await.unwrap(),
        Admin::inbox(&billing.store),
    );
    let first = [run("a", &["1", "poison", "3"]), run("b", &["1"])].concat();
    intake.accept(first).await;
    assert_eq!(Counts::of(&admin).await, Some(Counts::pending(2)));
    wait_for_counts(&admin, Counts::dead(1).and_pending(1)).await;
    for _ in 0..2 {
        intake
            .accept([run("a", &["poison", "3", "4"]), run("b", &["1", "2"])].concat())
            .await;
    }
    sleep(SECOND).await;
    assert_eq!([billing.effects("a"), billing.effects("b")], ["1", "1 2"]);
    let parked = list(&admin).await;
    assert_eq!(
        Vec::from_iter(
            parked
                .iter()
                .map(|row| (&*row.id, row.state, row.attempt_count, &*row.reason))
        ),
        [
            ("a/poison", MessageState::Dead, 3, "poisoned"),
            ("a/3", MessageState::Pending, 0, ""),
            ("a/4", MessageState::Pending, 0, ""),
        ]
    );
    assert_eq!(list(&Admin::outbox(&billing.store)).await, []);

    billing.repair();
    requeue(&admin, false).await;
    intake.accept(run("a", &["1", "5"])).await;
    wait_for_counts(&admin, Counts::default()).await;
    intake.accept(run("a", &["4", "5", "6"])).await;
    assert_eq!(billing.effects("a"), "1 poison 3 4 5 6");
    assert_no_messages(&billing.store);
}

/// H9: later messages wait for the retries, but not for the dead letter.
#[tokio::test(start_paused = true)] // Covers H9.
async fn skip_policy_lets_messages_pass_a_parked_dead_letter() {
    let billing = Receiver::open(&memory(), |builder| {
        builder.max_attempts(3).on_dead_letter(DeadLetterPolicy::Skip)
    })
    .await;
    let (intake, admin) = (
        billing.inbox.intake().await.unwrap(),
        Admin::inbox(&billing.store),
    );
    intake.accept(run("a", &["poison", "1"])).await;
    intake.accept(run("a", &["2"])).await;
    assert_eq!(billing.effects("a"), "");
    wait_for_counts(&admin, Counts::dead(1)).await;
    intake.accept(run("a", &["3"])).await;
    assert_eq!(billing.effects("a"), "1 2 3");
    billing.repair();
    requeue(&admin, false).await;
    billing.wait_for("a", "1 2 3 poison").await;
}

#[tokio::test(start_paused = true)]
async fn defective_message_is_a_dead_letter_until_it_is_forced() {
    let billing = Receiver::start().await;
    let (intake, admin) = (
        billing.inbox.intake().await.unwrap(),
        Admin::inbox(&billing.store),
    );
    let mut messages = run("", &["defective", "1"]);
    messages[0]
        .headers
        .insert(DEFECT_HEADER.into(), "the message has no id".into());
    intake.accept(messages).await;
    intake.accept(run("", &["2"])).await;
    assert_eq!(Counts::of(&admin).await, Some(Counts::dead(1)));
    requeue(&admin, false).await;
    wait_for_counts(&admin, Counts::dead(1)).await;
    assert_eq!(
        list(&admin).await[0].reason,
        "the message has no id; discard it, or apply it with `requeue --force`"
    );
    requeue(&admin, true).await;
    billing.wait_for("", "1 2 defective").await;
}

/// T13: a consumer group's offset is reset to before the horizon.
#[tokio::test(start_paused = true)] // Covers T13.
async fn replayed_message_from_before_the_horizon_is_parked() {
    let billing = Receiver::open(&memory(), |builder| builder.retention(SECOND)).await;
    let intake = billing.inbox.intake().await.unwrap();
    let time = Some(now());
    for _ in 0..2 {
        intake.accept(vec![delivery("a", "1").with_time(time)]).await;
        sleep(2 * SECOND).await;
    }
    let parked = list(&Admin::inbox(&billing.store)).await.remove(0);
    assert_eq!(
        (parked.state, parked.time, &*billing.effects("a")),
        (MessageState::Dead, time, "1")
    );
}

/// G5.
#[tokio::test(start_paused = true)] // Covers G5.
async fn messages_without_a_handler_are_parked_until_there_is_one() {
    let store = memory();
    let old_version = Inbox::builder(&store, "billing")
        .max_attempts(1)
        .open()
        .await
        .unwrap();
    old_version
        .intake()
        .await
        .unwrap()
        .accept(run("a", &["1", "2"]))
        .await;
    let status = Admin::inbox(&store).status().await.unwrap().remove(0);
    assert_eq!((status.pending_count, status.is_subscribed), (2, false));
    assert!(status.first_failure.unwrap().1.contains("no handler"));
    let billing = Receiver::open(&store, |builder| builder).await;
    billing
        .inbox
        .intake()
        .await
        .unwrap()
        .accept(run("a", &["3"]))
        .await;
    let _intake = billing.inbox.intake().await.unwrap();
    billing.wait_for("a", "1 2 3").await;
}

#[tokio::test(start_paused = true)] // Covers H19.
async fn accept_waits_while_the_database_is_down() {
    let disk = formatted();
    let billing = Receiver::open(&on_disk(&disk, options()).unwrap(), |builder| {
        builder.max_attempts(1)
    })
    .await;
    let intake = billing.inbox.intake().await.unwrap();
    disk.fail_from(disk.operation_count() + 1);
    let mut accepting = Box::pin(intake.accept(run("a", &["1", "2"])));
    assert!(timeout(10 * SECOND, &mut accepting).await.is_err());
    disk.repair();
    billing.store.reopen().await.unwrap();
    accepting.await;
    billing.wait_for("a", "1 2").await;
}
