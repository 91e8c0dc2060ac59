//! What the search finds, and what it says about it.

use std::sync::Mutex;
use std::time::Duration;

use synod::outbox::Message;
use synod::stores::postgres::PostgresDatabase;
use synod::{BoxError, Gtid, RetryOptions, UnixMillis};
use synod_conformance::PrivateServer;
use synod_rigs::console::{between, without_tags};
use synod_rigs::process::run;

use super::{Shop, rejecting_outbox};

impl Shop {
    /// Returns the text of each row of a list.
    async fn rows(&self, query: &str) -> Vec<String> {
        let page = self.console.html(&format!("/transactions?{query}")).await;
        between(&page, "<tbody", "</tbody>").map(without_tags).collect()
    }

    /// Returns the standard output and the standard error of a subcommand.
    async fn printed(&self, arguments: &[&str]) -> String {
        let output = run(self.cluster.cli_command(None, arguments)).await;
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_whose_retry_committed_is_never_shown_as_aborted() {
    let shop = Shop::start(&[]).await;
    let attempts = Mutex::new(Vec::new());
    let options = RetryOptions::default().retry_if(|_, _| true);
    let retried = shop.participant.transaction_with(options, async |txn| {
        shop.order(&txn, "retried").await;
        let mut attempts = attempts.lock().unwrap();
        attempts.push(txn.gtid().to_string());
        txn.label("node", attempts.len());
        match attempts.len() {
            1 => Err(BoxError::from("the price changed")),
            2 => Err(BoxError::from("the stock changed")),
            _ => Ok(()),
        }
    });
    retried
        .await
        .unwrap()
        .1
        .completed(Duration::from_secs(30))
        .await
        .unwrap();
    let attempts = attempts.into_inner().unwrap();
    let declined = shop.participant.begin();
    shop.order(&declined, "declined").await;
    declined.abort("the card was declined").await.unwrap();

    let aborted = shop
        .console
        .wait_for_page("/transactions?filter=aborted", &["order= declined"])
        .await;
    assert!(!aborted.contains("retried"), "{aborted}");
    let phrases = [
        "No transaction matches under this filter",
        "Search without the filter",
    ];
    shop.console
        .wait_for_page("/transactions?filter=aborted&search=retried", &phrases)
        .await;
    for text in ["retried", "node%3D1", "node%3D2", "price+changed", "changed"] {
        let rows = shop.rows(&format!("search={text}")).await;
        let expected = format!("{} Committed attempt 3", attempts[2]);
        assert!(
            matches!(&rows[..], [row] if row.contains(&expected)),
            "{text}: {rows:?}"
        );
    }
    for (index, gtid) in attempts[..2].iter().enumerate() {
        let title = format!(
            "order= retried node= {} Committed The request was retried",
            index + 1
        );
        shop.console
            .wait_for_page(&format!("/transactions/{gtid}"), &[&title])
            .await;
        let printed = shop.printed(&["txn", "get", gtid]).await;
        let outcome = format!(
            "retried: the request's last attempt is {}: committed",
            attempts[2]
        );
        assert_eq!(printed.lines().nth(1), Some(&*outcome));
    }
    let listed = shop
        .printed(&["txn", "list", "--aborted", "--label=order=retried"])
        .await;
    assert!(
        listed.starts_with("no transaction in the history matches"),
        "{listed}"
    );
    let listed = shop.printed(&["txn", "list", "--label=node=1"]).await;
    assert!(listed.contains(&format!("{}  retried", attempts[0])), "{listed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_label_is_never_an_exact_match() {
    let shop = Shop::start(&[]).await;
    let (longest, long) = ("x".repeat(128), "x".repeat(130));
    shop.commit(&format!("{long}-1")).await;
    shop.commit(&longest).await;
    let search = |text: &str| format!("/transactions?search={text}");
    shop.console
        .wait_for_page(&search(&format!("order%3D{longest}")), &["Exact matches"])
        .await;

    let page = shop.console.wait_for_page("/transactions", &["[cut]"]).await;
    let shown = between(&page, "order= ", "… [cut]").last().unwrap();
    for text in [
        format!("{long}-1"),
        format!("{long}-2"),
        format!("order%3D{long}-2"),
        format!("{long}-2*"),
        format!("{shown}%E2%80%A6+[cut]"),
    ] {
        let page = shop
            .console
            .wait_for_page(&search(&text), &["Only the beginning matches"])
            .await;
        assert!(!page.contains("Exact") && !page.contains(&longest), "{page}");
    }
    let listed = shop
        .printed(&["txn", "list", &format!("--label=order={long}-2")])
        .await;
    assert!(listed.contains("may belong to other values"), "{listed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_id_is_called_unknown_and_has_no_command() {
    let shop = Shop::start(&[]).await;
    shop.commit("o-1").await;
    let now = shop.participant.begin().gtid().began_at();
    let [recent, old, future] =
        [now, UnixMillis(1), now.plus(86_400_000)].map(|time| Gtid::new(time, [7; 10]).to_string());
    for id in [&recent, &old, &future, "3f2b8c1e-9d4a-4e6f-8a7b-5c0d1e2f3a4b"] {
        let page = without_tags(&shop.console.html(&format!("/transactions/{id}")).await);
        assert!(page.contains("No transaction with this id is known"), "{page}");
        for claim in ["Undecided", "Expired", "Began", "txn resolve"] {
            assert!(!page.contains(claim), "{page}");
        }
    }
    let printed = shop.printed(&["txn", "get", &recent]).await;
    assert!(printed.contains("may not exist"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_are_found_and_an_empty_page_says_what_was_searched() {
    let server = PrivateServer::postgres().unwrap();
    let url = server.create_database("billing").unwrap();
    let store = PostgresDatabase::open(&url).await.unwrap();
    let outbox = rejecting_outbox(&store).await;
    tokio::spawn(outbox.run_relay());
    let shop = Shop::start(&["--database", &url]).await;
    let billing = shop.participant.attach(store).await.unwrap();

    let txn = shop.participant.begin();
    txn.label("order", "unbilled");
    let mut tx = txn.begin(&billing).await.unwrap();
    outbox.publish(&mut tx, Message::new("placed", "")).await.unwrap();
    tx.end();
    txn.commit().await.unwrap();
    let txn = shop.participant.begin();
    shop.order(&txn, "declined").await;
    txn.abort("Card <4711>\nwas declined").await.unwrap();

    for (text, order) in [
        ("%3C4711%3E+WAS", "declined"),
        ("The+initiator+aborted:+card", "declined"),
        ("unknown+customer", "unbilled"),
    ] {
        let phrases = ["recent errors that contain it", &format!("order= {order}")];
        shop.console
            .wait_for_page(&format!("/transactions?search={text}"), &phrases)
            .await;
        assert_eq!(shop.rows(&format!("search={text}")).await.len(), 1, "{text}");
    }
    let phrases = [
        "The history has no such transaction",
        "gtids, labels and their prefixes, and errors",
    ];
    shop.console
        .wait_for_page("/transactions?search=out+of+stock", &phrases)
        .await;
}
