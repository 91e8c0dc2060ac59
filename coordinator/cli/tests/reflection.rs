//! Tests of gRPC reflection, which tools such as `grpcurl` use.

use crate::cli::{dev, directory};
use tonic::transport::Endpoint;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

#[tokio::test]
async fn a_replica_lists_its_services() {
    let data = directory();
    let (_dev, addresses) = dev(data.path()).await;
    let address = addresses.split(',').next().expect("an address");
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    let mut reflection = ServerReflectionClient::new(endpoint.connect().await.expect("connects"));
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let responses = reflection
        .server_reflection_info(tokio_stream::once(request))
        .await;
    let response = responses.expect("the call succeeds").into_inner().message().await;
    let response = response.expect("no error status").expect("a response");
    let Some(MessageResponse::ListServicesResponse(listed)) = response.message_response else {
        panic!("{response:?}")
    };
    let mut names: Vec<_> = listed.service.into_iter().map(|service| service.name).collect();
    names.sort();
    let expected = [
        "grpc.health.v1.Health",
        "grpc.reflection.v1.ServerReflection",
        "synod.v1.Admin",
        "synod.v1.Coordinator",
        "synod.v1.Locks",
    ];
    assert_eq!(names, expected);
}
