//! Runs replicas as plain processes. Only two things in a [`ReplicaSpec`] are replaced: each path by its mount's
//! directory, and `0.0.0.0` by the replica's own address. Replicas are numbered by their ordinal, from 0.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;

use serde_json::Value;
use synod_rigs::bank_service::BankService;
use synod_rigs::fixture::LogDirectory;
use synod_rigs::process::{ChildProcess, command, run};
use synod_rigs::proxy::Proxy;
use synod_rigs::{STEP_TIMEOUT, eventually};

use crate::manifests::{Probe, ReplicaSpec};
use crate::network::Network;

pub(crate) const ORDINALS: [usize; 3] = [0, 1, 2];

pub(crate) const PORT: u16 = 7401;

#[derive(Debug)]
pub(crate) struct Deployment {
    pub(crate) specs: Vec<ReplicaSpec>,
    pub(crate) running: BTreeMap<usize, ChildProcess>,
    /// The address at which each replica last started.
    pub(crate) addresses: BTreeMap<usize, Ipv4Addr>,
    pub(crate) network: Network,
    // Declared last, so that it is removed after the processes have exited.
    pub(crate) directory: LogDirectory,
}

impl Deployment {
    pub(crate) async fn of(platform: impl AsyncFnOnce(&Path) -> Vec<ReplicaSpec>) -> Self {
        let mut deployment = Self::empty();
        deployment.specs = platform(deployment.directory.path()).await;
        deployment
    }

    pub(crate) fn empty() -> Self {
        let directory = LogDirectory::create();
        Self {
            specs: Vec::new(),
            running: BTreeMap::new(),
            addresses: BTreeMap::new(),
            network: Network::create(directory.path()),
            directory,
        }
    }

    /// Starts a replica at a new address, without publishing it.
    pub(crate) async fn start(&mut self, ordinal: usize) {
        let address = self.network.allocate();
        let mut process = self.spawn(&self.specs[ordinal], address);
        while !process.line("").await.starts_with("listening ") {}
        self.addresses.insert(ordinal, address);
        assert!(self.running.insert(ordinal, process).is_none());
    }

    pub(crate) fn spawn(&self, spec: &ReplicaSpec, address: Ipv4Addr) -> ChildProcess {
        let localize = |value: &String| {
            let path = value.strip_prefix('@').unwrap_or(value);
            if !path.starts_with('/') {
                return value.replace("0.0.0.0", &address.to_string());
            }
            let mount = spec
                .mounts
                .iter()
                .rfind(|(point, _)| Path::new(path).starts_with(point));
            let (point, local) = mount.unwrap_or_else(|| panic!("{value} is not on a volume"));
            value.replacen(point, local.to_str().unwrap(), 1)
        };
        let mut start = command("synod");
        start.env_clear().envs(self.network.environment());
        start.envs(
            spec.environment
                .iter()
                .map(|(name, value)| (name, localize(value))),
        );
        start.args(spec.arguments.iter().map(localize));
        ChildProcess::start(&spec.host, start, self.directory.path())
    }

    /// Points a replica's name at its address. Each lookup takes `delay_s` seconds.
    pub(crate) fn publish(&self, ordinal: usize, delay_s: u32) {
        let host = &self.specs[ordinal].host;
        self.network.publish(host, self.addresses[&ordinal], delay_s);
    }

    pub(crate) async fn start_and_publish_all(&mut self) {
        for ordinal in ORDINALS {
            self.start(ordinal).await;
            self.publish(ordinal, 0);
        }
    }

    pub(crate) fn take(&mut self, ordinal: usize) -> ChildProcess {
        self.running.remove(&ordinal).expect("the replica is running")
    }

    pub(crate) async fn passes(&self, ordinal: usize, probe: Probe) -> bool {
        let client = reqwest::Client::builder().no_proxy().timeout(STEP_TIMEOUT);
        let request = client.build().unwrap().get(probe.url(self.addresses[&ordinal]));
        request
            .send()
            .await
            .is_ok_and(|response| response.status().is_success())
    }

    pub(crate) async fn wait_until_ready(&self, ordinals: &[usize]) {
        for ordinal in ordinals {
            let is_ready = async || self.passes(*ordinal, Probe::Readiness).await.then_some(());
            eventually(&format!("pod {ordinal} is ready"), is_ready).await;
        }
    }

    /// Waits until a running replica has logged `text`.
    pub(crate) async fn wait_for_log(&self, text: &str) {
        let has_logged = |process: &ChildProcess| process.log_output().contains(text);
        eventually(text, async || self.running.values().any(has_logged)).await;
    }

    /// Returns the replicas' names, as clients in the same network list them.
    pub(crate) fn endpoints(&self) -> String {
        let endpoint = |spec: &ReplicaSpec| format!("{}:{PORT}", spec.host);
        self.specs.iter().map(endpoint).collect::<Vec<_>>().join(",")
    }

    /// Runs a subcommand with the guides' operator certificate. Returns its JSON output if it succeeds.
    pub(crate) async fn cli(&self, endpoints: &str, arguments: &str) -> Option<Value> {
        let mut synod = command("synod");
        synod.args(arguments.split(' '));
        synod.args([
            "--json",
            "--endpoints",
            endpoints,
            "--tls-dir",
            "certs/operator/ada",
        ]);
        synod
            .envs(self.network.environment())
            .current_dir(self.directory.path());
        let output = run(synod).await;
        output
            .status
            .success()
            .then(|| serde_json::from_slice(&output.stdout).unwrap())
    }

    /// Waits until the replicas at `endpoints` are admitted as 1, 2 and 3 without warnings. Returns the leader's ordinal.
    pub(crate) async fn wait_until_healthy(&self, endpoints: &str) -> usize {
        eventually("three healthy replicas", async || {
            let status = self.cli(endpoints, "status").await?;
            let is_healthy = |ordinal: &usize| {
                let replica = &status[ordinal];
                replica["replica"] == ordinal + 1
                    && replica["admission"] == "admitted"
                    && replica["warnings"][0].is_null()
            };
            let leader = ORDINALS
                .into_iter()
                .find(|ordinal| status[ordinal]["role"] == "leader");
            leader.filter(|_| ORDINALS.iter().all(is_healthy))
        })
        .await
    }

    /// Like [`wait_until_healthy`](Self::wait_until_healthy), through ports that are forwarded from 127.0.0.1.
    pub(crate) async fn wait_until_healthy_from_outside(&self) {
        let mut forwarded = Vec::new();
        for address in self.addresses.values() {
            forwarded.push(Proxy::to(&format!("{address}:{PORT}")).await);
        }
        let endpoints: Vec<_> = forwarded.iter().map(|proxy| &*proxy.address).collect();
        self.wait_until_healthy(&endpoints.join(",")).await;
    }

    /// Starts two bank services with the guides' service certificate.
    pub(crate) async fn start_services(&self) -> [BankService; 2] {
        let mut services = BankService::pair(["here", "there"], &self.endpoints(), self.directory.path());
        for service in &mut services {
            service.tls_dir = Some(self.directory.path().join("certs/service/orders"));
            service.environment = self.network.environment();
            service.start().await;
        }
        services
    }
}
