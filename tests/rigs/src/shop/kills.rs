//! Clients place orders while every process of the shop is killed repeatedly. Afterwards the four databases must agree
//! with each other, and with the responses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::cluster::REPLICAS;
use crate::eventually;
use serde_json::json;
use tokio::sync::Semaphore;

use super::deployment::{Instance, ShopDeployment};

const CLIENT_COUNT: usize = 8;

/// Longer than one attempt's deadline.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Orders that are released before each kill. The kill comes when all but [`CLIENT_COUNT`] of them have a response.
const ORDERS_PER_KILL: usize = 14;

/// Name, price in cents and initial stock. The first sells out.
const PRODUCTS: [(&str, i64, i32); 7] = [
    ("anvil", 9900, 9),
    ("clamp", 1250, 100_000),
    ("drill", 7300, 100_000),
    ("file", 640, 100_000),
    ("gauge", 2210, 100_000),
    ("hinge", 380, 100_000),
    ("level", 1570, 100_000),
];

#[derive(Clone, Copy, Debug)]
enum Victim {
    Instance(Instance),
    Leader,
    Postgres,
    MySql,
    Everything,
}

pub async fn run(mut shop: ShopDeployment, round_count: usize) {
    add_products(&shop).await;
    let clients = Clients::start(&shop.urls["orders"]);

    let mut victims: Vec<_> = shop.instances().into_iter().map(Victim::Instance).collect();
    victims.extend([Victim::Leader, Victim::Postgres, Victim::MySql]);
    victims.extend([Victim::Everything; 2]);
    let mut interrupted = PendingWork::default();
    for _ in 0..round_count {
        fastrand::shuffle(&mut victims);
        for &victim in &victims {
            clients.release_orders().await;
            kill_and_restart(&mut shop, victim, &mut interrupted).await;
        }
    }
    // What a kill interrupts is a matter of chance.
    for extra_count in 0.. {
        if interrupted.has_every_kind() {
            break;
        }
        assert!(extra_count < 20, "the kills interrupted only {interrupted:?}");
        clients.release_orders().await;
        kill_and_restart(&mut shop, Victim::Everything, &mut interrupted).await;
    }
    clients.release_orders().await;
    clients.wait_until_pending(0).await;

    eventually("no branch, intent or message remains", async || {
        tokio::time::sleep(Duration::from_millis(250)).await;
        PendingWork::count(&shop).await == PendingWork::default()
    })
    .await;
    shop.cluster.wait_all_delivered().await;
    let status = shop.cluster.status(shop.cluster.leader().await).await;
    assert_eq!(status.unwrap().hazard_count, 0);
    let responses = clients.responses.lock().unwrap().clone();
    audit(&shop, &responses).await;
    println!("interrupted: {interrupted:?}");
    shop.kill_instances(&shop.instances()).await;
}

async fn add_products(shop: &ShopDeployment) {
    let (mut orders, mut inventory) = (shop.connect("orders").await, shop.connect_inventory().await);
    for (sku, cents, stock) in PRODUCTS {
        let insert = sqlx::query("INSERT INTO products VALUES ($1, $2)");
        insert.bind(sku).bind(cents).execute(&mut orders).await.unwrap();
        let insert = sqlx::query("INSERT INTO stock VALUES (?, ?)");
        insert
            .bind(sku)
            .bind(stock)
            .execute(&mut inventory)
            .await
            .unwrap();
    }
}

/// If everything is killed, adds the work that the services leave behind to `interrupted`.
async fn kill_and_restart(shop: &mut ShopDeployment, victim: Victim, interrupted: &mut PendingWork) {
    println!("killing {victim:?}");
    match victim {
        Victim::Instance(instance) => {
            shop.kill_instances(&[instance]).await;
            shop.start_instances(&[instance]).await;
        }
        Victim::Leader => {
            let leader = shop.cluster.busy_leader().await;
            shop.cluster.kill(leader).await;
            shop.cluster.start_replica(leader).await;
        }
        // `start` kills a running server first.
        Victim::Postgres => shop.postgres.start().unwrap(),
        Victim::MySql => shop.mysql.start().unwrap(),
        Victim::Everything => {
            shop.kill_instances(&shop.instances()).await;
            for id in REPLICAS {
                shop.cluster.kill(id).await;
            }
            interrupted.add(&PendingWork::count(shop).await);
            std::thread::scope(|scope| {
                scope.spawn(|| shop.postgres.start().unwrap());
                shop.mysql.start().unwrap();
            });
            for id in REPLICAS {
                shop.cluster.start_replica(id).await;
            }
            shop.start_instances(&shop.instances()).await;
        }
    }
}

/// Work in progress, as the databases show it.
#[derive(Debug, Default, PartialEq)]
struct PendingWork {
    postgres_branches: i64,
    mysql_branches: i64,
    intents: i64,
    /// Events, captures and voids, including dead letters.
    messages: i64,
}

