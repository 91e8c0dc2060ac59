//! Access to an inbox and to the admin service.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use prost_reflect::DescriptorPool;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use synod::cloudevents::{HttpAccess, InboxRoute};
use synod::grpc::{AdminAccess, InboxAccess, InboxSink};
use synod::stores::redb::RedbDatabase;
use synod::tls::Tls;
use synod_proto::net::Connector;
use synod_proto::v1;
use synod_proto::v1::message_admin_client::MessageAdminClient;
use synod_rigs::eventually;
use tokio::io::AsyncBufReadExt as _;
use tokio::net::TcpListener;
use tokio_rustls::TlsConnector;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::{Certificates, ROLES, authority, identity, tomorrow};
use crate::messages::support::{Receiver, RecordingSink, Sender, TOPIC, consumer, memory, numbers};
use crate::support::log_capture::LogCapture;

const SENDER: &str = "service/orders";
const OPERATOR: &str = "operator/ada";

/// Each RPC, the only client that may call it, and the response to that client's empty request.
const MATRIX: [(&str, &str, Code); 13] = [
    ("Inbox/Deliver", SENDER, Code::InvalidArgument),
    ("MessageAdmin/ListQueues", OPERATOR, Code::Ok),
    ("MessageAdmin/ListMessages", OPERATOR, Code::Ok),
    ("MessageAdmin/ListOpenTries", OPERATOR, Code::Ok),
    ("MessageAdmin/GetContent", OPERATOR, Code::InvalidArgument),
    ("MessageAdmin/Requeue", OPERATOR, Code::InvalidArgument),
    ("MessageAdmin/Discard", OPERATOR, Code::InvalidArgument),
    ("MessageAdmin/DiscardDeadLetters", OPERATOR, Code::InvalidArgument),
    ("MessageAdmin/Cancel", OPERATOR, Code::InvalidArgument),
    ("MessageAdmin/Subscribe", OPERATOR, Code::InvalidArgument),
    ("MessageAdmin/Unsubscribe", OPERATOR, Code::InvalidArgument),
    ("MessageAdmin/CountUndelivered", OPERATOR, Code::InvalidArgument),
    ("MessageAdmin/ListAuditRecords", OPERATOR, Code::Ok),
];

/// J5: the HTTP route on the same server has the same rule.
#[tokio::test] // Covers J5.
async fn http_route_admits_only_its_senders() {
    let (certificates, billing) = (Certificates::new(), Receiver::start().await);
    let access = HttpAccess::Senders(vec![identity(SENDER).parse().unwrap()]);
    let route = InboxRoute::new(&billing.inbox, TOPIC, access).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = Server::builder()
        .accept_http1(true)
        .add_routes(axum::Router::new().route_service("/", route).into());
    tokio::spawn(
        server.serve_with_incoming(certificates.valid("service/billing").incoming(listener).unwrap()),
    );
    for (name, status) in [(OPERATOR, 403), (SENDER, 204)] {
        let request = http::Request::post("/")
            .header("ce-id", "1")
            .body(tonic::body::Body::empty())
            .unwrap();
        let response =
            tower::ServiceExt::oneshot(channel(&certificates.valid(name).connector(), &address), request);
        assert_eq!(response.await.unwrap().status(), status);
    }
}

