//! A client that sends whatever it is given. It uses rustls directly, because Synod's own client would not use an
//! expired certificate, or none.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{AlertDescription, ClientConfig, RootCertStore};
use synod_proto::ids::{RequestId, ResourceId};
use synod_proto::net::Connector;
use synod_proto::session::{Decision, Outcome, SessionRequest, SessionResponse};
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_proto::{v1, wire};
use synod_rigs::STEP_TIMEOUT;
use synod_tls::TlsFiles;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

/// Returns a configuration that trusts the bundle in `dir`, and presents its certificate if `has_certificate`.
pub(super) fn config(dir: &Path, has_certificate: bool) -> Arc<ClientConfig> {
    let TlsFiles { cert, key, ca, .. } = TlsFiles::in_dir(dir);
    let certificates = |file| CertificateDer::pem_file_iter(file).unwrap().map(Result::unwrap);
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates(ca));
    #[allow(deprecated, reason = "the provider that `synod-tls` uses")]
    let provider = rustls::crypto::ring::default_provider();
    let builder = ClientConfig::builder_with_provider(provider.into());
    let builder = builder
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let mut config = match has_certificate {
        true => {
            let key = PrivateKeyDer::from_pem_file(key).unwrap();
            builder
                .with_client_auth_cert(certificates(cert).collect(), key)
                .unwrap()
        }
        false => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.into()
}

/// Performs the client's part of a handshake. In TLS 1.3, the server verifies the client only afterwards.
pub(super) async fn handshake(
    config: Arc<ClientConfig>,
    address: String,
) -> io::Result<TlsStream<TcpStream>> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let name = ServerName::from(socket.peer_addr()?.ip());
    TlsConnector::from(config).connect(name, socket).await
}

/// Returns the alert with which a server ends the connection, or `None` if it sends data instead.
pub(super) async fn alert(config: Arc<ClientConfig>, address: String) -> Option<AlertDescription> {
    let mut stream = handshake(config, address).await.unwrap();
    let error = stream.read_u8().await.err()?;
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::AlertReceived(alert)) => Some(*alert),
        _ => panic!("the connection failed without an alert: {error}"),
    }
}

/// Returns a channel that connects on demand, in plaintext if there is no `config`.
pub(super) fn channel(config: Option<Arc<ClientConfig>>, address: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let address = address.to_owned();
    let with_tls =
        |config: Arc<ClientConfig>| Connector::tls(move |_| handshake(config.clone(), address.clone()));
    let connector = config.map_or_else(Connector::tcp, with_tls);
    connector.connect_lazy(&endpoint.timeout(STEP_TIMEOUT))
}

/// Sends one encoded message to an RPC of any kind, and returns the first message of the response.
pub(super) async fn call(channel: Channel, method: &str, message: Bytes) -> Result<Bytes, Status> {
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready()
        .await
        .map_err(|error| Status::from_error(error.into()))?;
    let path = format!("/{method}").parse().unwrap();
    let response = grpc
        .server_streaming(tonic::Request::new(message), path, RawCodec)
        .await?;
    Ok(response.into_inner().message().await?.unwrap_or_default())
}

/// A session stream without the library's logic.
pub(super) struct RawSession {
    requests: mpsc::UnboundedSender<v1::SessionRequests>,
    responses: Streaming<v1::SessionResponses>,
    /// Everything that the replica has sent so far.
    pub(super) received: Vec<SessionResponse>,
}

impl RawSession {
    pub(super) async fn open(channel: Channel) -> Result<Self, Status> {
        let (requests, stream) = mpsc::unbounded_channel();
        let mut client = CoordinatorClient::new(channel);
        let responses = client.session(UnboundedReceiverStream::new(stream)).await?;
        Ok(Self {
            requests,
            responses: responses.into_inner(),
            received: Vec::new(),
        })
    }

    /// Sends a message. If the stream has ended, the next wait returns the reason.
    pub(super) fn send(&self, message: v1::SessionRequests) {
        let _ = self.requests.send(message);
    }

    /// Sends a request that has an id, and waits for its response.
    pub(super) async fn request(&mut self, request: SessionRequest) -> Result<SessionResponse, Status> {
        let id = request.id().expect("the request has an id");
        self.send(message(request));
        self.response(id).await
    }

    pub(super) async fn response(&mut self, id: RequestId) -> Result<SessionResponse, Status> {
        self.wait_for(|response| request_id(response) == Some(id)).await
    }

    /// Returns the first response that satisfies `condition`, or the reason why the stream ended before it.
    pub(super) async fn wait_for(
        &mut self,
        condition: impl Fn(&SessionResponse) -> bool,
    ) -> Result<SessionResponse, Status> {
        let read = async {
            loop {
                if let Some(found) = self.received.iter().find(|response| condition(response)) {
                    return Ok(found.clone());
                }
                let message = self.responses.message().await?;
                self.received
                    .extend(unpack(message.ok_or_else(|| Status::ok("closed"))?));
            }
        };
        let result = timeout(STEP_TIMEOUT, read).await;
        result.unwrap_or_else(|_| panic!("the expected response is not among {:?}", self.received))
    }
}

pub(super) fn message(request: SessionRequest) -> v1::SessionRequests {
    v1::SessionRequests {
        requests: vec![request.into()],
        acknowledged: Vec::new(),
    }
}

/// Returns a request that attaches one database, and leaves its name empty.
pub(super) fn attach(request: RequestId, resource: ResourceId, for_recovery: bool) -> SessionRequest {
    SessionRequest::Attach {
        request,
        cluster_id: None,
        resources: vec![resource.into()],
        instance: None,
        for_recovery,
    }
}

/// Returns the id of the request that a response belongs to.
pub(super) fn request_id(response: &SessionResponse) -> Option<RequestId> {
    match response {
        SessionResponse::Attached { request, .. }
        | SessionResponse::Recorded { request, .. }
        | SessionResponse::Status { request, .. }
        | SessionResponse::Delivered { request, .. }
        | SessionResponse::Locks { request, .. }
        | SessionResponse::Rejected { request, .. } => Some(*request),
        _ => None,
    }
}

fn unpack(message: v1::SessionResponses) -> Vec<SessionResponse> {
    let responses = message.responses.into_iter();
    let mut responses: Vec<_> = responses.map(|response| response.try_into().unwrap()).collect();
    responses.extend(message.committed.into_iter().map(|id| SessionResponse::Recorded {
        request: RequestId(id),
        decision: Decision::Committed,
    }));
    for packed in &message.delivered {
        let (resource, branches) = wire::unpack_branches(packed).unwrap();
        responses.extend(branches.into_iter().map(|branch| SessionResponse::Deliver {
            branch,
            resource,
            outcome: Outcome::Committed,
        }));
    }
    responses
}

/// Passes encoded messages through.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
