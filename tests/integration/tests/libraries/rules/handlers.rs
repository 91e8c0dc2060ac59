//! Messages, barriers and steps.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use synod::inbox::{Delivery, HandlerTransaction, Inbox};
use synod::outbox::{Consumer, Message, Outbox, Sink as _};
use synod::steps::{Barrier, Step, StepContext, StepId, Steps};
use synod::testing::{PublishedMessages, consume, run_due};
use synod::{BoxError, Transaction};
use synod_conformance::PrivateServer;
use synod_rigs::STEP_TIMEOUT;
use tokio::time::timeout;

use crate::fixture::{Shop, increment, insert, query};
use crate::library::{Library, Settings};

/// Text that a script must keep as text.
const AWKWARD: &str = "it's \\' \"quoted\"; -- $1 ? $$ é 🦀";

fn text(message: &Delivery) -> &str {
    str::from_utf8(&message.body).unwrap()
}

pub(crate) async fn message_is_published_with_its_transaction<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    let orders = &shop.orders.attached;
    let published = PublishedMessages::watch(orders, &["placed"]).await?;
    let outbox = Outbox::builder(orders).open().await?;
    let binary = Vec::from_iter((0..=255).cycle().take(200_000));
    for commits in [false, true] {
        let txn = shop.synod.begin();
        let mut tx = txn.begin(orders).await?;
        let message = Message::new("placed", binary.clone())
            .key(AWKWARD)
            .header("note", AWKWARD);
        outbox.publish(&mut tx, message).await?;
        outbox
            .publish_many(
                &mut tx,
                [Message::new("placed", "a"), Message::new("placed", "b").key("k")],
            )
            .await?;
        tx.end();
        match commits {
            true => txn.commit().await?.completed(STEP_TIMEOUT).await?,
            false => txn.abort("a test").await?,
        }
        L::publish_locally(
            orders,
            &outbox,
            Message::new("placed", "local").key(AWKWARD),
            commits,
        )
        .await?;
    }
    let unheard = L::publish_locally(orders, &outbox, Message::new("misspelled", ""), true).await;
    assert!(unheard.unwrap_err().to_string().contains("misspelled"));

    let messages = published.messages().await?;
    let bodies = Vec::from_iter(messages.iter().map(|message| &message.body[..]));
    assert!(bodies == [&binary[..], b"a", b"b", b"local"]);
    assert_eq!(
        (&messages[0].key[..], &*messages[0].headers["note"]),
        (AWKWARD.as_bytes(), AWKWARD)
    );
    Ok(())
}

/// Rule 27. Two instances get each message at the same time.
pub(crate) async fn handler_takes_effect_once<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    async fn ship<L: Library>(
        message: Delivery,
        mut tx: HandlerTransaction<L::Database>,
    ) -> Result<(), BoxError> {
        L::handler(&mut tx).run_prepared(&increment(1)).await?;
        tx.publish(Message::new("shipped", message.body.clone())).await?;
        (text(&message) != "poison")
            .then_some(())
            .ok_or("cannot ship poison".into())
    }

    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    let stock = &shop.stock.attached;
    let shipped = PublishedMessages::watch(stock, &["shipped"]).await?;
    let open = || {
        Inbox::builder(stock, "shipping")
            .handle("placed", ship::<L>)
            .open()
    };
    let inboxes = [open().await?, open().await?];
    for number in 0..10 {
        let delivery = Delivery::new(
            "orders".to_owned(),
            format!("{number} {AWKWARD}"),
            "placed".to_owned(),
        );
        for result in join_all(inboxes.iter().map(|inbox| consume(inbox, delivery.clone()))).await {
            result?;
        }
        consume(&inboxes[0], delivery).await?;
    }
    let error = consume(&inboxes[0], Message::new("placed", "poison"))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("cannot ship poison"), "{error}");

    let consumer = Consumer::new("shipping", inboxes[1].clone()).topic("placed");
    let outbox = Outbox::builder(&shop.orders.attached)
        .consumer(consumer)
        .open()
        .await?;
    L::publish_locally(
        &shop.orders.attached,
        &outbox,
        Message::new("placed", "relayed"),
        true,
    )
    .await?;
    run_due(&shop.orders.attached).await?;
    assert_eq!(
        shop.stock.select("SELECT total FROM counters WHERE id = 1").await,
        ["11"]
    );
    assert_eq!(shipped.messages().await?.len(), 11);
    Ok(())
}

pub(crate) async fn batch_takes_effect_once<L: Library>(server: Arc<PrivateServer>) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    let record = |messages: Vec<Delivery>, mut tx| async move {
        for message in messages {
            L::handler(&mut tx).run(&insert(&message.id)).await?;
        }
        Ok(())
    };
    let inbox = Inbox::builder(&shop.stock.attached, "stock")
        .handle_batch("placed", record)
        .open()
        .await?;
    let delivery = |id: u32| Delivery::new("orders".to_owned(), id.to_string(), "placed".to_owned());
    for ids in [10..40, 30..60, 10..60] {
        inbox.send(ids.map(delivery).collect()).await?;
    }
    assert_eq!(
        shop.stock.effects().await,
        Vec::from_iter((10..60).map(|id| id.to_string()))
    );
    Ok(())
}

