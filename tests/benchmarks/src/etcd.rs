//! Workloads for etcd: puts, one unary RPC each, and locks. Also locates etcd's leader.
//!
//! The messages are minimal subsets of those in etcd's `etcdserverpb` and `v3lockpb`.

use crate::stats::StatsCollector;
use crate::{ComparisonError, LoadArgs, locks, stats};
use futures::future::join_all;
use http::uri::PathAndQuery;
use std::cell::{Cell, RefCell};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};
use synod_proto::net::Connector;
use synod_tls::Tls;
use tokio::time::sleep;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

/// RPC timeout; longer than any successful call takes.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Sized so that key and value together match Synod's outcome record without branches.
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

/// Runs the put workload. Each session has its own connection to the leader and an equal share of the puts.
pub(crate) async fn load(args: &LoadArgs) -> Result<serde_json::Value, ComparisonError> {
    let connector = connector()?;
    let since = Instant::now() + Duration::from_secs_f64(args.warm_up);
    let ends = since + Duration::from_secs_f64(args.seconds);
    let tally = RefCell::new(StatsCollector::new(since));
    let (begun_count, failed_count) = (Cell::new(0u128), Cell::new(0));
    let put = async |mut leader: Channel| {
        while Instant::now() < ends {
            begun_count.set(begun_count.get() + 1);
            // 16-byte ascending keys, like gtids.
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
        // If the leader fails, all puts on the connection fail and the loop locates the new leader.
        while Instant::now() < ends {
            if let Some((_, leader)) = leader(&connector, &args.endpoints).await {
                join_all((0..put_count).map(|_| put(leader.clone()))).await;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    join_all((0..args.sessions).map(|_| session(args.in_flight / args.sessions))).await;
    Ok(stats(&tally.borrow(), failed_count.get()))
}

#[derive(Clone, PartialEq, prost::Message)]
struct LeaseGrantRequest {
    /// Time to live, in seconds.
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

/// Runs the lock workload against etcd. Each client has its own lease, and the clients of a session share a
/// connection to the leader.
pub(crate) async fn load_locks(args: &LoadArgs) -> Result<serde_json::Value, ComparisonError> {
    let mut clients = Vec::new();
    for _ in 0..args.sessions {
        let (_, mut leader) = leader(&connector()?, &args.endpoints)
            .await
            .ok_or("the cluster has no leader")?;
        for _ in 0..args.in_flight / args.sessions {
            let grant = LeaseGrantRequest { ttl: 600 };
            let lease: LeaseGrantResponse =
                call(&mut leader, "/etcdserverpb.Lease/LeaseGrant", grant).await?;
            clients.push((leader.clone(), lease.id));
        }
    }
    let lock_and_unlock = async |(leader, lease): &mut (Channel, i64), name: &str| {
        let (name, lease) = (name.into(), *lease);
        let held: LockResponse = call(leader, "/v3lockpb.Lock/Lock", LockRequest { name, lease }).await?;
        let _: Empty = call(leader, "/v3lockpb.Lock/Unlock", UnlockRequest { key: held.key }).await?;
        Ok(())
    };
    locks::measure(args, clients, lock_and_unlock).await
}

/// Returns the index of the leader, if there is one.
pub(crate) async fn find_leader(connector: &Connector, endpoints: &[String]) -> Option<usize> {
    leader(connector, endpoints).await.map(|(index, _)| index)
}

/// Returns a connector that uses TLS if the environment configures it, as `synod bench` does.
fn connector() -> Result<Connector, ComparisonError> {
    Ok(Tls::from_env()?.map_or_else(Connector::tcp, |tls| tls.connector()))
}

async fn leader(connector: &Connector, endpoints: &[String]) -> Option<(usize, Channel)> {
    for (index, endpoint) in endpoints.iter().enumerate() {
        let endpoint = Endpoint::from_shared(format!("http://{endpoint}")).ok()?;
        let endpoint = endpoint.timeout(CALL_TIMEOUT).tcp_nodelay(true);
        let Ok(mut member) = connector.connect(&endpoint).await else {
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

/// Returns a server's WAL sync count, read from its metrics.
pub(crate) fn sync_count(endpoint: &str) -> Result<u64, ComparisonError> {
    let mut server = TcpStream::connect(endpoint)?;
    server.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut metrics = String::new();
    server.read_to_string(&mut metrics)?;
    let count = metrics
        .lines()
        .find_map(|line| line.strip_prefix("etcd_disk_wal_fsync_duration_seconds_count "));
    Ok(count.ok_or("etcd's metrics have no fsync count")?.parse()?)
}

async fn call<A, B>(server: &mut Channel, path: &'static str, message: A) -> Result<B, ComparisonError>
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
