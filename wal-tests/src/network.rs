//! The fault-injecting network between the node processes of a test. It has two implementations:
//!
//! | | namespaces | loopback |
//! |---|---|---|
//! | requires | root, `/dev/net/tun`, `ip` and `nsenter` | nothing |
//! | each node has | its own IP address and interface | two ports |
//! | carries | Ethernet frames: QUIC and HTTP, through the kernel's stack | QUIC datagrams |
//! | cut, hold, loss | between nodes and to clients | between nodes |
//! | delay, jitter, bandwidth, duplication, reordering, corruption | yes | no |
//!
//! Namespaces are used if they are available. Otherwise, the first test that wanted them prints a
//! notice to stderr, bypassing output capture. `WAL_NETWORK=namespaces` turns the fallback into a
//! failure, and `WAL_NETWORK=loopback` forces it.

mod conditions;
mod frame;
mod namespace;
mod switch;

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Once;

use crate::links::{Links, Rule};
use namespace::Namespaces;
use switch::Switch;

pub use conditions::LinkConditions;
pub use switch::Counts;

/// The network between the nodes.
pub enum Network {
    /// UDP proxies on loopback.
    Proxies(Links),
    /// A switch between namespaces.
    Switched(Switched),
}

/// Namespaces and the switch between them.
pub struct Switched {
    // Dropped first, so that no TAP device is in use when the namespaces are deleted.
    switch: Switch,
    namespaces: Namespaces,
    nodes: usize,
}

impl Switched {
    /// Creates a switch between `nodes` nodes and the test process, with all links open.
    ///
    /// # Errors
    ///
    /// Fails if this process cannot create network namespaces or TAP devices.
    pub fn open(nodes: usize, seed: u64) -> Result<Self, String> {
        let (namespaces, devices) = Namespaces::create(nodes)?;
        let switch = Switch::start(devices, namespaces.subnet(), seed);
        Ok(Self {
            switch,
            namespaces,
            nodes,
        })
    }

    /// Like [`Self::open`], but prints the reason and returns `None` if the test must fall back to
    /// loopback.
    ///
    /// # Panics
    ///
    /// If `WAL_NETWORK=namespaces` is set and namespaces are unavailable.
    #[must_use]
    pub fn open_if_possible(nodes: usize, seed: u64) -> Option<Self> {
        let wanted = std::env::var("WAL_NETWORK").unwrap_or_default();
        if wanted == "loopback" {
            announce("WAL_NETWORK=loopback");
            return None;
        }
        match Self::open(nodes, seed) {
            Ok(switched) => Some(switched),
            Err(why) => {
                assert_ne!(wanted, "namespaces", "no network namespaces: {why}");
                announce(&why);
                None
            }
        }
    }

    /// The switch port of the test process, where the clients run. It follows the nodes' ports.
    #[must_use]
    pub fn clients(&self) -> usize {
        self.nodes
    }

    /// The address of a node.
    #[must_use]
    pub fn address(&self, node: usize) -> Ipv4Addr {
        self.namespaces.address(node)
    }

    /// The `ip netns` name of a node's namespace.
    #[must_use]
    pub fn namespace(&self, node: usize) -> String {
        self.namespaces.name(node)
    }

    /// Sets the link conditions from one switch port to another.
    pub fn set(&self, from: usize, to: usize, conditions: LinkConditions) {
        self.switch.set(from, to, conditions);
    }

    /// Waits until every frame sent so far is delivered, dropped or held.
    pub fn wait_idle(&self) {
        self.switch.wait_idle();
    }

    /// The frame counters so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.switch.counts()
    }
}

impl Network {
    /// The number of nodes.
    #[must_use]
    pub fn nodes(&self) -> usize {
        match self {
            Self::Proxies(links) => links.nodes(),
            Self::Switched(switched) => switched.nodes,
        }
    }

    /// The switch, which supports more faults than the UDP proxies, if it is in use.
    #[must_use]
    pub fn switched(&self) -> Option<&Switched> {
        match self {
            Self::Proxies(_) => None,
            Self::Switched(switched) => Some(switched),
        }
    }

    /// A human-readable name of the implementation.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Proxies(_) => "UDP proxies on loopback",
            Self::Switched(_) => "a switch between network namespaces",
        }
    }

    /// Sets the rule for traffic from `from` to `to`. Opening a link delivers its held traffic.
    pub fn set(&self, from: usize, to: usize, rule: Rule) {
        match self {
            Self::Proxies(links) => links.set(from, to, rule),
            Self::Switched(switched) => switched.set(from, to, rule.into()),
        }
    }

    /// Sets the rule for both directions between two nodes.
    pub fn set_pair(&self, one: usize, other: usize, rule: Rule) {
        self.set(one, other, rule);
        self.set(other, one, rule);
    }

    /// Sets the rule for all links between a node and the other nodes. Client links are unaffected.
    pub fn set_around(&self, node: usize, rule: Rule) {
        for other in (0..self.nodes()).filter(|&other| other != node) {
            self.set_pair(node, other, rule);
        }
    }

    /// Sets the rule for all links between nodes.
    pub fn set_all(&self, rule: Rule) {
        for node in 0..self.nodes() {
            self.set_around(node, rule);
        }
    }

    /// The number of datagrams or frames dropped so far.
    #[must_use]
    pub fn lost(&self) -> usize {
        match self {
            Self::Proxies(links) => links.lost(),
            Self::Switched(switched) => switched.counts().lost,
        }
    }
}

/// The HTTP and Raft addresses of a node with its own IP address, on rqlite's default ports.
#[must_use]
pub fn addresses_at(address: Ipv4Addr) -> (SocketAddr, SocketAddr) {
    ((address, 4001).into(), (address, 4002).into())
}

/// Prints the fallback notice once per process, even if the tests pass.
fn announce(why: &str) {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // The test harness would capture `eprintln`.
        let _ = writeln!(
            std::io::stderr(),
            "skipped: no network namespaces ({why}); using UDP proxies on loopback"
        );
    });
}