/// Rule 26.
pub(crate) async fn hung_handler_frees_its_rows<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    let hang = |_, mut tx| async move {
        L::handler(&mut tx).run(&increment(1)).await?;
        std::future::pending().await
    };
    let inbox = Inbox::builder(&shop.stock.attached, "stock").handler_timeout(Duration::from_secs(1));
    consume(
        &inbox.handle("placed", hang).open().await?,
        Message::new("placed", ""),
    )
    .await
    .unwrap_err();
    timeout(STEP_TIMEOUT, query(&shop.stock.url, &increment(1))).await??;
    assert_eq!(
        shop.stock.select("SELECT total FROM counters WHERE id = 1").await,
        ["1"]
    );
    Ok(())
}

/// Rule 28.
pub(crate) async fn transactional_handler_commits_in_both_databases<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    let (orders, stock) = (shop.orders.clone(), shop.stock.clone());
    let expire = move |message: Delivery, txn: Arc<Transaction>| async move {
        orders.run(&txn, &insert(text(&message))).await?;
        stock.run(&txn, &insert(text(&message))).await?;
        (text(&message) != "poison")
            .then_some(())
            .ok_or("cannot expire poison".into())
    };
    let inbox = Inbox::builder(&shop.orders.attached, "expiry")
        .handle_in_transaction("unpaid", expire)
        .open()
        .await?;
    let delivery = Delivery::from(Message::new("unpaid", "T1"));
    consume(&inbox, delivery.clone()).await?;
    consume(&inbox, delivery).await?;
    consume(&inbox, Message::new("unpaid", "poison"))
        .await
        .unwrap_err();
    assert_eq!(shop.effects().await, [["T1"], ["T1"]]);
    Ok(())
}

pub(crate) async fn barrier_orders_the_phases<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    let barrier = Barrier::builder(&shop.stock.attached, "holds").open().await?;
    let gtid = shop.synod.begin().gtid();
    let id = |number: u32| format!("{gtid}/1/1/{number}").parse::<StepId>().unwrap();
    let record = async |mut tx, name: String| L::handler(&mut tx).run(&insert(&name)).await;
    let on_try = async |number| {
        let trying = async |tx| {
            record(tx, format!("{number} tried"))
                .await
                .map(|()| AWKWARD.to_owned())
        };
        barrier.on_try(id(number), &(), trying).await
    };
    let on_confirm = async |number| {
        barrier
            .on_confirm(id(number), &(), |tx| record(tx, format!("{number} confirmed")))
            .await
    };
    let on_cancel = async |number| {
        barrier
            .on_cancel(id(number), &(), |tx| record(tx, format!("{number} cancelled")))
            .await
    };

    for output in join_all([1, 1, 1, 2].map(on_try)).await {
        assert_eq!(output?, AWKWARD);
    }
    tokio::try_join!(on_confirm(1), on_confirm(1), on_cancel(2), on_cancel(2))?;
    on_cancel(1).await.unwrap_err();
    on_confirm(2).await.unwrap_err();
    // A cancel that overtakes its try runs no handler, and keeps the try from running.
    on_cancel(3).await?;
    on_try(3).await.unwrap_err();
    on_confirm(4).await.unwrap_err();
    let declined = async |tx| {
        record(tx, "5 declined".to_owned())
            .await
            .and(Err::<(), _>("declined".into()))
    };
    barrier.on_try(id(5), &(), declined).await.unwrap_err();
    on_cancel(5).await?;
    assert_eq!(
        shop.stock.effects().await,
        ["1 confirmed", "1 tried", "2 cancelled", "2 tried"]
    );
    Ok(())
}

struct Payment(Arc<Mutex<Vec<String>>>);

impl Payment {
    fn record(&self, action: &str, order: &str) -> Result<(), BoxError> {
        self.0.lock().unwrap().push(format!("{action} {order}"));
        Ok(())
    }
}

impl Step for Payment {
    const NAME: &str = "payment";
    type Input = String;
    type Output = ();
    type Error = BoxError;

    async fn on_try(&self, _: StepContext, order: &String) -> Result<(), BoxError> {
        self.record("authorize", order)
    }

    async fn on_confirm(&self, _: StepContext, order: String, (): ()) -> Result<(), BoxError> {
        self.record("capture", &order)
    }

    async fn on_cancel(&self, _: StepContext, order: String) -> Result<(), BoxError> {
        self.record("void", &order)
    }
}

/// Rule 10.
pub(crate) async fn steps_follow_the_outcome<L: Library>(server: Arc<PrivateServer>) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    let requests = Arc::<Mutex<Vec<String>>>::default();
    let steps = Steps::builder(&shop.orders.attached, "orders")
        .step(Payment(requests.clone()))
        .open()
        .await?;
    for (order, commits) in [("T1", true), ("T2", false)] {
        if !commits {
            synod::testing::abort_next_commit(&shop.synod);
        }
        let placing = shop.synod.transaction(async |txn| {
            shop.orders.run(&txn, &insert(order)).await?;
            steps.run::<Payment>(&txn, &order.to_owned()).await
        });
        assert_eq!(placing.await.is_ok(), commits);
        run_due(&shop.orders.attached).await?;
    }
    assert_eq!(
        *requests.lock().unwrap(),
        ["authorize T1", "capture T1", "authorize T2", "void T2"]
    );
    assert_eq!(shop.orders.effects().await, ["T1"]);
    Ok(())
}