/// J5: every RPC is denied to every client but the one that is meant to call it.
#[tokio::test] // Covers J5.
async fn every_rpc_admits_only_its_own_clients() {
    let descriptors = DescriptorPool::decode(v1::FILE_DESCRIPTOR_SET).unwrap();
    let mut rpcs = BTreeSet::new();
    for name in ["Inbox", "MessageAdmin"] {
        let service = descriptors
            .get_service_by_name(&format!("synod.v1.{name}"))
            .unwrap();
        rpcs.extend(
            service
                .methods()
                .map(|method| format!("{name}/{}", method.name())),
        );
    }
    assert_eq!(
        rpcs,
        MATRIX.map(|(rpc, ..)| rpc.to_owned()).into(),
        "give every RPC a row"
    );

    let (logs, _guard) = LogCapture::start();
    let (certificates, billing) = (Certificates::new(), Receiver::start().await);
    let tls = certificates.valid("service/billing");
    let secure = serve(&certificates, &billing, &billing.store, Some(&tls)).await;
    let misconfigured = serve(&certificates, &billing, &billing.store, None).await;
    for (address, connector, reason) in [
        (&secure, Connector::tcp(), "requires TLS"),
        (&secure, without_certificate(&certificates), "CertificateRequired"),
        (
            &secure,
            certificates.foreign().connector(),
            "does not trust the CA",
        ),
        (&secure, certificates.expired().connector(), "expired"),
        (&misconfigured, Connector::tcp(), "does not use `Tls::incoming`"),
    ] {
        for (rpc, ..) in MATRIX {
            let status = call(channel(&connector, address), rpc).await.unwrap_err();
            let text = format!("{:#}", anyhow::Error::from(status));
            assert!(text.contains(reason), "{rpc}: expected `{reason}` in: {text}");
        }
    }
    for name in [
        SENDER,
        OPERATOR,
        "service/stock",
        "replica/1",
        "read-only/bob",
        "unknown",
    ] {
        let channel = channel(&certificates.valid(name).connector(), &secure);
        for (rpc, permitted, code) in MATRIX {
            let found = call(channel.clone(), rpc)
                .await
                .map_or_else(|status| status.code(), |()| Code::Ok);
            let expected = if name == permitted {
                code
            } else {
                Code::PermissionDenied
            };
            assert_eq!(found, expected, "{name} calls {rpc}");
        }
    }
    let denial = r#"identity: spiffe://test/service/orders action: "discard a message" address: 127.0.0.1:"#;
    assert_eq!(
        logs.lines_with(denial).len(),
        1,
        "{:#?}",
        logs.lines_with("denied")
    );
}

#[tokio::test]
async fn author_is_the_operator_whose_role_is_checked_for_each_request() {
    let (certificates, billing) = (Certificates::new(), Receiver::start().await);
    let orders = Sender::open(&memory(), &[consumer("billing", RecordingSink::accepting())]).await;
    let id = orders.publish("a", "1").await;
    let tls = certificates.valid(SENDER);
    let address = serve(&certificates, &billing, &orders.store, Some(&tls)).await;
    let channel = channel(&certificates.valid(OPERATOR).connector(), &address);

    let request = v1::ChangeMessagesRequest {
        selector: Some(v1::MessageSelector {
            consumer: Some("billing".into()),
            id: Some(id.clone()),
            ..v1::MessageSelector::default()
        }),
        author: "mallory".into(),
        reason: "obsolete".into(),
        force: false,
    };
    MessageAdminClient::new(channel.clone())
        .discard(request)
        .await
        .unwrap();
    let record = orders.admin.audit_log(None, 1).await.unwrap().remove(0).text;
    assert!(
        record.starts_with(&format!("spiffe://test/operator/ada discarded message {id}")),
        "{record}"
    );

    certificates.write_roles(&ROLES.replace("operator/*", "operator/eve"));
    eventually("the open connection is denied", async || {
        let result = call(channel.clone(), "MessageAdmin/ListQueues").await;
        result.is_err_and(|status| status.code() == Code::PermissionDenied)
    })
    .await;
}

