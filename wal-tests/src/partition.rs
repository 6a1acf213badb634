//! Process clusters for network partition tests. A test can cut, hold or drop the traffic in each
//! direction of each link while writers run. See [`crate::network`].

use std::net::SocketAddr;
use std::time::Duration;

use crate::checker;
use crate::client::Snapshot;
use crate::cluster::{Formation, ProcessCluster};
use crate::links::{Links, Rule};
use crate::network::{Network, Switched, addresses_at};
use crate::seed::Random;
use crate::workload::{self, CommitStatus, History, Workload};

/// A cluster, its network, and writers that send to all nodes.
pub struct Partitioned {
    /// The nodes.
    pub cluster: ProcessCluster,
    /// The network between the nodes.
    pub network: Network,
    workload: Option<Workload>,
}

impl Partitioned {
    /// Bootstraps a cluster and creates the workload's table.
    #[must_use]
    pub fn start(nodes: usize, flags: &[&str], seed: u64) -> Self {
        let (cluster, network) = prepare(nodes, 0, flags, seed);
        println!("{nodes} nodes, connected by {}", network.name());
        let mut started = Self {
            cluster,
            network,
            workload: None,
        };
        started.cluster.start_all(&Formation::Expect);
        let address = started.cluster.address(0).to_owned();
        let client = started.cluster.client();
        let _ = client
            .execute_sql(&address, workload::TABLE)
            .expect_success();
        started
    }

    /// Starts writers that send to all nodes until [`Self::finish`].
    pub fn write(&mut self, writers: usize, random: &mut Random) {
        let addresses = self.cluster.addresses();
        let workload = Workload::start("w", &addresses, writers, REQUEST_TIMEOUT, random);
        self.workload = Some(workload);
    }

    /// Waits until `more` additional rows are acknowledged.
    ///
    /// # Panics
    ///
    /// If no writers were started or the wait times out.
    #[track_caller]
    pub fn wait_acknowledged(&mut self, more: usize) {
        let workload = self.workload.as_ref().expect("no writers were started");
        let goal = workload.acknowledged() + more;
        self.cluster.wait("rows to be acknowledged", |_| {
            match workload.acknowledged() {
                found if found >= goal => Ok(()),
                found => Err(format!("{found} of {goal}")),
            }
        });
    }

    /// Opens all links and stops the writers. Then checks that all databases are identical and
    /// consistent with the outcomes that the writers received.
    ///
    /// # Panics
    ///
    /// If a check fails.
    #[track_caller]
    pub fn finish(mut self) -> (Snapshot, History) {
        self.network.set_all(Rule::Open);
        let history = self
            .workload
            .take()
            .expect("no writers were started")
            .stop();
        self.cluster.wait_all_ready();
        let snapshot = self.cluster.assert_identical();
        checker::assert_kept(&history, &self.cluster.open(&snapshot));
        println!(
            "{} rows acknowledged, {} rejected, {} unknown, {} packets lost",
            history.count(CommitStatus::Acknowledged),
            history.count(CommitStatus::Rejected),
            history.count(CommitStatus::Unknown),
            self.network.lost()
        );
        self.cluster.assert_healthy_logs();
        (snapshot, history)
    }
}

/// Prepares a cluster and its network without starting the nodes. Uses network namespaces if they
/// are available, and UDP proxies on loopback otherwise. Each of `mounts` gets a namespace too.
#[must_use]
pub fn prepare(
    nodes: usize,
    mounts: usize,
    flags: &[&str],
    seed: u64,
) -> (ProcessCluster, Network) {
    match Switched::open_if_possible(nodes + mounts, seed) {
        Some(switched) => {
            let cluster = prepare_in_namespaces(&switched, nodes, flags);
            (cluster, Network::Switched(switched))
        }
        None => {
            let (cluster, links) = prepare_behind_proxies(nodes, &Formation::Expect, flags, seed);
            (cluster, Network::Proxies(links))
        }
    }
}

/// Prepares nodes in network namespaces without starting them.
#[must_use]
pub fn prepare_in_namespaces(switched: &Switched, nodes: usize, flags: &[&str]) -> ProcessCluster {
    let mut cluster = ProcessCluster::prepare(nodes, &Formation::Expect, flags);
    let places: Vec<_> = (0..nodes)
        .map(|node| addresses_at(switched.address(node)))
        .map(|(http, raft)| (http.to_string(), raft.to_string()))
        .collect();
    let raft: Vec<&str> = places.iter().map(|(_, raft)| raft.as_str()).collect();
    for (node, (http, own)) in places.iter().enumerate() {
        cluster.move_to_namespace(node, &switched.namespace(node), http, own);
        let arguments = cluster.arguments(node);
        *value_of(arguments, "-join") = raft.join(",");
        // The network is private to these nodes. A later `-auth` overrides this one.
        arguments.splice(0..0, ["-insecure-cluster", "-auth=off"].map(str::to_owned));
    }
    cluster
}

/// Prepares nodes that advertise and join their proxy addresses, without starting them.
#[must_use]
pub fn prepare_behind_proxies(
    nodes: usize,
    formation: &Formation,
    flags: &[&str],
    seed: u64,
) -> (ProcessCluster, Links) {
    let mut cluster = ProcessCluster::prepare(nodes, formation, flags);
    let own: Vec<SocketAddr> = (0..nodes)
        .map(|node| {
            let addr = value_of(cluster.arguments(node), "-raft-addr");
            addr.parse().expect("invalid Raft address")
        })
        .collect();
    let links = Links::open(&own, seed);
    let proxies: Vec<String> = (0..nodes)
        .map(|node| links.proxy_addr(node).to_string())
        .collect();
    for node in 0..nodes {
        let arguments = cluster.arguments(node);
        *value_of(arguments, "-join") = proxies.join(",");
        arguments.splice(0..0, ["-raft-adv-addr".to_owned(), proxies[node].clone()]);
    }
    (cluster, links)
}

fn value_of<'a>(arguments: &'a mut [String], flag: &str) -> &'a mut String {
    let at = arguments.iter().position(|word| word == flag);
    let at = at.unwrap_or_else(|| panic!("missing flag {flag}"));
    &mut arguments[at + 1]
}

/// The writers' request timeout, which is just long enough to cover an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
