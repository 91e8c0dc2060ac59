//! Commit markers are deleted as fast as they can be written.

use std::time::Duration;

use synod::resource::{ResourceManager, Watermark};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::{Gtid, UnixMillis};

use crate::database_cli::sql;
use crate::{CLUSTER_ID, branch};

/// T13: one watermark deletes every expired marker, apart from those of unfinished commits, and waits for no branch. A
/// transaction has three rows, so that a piece ends inside one.
async fn check_markers<S: ResourceManager>(
    store: S,
    url: &str,
    table: &str,
    bytes: fn(u128) -> String,
    count: u64,
) {
    store.identity(Some(CLUSTER_ID)).await.unwrap();
    let in_doubt = branch(Duration::from_secs(300));
    let tx = store.begin(&in_doubt).await.unwrap();
    store.prepare(&in_doubt, tx).await.unwrap();
    let middle = in_doubt.branch.gtid.began_at().0;
    // The prepared branch shares its gtid with expired markers, like a superseded execution that awaits its rollback.
    let gtid = |number| match number == count / 2 {
        true => in_doubt.branch.gtid,
        false => Gtid::new(UnixMillis(middle - count / 2 + number), [1; 10]),
    };
    let rows = (0..=count).flat_map(|number| {
        let gtid = bytes(u128::from_be_bytes(gtid(number).to_bytes()));
        // The largest execution id is stored as -1, and differs from that of the prepared branch.
        [1, 2, 3].map(|call| format!("({gtid}, {call}, -1)"))
    });
    sql(
        url,
        &format!(
            "INSERT INTO {table} (gtid, call_number, execution) VALUES {}",
            Vec::from_iter(rows).join(", ")
        ),
    )
    .await;

    let unfinished = [0, 342, 343, count - 1].map(gtid);
    let watermark = Watermark {
        up_to: gtid(count).began_at(),
        unfinished: unfinished.into(),
    };
    assert_eq!(store.forget(&watermark).await.unwrap(), 3 * (count - 4));
    assert_eq!(store.forget(&watermark).await.unwrap(), 0);
    store.commit(&in_doubt.branch).await.unwrap();
    let kept = [&unfinished[..], &[gtid(count), in_doubt.branch.gtid]].concat();
    assert_eq!(store.committed(&kept).await.unwrap().len(), 3 * 5 + 1);
}

#[tokio::test] // Covers T13.
async fn postgres_deletes_all_expired_markers_at_once() {
    let url = crate::postgres::SERVER.create_database("pruning").unwrap();
    let (store, bytes) = (PostgresDatabase::open(&url).await.unwrap(), |gtid| {
        format!("'\\x{gtid:032x}'")
    });
    check_markers(store, &url, "synod.synod_branch", bytes, 5_000).await;
}

/// The planner would scan a small table, and block on the prepared row.
#[tokio::test] // Covers T13.
async fn mysql_deletes_all_expired_markers_at_once() {
    for count in [400, 5_000] {
        let url = crate::mysql::SERVER
            .create_database(&format!("pruning_{count}"))
            .unwrap();
        let store = MySqlDatabase::open(&url).await.unwrap();
        check_markers(
            store,
            &url,
            "synod_branch",
            |gtid| format!("x'{gtid:032x}'"),
            count,
        )
        .await;
    }
}
