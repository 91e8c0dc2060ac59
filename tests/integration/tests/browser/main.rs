//! The web console in headless Chromium. Screenshots are saved in `target/tmp/console`.

mod orders;
mod shop;
mod webdriver;

use std::fs;

use serde_json::json;
use synod_rigs::console::{ConsoleUrl, PAGE_TIMEOUT};
use synod_rigs::process::{ChildProcess, command};
use synod_rigs::{eventually, eventually_within};

use shop::{MARKUP, Shop};
use webdriver::{Browser, ENTER, TAB};

/// Upper bound on the tab stops that precede an element. Each part of a date is one.
const MAX_TAB_STOPS: usize = 50;

/// The steps share a cluster and a browser, which are slow to start.
#[tokio::test(flavor = "multi_thread")]
async fn console_shows_every_page_and_follows_a_failover() {
    let browser = Browser::start().await;
    let mut shop = Shop::start().await;
    every_page_renders(&browser, &shop).await;
    keyboard_reaches_pages_and_commands(&browser, &shop).await;
    refresh_keeps_focus_and_typed_text(&browser, &shop).await;
    form_shows_only_what_is_applied(&browser, &shop).await;
    open_page_follows_a_failover(&browser, &mut shop).await;
    assert_eq!(browser.take_errors().await, [""; 0]);

    browser.open(&shop.url.page("/nowhere")).await;
    browser.wait_for_text("Page not found").await;
    browser.save("not-found").await;
    shop.console.kill().await;
    browser.wait_for_text("The console is not responding").await;
    browser.save("offline").await;
    browser.close().await;
}

/// Each round sells out, so the next can place orders only if the example has restocked.
#[tokio::test(flavor = "multi_thread")]
async fn order_inventory_keeps_orders_flowing_in_its_console() {
    let directory = tempfile::tempdir().unwrap();
    let orders: String = (0..16).map(|index| format!("o{index},Ada,MUG,1\n")).collect();
    fs::write(
        directory.path().join("orders.csv"),
        format!("order_id,customer,sku,quantity\n{orders}"),
    )
    .unwrap();
    fs::write(directory.path().join("stock.csv"), "sku,quantity\nMUG,14\n").unwrap();
    let mut example = command("order_inventory");
    example.current_dir(directory.path());
    example.args([
        "--console",
        "--in-flight=1",
        "--orders=orders.csv",
        "--stock=stock.csv",
        "--keep=data",
    ]);
    let mut example = ChildProcess::start("order_inventory", example, directory.path());
    let url = ConsoleUrl::read(&mut example).await;
    for round in 1..=2 {
        let report = format!("round {round}: placed 14 of 16 orders");
        eventually(&report, async || example.log_output().contains(&report)).await;
    }
    assert!(example.log_output().matches("sent SIGKILL").count() >= 6);
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    for (path, text) in [
        ("/", "inventory"),
        ("/transactions", "Committed"),
        ("/outboxes", "billing"),
    ] {
        eventually_within(PAGE_TIMEOUT, &format!("{path} shows `{text}`"), async || {
            let page = client.get(url.page(path)).send().await.ok()?.text().await.ok()?;
            page.contains(text).then_some(())
        })
        .await;
    }
    assert_eq!(example.terminate().await, Some(130));
}

async fn every_page_renders(browser: &Browser, shop: &Shop) {
    let [retried, slow, aborted] =
        [shop.retried, shop.slow, shop.aborted].map(|gtid| format!("/transactions/{gtid}"));
    let (label, declined) = (
        format!("order={MARKUP}"),
        format!("the card {MARKUP} was declined"),
    );
    let long_label = format!("/transactions?search={}", "a".repeat(200));
    let pages: [(&str, &str, &[&str]); 17] = [
        ("overview", "/", &["has 1 dead letter", "ledger<i>"]),
        ("transactions", "/transactions", &["order=o-16", &label]),
        ("aborted", "/transactions?filter=aborted", &[&declined]),
        ("slow", "/transactions?filter=slow", &["order=o-17"]),
        (
            "in-doubt",
            "/transactions?filter=in-doubt",
            &["Nothing is in doubt"],
        ),
        (
            "prefix",
            "/transactions?search=o-1&from=2020-01-01T00:00",
            &["No exact match", "order=o-16", "order=o-17"],
        ),
        (
            "time-range",
            "/transactions?to=2020-01-01T00:00",
            &["The history has no such transaction"],
        ),
        (
            "attention",
            "/transactions?filter=attention",
            &["has 1 dead letter"],
        ),
        (
            "no-match",
            "/transactions?search=order%3Do-2",
            &["The history has no such transaction"],
        ),
        (
            "transaction-retried",
            &retried,
            &[
                "The request was retried",
                "Attempt 1 aborted",
                &format!("the price of {MARKUP} changed"),
            ],
        ),
        ("truncated-label", &long_label, &["Only the beginning matches"]),
        (
            "transaction-unknown",
            "/transactions/01932f5e-7a3b-7000-8000-000000000001",
            &["No transaction with this id is known"],
        ),
        ("transaction-slow", &slow, &["This transaction was slow", "stock"]),
        ("transaction-aborted", &aborted, &[&declined, &label, "ledger<i>"]),
        (
            "locks",
            "/locks",
            &[&format!("closing/{MARKUP}"), &format!("worker {MARKUP}")],
        ),
        (
            "outboxes",
            "/outboxes",
            &[&format!("unknown customer {MARKUP}"), "Dead letters of"],
        ),
        ("audit", "/audit", &[&format!("the export {MARKUP} hangs")]),
    ];
    for (name, path, texts) in pages {
        browser.open(&shop.url.page(path)).await;
        for text in texts {
            browser.wait_for_text(text).await;
        }
        browser
            .evaluate("document.querySelectorAll('details').forEach((one) => one.open = true)")
            .await;
        for (variant, width, scheme) in [
            ("narrowest", 360, "light"),
            ("narrow", 390, "light"),
            ("dark", 1280, "dark"),
            ("light", 1280, "light"),
        ] {
            browser.emulate(width, scheme).await;
            browser.save(&format!("{name}-{variant}")).await;
            let observed = browser.evaluate(
                "{
                    width: document.documentElement.scrollWidth,
                    isDark: getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0] < 128,
                    cut: [...document.querySelectorAll('main *:not(input)')]
                        .filter((one) => one.clientWidth > 0 && one.scrollWidth > one.clientWidth + 1)
                        .map((one) => one.outerHTML),
                    injectedCount: document.querySelectorAll('i').length,
                    origins: [...new Set(performance.getEntriesByType('resource').map((one) => new URL(one.name).origin))],
                }",
            );
            let expected = json!({ "width": width, "isDark": scheme == "dark", "cut": [], "injectedCount": 0, "origins": [format!("http://{}", shop.url.address)] });
            assert_eq!(observed.await, expected, "{name}-{variant}");
        }
        assert_eq!(browser.take_errors().await, [""; 0], "{name}");
    }
}