impl PendingWork {
    /// Counts in the order in which work moves, so that none is missed.
    async fn count(shop: &ShopDeployment) -> Self {
        let (mut orders, mut inventory) = (shop.connect("orders").await, shop.connect_inventory().await);
        let mysql_branches = sqlx::raw_sql("XA RECOVER")
            .fetch_all(&mut inventory)
            .await
            .unwrap();
        let mut count =
            async |sql: &'static str| sqlx::query_scalar(sql).fetch_one(&mut orders).await.unwrap();
        Self {
            mysql_branches: mysql_branches.len().try_into().unwrap(),
            postgres_branches: count("SELECT count(*) FROM pg_prepared_xacts").await,
            intents: count("SELECT count(*) FROM synod.synod_step_intent").await,
            messages: count("SELECT count(*) FROM synod.synod_outbox").await,
        }
    }

    fn add(&mut self, other: &Self) {
        self.postgres_branches += other.postgres_branches;
        self.mysql_branches += other.mysql_branches;
        self.intents += other.intents;
        self.messages += other.messages;
    }

    fn has_every_kind(&self) -> bool {
        ![
            self.postgres_branches,
            self.mysql_branches,
            self.intents,
            self.messages,
        ]
        .contains(&0)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Order {
    id: String,
    sku: &'static str,
    quantity: i32,
    cents: i64,
    payment: Payment,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Payment {
    Immediate,
    Declined,
    /// The order is placed without a card, and paid in a second request.
    Later,
    Never,
}

impl Order {
    fn new(number: usize) -> Self {
        let (sku, cents, _) = PRODUCTS[number % PRODUCTS.len()];
        let quantity = [1, 2, 3][number % 3];
        Self {
            id: format!("order-{number:05}"),
            sku,
            quantity,
            cents: cents * i64::from(quantity),
            payment: match number % 10 {
                0 => Payment::Declined,
                3 | 8 => Payment::Never,
                5 => Payment::Later,
                _ => Payment::Immediate,
            },
        }
    }
}

/// The final status of each request, in ascending order.
type Responses = BTreeMap<Order, Vec<u16>>;

/// The load is released in bursts, so that its size does not depend on the machine's speed.
struct Clients {
    permits: Semaphore,
    released_count: AtomicUsize,
    started_count: AtomicUsize,
    responses: Mutex<Responses>,
}

impl Clients {
    fn start(url: &str) -> Arc<Self> {
        let clients = Arc::new(Self {
            permits: Semaphore::new(0),
            released_count: AtomicUsize::new(0),
            started_count: AtomicUsize::new(0),
            responses: Mutex::default(),
        });
        for _ in 0..CLIENT_COUNT {
            tokio::spawn(clients.clone().run(format!("{url}/orders")));
        }
        clients
    }

    async fn run(self: Arc<Self>, url: String) {
        // Every request has a new connection, so that it can reach either instance.
        let http = reqwest::Client::builder()
            .pool_max_idle_per_host(0)
            .build()
            .unwrap();
        while let Ok(permit) = self.permits.acquire().await {
            permit.forget();
            let number = self.started_count.fetch_add(1, Ordering::Relaxed);
            let order = Order::new(number);
            // Some orders are sent twice at once.
            let copies = if number.is_multiple_of(4) { 0..2 } else { 0..1 };
            let mut statuses = futures::future::join_all(copies.map(|_| place(&http, &url, &order))).await;
            statuses.sort_unstable();
            self.responses.lock().unwrap().insert(order, statuses);
        }
    }

    /// Returns while orders are in flight, after the shop has shown that it works.
    async fn release_orders(&self) {
        self.released_count.fetch_add(ORDERS_PER_KILL, Ordering::Relaxed);
        self.permits.add_permits(ORDERS_PER_KILL);
        self.wait_until_pending(CLIENT_COUNT).await;
    }

    async fn wait_until_pending(&self, count: usize) {
        let goal = self.released_count.load(Ordering::Relaxed) - count;
        let has_reached = async || (self.responses.lock().unwrap().len() >= goal).then_some(());
        eventually(&format!("{goal} orders have a final response"), has_reached).await;
    }
}

/// Returns the final status of the order's last request.
async fn place(http: &reqwest::Client, url: &str, order: &Order) -> u16 {
    if order.payment == Payment::Later {
        request(http, url, order, None).await;
    }
    let card = match order.payment {
        Payment::Immediate | Payment::Later => Some("tok_visa"),
        Payment::Declined => Some("tok_declined"),
        Payment::Never => None,
    };
    request(http, url, order, card).await
}

/// Repeats the request until its status is final, and returns that.
async fn request(http: &reqwest::Client, url: &str, order: &Order, card: Option<&str>) -> u16 {
    let body = json!({ "id": order.id, "sku": order.sku, "quantity": order.quantity, "card": card });
    loop {
        match http.post(url).json(&body).timeout(REQUEST_TIMEOUT).send().await {
            Ok(response) if !response.status().is_server_error() => return response.status().as_u16(),
            Err(error) if error.is_timeout() => println!("{} timed out", order.id),
            _ => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

async fn audit(shop: &ShopDeployment, responses: &Responses) {
    let (mut placed, mut declined, mut sold_out) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    let mut expired = Vec::new();
    for (order, statuses) in responses {
        match (order.payment, &statuses[..]) {
            // If the first response was lost, the repeated request gets a 200.
            (Payment::Immediate | Payment::Later, [200 | 201] | [200, 200 | 201]) => placed.push(order),
            (Payment::Declined, [402] | [402, 402]) => _ = declined.insert(&order.id),
            (_, [422] | [422, 422]) if order.sku == PRODUCTS[0].0 => _ = sold_out.insert(order),
            // An expired order can return the last stock between two copies of a request.
            (Payment::Immediate, [200 | 201, 422]) if order.sku == PRODUCTS[0].0 => placed.push(order),
            (Payment::Never, [200 | 202 | 410, ..] | [_, 410]) | (Payment::Later, [410]) => {
                expired.push(order.id.clone());
            }
            _ => panic!("{order:?} got {statuses:?}"),
        }
    }

    let items = placed
        .iter()
        .map(|order| (order.id.clone(), order.sku.to_owned(), order.quantity));
    let items: Vec<_> = items.collect();
    let amounts: Vec<_> = placed
        .iter()
        .map(|order| (order.id.clone(), order.cents))
        .collect();
    let mut orders = shop.connect("orders").await;
    let select =
        sqlx::query_scalar::<_, String>("SELECT id FROM orders WHERE status = 'expired' ORDER BY id");
    assert_eq!(select.fetch_all(&mut orders).await.unwrap(), expired, "expired");
    let select = sqlx::query_as::<_, (String, String, i32)>(
        "SELECT id, sku, quantity FROM orders WHERE status <> 'expired' ORDER BY id",
    );
    assert_eq!(select.fetch_all(&mut orders).await.unwrap(), items, "orders");
    let select =
        sqlx::query_as::<_, (String, i64)>("SELECT id, cents FROM orders WHERE status = 'paid' ORDER BY id");
    assert_eq!(select.fetch_all(&mut orders).await.unwrap(), amounts, "amounts");
    let select = sqlx::query_as::<_, (String, String, i32)>(
        "SELECT order_id, sku, quantity FROM shipments ORDER BY 1",
    );
    let shipments = select.fetch_all(&mut shop.connect("shipping").await).await;
    assert_eq!(shipments.unwrap(), items, "shipments");

    let mut inventory = shop.connect_inventory().await;
    for (sku, _, initial) in PRODUCTS {
        let sold = placed
            .iter()
            .filter(|order| order.sku == sku)
            .map(|order| order.quantity);
        let select = sqlx::query_scalar("SELECT available FROM stock WHERE sku = ?").bind(sku);
        let available: i32 = select.fetch_one(&mut inventory).await.unwrap();
        assert_eq!(available, initial - sold.sum::<i32>(), "stock of {sku}");
        assert!(available >= 0, "{sku} is oversold");
    }

    // The ledger is append-only and has no unique key, so it would show an operation that ran twice.
    let sql = "SELECT reference, cents, string_agg(operation, ' ' ORDER BY number) FROM ledger
               GROUP BY payment_id, reference, cents ORDER BY reference";
    let payments = sqlx::query_as::<_, (String, i64, String)>(sql);
    let (mut captures, mut voided) = (Vec::new(), BTreeSet::new());
    for (id, cents, operations) in payments
        .fetch_all(&mut shop.connect("payments").await)
        .await
        .unwrap()
    {
        assert!(!declined.contains(&id), "{id} was declined, but has {operations}");
        match &*operations {
            "authorize capture" => captures.push((id, cents)),
            "authorize void" => _ = voided.insert(id),
            _ => panic!("a payment of {id} has the entries `{operations}`"),
        }
    }
    assert_eq!(captures, amounts, "captures");
    assert!(
        sold_out
            .iter()
            .all(|order| order.payment == Payment::Never || voided.contains(&order.id)),
        "{sold_out:?}, {voided:?}"
    );

    let repeated = responses.values().filter(|statuses| statuses.contains(&200));
    let retried = placed.iter().filter(|order| voided.contains(&order.id));
    let counts = [
        ("placed", placed.len()),
        ("declined", declined.len()),
        ("expired", expired.len()),
        ("out of stock", sold_out.len()),
        ("recognized as repeated", repeated.count()),
        ("placed after a voided attempt", retried.count()),
    ];
    assert!(counts.iter().all(|(_, count)| *count > 0), "{counts:?}");
    println!("orders: {counts:?}");
}
