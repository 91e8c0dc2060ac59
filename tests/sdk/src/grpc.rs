//! Calls between an adapter's gRPC interceptors and the Rust library's tonic layer.

use serde_json::{Value, json};
use synod::IncomingCall;
use synod_rigs::bank::bank_client::BankClient;
use synod_rigs::bank::bank_server::{Bank, BankServer};
use synod_rigs::bank::{
    InspectRequest, InspectResponse, MoveRequest, MoveResponse, TransferRequest, TransferResponse,
};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};
use tonic::{Code, Request, Response, Status};

use crate::World;
use crate::deadlocks::{LONG_LOCK_TIMEOUT, rows_of_prepared_branches};
use crate::peer::Peer;
use crate::rules::insert;

/// Checks both directions, and a call between the adapter's instances.
pub async fn check(world: &mut World) {
    world.restart_agents(&LONG_LOCK_TIMEOUT).await;
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let rust = incoming.local_addr().unwrap().to_string();
    let mut server = Server::builder().layer(world.peer.participant.grpc_layer());
    let service = BankServer::new(world.peer.clone());
    tokio::spawn(server.add_service(service).serve_with_incoming(incoming));

    let fail = json!({ "fail": "permanent" });
    let to_rust = |id| json!({ "grpc": rust, "ops": [{ "orm": id }] });
    let to_other = |ops: Value| json!({ "grpc": world.grpc_address(1), "ops": ops });
    let with = |name: &str, mut op: Value| {
        op[name] = true.into();
        op
    };

    // On a busy machine, a JVM can spend a transaction's whole deadline on loading its gRPC stack.
    // The outcome of the first call in each direction therefore does not count.
    for (caller, callee) in [(0, 1), (1, 0)] {
        let call = json!({ "grpc": world.grpc_address(callee), "ops": [] });
        world.initiate(caller, &json!({ "ops": [call] })).await;
    }

    let rejected = to_other(json!([insert("b", "grpc-1"), fail]));
    let unreachable = json!({ "grpc": "127.0.0.1:1", "ops": [] });
    for (outcome, calls) in [
        ("aborted", vec![to_rust("grpc-1"), fail.clone()]),
        ("aborted", vec![with("ignore", rejected.clone())]),
        ("retry", vec![to_rust("busy")]),
        ("retry", vec![to_rust("busy-verbose")]),
        ("retry", vec![unreachable]),
        (
            "overlap",
            vec![with("discard", to_other(json!([insert("a", "grpc-0")])))],
        ),
        ("overlap", vec![to_rust("grpc-1"), to_rust("grpc-0")]),
        (
            "committed",
            vec![
                with("discard", to_rust("busy")),
                with("discard", rejected),
                to_rust("grpc-1"),
                to_other(json!([insert("b", "grpc-1")])),
            ],
        ),
    ] {
        let ops = Value::from_iter([insert("a", "grpc-1")].into_iter().chain(calls));
        world.expect(outcome, ops).await;
    }

    rows_of_prepared_branches(world, to_other).await;

    let endpoint = Endpoint::from_shared(format!("http://{}", world.grpc_address(0)));
    let channel = endpoint.unwrap().connect().await.unwrap();
    let request = |ops: Value| MoveRequest {
        transfer: ops.to_string(),
        ..MoveRequest::default()
    };
    let unjoined = BankClient::new(channel.clone()).r#move(request(json!([]))).await;
    assert_eq!(unjoined.unwrap_err().code(), Code::FailedPrecondition);
    for (id, code, commits) in [
        ("grpc-2", None, true),
        ("grpc-3", None, false),
        ("busy", Some(Code::Aborted), true),
    ] {
        let txn = world.peer.participant.begin();
        let ops = json!([insert("a", id), insert("b", id), to_rust(id)]);
        let response = txn.client(&channel, BankClient::new).r#move(request(ops)).await;
        assert_eq!(response.as_ref().err().map(Status::code), code, "{response:?}");
        match commits {
            true => assert_eq!(txn.commit().await.is_ok(), code.is_none()),
            false => txn.abort("a test").await.unwrap(),
        }
    }
    // Proxies repeat a request after `UNAVAILABLE`, which the callee gets from its own call.
    let txn = world.peer.participant.begin();
    let ops = json!([{ "step": "grpc" }, { "grpc": "127.0.0.1:1", "ops": [] }]);
    let response = txn.client(&channel, BankClient::new).r#move(request(ops)).await;
    assert_eq!(response.unwrap_err().code(), Code::Aborted);

    assert_eq!(world.ledgers("").await, [["grpc-1", "grpc-2"]; 2]);
    let select = sqlx::query_scalar::<_, String>("SELECT id FROM ledger ORDER BY id");
    assert_eq!(
        select.fetch_all(world.peer.database.pool()).await.unwrap(),
        ["grpc-1", "grpc-2"]
    );
}

#[tonic::async_trait]
impl Bank for Peer {
    async fn r#move(&self, request: Request<MoveRequest>) -> Result<Response<MoveResponse>, Status> {
        let ops: Value = serde_json::from_str(&request.get_ref().transfer).unwrap();
        let id = ops[0]["orm"].as_str().unwrap();
        self.insert(&IncomingCall::of(&request)?, id).await?;
        match id {
            "busy" => Err(Status::aborted("a conflict")),
            // grpc-java would reset a stream with more than 8 KiB of headers, and lose the status.
            "busy-verbose" => Err(Status::aborted("x".repeat(12_000))),
            _ => Ok(Response::new(MoveResponse::default())),
        }
    }

    async fn transfer(&self, _: Request<TransferRequest>) -> Result<Response<TransferResponse>, Status> {
        Err(Status::unimplemented("only Move is used"))
    }

    async fn inspect(&self, _: Request<InspectRequest>) -> Result<Response<InspectResponse>, Status> {
        Err(Status::unimplemented("only Move is used"))
    }
}
