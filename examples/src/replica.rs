//! Runs a coordinator replica in a child process, like `synod start`, with settings supplied by the driver.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use synod_coordinator::config::ReplicaSettings;
use synod_proto::ids::ReplicaId;

use crate::process;

/// Arguments of the hidden `replica` subcommand, which every example has and
/// [`Cluster`](crate::cluster::Cluster) uses to start a replica.
#[derive(Debug, Args)]
pub struct ReplicaArgs {
    /// Replica id.
    #[arg(long)]
    pub replica: u8,
    /// Data directory.
    #[arg(long)]
    pub data: PathBuf,
    /// Listen address; port 0 selects a free port.
    #[arg(long)]
    pub listen: SocketAddr,
}

/// Runs the replica until the driver stops it. Replicas only connect to peers with the same cluster name.
pub fn main(cluster: &str, args: &ReplicaArgs) -> Result<(), Box<dyn Error>> {
    process::init_logging(std::io::stderr);
    let listener = process::bind(args.listen)?;
    process::announce(listener.local_addr()?)?;
    let peers = parse_peers(&process::read_driver_line()?)?;
    let settings = ReplicaSettings::new(
        cluster.parse()?,
        ReplicaId(args.replica),
        peers,
        args.data.clone(),
    );
    let shutdown = process::shutdown_token();
    // Each replica uses one reactor thread and one storage thread.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        synod_coordinator::server::run(settings, listener, shutdown).await?;
        Ok(())
    })
}

/// Parses `1=127.0.0.1:4001,2=127.0.0.1:4002,...`.
fn parse_peers(line: &str) -> Result<BTreeMap<ReplicaId, String>, Box<dyn Error>> {
    let peers = line.split(',').map(|peer| {
        let (id, address) = peer.split_once('=')?;
        Some((ReplicaId(id.parse().ok()?), address.to_owned()))
    });
    peers
        .collect::<Option<_>>()
        .ok_or_else(|| format!("invalid replica list `{line}`").into())
}
