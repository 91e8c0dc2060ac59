//! "What happened to this order?" On `examples/shop`, an operator who knows only an order's id needs at most three
//! clicks.

use serde_json::{Value, json};
use synod::TransactionOptions;
use synod::outbox::{Admin, MessageFilter, MessageState};
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_rigs::cluster::Cluster;
use synod_rigs::console::ConsoleUrl;
use synod_rigs::process::{ChildProcess, Signal};
use synod_rigs::shop::deployment::ShopDeployment;
use synod_rigs::{STEP_TIMEOUT, eventually, eventually_within};

use crate::webdriver::{Browser, ENTER};

struct Operator {
    browser: Browser,
    console: ChildProcess,
    url: ConsoleUrl,
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_finds_a_dead_capture_a_blocker_and_an_order_from_before_a_failover() {
    // An unplanned election could lose reports.
    let mut shop = ShopDeployment::with_cluster(
        false,
        PrivateServer::mariadb().unwrap(),
        Cluster::with_stable_leader,
    )
    .await;
    let (console, url) = start_console(&shop).await;
    let browser = Browser::start().await;
    let mut operator = Operator {
        browser,
        console,
        url,
    };
    place_with_retries(&shop, "A1").await;
    operator.browser.open(&operator.url.page("/")).await;
    operator.browser.wait_for_text("The cluster is healthy").await;
    healthy_order(&operator, &shop).await;
    dead_capture(&operator, &shop).await;
    discarded_capture(&operator, &shop).await;
    blocked_order(&operator, &shop).await;
    unshipped_order(&operator, &mut shop).await;
    voided_order(&operator, &mut shop).await;

    let leader = shop.cluster.leader().await;
    shop.cluster.kill(leader).await;
    shop.cluster.leader().await;
    // An open page would poll the stopped console, which the browser logs as an error.
    operator.browser.open("about:blank").await;
    assert_eq!(operator.console.terminate().await, Some(0));
    (operator.console, operator.url) = start_console(&shop).await;
    operator.open_order("A1").await;
    for text in [
        "Committed",
        "Try of the step payment",
        "Confirmed",
        "Delivered the message",
    ] {
        operator.browser.wait_for_text(text).await;
    }
    operator.browser.save("order-before-failover").await;
    assert_eq!(operator.browser.take_errors().await, [""; 0]);
    operator.browser.close().await;
}

/// Its screenshot is the README's.
async fn healthy_order(operator: &Operator, shop: &ShopDeployment) {
    place_with_retries(shop, "o-17").await;
    operator.open_order("o-17").await;
    operator.expect("h1", &["order=o-17"]).await;
    operator.expect("#steps", &["Confirmed", "UTC"]).await;
    operator
        .expect("#messages", &["shipping", "Delivered", "UTC"])
        .await;
    operator
        .expect(
            "#timeline-0",
            &[
                "A branch committed in orders",
                "A branch committed in inventory",
                "Delivered the confirm of the step payment",
            ],
        )
        .await;
    operator.save_wide_and_narrow("order-healthy").await;
    operator.browser.open(&operator.url.page("/")).await;
}

async fn dead_capture(operator: &Operator, shop: &ShopDeployment) {
    // The provider fails the capture, and then rejects it for good.
    let mut payments = shop.connect("payments").await;
    let mut run = async |sql: &'static str| sqlx::raw_sql(sql).execute(&mut payments).await.unwrap();
    run("ALTER TABLE ledger ADD CHECK (reference <> 'A2' OR operation <> 'capture')").await;
    place_with_retries(shop, "A2").await;
    run("UPDATE synod.synod_barrier SET state = 'cancelled' WHERE id IN (SELECT payment_id FROM ledger WHERE reference = 'A2')").await;

    let browser = &operator.browser;
    browser.wait_for_text("has 1 dead letter").await;
    operator.open_order("A2").await;
    browser
        .wait_for_text("The confirm of the step payment is a dead letter")
        .await;
    operator.save_wide_and_narrow("order-dead-capture").await;
    let path = browser.evaluate("location.pathname").await;
    let gtid = path.as_str().unwrap().rsplit('/').next().unwrap();
    let (_, shown) = shop
        .cluster
        .cli(&["txn", "get", gtid, "--database", &shop.databases["orders"]])
        .await;
    assert_eq!(
        [&shown["steps"][0]["phase"], &shown["steps"][0]["state"]],
        ["confirm", "dead"]
    );

    browser.open(&operator.url.page("/")).await;
    browser.click("#health a").await;
    browser
        .wait_for_text("This is the confirm of the step payment")
        .await;
    browser.click("[id^=dead-] a").await;
    browser.wait_for(&format!("location.pathname === {path}")).await;
}

/// Continues on the page of the dead capture.
async fn discarded_capture(operator: &Operator, shop: &ShopDeployment) {
    let admin = Admin::outbox(&PostgresDatabase::open(&shop.databases["orders"]).await.unwrap());
    let dead = admin
        .list(&MessageFilter::default().state(MessageState::Dead))
        .await
        .unwrap();
    admin
        .discard(&dead[0].id, None, "ada", "paid by invoice")
        .await
        .unwrap();

    let words = [
        "ada discarded",
        "paid by invoice",
        "confirm of the step payment",
        "UTC",
    ];
    operator.expect("#main > .notice", &words).await;
    operator.expect(".title", &["Committed", "Discarded"]).await;
    operator.expect("#steps", &["Discarded"]).await;
    operator.expect_none(&["Confirmed", "Dead letter"]).await;
    operator.save_wide_and_narrow("order-discarded").await;

    operator.open("/audit").await;
    operator.expect("#log-1", &words).await;
    operator.expect("#log-1 .badge", &["Discarded"]).await;
    operator.save_wide_and_narrow("audit-discarded").await;
    operator.open("/transactions?search=A2").await;
    operator.expect("#results", &["Discarded"]).await;
}

async fn unshipped_order(operator: &Operator, shop: &mut ShopDeployment) {
    let shipping = [("shipping", 0), ("shipping", 1)];
    shop.kill_instances(&shipping).await;
    place_with_retries(shop, "A5").await;
    operator.open("/").await;
    operator
        .expect("#health", &["A message for shipping", "is overdue"])
        .await;
    operator.expect("#cluster", &["Degraded"]).await;
    operator.open("/transactions?filter=attention").await;
    operator.expect("#results", &["order=A5", "Overdue"]).await;
    operator.expect_none(&["order=A1", "order=A2"]).await;
    operator.save_wide_and_narrow("orders-needing-attention").await;

    operator.open_order("A5").await;
    operator.expect("#messages", &["shipping", "Overdue"]).await;
    operator.expect_none(&["Delivered the message"]).await;
    operator.save_wide_and_narrow("order-unshipped").await;
    shop.start_instances(&shipping).await;
    // By now, the relay's backoff may have grown to a minute.
    let mut orders = shop.connect("orders").await;
    eventually_within(4 * STEP_TIMEOUT, "the outbox is empty", async || {
        let remaining = sqlx::query("SELECT FROM synod.synod_outbox")
            .fetch_optional(&mut orders)
            .await;
        remaining.unwrap().is_none()
    })
    .await;
    operator.expect("#messages", &["shipping", "Delivered"]).await;
}

/// The initiator is killed after its try, while it waits for the reservation. No branch has prepared.
async fn voided_order(operator: &Operator, shop: &mut ShopDeployment) {
    let inventory = [("inventory", 0), ("inventory", 1)];
    for instance in &inventory {
        shop.running[instance].signal(Signal::STOP);
    }
    // The client stays connected, or the service would abort the transaction.
    tokio::spawn(order(shop, "A6").send());
    eventually("the order has reported its call", async || {
        let (_, listed) = shop.cluster.cli(&["txn", "list", "--label", "order=A6"]).await;
        listed.to_string().contains(r#""kind":"call""#)
    })
    .await;
    let orders = [("orders", 0), ("orders", 1)];
    shop.kill_instances(&[orders, inventory].concat()).await;
    shop.start_instances(&orders).await;

    operator.open_order("A6").await;
    operator.expect("#steps", &["Cancelled", "UTC"]).await;
    operator
        .expect("#main > .notice", &["Aborted: the initiator stopped"])
        .await;
    operator.expect_none(&["Undecided", "Confirmed"]).await;
    operator.save_wide_and_narrow("order-voided").await;
    let select = "SELECT DISTINCT operation FROM ledger WHERE reference = 'A6' ORDER BY operation";
    let operations: Vec<String> = sqlx::query_scalar(select)
        .fetch_all(&mut shop.connect("payments").await)
        .await
        .unwrap();
    assert_eq!(operations, ["authorize", "void"]);
}

async fn blocked_order(operator: &Operator, shop: &ShopDeployment) {
    let participant = shop.cluster.participant().await;
    let holder = participant
        .begin_with(TransactionOptions::default().deadline(10 * STEP_TIMEOUT))
        .unwrap();
    holder.label("order", "A3");
    let reservation = post(
        &shop.urls["inventory"],
        "reservations",
        &json!({ "sku": "nut", "quantity": 1 }),
    );
    holder
        .send(reservation)
        .await
        .unwrap()
        .error_for_status()
        .unwrap();
    // Not 503, because the payment step has run.
    assert_eq!(place(shop, "A4").await, 500);

    let browser = &operator.browser;
    operator.open_order("A4").await;
    for text in [
        "Branch in inventory failed",
        "[code 1205]",
        "for a lock in inventory, behind",
        "order=A3",
    ] {
        browser.wait_for_text(text).await;
    }
    operator.expect("#lock-waits", &["Earlier lock waits"]).await;
    operator.save_wide_and_narrow("order-blocked").await;
    browser.click("#lock-waits a").await;
    browser.wait_for_text("The transaction is still running").await;
    assert_eq!(
        browser.evaluate("location.pathname").await,
        format!("/transactions/{}", holder.gtid())
    );
    browser.save("order-running").await;
    holder.abort("a test").await.unwrap();
    browser.open(&operator.url.page("/transactions")).await;
    operator.save_wide_and_narrow("orders").await;
}

impl Operator {
    /// Takes two clicks from the overview. All attempts must be one row.
    async fn open_order(&self, id: &str) {
        self.browser.open(&self.url.page("/")).await;
        self.browser.click("#search").await;
        self.browser.press(&format!("{id}{ENTER}")).await;
        let is_found = "location.search !== '' && document.querySelectorAll('#results tbody').length === 1";
        self.browser.wait_for(is_found).await;
        self.browser.click("#results tbody a").await;
        self.browser
            .wait_for("location.pathname.startsWith('/transactions/')")
            .await;
    }

    async fn open(&self, path: &str) {
        self.browser.open(&self.url.page(path)).await;
    }

    /// Waits until the first element that matches a CSS selector has all of these texts.
    async fn expect(&self, selector: &str, texts: &[&str]) {
        let shown = format!("document.querySelector({})?.innerText", json!(selector));
        self.browser
            .wait_for(&format!(
                "{}.every((text) => {shown}.includes(text))",
                json!(texts)
            ))
            .await;
    }

    async fn expect_none(&self, texts: &[&str]) {
        let page = self.browser.evaluate("document.body.innerText").await.to_string();
        assert!(
            !texts.iter().any(|text| page.contains(text)),
            "one of {texts:?} is on {page}"
        );
    }

    async fn save_wide_and_narrow(&self, name: &str) {
        for (variant, width) in [("narrow", 360), ("light", 1280)] {
            self.browser.emulate(width, "light").await;
            self.browser.save(&format!("{name}-{variant}")).await;
            assert_eq!(
                self.browser
                    .evaluate("document.documentElement.scrollWidth")
                    .await,
                width
            );
        }
    }
}

async fn start_console(shop: &ShopDeployment) -> (ChildProcess, ConsoleUrl) {
    let mut command = shop
        .cluster
        .cli_command(None, &["console", "--port", "0", "--data"]);
    command.arg(shop.cluster.directory().join("console"));
    for service in ["orders", "inventory"] {
        command.args(["--database", &shop.databases[service]]);
    }
    let mut console = ChildProcess::start("console", command, shop.cluster.directory());
    let url = ConsoleUrl::read(&mut console).await;
    (console, url)
}

async fn place_with_retries(shop: &ShopDeployment, id: &str) {
    eventually(&format!("order {id} is placed"), async || {
        place(shop, id).await < 300
    })
    .await;
}

async fn place(shop: &ShopDeployment, id: &str) -> u16 {
    order(shop, id).send().await.unwrap().status().as_u16()
}

fn order(shop: &ShopDeployment, id: &str) -> reqwest::RequestBuilder {
    let order = json!({ "id": id, "sku": "nut", "quantity": 1, "card": "tok_visa" });
    post(&shop.urls["orders"], "orders", &order)
}

fn post(url: &str, path: &str, body: &Value) -> reqwest::RequestBuilder {
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    client.post(format!("{url}/{path}")).json(body)
}
