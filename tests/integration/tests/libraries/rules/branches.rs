//! Branches, their guards and their pool.

use std::sync::Arc;
use std::time::Duration;

use actix_web::{HttpResponse, web};
use futures::future::try_join_all;
use synod::stores::postgres::Isolation;
use synod::{BoxError, IncomingCall, RetryOptions, TransactionOptions};
use synod_conformance::PrivateServer;
use synod_rigs::STEP_TIMEOUT;
use synod_sdk_tests::programs::poll_at_most;
use tokio::time::timeout;

use crate::actix::Server;
use crate::fixture::{Db, Shop, increment, insert, query};
use crate::library::{Library, Settings, Store, block};

const NONE: [&str; 0] = [];

fn with_pool_of(max_connections: u32) -> Settings {
    Settings {
        max_connections,
        ..Settings::DEFAULT
    }
}

/// Rules 1, 2 and 13.
pub(crate) async fn two_databases_commit_or_abort_together<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    let write_both = async |name| {
        let txn = shop.synod.begin();
        shop.orders.run(&txn, &insert(name)).await?;
        shop.stock.run(&txn, &insert(name)).await?;
        Ok::<_, BoxError>(txn)
    };
    write_both("committed").await?.commit().await?;
    write_both("aborted").await?.abort("a test").await?;
    drop(write_both("dropped").await?);

    let txn = write_both("made to fail").await?;
    synod::testing::abort_next_commit(&shop.synod);
    txn.commit().await.unwrap_err();

    let txn = write_both("failed").await?;
    shop.stock.run(&txn, &insert("committed")).await.unwrap_err();
    txn.commit().await.unwrap_err();
    assert_eq!(shop.effects().await, [["committed"], ["committed"]]);
    Ok(())
}

pub(crate) async fn later_guard_continues_the_branch<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    let txn = shop.synod.begin();
    for _ in 0..3 {
        shop.orders.run(&txn, &increment(1)).await?;
    }
    txn.commit().await?;

    let txn = shop.synod.begin();
    let mut tx = txn.begin(&shop.orders.attached).await?;
    L::branch(&mut tx).run("SAVEPOINT earlier").await?;
    L::branch(&mut tx).run(&increment(1)).await?;
    tx.end();
    let mut tx = txn.begin(&shop.orders.attached).await?;
    let _ignored = L::branch(&mut tx).run("ROLLBACK TO SAVEPOINT earlier").await;
    tx.end();
    txn.commit().await.unwrap_err();
    assert_eq!(
        shop.orders
            .select("SELECT total FROM counters WHERE id = 1")
            .await,
        ["3"]
    );
    Ok(())
}

/// Rules 6, 20 and 21.
pub(crate) async fn callee_joins_through_actix_web<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    async fn reserve<L: Library>(
        stock: web::Data<Db<L>>,
        txn: IncomingCall,
        name: web::Path<String>,
    ) -> actix_web::Result<HttpResponse> {
        stock
            .run(&txn, &insert(&name))
            .await
            .map_err(synod::actix_web::into_error)?;
        Ok(HttpResponse::Ok().finish())
    }
    async fn count<L: Library>(stock: web::Data<Db<L>>, txn: IncomingCall) -> HttpResponse {
        stock.run(&txn, "SELECT count(*) FROM effects").await.unwrap();
        HttpResponse::Ok().finish()
    }

    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    let stock = web::Data::new(shop.stock.clone());
    let middleware = shop.synod.actix_middleware().joining(&["POST /stock/{name}"]);
    let middleware = middleware.read_only(&["GET /stock/{name}", "GET /count"]);
    let callee = Server::start(middleware, move |routes| {
        routes.app_data(stock.clone());
        routes.route("/stock/{name}", web::to(reserve::<L>));
        routes.route("/count", web::get().to(count::<L>));
    });

    let txn = shop.synod.begin();
    shop.orders.run(&txn, &insert("order")).await?;
    txn.send(callee.get("/count")).await?.error_for_status()?;
    txn.send(callee.post("/stock/bolt")).await?.error_for_status()?;
    assert_eq!(query(&shop.stock.url, "SELECT name FROM effects").await?, NONE);
    txn.commit().await?;

    let txn = shop.synod.begin();
    txn.send(callee.post("/stock/aborted"))
        .await?
        .error_for_status()?;
    txn.abort("a test").await?;

    let txn = shop.synod.begin();
    txn.send(callee.post("/stock/first")).await?.error_for_status()?;
    let _rejected = txn.send(callee.post("/stock/second")).await;
    assert!(matches!(txn.commit().await, Err(synod::Error::Overlap(_))));

    assert_eq!(callee.get("/count").send().await?.status(), 200);
    assert!(
        callee
            .get("/stock/read-only")
            .send()
            .await?
            .status()
            .is_server_error()
    );
    assert_eq!(shop.effects().await, [["order"], ["bolt"]]);
    Ok(())
}