async fn keyboard_reaches_pages_and_commands(browser: &Browser, shop: &Shop) {
    browser.open(&shop.url.page("/")).await;
    activate(browser, "Skip to content").await;
    browser.wait_for("document.activeElement.id === 'main'").await;

    browser.open(&shop.url.page("/")).await;
    activate(browser, "Transactions").await;
    browser
        .wait_for("location.pathname === '/transactions' && document.readyState === 'complete'")
        .await;
    browser.press(&format!("/order=o-17{ENTER}")).await;
    browser
        .wait_for("location.search.includes('o-17') && document.readyState === 'complete'")
        .await;
    activate(browser, "order=o-17").await;
    browser.wait_for_text("This transaction was slow").await;

    browser.open(&shop.url.page("/locks")).await;
    activate(browser, "Release").await;
    browser.wait_for_text(&format!("'closing/{MARKUP}'")).await;
}

/// Tabs to the element with this text, checks that its focus is visible, and presses Enter.
async fn activate(browser: &Browser, text: &str) {
    for _ in 0..MAX_TAB_STOPS {
        browser.press(TAB).await;
        if browser.evaluate("document.activeElement.textContent").await == text {
            let outline = browser.evaluate("getComputedStyle(document.activeElement).outlineStyle");
            assert_eq!(outline.await, "solid", "{text}");
            return browser.press(ENTER).await;
        }
    }
    panic!("the Tab key does not reach `{text}`");
}

async fn refresh_keeps_focus_and_typed_text(browser: &Browser, shop: &Shop) {
    browser.open(&shop.url.page("/transactions")).await;
    browser.press("/order=").await;
    shop.commit("o-18").await;
    browser.wait_for_text("order=o-18").await;
    browser.press("o").await;
    let focused = browser.evaluate("[document.activeElement.id, document.activeElement.value]");
    assert_eq!(focused.await, json!(["search", "order=o"]));
}

async fn form_shows_only_what_is_applied(browser: &Browser, shop: &Shop) {
    let fields = "['search', 'from', 'to'].map((name) => document.forms[0][name].value).join('|')";
    browser
        .open(&shop.url.page("/transactions?from=2020-01-01"))
        .await;
    assert_eq!(browser.evaluate(fields).await, "|2020-01-01T00:00|");

    browser.click("[name=to]").await;
    browser.press("/").await;
    assert_eq!(browser.evaluate("document.activeElement.name").await, "to");

    browser
        .evaluate("document.forms[0].to.value = '2021-01-01T00:00'")
        .await;
    browser.click("#search").await;
    browser.press(&format!("o-17{ENTER}")).await;
    browser.wait_for_text("The history has no such transaction").await;
    browser.evaluate("history.back()").await;
    browser.wait_for_text("order=o-16").await;
    browser
        .wait_for(&format!("{fields} === '|2020-01-01T00:00|'"))
        .await;
}

async fn open_page_follows_a_failover(browser: &Browser, shop: &mut Shop) {
    browser.open(&shop.url.page("/")).await;
    browser.wait_for_text("Degraded").await;
    shop.discard_dead_letter().await;
    browser.wait_for_text("The cluster is healthy").await;
    let killed = shop.cluster.leader().await;
    shop.cluster.kill(killed).await;
    let leader = shop.cluster.leader().await;
    browser
        .wait_for_text(&format!(
            "Replica {killed} is unreachable, and replica {leader} is leading"
        ))
        .await;
    browser.save("failover").await;

    shop.cluster.kill(leader).await;
    browser.wait_for_text("Unavailable").await;
    browser.save("no-quorum").await;
    browser.open(&shop.url.page("/transactions?search=o-17")).await;
    browser.wait_for_text("order=o-17").await;
    browser.open(&shop.url.page("/")).await;

    shop.cluster.start_replica(killed).await;
    shop.cluster.start_replica(leader).await;
    browser.wait_for_text("The cluster is healthy").await;
    browser
        .open(&shop.url.page(&format!("/transactions/{}", shop.slow)))
        .await;
    browser.wait_for_text("This transaction was slow").await;
    browser.open(&shop.url.page("/transactions")).await;
    browser.wait_for_text("The history has gaps").await;
    browser.save("gaps").await;
}
