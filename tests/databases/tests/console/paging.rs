//! The pages of the lists.

use std::time::Duration;

use synod::locks::LeaseOptions;
use synod::outbox::{Admin, MessageFilter};
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_rigs::console::{ConsoleProcess, between, unescape};

use super::{PAGE_SIZE, Shop, complete_page, publish_dead_letters};

/// Each list has exactly two full pages, so that a third one would be empty.
const ROW_COUNT: usize = 2 * PAGE_SIZE;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_ends_with_its_last_row_and_leads_back_to_its_first() {
    let server = PrivateServer::postgres().unwrap();
    let url = server.create_database("orders").unwrap();
    publish_dead_letters(&url, ROW_COUNT).await;
    let admin = Admin::outbox(&PostgresDatabase::open(&url).await.unwrap());
    for message in admin.list(&MessageFilter::default()).await.unwrap() {
        admin.discard(&message.id, None, "ada", "a test").await.unwrap();
    }
    let shop = Shop::start(&["--database", &url]).await;
    let options = LeaseOptions::new(Duration::from_secs(60));
    let lease = shop.participant.lease_with(options).await.unwrap();
    let mut locks = Vec::new();
    for number in 0..ROW_COUNT {
        shop.commit(&format!("o-{number}")).await;
        locks.push(lease.lock(format!("a&after=b #{number}")).await.unwrap());
    }
    shop.console
        .wait_for_page("/transactions", &[&format!("o-{}", ROW_COUNT - 1)])
        .await;

    for (path, row_prefix) in [
        ("/transactions", "txn-"),
        ("/transactions?search=order%3Do-*", "txn-"),
        ("/locks", "lock-"),
        ("/audit", "record-"),
    ] {
        let first = ListPage::read(&shop.console, path, row_prefix).await;
        assert_eq!((first.rows.len(), &first.previous), (PAGE_SIZE, &None), "{path}");
        let last = ListPage::read(&shop.console, &first.next.unwrap(), row_prefix).await;
        assert_eq!((last.rows.len(), &last.next), (PAGE_SIZE, &None), "{path}");
        assert!(last.rows.iter().all(|row| !first.rows.contains(row)), "{path}");
        let previous = ListPage::read(&shop.console, &last.previous.unwrap(), row_prefix).await;
        assert_eq!((previous.rows, previous.previous), (first.rows, None), "{path}");
    }
    // A later page can become empty while it is open.
    shop.console
        .wait_for_page("/locks?after=&after=z", &["No more locks", "Previous page"])
        .await;
}

struct ListPage {
    /// The ids of the rows.
    rows: Vec<String>,
    previous: Option<String>,
    next: Option<String>,
}

impl ListPage {
    async fn read(console: &ConsoleProcess, path: &str, row_prefix: &str) -> Self {
        let page = complete_page(console, path).await;
        let link = |start| between(&page, start, "\"").next().map(unescape);
        let rows = between(&page, "<tbody id=\"", "\"").filter(|id| id.starts_with(row_prefix));
        Self {
            rows: rows.map(str::to_owned).collect(),
            previous: link("rel=\"prev\" href=\""),
            next: link("rel=\"next\" href=\""),
        }
    }
}