/// Rules 2 and 9. The whole transaction is dropped after each number of polls.
pub(crate) async fn dropped_future_leaves_no_transaction_open<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, with_pool_of(2)).await;
    for poll_count in 1.. {
        let name = format!("polled {poll_count} times");
        let transaction = async {
            let txn = shop.synod.begin();
            for db in [&shop.orders, &shop.stock] {
                let mut tx = txn.begin(&db.attached).await?;
                L::branch(&mut tx).run(&increment(1)).await?;
                let sql = insert(&name);
                let nested = block(move |tx| Box::pin(async move { tx.run_prepared(&sql).await }));
                L::branch(&mut tx).atomically(nested).await?;
                tx.end();
            }
            Ok::<_, BoxError>(txn.commit().await?)
        };
        let result = poll_at_most(poll_count, transaction).await;
        // These would not commit, or would wait for the row, if a transaction were still open.
        for db in [&shop.orders, &shop.stock] {
            let mut connection = L::connect(&db.attached).await?;
            timeout(STEP_TIMEOUT, connection.run(&increment(1))).await??;
            connection.run(&increment(2)).await?;
            let total = query(&db.url, "SELECT total FROM counters WHERE id = 2").await?;
            assert_eq!(total, [poll_count.to_string()]);
        }
        let [orders, stock] = shop.effects().await;
        assert_eq!(orders, stock);
        if let Some(result) = result {
            result?;
            assert!(orders.contains(&name) && poll_count > 4);
            break;
        }
    }
    Ok(())
}

pub(crate) async fn deadline_frees_the_rows_of_stalled_work<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    shop.orders.run(&shop.synod.begin(), "SELECT 1").await?;
    let txn = shop
        .synod
        .begin_with(TransactionOptions::default().deadline(Duration::from_secs(2)))?;
    let mut tx = txn.begin(&shop.orders.attached).await?;
    L::branch(&mut tx).run(&increment(1)).await?;
    timeout(STEP_TIMEOUT, query(&shop.orders.url, &increment(1))).await??;
    tx.end();
    txn.commit().await.unwrap_err();

    // A statement that is running when its future is dropped holds its rows no longer than that.
    let sleep = if L::Store::IS_POSTGRES {
        "SELECT pg_sleep(300)"
    } else {
        "SELECT SLEEP(300)"
    };
    let txn = shop.synod.begin();
    shop.orders.run(&txn, &increment(1)).await?;
    timeout(Duration::from_millis(300), shop.orders.run(&txn, sleep))
        .await
        .unwrap_err();
    timeout(Duration::from_secs(15), query(&shop.orders.url, &increment(1))).await??;
    txn.commit().await.unwrap_err();
    assert_eq!(
        shop.orders
            .select("SELECT total FROM counters WHERE id = 1")
            .await,
        ["2"]
    );
    Ok(())
}

/// Rules 11 and 22.
pub(crate) async fn pool_is_only_for_work_outside<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, with_pool_of(2)).await;
    let write_on_pool = async |name| L::connect(&shop.orders.attached).await?.run(&insert(name)).await;
    let barrier = synod::steps::Barrier::builder(&shop.orders.attached, "holds")
        .open()
        .await?;
    // The pool is asked while it has an idle connection, and while it must open one.
    for number in 1..=4 {
        let in_transaction = shop.synod.transaction(async |txn| {
            shop.stock.run(&txn, &insert("enlisted")).await?;
            let _ignored = write_on_pool("escaped").await;
            Ok::<_, BoxError>(())
        });
        let id = format!("{}/1/1/{number}", shop.synod.begin().gtid()).parse()?;
        let in_handler = barrier.on_try(id, &(), async |_| write_on_pool("escaped").await);
        for error in [in_transaction.await.unwrap_err(), in_handler.await.unwrap_err()] {
            assert!(error.to_string().contains("synod::outside"), "{error}");
        }
    }
    let refused = shop.synod.transaction(async |txn| {
        shop.orders.run(&txn, &insert("enlisted")).await?;
        synod::outside(write_on_pool("outside")).await?;
        Err::<(), BoxError>("refused".into())
    });
    assert_eq!(refused.await.unwrap_err().to_string(), "refused");
    assert_eq!(shop.effects().await, [&["outside"][..], &[]]);
    Ok(())
}

