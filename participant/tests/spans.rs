//! The tree of the library's spans, as any `tracing` subscriber sees it. The member `opentelemetry` of
//! `tests/integration` tests traces across processes.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use synod::inbox::Inbox;
use synod::outbox::{Consumer, Message, Outbox};
use synod::steps::{Step, StepContext, Steps};
use synod::stores::redb::RedbOptions;
use synod::testing::Coordinator;
use synod::{BoxError, IncomingCall, RetryOptions};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Instrument as _, Subscriber, info_span};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::registry::LookupSpan;

use crate::redb_support::in_memory;
use crate::support::log_capture::set_subscriber;
use crate::support::{before_deadline, call_in_process};

/// `#1` is the first gtid. Messages start new trees, because only `opentelemetry` carries their context.
const EXPECTED: &str = "\
process placed
request
  transaction #2
    attempt #1: the call failed: overloaded: http://db/stock
      call POST #1: overloaded: http://db/stock
      serve POST #1: overloaded: http://db/stock
        branch stock #1: the local transaction was dropped without `end`
    attempt #2
      branch orders #2
      call POST #2
      commit #2
        prepare orders #2
          delivery orders #2
        prepare orders #2
          delivery orders #2
      publish placed
      reserve
        call POST #2
        serve POST #2
          branch stock #2
            shared branch stock #2
              prepare stock #2
                delivery stock #2
      serve POST #2
        branch stock #2
        prepare stock #2
          delivery stock #2
      try payment #2
  transaction #3: the transaction was dropped without a commit
    branch orders #3
send placed
send steps:orders:payment
  confirm payment #2
";

#[tokio::test]
async fn spans_of_a_retried_transaction_form_one_tree_under_the_callers_span() -> Result<(), BoxError> {
    let spans = SpanCapture::default();
    let filter = Targets::new().with_targets([
        ("synod::trace", LevelFilter::DEBUG),
        (module_path!(), LevelFilter::INFO),
    ]);
    let _subscriber = set_subscriber(tracing_subscriber::registry().with(spans.clone()).with(filter));
    let coordinator = Coordinator::start().await?;
    let participant = coordinator.participant().await?;
    let attach = |name| participant.attach(in_memory(RedbOptions::default().name(name)));
    let (orders, stock) = (attach("orders").await?, attach("stock").await?);
    let steps = Steps::builder(&orders, "orders").step(Payment).open().await?;
    let inbox = Inbox::builder(&stock, "shipping").handle("placed", async |_, _| Ok(()));
    let consumer = Consumer::new("shipping", inbox.open().await?).topic("placed");
    let outbox = Outbox::builder(&orders).consumer(consumer).open().await?;

    let is_first = AtomicBool::new(true);
    let placing = participant.transaction_with(RetryOptions::default(), async |txn| {
        call_in_process(&txn, &participant, async |call: IncomingCall| {
            call.independent_by("bolt")?;
            let mut tx = call.begin(&stock).await?;
            tx.put("stock", "bolt", "9").await?;
            if is_first.swap(false, Ordering::Relaxed) {
                return Err(
                    synod::Error::Overloaded("http://user:secret@db/stock?token=secret".into()).into(),
                );
            }
            tx.end();
            Ok(())
        })
        .await?;
        let reserving = call_in_process(&txn, &participant, async |call: IncomingCall| {
            call.independent_by("nut")?;
            let mut tx = call.begin_shared(&stock).await?;
            tx.put("stock", "nut", "9").await?;
            tx.end();
            Ok(())
        });
        reserving.instrument(info_span!("reserve")).await?;
        let (spawned, database) = (txn.clone(), orders.clone());
        let mut tx = tokio::spawn(async move { spawned.begin(&database).await }).await??;
        outbox
            .publish(&mut tx, Message::new("placed", "secret").key("secret"))
            .await?;
        tx.end();
        steps.run::<Payment>(&txn, &"secret".to_owned()).await
    });
    let request = async {
        placing.await?;
        participant.begin().begin(&orders).await?.end();
        Ok::<_, BoxError>(())
    };
    request.instrument(info_span!("request")).await?;

    let is_complete = || {
        let spans = spans.0.lock().unwrap();
        let has = |name| spans.iter().any(|span| span.name() == name);
        has("confirm payment") && has("process placed") && spans.iter().all(|span| span.is_closed)
    };
    before_deadline("every span has ended", is_complete).await;
    let spans = spans.0.lock().unwrap();
    let tree = tree(&spans, None, "");
    assert!(tree == EXPECTED, "expected:\n{EXPECTED}\nrecorded:\n{tree}");
    assert!(!format!("{spans:?}").contains("secret"), "{spans:?}");
    Ok(())
}

struct Payment;

impl Step for Payment {
    const NAME: &str = "payment";
    type Input = String;
    type Output = ();
    type Error = BoxError;

    async fn on_try(&self, _: StepContext, _: &String) -> Result<(), BoxError> {
        Ok(())
    }

    async fn on_confirm(&self, _: StepContext, _: String, _: Self::Output) -> Result<(), BoxError> {
        Ok(())
    }

    async fn on_cancel(&self, _: StepContext, _: String) -> Result<(), BoxError> {
        Ok(())
    }
}

/// Formats the descendants of `parent`, with siblings in alphabetical order.
fn tree(spans: &[CapturedSpan], parent: Option<usize>, indent: &str) -> String {
    let branches = spans.iter().filter(|span| span.name().starts_with("branch"));
    let mut gtids = Vec::from_iter(branches.map(|span| &span.fields["gtid"]));
    gtids.dedup();
    let children = spans.iter().enumerate().filter(|(_, span)| span.parent == parent);
    let mut children = Vec::from_iter(children.map(|(index, span)| {
        let number = gtids
            .iter()
            .position(|gtid| span.fields.get("gtid") == Some(gtid));
        let gtid = number
            .map(|number| format!(" #{}", number + 1))
            .unwrap_or_default();
        let error = span.fields.get("otel.status_description");
        let error = error.map(|error| format!(": {error}")).unwrap_or_default();
        let descendants = tree(spans, Some(index), &format!("{indent}  "));
        format!("{indent}{}{gtid}{error}\n{descendants}", span.name())
    }));
    children.sort();
    children.concat()
}

#[derive(Clone, Default)]
struct SpanCapture(Arc<Mutex<Vec<CapturedSpan>>>);

#[derive(Debug)]
struct CapturedSpan {
    /// An index into the captured spans.
    parent: Option<usize>,
    fields: BTreeMap<&'static str, String>,
    is_closed: bool,
}

impl CapturedSpan {
    fn name(&self) -> &str {
        &self.fields["otel.name"]
    }
}

impl Visit for CapturedSpan {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.fields.insert(field.name(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for SpanCapture {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let span = context.span(id).unwrap();
        let mut captured = CapturedSpan {
            parent: span.parent().map(|parent| index(&parent.id(), &context)),
            fields: [("otel.name", span.name().to_owned())].into(),
            is_closed: false,
        };
        attributes.record(&mut captured);
        let mut spans = self.0.lock().unwrap();
        span.extensions_mut().insert(spans.len());
        spans.push(captured);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        values.record(&mut self.0.lock().unwrap()[index(id, &context)]);
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        self.0.lock().unwrap()[index(&id, &context)].is_closed = true;
    }
}

fn index<S: Subscriber + for<'a> LookupSpan<'a>>(id: &Id, context: &Context<'_, S>) -> usize {
    *context.span(id).unwrap().extensions().get().unwrap()
}
