//! A database that goes on with another coordinator than the one that it met first.

use std::time::Duration;

use crate::redb_support::{LINEAGE, branch, context, prepare_put, row, store};
use crate::support::DELIVERY;
use crate::support::coordinator::TestCoordinator;
use synod::resource::{BranchState, Outcome, ResourceError, ResourceManager, Watermark};
use synod::stores::Rebind;
use synod::stores::redb::RedbResource;
use synod::{BoxError, Lineage, Participant, UnixMillis};

const NEXT: Lineage = Lineage([8; 16]);

fn rebind(settled: impl IntoIterator<Item = (synod::BranchId, Outcome)>) -> Rebind {
    Rebind {
        from: LINEAGE,
        to: NEXT,
        settled: settled.into_iter().collect(),
        author: "ann".to_owned(),
        reason: "a new cluster".to_owned(),
    }
}

/// The file, once the service that had it open is gone.
async fn open(file: &std::path::Path) -> RedbResource {
    loop {
        match RedbResource::open(file) {
            Err(ResourceError::AlreadyOpen { .. }) => tokio::time::sleep(Duration::from_millis(5)).await,
            opened => return opened.unwrap(),
        }
    }
}

/// One order, placed by a service that is connected to this coordinator.
async fn place(coordinator: &TestCoordinator, file: &std::path::Path, order: &str) -> Result<(), BoxError> {
    let connecting = Participant::builder().coordinators([coordinator.address()]);
    let participant = connecting.connect().await?;
    let orders = participant.attach(open(file).await).await?;
    let txn = participant.begin();
    let order = order.to_owned();
    txn.branch(&orders, async move |mut tx| {
        Ok(tx.put("orders", order, "placed").await?)
    })
    .await?;
    txn.commit().await?.delivered(DELIVERY).await?;
    participant.shutdown().await;
    Ok(())
}

/// The way from one coordinator to the next, as the error tells it.
#[tokio::test]
async fn a_database_goes_on_with_another_coordinator_by_name() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("orders.redb");
    let first = TestCoordinator::start_as(LINEAGE).await;
    let next = TestCoordinator::start_as(NEXT).await;
    place(&first, &file, "1").await.unwrap();

    let refused = place(&next, &file, "2")
        .await
        .expect_err("it belongs to the first one");
    let shown = format!("{refused:?}");
    let command = format!("`synod-rebind DATABASE --from {LINEAGE} --to {NEXT} ");
    assert!(
        shown.starts_with("the database ") && shown.contains(&command),
        "{shown}"
    );

    open(&file).await.rebind(rebind([])).await.unwrap();
    place(&next, &file, "2").await.unwrap();
    place(&first, &file, "3")
        .await
        .expect_err("it belongs to the next one");
    let orders = open(&file).await.snapshot().unwrap().scan("orders", "").unwrap();
    assert_eq!(orders.len(), 2);
}

