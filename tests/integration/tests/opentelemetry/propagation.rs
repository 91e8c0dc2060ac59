//! The trace context in gRPC calls and in messages, next to an application's own instrumentation, and when it is invalid.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::http::{Method, StatusCode};
use opentelemetry::Context;
use opentelemetry::trace::{SpanContext, SpanId, TraceContextExt as _, TraceFlags, TracerProvider as _};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use synod::grpc::{InboxAccess, InboxSink};
use synod::inbox::Inbox;
use synod::outbox::{Consumer, Message, Outbox};
use synod::stores::redb::RedbDatabase;
use synod::testing::Coordinator;
use synod::{IncomingCall, Participant};
use synod_rigs::eventually;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status};
use tracing::level_filters::LevelFilter;
use tracing::{Instrument as _, Span, info_span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// The example of the W3C specification.
const TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const TRACE_ID: u128 = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736;
const SPAN_ID: u64 = 0x00f0_67aa_0ba9_02b7;
const TRACESTATE: &str = "rojo=00f067aa0ba902b7,congo=t61rcWkgMzE";

/// One test, because the subscriber is global.
#[tokio::test]
async fn trace_context_is_carried_kept_and_validated() {
    let exported = SpanCollector::default();
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(exported.clone())
        .build();
    let filter = Targets::new()
        .with_default(LevelFilter::INFO)
        .with_target("synod::trace", LevelFilter::DEBUG);
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    tracing_subscriber::registry()
        .with(layer.with_filter(filter))
        .init();
    let coordinator = Coordinator::start().await.unwrap();
    let participant = coordinator.participant().await.unwrap();

    grpc_call_continues_the_trace_unless_the_application_sets_another(&participant, &exported).await;
    server_prefers_its_middleware_and_ignores_invalid_headers(&participant, &exported).await;
    message_continues_the_trace_within_its_limits(&exported).await;
}

async fn grpc_call_continues_the_trace_unless_the_application_sets_another(
    participant: &Participant,
    exported: &SpanCollector,
) {
    const METHOD: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
    let (incoming, url) = listen();
    let mut server = Server::builder().layer(participant.grpc_layer());
    tokio::spawn(
        server
            .add_service(TraceServiceServer::new(Callee))
            .serve_with_incoming(incoming),
    );
    let channel = Endpoint::from_shared(url).unwrap().connect_lazy();
    let call = async |request| {
        let txn = participant.begin();
        txn.client(&channel, TraceServiceClient::new)
            .export(request)
            .await
            .unwrap();
        txn.commit().await.unwrap();
        let client = exported.take(&format!("call {METHOD}")).await;
        (
            client.span_context,
            exported.take(&format!("serve {METHOD}")).await,
        )
    };

    let request = || Request::new(ExportTraceServiceRequest::default());
    let (client, server) = call(request()).instrument(continued("request")).await;
    assert_eq!(parent(&server), (TRACE_ID, client.span_id()));
    assert_eq!(server.span_context.trace_state().header(), TRACESTATE);

    let mut request = request();
    request
        .metadata_mut()
        .insert("traceparent", TRACEPARENT.parse().unwrap());
    let (_, server) = call(request).await;
    assert_eq!(parent(&server), (TRACE_ID, SPAN_ID.into()));
}

async fn server_prefers_its_middleware_and_ignores_invalid_headers(
    participant: &Participant,
    exported: &SpanCollector,
) {
    let serve = async |trace_headers: &[(&'static str, &str)], middleware: Span| {
        let txn = participant.begin();
        let call = txn.start_call(&Method::PUT, "the server").unwrap();
        let mut headers = call.headers();
        headers.remove("traceparent").unwrap();
        for &(name, value) in trace_headers {
            headers.append(name, value.parse().unwrap());
        }
        let accepted = participant.accept_call(&Method::PUT, &headers).unwrap().unwrap();
        drop(accepted.join());
        let (_, votes) = accepted.serve(async {}, |()| None).instrument(middleware).await;
        call.complete(StatusCode::OK, &votes).unwrap();
        exported.take("serve PUT").await
    };
    let valid = ("traceparent", TRACEPARENT);

    let middleware = continued("middleware");
    let id = middleware.context().span().span_context().span_id();
    assert_eq!(parent(&serve(&[valid], middleware).await), (TRACE_ID, id));
    let span = serve(&[valid], info_span!("middleware of another trace")).await;
    assert_eq!((parent(&span), span.links.len()), ((TRACE_ID, SPAN_ID.into()), 1));

    let future_version = format!("01{}-more", &TRACEPARENT[2..]);
    for (headers, state) in [
        (
            &[valid, ("tracestate", "a=1"), ("tracestate", "b=2")][..],
            "a=1,b=2",
        ),
        (&[valid, ("tracestate", "no value")], ""),
        (&[("traceparent", &future_version)], ""),
    ] {
        let span = serve(headers, Span::none()).await;
        assert_eq!(parent(&span), (TRACE_ID, SPAN_ID.into()), "{headers:?}");
        assert_eq!(span.span_context.trace_state().header(), state);
    }

    assert_eq!(
        serve(&[valid, valid], Span::none()).await.parent_span_id,
        SpanId::INVALID
    );
    for invalid in [
        String::new(),
        TRACEPARENT.to_uppercase(),
        TRACEPARENT.replace("00-", "ff-"),
        TRACEPARENT.replace("-00f0", "-f0"),
        TRACEPARENT.replace("-00f0", "-+0f0"),
        TRACEPARENT.replace("00f067aa0ba902b7", "0000000000000000"),
        format!("{TRACEPARENT}-more"),
    ] {
        let span = serve(&[("traceparent", &invalid)], Span::none()).await;
        assert_eq!(span.parent_span_id, SpanId::INVALID, "{invalid}");
    }
}

async fn message_continues_the_trace_within_its_limits(exported: &SpanCollector) {
    let directory = tempfile::tempdir().unwrap();
    let store = RedbDatabase::open(directory.path().join("messages.redb")).unwrap();
    let received = Arc::new(Mutex::new(BTreeMap::new()));
    let headers = received.clone();
    let inbox = Inbox::builder(&store, "billing").handle("orders", move |message, _| {
        *headers.lock().unwrap() = message.headers;
        async { Ok(()) }
    });
    let (incoming, url) = listen();
    let service = inbox.open().await.unwrap().server(InboxAccess::Insecure);
    tokio::spawn(
        Server::builder()
            .add_service(service)
            .serve_with_incoming(incoming),
    );
    let consumer = Consumer::new("billing", InboxSink::new(url, "billing").unwrap()).topic("orders");
    let outbox = Outbox::builder(&store).consumer(consumer).open().await.unwrap();
    let deliver = async |message| {
        let mut tx = store.begin_local().unwrap();
        outbox
            .publish(&mut tx, message)
            .instrument(continued("request"))
            .await
            .unwrap();
        tx.commit().await.unwrap();
        let published = exported.take("publish orders").await.span_context.span_id();
        let processed = exported.take("process orders").await;
        (published, processed, received.lock().unwrap().clone())
    };
    let message = || Message::new("orders", "");

    let (published, processed, headers) = deliver(message()).await;
    assert_eq!(parent(&processed), (TRACE_ID, published));
    assert_eq!(headers["tracestate"], TRACESTATE);

    let (_, processed, headers) = deliver(message().header("Traceparent", TRACEPARENT)).await;
    assert_eq!(
        (parent(&processed), headers.len()),
        ((TRACE_ID, SPAN_ID.into()), 1)
    );

    let with_headers =
        |count| (0..count).fold(message(), |message, n: u32| message.header(n.to_string(), ""));
    let (published, processed, headers) = deliver(with_headers(63)).await;
    assert_eq!((parent(&processed), headers.len()), ((TRACE_ID, published), 64));
    for message in [
        with_headers(64),
        message().header("a", "x".repeat((8 << 10) - 1)),
        message().header("traceparent", "invalid"),
    ] {
        assert_eq!(deliver(message).await.1.parent_span_id, SpanId::INVALID);
    }
}

/// Returns an application's span that continues [`TRACEPARENT`].
fn continued(name: &str) -> Span {
    let state = TRACESTATE.parse().unwrap();
    let remote = SpanContext::new(TRACE_ID.into(), SPAN_ID.into(), TraceFlags::SAMPLED, true, state);
    let span = info_span!("application", otel.name = name);
    span.set_parent(Context::new().with_remote_span_context(remote))
        .unwrap();
    span
}

/// Returns a span's trace and its parent.
fn parent(span: &SpanData) -> (u128, SpanId) {
    (
        u128::from_be_bytes(span.span_context.trace_id().to_bytes()),
        span.parent_span_id,
    )
}

fn listen() -> (TcpIncoming, String) {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", incoming.local_addr().unwrap());
    (incoming, url)
}

/// A transactional gRPC method that does nothing. It borrows OTLP's service, whose generated code is at hand.
struct Callee;

#[tonic::async_trait]
impl TraceService for Callee {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        IncomingCall::of(&request).map(|_| Response::new(ExportTraceServiceResponse::default()))
    }
}

#[derive(Clone, Debug, Default)]
struct SpanCollector(Arc<Mutex<Vec<SpanData>>>);

impl SpanCollector {
    /// Waits for a span with this name, and removes it.
    async fn take(&self, name: &str) -> SpanData {
        eventually(&format!("the span `{name}` ends"), async || {
            let mut spans = self.0.lock().unwrap();
            let index = spans.iter().position(|span| span.name == name)?;
            Some(spans.remove(index))
        })
        .await
    }
}

impl SpanExporter for SpanCollector {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.0.lock().unwrap().extend(batch);
        Ok(())
    }
}