/// A failed handshake or a denial costs no attempt, and a new certificate takes effect without a restart.
#[tokio::test]
async fn delivery_stalls_while_denied_and_continues_through_a_rotation() {
    let (certificates, billing) = (Certificates::new(), Receiver::start().await);
    let (old_ca, new_ca) = (&certificates.ca, &authority());
    let server = certificates.valid("service/billing");
    let address = serve(&certificates, &billing, &billing.store, Some(&server)).await;
    let client = certificates.issue(SENDER, new_ca, tomorrow());
    let sink = InboxSink::with_tls(format!("https://{address}"), "billing", client.clone()).unwrap();
    let (orders, _relay) = Sender::start(consumer("billing", sink).max_attempts(1)).await;
    let stalls_with = async |reason| {
        eventually(reason, async || {
            orders.status().await.relay_error.contains(reason)
        })
        .await;
        let status = orders.status().await;
        assert_eq!((status.pending_count, status.dead_count), (1, 0));
    };
    orders.publish("a", "1").await;
    stalls_with("does not trust the CA").await;
    certificates.write(SENDER, "service/stock", old_ca, tomorrow());
    stalls_with("spiffe://test/service/stock is not a sender of this inbox").await;

    // Both sides move to the new CA while messages flow. The first connection ends when its certificate expires.
    let expires_at = SystemTime::now() + Duration::from_secs(4);
    certificates.write(SENDER, SENDER, old_ca, expires_at);
    eventually("a reload", async || {
        client.certificate().expires_at() <= expires_at || SystemTime::now() > expires_at
    })
    .await;
    eventually("a delivery", async || {
        billing.effects("a") == "1" || SystemTime::now() > expires_at
    })
    .await;
    for name in ["service/billing", SENDER] {
        certificates.write(name, name, new_ca, tomorrow());
    }
    let (mut count, mut is_expired) = (1, false);
    while !is_expired {
        tokio::time::sleep(Duration::from_millis(50)).await;
        is_expired = SystemTime::now() > expires_at;
        count += 1;
        orders.publish("a", &count.to_string()).await;
    }
    orders.wait_until_empty().await;
    assert_eq!(billing.effects("a"), numbers(count));
}

/// Serves an inbox for [`SENDER`] and the admin service of `store`, and returns the address.
async fn serve(
    certificates: &Certificates,
    receiver: &Receiver,
    store: &RedbDatabase,
    tls: Option<&Tls>,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let senders = vec![identity(SENDER).parse().unwrap()];
    let router = Server::builder()
        .add_service(receiver.inbox.server(InboxAccess::Senders(senders)))
        .add_service(store.admin_server(AdminAccess::Operators(certificates.roles())));
    match tls {
        Some(tls) => tokio::spawn(router.serve_with_incoming(tls.incoming(listener).unwrap())),
        None => tokio::spawn(router.serve_with_incoming(TcpIncoming::from(listener))),
    };
    address
}

fn channel(connector: &Connector, address: &str) -> Channel {
    connector.connect_lazy(&Endpoint::from_shared(format!("http://{address}")).unwrap())
}

/// Sends an empty request, and reads the response to its end.
async fn call(channel: Channel, rpc: &str) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.unwrap();
    let (path, codec) = (
        format!("/synod.v1.{rpc}").parse().unwrap(),
        ProstCodec::<(), ()>::default(),
    );
    let mut responses = client
        .server_streaming(Request::new(()), path, codec)
        .await?
        .into_inner();
    while responses.message().await?.is_some() {}
    Ok(())
}

/// Returns a connector that verifies the server, but presents no certificate.
fn without_certificate(certificates: &Certificates) -> Connector {
    let mut roots = RootCertStore::empty();
    let ca = CertificateDer::from_pem_slice(certificates.ca.files().cert.as_bytes());
    roots.add(ca.unwrap()).unwrap();
    #[allow(deprecated, reason = "the provider that `synod-tls` uses")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let tls = TlsConnector::from(Arc::new(config));
    Connector::tls(move |uri| {
        let tls = tls.clone();
        async move {
            let io = Connector::tcp().open(uri.authority().unwrap().as_str()).await?;
            let mut stream = tls
                .connect(ServerName::try_from("127.0.0.1").unwrap(), io)
                .await?;
            // The server's alert follows the handshake.
            stream.fill_buf().await?;
            Ok(stream)
        }
    })
}