/// The new coordinator will never know the outcomes of the old one's transactions.
#[tokio::test]
async fn a_database_with_branches_in_doubt_stays_until_each_is_settled_by_name() {
    let store = store().await;
    let watermark = Watermark {
        up_to: UnixMillis(500),
        unfinished: Vec::new(),
    };
    store.forget(&watermark).await.unwrap();
    prepare_put(&store, branch(1), "t", "1", "x").await;
    prepare_put(&store, branch(2), "t", "2", "x").await;
    let (commit, abort) = ((branch(1), Outcome::Committed), (branch(2), Outcome::Aborted));
    let unknown = (branch(3), Outcome::Aborted);

    for (settled, says) in [
        (vec![], "waits for outcomes"),
        (vec![commit], "waits for outcomes"),
        (vec![commit, abort, unknown], "no branch"),
    ] {
        let refused = store.rebind(rebind(settled)).await.expect_err(says);
        assert!(refused.to_string().contains(says), "{refused}");
        assert!(
            refused
                .to_string()
                .contains(&branch(if says == "no branch" { 3 } else { 2 }).to_string())
        );
    }
    let elsewhere = Rebind {
        from: NEXT,
        ..rebind([commit, abort])
    };
    let refused = store
        .rebind(elsewhere)
        .await
        .expect_err("it belongs to another one");
    assert!(
        matches!(refused, ResourceError::ForeignLineage { found: LINEAGE, .. }),
        "{refused}"
    );
    let unsigned = Rebind {
        author: " ".to_owned(),
        ..rebind([commit, abort])
    };
    store.rebind(unsigned).await.expect_err("nobody's word");
    assert_eq!(store.in_doubt().await.unwrap().len(), 2, "nothing has changed");
    assert_eq!(store.identity(None).await.unwrap().lineage, Some(LINEAGE));

    // Work of the old coordinator that is under way is not prepared any more.
    let late = context(branch(4));
    let mut tx = store.begin(&late).await.unwrap();
    tx.put("t", "4", "x").await.unwrap();
    store.rebind(rebind([commit, abort])).await.unwrap();
    let refused = store.prepare(&late, tx).await.expect_err("the old one's");
    assert!(
        matches!(refused, ResourceError::ForeignLineage { found: NEXT, .. }),
        "{refused}"
    );

    let states = [
        store.status(&branch(1)).await.unwrap(),
        store.status(&branch(2)).await.unwrap(),
    ];
    assert_eq!(states, [BranchState::Committed, BranchState::Aborted]);
    assert_eq!(
        (row(&store, "t", "1"), row(&store, "t", "2")),
        (Some("x".into()), None)
    );
    assert_eq!(store.lock_counts(), (0, 0));
    assert_eq!(
        store.snapshot().unwrap().watermark().unwrap(),
        UnixMillis(0),
        "that was the old one's clock"
    );
    let bound = store.identity(Some(NEXT)).await.unwrap();
    assert_eq!(bound.lineage, Some(NEXT));
}

/// The operator's command: its exit code, and what it says.
async fn synod_rebind(database: &str, options: &[&str]) -> (Option<i32>, String) {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_synod-rebind"));
    command
        .arg(database)
        .args(["--from", &LINEAGE.to_string(), "--to", &NEXT.to_string()])
        .args(["--author", "ann", "--reason", "a new cluster"])
        .args(options);
    let output = command.output().await.unwrap();
    let said = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(said).unwrap())
}

/// The operator's command, on a file with a branch that waits for the old coordinator.
#[tokio::test]
async fn the_command_binds_a_file_once_nothing_in_it_waits() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("orders.redb");
    let run = async |options: &[&str]| synod_rebind(file.to_str().unwrap(), options).await;
    let (code, _) = run(&[]).await;
    assert_eq!((code, file.exists()), (Some(1), false), "it makes no file");

    let store = open(&file).await;
    store.identity(Some(LINEAGE)).await.unwrap();
    prepare_put(&store, branch(1), "t", "1", "x").await;
    let (code, said) = run(&[]).await;
    assert!(code == Some(1) && said.contains("is open already"), "{said}");
    drop(store);
    drop(open(&file).await);

    let name = branch(1).to_string();
    let (code, said) = run(&[]).await;
    assert!(code == Some(1) && said.contains(&name), "{said}");
    let (code, said) = run(&["--commit"]).await;
    assert!(code == Some(2) && said.contains("usage"), "{said}");
    let (code, said) = run(&["--commit", &name]).await;
    assert!(code == Some(0) && said.contains(&NEXT.to_string()), "{said}");
    assert_eq!(row(&open(&file).await, "t", "1"), Some("x".into()));
}

/// The number of the old coordinator's restores says nothing about the new one.
#[tokio::test]
async fn a_database_forgets_the_restores_of_its_old_coordinator() {
    let store = store().await;
    assert_eq!(store.note_restore(2).await.unwrap(), 2);
    store.rebind(rebind([])).await.unwrap();
    assert_eq!(store.note_restore(0).await.unwrap(), 0);
}

