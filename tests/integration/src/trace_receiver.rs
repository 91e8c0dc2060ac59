//! Collects the spans of the shop's orders.

use std::sync::{Arc, Mutex};

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use synod_rigs::eventually;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

pub const CARD: &str = "tok_visa";

/// An OTLP receiver. It keeps each span with the name of its service.
#[derive(Clone, Default)]
pub struct Receiver(pub Arc<Mutex<Vec<(String, Span)>>>);

impl Receiver {
    /// Also returns its URL.
    pub fn start() -> (Self, String) {
        Self::serve("http", Server::builder())
    }

    pub fn serve(scheme: &str, mut server: Server) -> (Self, String) {
        let (receiver, incoming) = (
            Self::default(),
            TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap(),
        );
        let endpoint = format!("{scheme}://{}", incoming.local_addr().unwrap());
        let service = TraceServiceServer::new(receiver.clone());
        tokio::spawn(server.add_service(service).serve_with_incoming(incoming));
        (receiver, endpoint)
    }
}

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for exported in request.into_inner().resource_spans {
            let resource = exported.resource.unwrap();
            let service = attribute(&resource.attributes, "service.name").unwrap();
            let spans = exported.scope_spans.into_iter().flat_map(|scope| scope.spans);
            self.0
                .lock()
                .unwrap()
                .extend(spans.map(|span| (service.to_owned(), span)));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

/// Places orders until one gets `status`, and returns its id. The first ones may find a service not yet connected.
pub async fn order(host: &str, quantity: u32, status: u16) -> String {
    let (http, mut count) = (reqwest::Client::builder().no_proxy().build().unwrap(), 0);
    eventually(&format!("an order gets {status}"), async || {
        count += 1;
        let id = format!("{status}-{count}");
        let body = format!(r#"{{"id":"{id}","sku":"bolt","quantity":{quantity},"card":"{CARD}"}}"#);
        let request = http.post(format!("http://{host}:7480/orders")).body(body);
        let response = request
            .header("content-type", "application/json")
            .send()
            .await
            .unwrap();
        (response.status() == status).then_some(id)
    })
    .await
}

pub fn attribute<'a>(attributes: &'a [KeyValue], key: &str) -> Option<&'a str> {
    let attribute = attributes.iter().find(|attribute| attribute.key == key)?;
    match attribute.value.as_ref()?.value.as_ref()? {
        Value::StringValue(value) => Some(value),
        _ => None,
    }
}
