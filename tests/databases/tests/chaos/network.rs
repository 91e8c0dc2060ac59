//! Proxies between all processes, which can stall connections without closing them.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use synod_rigs::proxy::{ProxiedConnection, Proxy};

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
    /// The sources that have been looked up. They must stay known after their process is killed.
    sources: BTreeMap<ProxiedConnection, Node>,
}

#[derive(Default)]
pub(super) struct Network {
    proxies: BTreeMap<(Option<Node>, Node), Proxy>,
    state: Arc<Mutex<NetworkState>>,
}

impl Network {
    /// Starts a proxy to `destination`, which listens at `url`.
    ///
    /// A proxy with a `source` is for that node alone. A replica advertises one address to all nodes, so its
    /// proxy has none, and looks for the [registered](Self::register) process that owns each connection.
    pub(super) async fn link(&mut self, source: Option<Node>, destination: Node, url: &str) {
        self.proxies.insert((source, destination), Proxy::to(url).await);
    }

    /// Returns the URL at which `source` reaches `destination`.
    pub(super) fn url(&self, source: Option<Node>, destination: Node) -> String {
        self.proxies[&(source, destination)].url.clone()
    }

    pub(super) fn register(&self, node: Node, process_id: u32) {
        self.change(|state| state.process_ids.extend([(node, process_id)]));
    }

    pub(super) fn cut(&self, cut: Cut) {
        self.change(|state| state.cuts.push(cut));
    }

    /// Removes the cuts that match.
    pub(super) fn heal(&self, matches: impl Fn(&Cut) -> bool) {
        self.change(|state| state.cuts.retain(|cut| !matches(cut)));
    }

    fn change(&self, change: impl FnOnce(&mut NetworkState)) {
        change(&mut self.state.lock().unwrap());
        for (&(source, destination), proxy) in &self.proxies {
            let state = self.state.clone();
            proxy.stall(move |connection| state.lock().unwrap().is_cut(source, destination, connection));
        }
    }
}

impl NetworkState {
    fn is_cut(&mut self, source: Option<Node>, destination: Node, connection: ProxiedConnection) -> bool {
        let mut source = source.or(self.sources.get(&connection).copied());
        if source.is_none() && !self.cuts.is_empty() {
            source = owner(connection, &self.process_ids);
            self.sources.extend(source.map(|source| (connection, source)));
        }
        self.cuts.iter().any(|cut| {
            let is_between = |one, other| cut.node == one && (cut.from)(other);
            source.is_some_and(|source| is_between(source, destination) || is_between(destination, source))
                && cut
                    .opened_before
                    .is_none_or(|before| connection.opened_at < before)
        })
    }
}

/// Returns the node whose process has the client's socket.
fn owner(connection: ProxiedConnection, process_ids: &BTreeMap<Node, u32>) -> Option<Node> {
    let (local, remote) = (connection.client_port, connection.proxy_port);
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
