//! The shop example exports its spans to an OTLP receiver.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use opentelemetry_proto::tonic::trace::v1::Span;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use synod_conformance::PrivateServer;
use synod_integration::trace_receiver::{CARD, Receiver, attribute, order};
use synod_rigs::process::{ChildProcess, Signal, command};
use synod_rigs::{STEP_TIMEOUT, wait_for_listener};

const PLACED: &str = "\
orders server POST /orders
  orders internal transaction
    orders internal attempt
      orders client call POST
        inventory server serve POST
          inventory client prepare shop_inventory
            inventory client delivery shop_inventory
          inventory internal branch shop_inventory
      orders internal branch shop_orders
      orders internal commit
        orders client prepare shop_orders
          orders client delivery shop_orders
      orders internal try payment
        orders client send steps:orders:payment
          orders internal confirm payment
      orders producer publish orders.placed
        orders client send orders.placed
        shipping consumer process orders.placed
";

const OUT_OF_STOCK: &str = "\
orders server POST /orders
  orders internal transaction: out of stock
    orders internal attempt: out of stock
      orders client call POST: 422 Unprocessable Entity: out of stock
        inventory server serve POST: out of stock
          inventory internal branch shop_inventory: the local transaction was dropped without `end`
      orders internal branch shop_orders
      orders internal try payment
        orders client send steps:orders:payment
          orders internal cancel payment
      orders producer publish orders.placed
";

#[tokio::test(flavor = "multi_thread")]
async fn an_order_is_one_trace_from_the_request_to_the_consumer() {
    let (receiver, endpoint) = Receiver::start();

    // The ports are fixed, so the address is unique to this process.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let host = Ipv4Addr::new(127, 128 | high, middle, low).to_string();
    let (postgres, mysql) = (
        PrivateServer::postgres().unwrap(),
        PrivateServer::mariadb().unwrap(),
    );
    let mut shop = command("shop");
    shop.args([
        "--host",
        &host,
        "--postgres",
        postgres.url(),
        "--mysql",
        mysql.url(),
    ]);
    shop.envs([
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*endpoint),
        ("OTEL_BSP_SCHEDULE_DELAY", "100"),
    ]);
    let mut shop = ChildProcess::spawn("shop", shop);
    wait_for_listener(&mut shop, &format!("{host}:7483")).await;
    shop.line("The shop is running.").await;

    for (quantity, status, expected) in [(1, 201, PLACED), (100, 422, OUT_OF_STOCK)] {
        let id = order(&host, quantity, status).await;
        let since = Instant::now();
        while tree(&receiver, &id) != expected && since.elapsed() < STEP_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let tree = tree(&receiver, &id);
        assert!(tree == expected, "expected:\n{expected}\nreceived:\n{tree}");
    }
    shop.signal(Signal::INT);
    assert_eq!(shop.wait().await, Some(0));

    let spans = receiver.0.lock().unwrap();
    for (_, span) in spans.iter() {
        assert!(!format!("{span:?}").contains(CARD), "{span:?}");
        assert!(
            has_parent(span) || span.name == "POST /orders" || is_repeated_delivery(span, &spans),
            "{span:?}"
        );
    }
}

fn has_parent(span: &Span) -> bool {
    !span.parent_span_id.is_empty()
}

/// The leader repeats an outcome if its acknowledgement is late. By then, the service has forgotten the branch's trace.
fn is_repeated_delivery(span: &Span, spans: &[(String, Span)]) -> bool {
    span.name.starts_with("delivery")
        && spans.iter().any(|(_, first)| {
            has_parent(first)
                && first.name == span.name
                && attribute(&first.attributes, "gtid") == attribute(&span.attributes, "gtid")
        })
}

/// Returns the trace of an order, as far as it is connected to its root.
fn tree(receiver: &Receiver, order: &str) -> String {
    let spans = receiver.0.lock().unwrap();
    let root = spans
        .iter()
        .find(|(_, span)| attribute(&span.attributes, "order") == Some(order));
    root.map(|root| subtree(&spans, root, "", None))
        .unwrap_or_default()
}

/// Lists equal siblings once, in alphabetical order. Leaves out what a slow machine adds: the attempts before the last
/// one, and failed sends and deliveries. Checks that every gtid is that of the transaction.
fn subtree(
    spans: &[(String, Span)],
    (service, span): &(String, Span),
    indent: &str,
    gtid: Option<&str>,
) -> String {
    let gtid = gtid.or(attribute(&span.attributes, "gtid"));
    let children = spans.iter().filter(|(_, child)| {
        let is_retried = ["send", "process", "delivery"]
            .iter()
            .any(|name| child.name.starts_with(name));
        (&child.trace_id, &child.parent_span_id) == (&span.trace_id, &span.span_id)
            && !(is_retried && error(child).is_some())
            && (child.name != "attempt" || attribute(&child.attributes, "gtid") == gtid)
    });
    let children: BTreeSet<_> = children
        .map(|child| subtree(spans, child, &format!("{indent}  "), gtid))
        .collect();
    let is_message = attribute(&span.attributes, "messaging.message.id").is_some();
    assert!(
        is_message || attribute(&span.attributes, "gtid") == gtid,
        "{span:?}"
    );
    let kind = format!("{:?}", span.kind()).to_lowercase();
    let error = error(span).map(|error| format!(": {error}")).unwrap_or_default();
    format!(
        "{indent}{service} {kind} {}{error}\n{}",
        span.name,
        String::from_iter(children)
    )
}

fn error(span: &Span) -> Option<&str> {
    let status = span.status.as_ref()?;
    (status.code() == StatusCode::Error).then_some(&status.message)
}
