//! The load on etcd: puts, each in a call of its own, and locks. Also finds etcd's leader.
//!
//! The messages are those of etcd's `etcdserverpb` and `v3lockpb`, with the few fields that are needed here.

use crate::tally::Tally;
use crate::{Failure, LoadArgs, figures, locks};
use futures::future::join_all;
use http::uri::PathAndQuery;
use std::cell::{Cell, RefCell};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

/// Longer than any call that gets an answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Together with the key as long as Synod's record of a decision without branches.
const VALUE: &[u8; 35] = &[0x5a; 35];

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Empty {}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

/// Puts records into etcd. Each session has a connection to the leader, and its share of the puts.
pub(crate) async fn load(args: &LoadArgs) -> Result<serde_json::Value, Failure> {
    let since = Instant::now() + Duration::from_secs_f64(args.warm_up);
    let ends = since + Duration::from_secs_f64(args.seconds);
    let tally = RefCell::new(Tally::new(since));
    let (begun_count, failed_count) = (Cell::new(0u128), Cell::new(0));
    let put = async |mut leader: Channel| {
        while Instant::now() < ends {
            begun_count.set(begun_count.get() + 1);
            // Sixteen bytes in rising order, like a gtid.
            let key = begun_count.get().to_be_bytes().to_vec();
            let value = VALUE.to_vec();
            let begun = Instant::now();
            match call::<_, Empty>(&mut leader, "/etcdserverpb.KV/Put", PutRequest { key, value }).await {
                Ok(_) => tally.borrow_mut().end(begun, Instant::now()),
                Err(_) => return failed_count.set(failed_count.get() + 1),
            }
        }
    };
    let session = async |put_count: u32| {
        // If the leader dies, all puts of its connection fail. Then this looks for the next leader.
        while Instant::now() < ends {
            if let Some((_, leader)) = leader(&args.endpoints).await {
                join_all((0..put_count).map(|_| put(leader.clone()))).await;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    join_all((0..args.sessions).map(|_| session(args.in_flight / args.sessions))).await;
    Ok(figures(&tally.borrow(), failed_count.get()))
}

#[derive(Clone, PartialEq, prost::Message)]
struct LeaseGrantRequest {
    /// Seconds.
    #[prost(int64, tag = "1")]
    ttl: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LeaseGrantResponse {
    #[prost(int64, tag = "2")]
    id: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LockRequest {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(int64, tag = "2")]
    lease: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LockResponse {
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UnlockRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

/// Takes and frees locks of etcd. Each client has a lease. The clients of a session share a connection to the leader.
pub(crate) async fn load_locks(args: &LoadArgs) -> Result<serde_json::Value, Failure> {
    let mut clients = Vec::new();
    for _ in 0..args.sessions {
        let (_, mut leader) = leader(&args.endpoints).await.ok_or("nobody leads")?;
        for _ in 0..args.in_flight / args.sessions {
            let grant = LeaseGrantRequest { ttl: 600 };
            let lease: LeaseGrantResponse =
                call(&mut leader, "/etcdserverpb.Lease/LeaseGrant", grant).await?;
            clients.push((leader.clone(), lease.id));
        }
    }
    let take_and_free = async |(leader, lease): &mut (Channel, i64), name: &str| {
        let (name, lease) = (name.into(), *lease);
        let held: LockResponse = call(leader, "/v3lockpb.Lock/Lock", LockRequest { name, lease }).await?;
        let _: Empty = call(leader, "/v3lockpb.Lock/Unlock", UnlockRequest { key: held.key }).await?;
        Ok(())
    };
    locks::measure(args, clients, take_and_free).await
}

/// The index of the member that leads, if there is one.
pub(crate) async fn find_leader(endpoints: &[String]) -> Option<usize> {
    leader(endpoints).await.map(|(index, _)| index)
}

async fn leader(endpoints: &[String]) -> Option<(usize, Channel)> {
    for (index, endpoint) in endpoints.iter().enumerate() {
        let endpoint = Endpoint::from_shared(format!("http://{endpoint}")).ok()?;
        let endpoint = endpoint.timeout(CALL_TIMEOUT).tcp_nodelay(true);
        let Ok(mut member) = endpoint.connect().await else {
            continue;
        };
        let status = call::<_, StatusResponse>(&mut member, "/etcdserverpb.Maintenance/Status", Empty {});
        if let Ok(StatusResponse {
            header: Some(header),
            leader,
        }) = status.await
            && header.member_id == leader
        {
            return Some((index, member));
        }
    }
    None
}

/// How often a server has synced its log, as its metrics say.
pub(crate) fn sync_count(endpoint: &str) -> Result<u64, Failure> {
    let mut server = TcpStream::connect(endpoint)?;
    server.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut metrics = String::new();
    server.read_to_string(&mut metrics)?;
    let count = metrics
        .lines()
        .find_map(|line| line.strip_prefix("etcd_disk_wal_fsync_duration_seconds_count "));
    Ok(count.ok_or("etcd's metrics do not count its syncs")?.parse()?)
}

async fn call<A, B>(server: &mut Channel, path: &'static str, message: A) -> Result<B, Failure>
where
    A: prost::Message + Send + Sync + 'static,
    B: prost::Message + Default + Send + Sync + 'static,
{
    let mut grpc = tonic::client::Grpc::new(server);
    grpc.ready().await?;
    let path = PathAndQuery::from_static(path);
    let reply = grpc
        .unary(Request::new(message), path, ProstCodec::default())
        .await?;
    Ok(reply.into_inner())
}
