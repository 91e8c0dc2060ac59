//! Tests of in-doubt branches in a single-writer store, and of outcomes that race with a branch's work.

use crate::redb_support::{branch, context, load, prepare_put, row, store};
use synod::resource::{BranchState, FinishResult, PrepareResult, ResourceError, ResourceManager};

/// Failure mode F1: redb has a single writer, so neither an active nor an in-doubt branch may hold it. While
/// both exist, other branches can write, prepare, commit, abort and read. Only the rows of those two are
/// locked.
#[tokio::test] // Covers F1.
async fn in_doubt_branch_blocks_only_its_own_rows() {
    let store = store().await;
    let working = context(branch(2));
    prepare_put(&store, branch(1), "t", "in doubt", "1").await;
    let mut tx = store.begin(&working).await.unwrap();
    tx.put("t", "at work", "2").await.unwrap();

    for number in 3..=40 {
        prepare_put(&store, branch(number), "t", &number.to_string(), "x").await;
        let ended = match number % 2 {
            0 => store.commit(&branch(number)).await,
            _ => store.abort(&branch(number)).await,
        };
        assert_eq!(ended.unwrap(), FinishResult::Applied);
        load(&store, "local", &number.to_string(), "y").await;
    }
    let snapshot = store.snapshot().unwrap();
    assert_eq!(
        snapshot.scan("t", "").unwrap().len(),
        19,
        "only the committed rows"
    );
    assert_eq!(snapshot.scan("local", "").unwrap().len(), 38);

    let states = [
        store.status(&branch(1)).await.unwrap(),
        store.status(&branch(2)).await.unwrap(),
    ];
    assert_eq!(states, [BranchState::Prepared, BranchState::Working]);
    assert_eq!(store.lock_counts(), (2, 0), "two row locks and no waiters");
    assert_eq!(store.prepare(&working, tx).await.unwrap(), PrepareResult::Durable);
    for number in [1, 2] {
        assert_eq!(
            store.commit(&branch(number)).await.unwrap(),
            FinishResult::Applied
        );
    }
    assert_eq!(
        (row(&store, "t", "in doubt"), row(&store, "t", "at work")),
        (Some("1".into()), Some("2".into()))
    );
}

/// Failure mode C6: the first of several concurrent calls inserts the branch's marker atomically, without a
/// separate lookup. Aborts that race with a prepare of the same branch therefore finish without deadlock and
/// agree on its state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)] // Covers C6.
async fn aborts_racing_with_prepare_agree() {
    let store = store().await;
    let mut prepared_count = 0;
    for number in 1..=100 {
        let context = context(branch(number));
        let mut tx = store.begin(&context).await.unwrap();
        tx.put("t", "k", number.to_string()).await.unwrap();
        let aborts: Vec<_> = (0..3)
            .map(|_| {
                let store = store.clone();
                tokio::spawn(async move { store.abort(&branch(number)).await.unwrap() })
            })
            .collect();
        match store.prepare(&context, tx).await {
            Ok(prepared) => {
                assert_eq!(prepared, PrepareResult::Durable);
                prepared_count += 1;
            }
            Err(ResourceError::Aborted { branch: aborted }) => assert_eq!(aborted, branch(number)),
            Err(other) => panic!("{other}"),
        }
        let mut applied_count = 0;
        for abort in aborts {
            match abort.await.unwrap() {
                FinishResult::Applied => applied_count += 1,
                FinishResult::AlreadyApplied => {}
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(applied_count, 1, "exactly one abort wrote the marker");
        assert_eq!(store.status(&branch(number)).await.unwrap(), BranchState::Aborted);
    }
    println!("{prepared_count} of 100 were prepared before they were aborted");
    assert_eq!((row(&store, "t", "k"), store.lock_counts()), (None, (0, 0)));
    assert_eq!(store.in_doubt().await.unwrap(), []);
}