pub(crate) async fn small_pool_serves_many_transactions<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, with_pool_of(3)).await;
    let client = async |_| {
        for _ in 0..5 {
            let patient = RetryOptions::default()
                .max_attempts(100)
                .timeout(Duration::from_secs(120));
            let counting = shop.synod.transaction_with(patient, async |txn| {
                shop.orders.run(&txn, &increment(1)).await?;
                shop.stock.run(&txn, &increment(1)).await
            });
            counting.await?;
        }
        Ok::<_, BoxError>(())
    };
    try_join_all((0..8).map(client)).await?;
    for db in [&shop.orders, &shop.stock] {
        assert_eq!(db.select("SELECT total FROM counters WHERE id = 1").await, ["40"]);
    }
    Ok(())
}

/// Rule 23.
pub(crate) async fn savepoint_is_never_undone_in_part<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    for (name, is_released) in [("undone", false), ("released", true)] {
        let txn = shop.synod.begin();
        let mut tx = txn.begin(&shop.orders.attached).await?;
        let (handle, stock) = (synod::TransactionHandle::clone(&txn), shop.stock.clone());
        let both = block(move |tx| {
            Box::pin(async move {
                tx.run(&insert(name)).await?;
                stock.run(&handle, &insert(name)).await?;
                is_released.then_some(()).ok_or("out of credit".into())
            })
        });
        assert_eq!(L::branch(&mut tx).atomically(both).await.is_ok(), is_released);
        tx.end();
        match txn.commit().await {
            Ok(_) => assert!(is_released),
            Err(error) => assert!(
                error.to_string().contains("savepoint that was rolled back"),
                "{error}"
            ),
        }
    }
    assert_eq!(shop.effects().await, [["released"], ["released"]]);
    Ok(())
}

pub(crate) async fn isolation_level_is_the_stores<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    for (isolation, copied) in [
        (Isolation::ReadCommitted, &["late"][..]),
        (Isolation::RepeatableRead, &[]),
    ] {
        let settings = Settings {
            isolation,
            ..Settings::DEFAULT
        };
        let shop = Shop::<L>::start(server.clone(), settings).await;
        let txn = shop.synod.begin();
        shop.orders.run(&txn, "SELECT total FROM counters").await?;
        query(&shop.orders.url, &increment(1)).await?;
        let copy = "INSERT INTO effects SELECT 'late' FROM counters WHERE total = 1";
        let mut tx = txn.begin(&shop.orders.attached).await?;
        match L::Store::IS_POSTGRES {
            true => L::branch(&mut tx).run(copy).await?,
            // An `INSERT … SELECT` would read the latest rows.
            false => {
                L::branch(&mut tx)
                    .run("SELECT total INTO @total FROM counters WHERE id = 1")
                    .await?;
                L::branch(&mut tx)
                    .run("INSERT INTO effects SELECT 'late' FROM DUAL WHERE @total = 1")
                    .await?;
            }
        }
        tx.end();
        txn.commit().await?;
        assert_eq!(shop.orders.effects().await, copied);
    }
    Ok(())
}

pub(crate) async fn pool_for_another_server_is_rejected<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    let other = match L::Store::IS_POSTGRES {
        true => PrivateServer::postgres()?,
        false => PrivateServer::mariadb()?,
    };
    let other_url = other.create_database(shop.orders.url.rsplit('/').next().unwrap())?;
    query(&other_url, "CREATE TABLE effects (name TEXT)").await?;
    drop(L::Store::open_with(&other_url, Settings::DEFAULT).await);

    let store = L::Store::open_with(&shop.orders.url, Settings::DEFAULT).await;
    let crossed = L::open(store, &other_url, 2).await?;
    let orders = Db::<L> {
        attached: shop.orders.attached.with(|_| crossed),
        url: shop.orders.url.clone(),
    };
    // SeaORM has no pool of its own, so it writes to the right server.
    let txn = shop.synod.begin();
    if orders.run(&txn, &insert("order")).await.is_ok() {
        txn.commit().await?;
        assert_eq!(shop.orders.effects().await, ["order"]);
    }
    assert_eq!(query(&other_url, "SELECT name FROM effects").await?, NONE);
    Ok(())
}