/// The same for database servers, where another process could go on and prepare branches of the old coordinator.
#[cfg(all(feature = "postgres", feature = "mysql"))]
mod servers {
    use super::*;
    use sqlx::{Connection as _, Executor as _, MySqlConnection, PgConnection};
    use synod::resource::{BranchContext, Prepared};
    use synod::stores::mariadb::{MariaDbResource, MariaDbTransaction};
    use synod::stores::postgres::{PostgresResource, PostgresTransaction};
    use synod_conformance::PrivateServer;

    const TABLE: &str = "CREATE TABLE orders (id BIGINT)";
    const PLACE: &str = "INSERT INTO orders VALUES (1)";
    const COUNT: &str = "SELECT count(*) FROM orders";

    /// `place` places an order in a branch, and answers how many there are then.
    async fn goes_on<S: ResourceManager>(
        url: &str,
        open: impl AsyncFn() -> S,
        place: impl AsyncFn(&mut S::Transaction) -> i64,
    ) {
        let (code, said) = synod_rebind(url, &[]).await;
        assert!(
            code == Some(1) && said.contains("synod_resource"),
            "it makes no tables: {said}"
        );
        let store = open().await;
        store.identity(Some(LINEAGE)).await.unwrap();
        let first = context(branch(1));
        let mut tx = store.begin(&first).await.unwrap();
        assert_eq!(place(&mut tx).await, 1);
        let vote = store.prepare(&first, tx).await.unwrap();
        assert!(matches!(vote, Prepared::Durable { .. }), "{vote:?}");

        let (code, said) = synod_rebind(url, &[]).await;
        assert!(code == Some(1) && said.contains("end every process"), "{said}");
        drop(store);
        let name = branch(1).to_string();
        let (code, said) = synod_rebind(url, &[]).await;
        assert!(code == Some(1) && said.contains(&name), "{said}");
        let (code, said) = synod_rebind(url, &["--commit", &name]).await;
        assert_eq!(code, Some(0), "{said}");

        let store = open().await;
        let next = BranchContext {
            lineage: NEXT,
            ..context(branch(2))
        };
        let mut tx = store.begin(&next).await.unwrap();
        assert_eq!(place(&mut tx).await, 2, "the first one is committed");
        store
            .begin(&first)
            .await
            .map(drop)
            .expect_err("the old coordinator's");
    }

    #[tokio::test]
    async fn a_postgres_goes_on_with_another_coordinator_by_name() {
        let server = PrivateServer::postgres().unwrap();
        let url = server.create_database("shop").unwrap();
        let mut admin = PgConnection::connect(&url).await.unwrap();
        admin.execute(TABLE).await.unwrap();
        admin.close().await.unwrap();
        let place = async |tx: &mut PostgresTransaction| {
            tx.execute(PLACE).await.unwrap();
            sqlx::query_scalar(COUNT).fetch_one(&mut **tx).await.unwrap()
        };
        goes_on(&url, async || PostgresResource::open(&url).await.unwrap(), place).await;
    }

    #[tokio::test]
    async fn a_mariadb_goes_on_with_another_coordinator_by_name() {
        let server = PrivateServer::mariadb().unwrap();
        let url = server.create_database("shop").unwrap();
        let mut admin = MySqlConnection::connect(&url).await.unwrap();
        admin.execute(TABLE).await.unwrap();
        admin.close().await.unwrap();
        let place = async |tx: &mut MariaDbTransaction| {
            tx.execute(PLACE).await.unwrap();
            sqlx::query_scalar(COUNT).fetch_one(&mut **tx).await.unwrap()
        };
        goes_on(&url, async || MariaDbResource::open(&url).await.unwrap(), place).await;
    }
}
