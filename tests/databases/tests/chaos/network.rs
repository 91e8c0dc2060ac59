//! Proxies between all processes, which can stall connections without closing them.

use std::collections::BTreeMap;
use std::fs;
use std::pin::pin;
use std::time::Instant;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// A process, or a database server with all its processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Node {
    Instance(usize),
    Database(usize),
    Replica(u32),
}

/// Stalls connections of one node in both directions. Neither end receives data, a close or a reset.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cut {
    pub(super) node: Node,
    /// Selects the nodes that it is cut off from.
    pub(super) from: fn(Node) -> bool,
    /// If set, connections that are opened after this time work.
    pub(super) opened_before: Option<Instant>,
}

#[derive(Debug, Default)]
struct NetworkState {
    cuts: Vec<Cut>,
    process_ids: BTreeMap<Node, u32>,
}

#[derive(Debug, Default)]
pub(super) struct Network(watch::Sender<NetworkState>);

impl Network {
    /// Starts a proxy to `destination`, which listens on `address`, and returns the proxy's address.
    ///
    /// A proxy with a `source` is for that node alone. A replica advertises one address to all nodes, so its
    /// proxy has none, and looks for the [registered](Self::register) process that owns each connection.
    pub(super) async fn proxy(&self, source: Option<Node>, destination: Node, address: String) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = listener.local_addr().unwrap().to_string();
        let state = self.0.subscribe();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(
                    client,
                    source,
                    destination,
                    address.clone(),
                    state.clone(),
                ));
            }
        });
        proxy
    }

    pub(super) fn register(&self, node: Node, process_id: u32) {
        self.0.send_modify(|state| {
            state.process_ids.insert(node, process_id);
        });
    }

    pub(super) fn cut(&self, cut: Cut) {
        self.0.send_modify(|state| state.cuts.push(cut));
    }

    /// Removes the cuts that match. Stalled data then arrives late, as it does after a retransmission.
    pub(super) fn heal(&self, matches: impl Fn(&Cut) -> bool) {
        self.0.send_modify(|state| state.cuts.retain(|cut| !matches(cut)));
    }
}

async fn forward(
    mut client: TcpStream,
    mut source: Option<Node>,
    destination: Node,
    address: String,
    mut states: watch::Receiver<NetworkState>,
) -> Option<()> {
    let opened_at = Instant::now();
    let ports = (client.peer_addr().ok()?.port(), client.local_addr().ok()?.port());
    let mut copying = pin!(async {
        let mut server = TcpStream::connect(address).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        tokio::io::copy_bidirectional(&mut client, &mut server).await
    });
    loop {
        let is_stalled = {
            let state = states.borrow_and_update();
            if source.is_none() && !state.cuts.is_empty() {
                source = owner(ports, &state.process_ids);
            }
            state.cuts.iter().any(|cut| {
                let is_between = |one, other| cut.node == one && (cut.from)(other);
                source
                    .is_some_and(|source| is_between(source, destination) || is_between(destination, source))
                    && cut.opened_before.is_none_or(|before| opened_at < before)
            })
        };
        tokio::select! {
            biased;
            changed = states.changed() => changed.ok()?,
            _ = &mut copying, if !is_stalled => return None,
        }
    }
}

/// Returns the node whose process has the loopback socket with these local and remote ports.
fn owner((local, remote): (u16, u16), process_ids: &BTreeMap<Node, u32>) -> Option<Node> {
    let ends = format!(":{local:04X} 0100007F:{remote:04X} ");
    // The kernel can skip a line if the table changes while it is read.
    let inode = (0..3).find_map(|_| {
        let table = fs::read_to_string("/proc/net/tcp").unwrap();
        let line = table.lines().find(|line| line.contains(&ends))?;
        line.split_whitespace().nth(9).map(str::to_owned)
    })?;
    let socket = format!("socket:[{inode}]");
    let has_socket = |id: u32| {
        let mut files = fs::read_dir(format!("/proc/{id}/fd"))
            .into_iter()
            .flatten()
            .flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == &*socket))
    };
    let owner = process_ids.iter().find(|(_, id)| has_socket(**id));
    owner.map(|(node, _)| *node)
}
