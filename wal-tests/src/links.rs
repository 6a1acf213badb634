//! UDP proxies that let a test cut, hold or drop the traffic between nodes, per direction.
//!
//! Each node advertises the address of its proxy instead of its own. The proxy forwards each peer's
//! datagrams to the node from a socket dedicated to that peer. The node's replies to that socket
//! are sent back from the proxy address, because QUIC expects replies from the address it dialed.
//! The source and destination node of every datagram are therefore known.
//!
//! ```text
//!   node A  --->  proxy of B  ===>  socket for A at B  --->  node B      dialed by A
//!   node A  <---  proxy of B  <===  socket for A at B  <---  node B      replies to A
//! ```

use std::collections::VecDeque;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use crate::seed::Random;

/// How a link treats the datagrams from one node to another.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Rule {
    /// All datagrams are dropped.
    Cut,
    /// Datagrams are queued until the rule changes. Beyond 4096, the oldest are dropped.
    Hold,
    /// This percentage of datagrams is dropped.
    Lossy(u8),
    /// All datagrams are delivered.
    Open,
}

/// The properties that all links have in addition to their rules.
#[derive(Clone, Copy, Debug)]
pub struct Path {
    /// The delay in each direction.
    pub delay: Duration,
    /// Longer datagrams are dropped.
    pub datagram_bytes_max: usize,
}

/// The links between a set of nodes. Forwarding stops on drop.
pub struct Links {
    shared: Arc<LinkState>,
    proxies: Vec<SocketAddr>,
    /// Runs the forwarding tasks. `None` only during drop.
    runtime: Option<tokio::runtime::Runtime>,
}

struct LinkState {
    state: Mutex<State>,
}

struct State {
    /// The real listening addresses of the nodes.
    nodes: Vec<SocketAddr>,
    rules: Vec<Vec<Rule>>,
    held: Vec<Vec<VecDeque<Datagram>>>,
    random: Random,
    lost: usize,
    /// The path, and the queue of the thread that delays datagrams until their arrival time.
    path: Option<(Path, mpsc::Sender<(Instant, Datagram)>)>,
}

struct Datagram {
    by: Arc<tokio::net::UdpSocket>,
    to: SocketAddr,
    bytes: Vec<u8>,
}

impl Links {
    /// Creates open links between the nodes that listen, or will listen, on these addresses.
    ///
    /// # Panics
    ///
    /// If the sockets cannot be bound.
    #[must_use]
    pub fn open(nodes: &[SocketAddr], seed: u64) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("links")
            .enable_all()
            .build()
            .expect("failed to start the runtime");
        let row = |_| vec![Rule::Open; nodes.len()];
        let shared = Arc::new(LinkState {
            state: Mutex::new(State {
                nodes: nodes.to_vec(),
                rules: nodes.iter().map(row).collect(),
                held: nodes
                    .iter()
                    .map(|_| nodes.iter().map(|_| VecDeque::new()).collect())
                    .collect(),
                random: Random::new(seed),
                lost: 0,
                path: None,
            }),
        });
        let inside = runtime.enter();
        let proxies = (0..nodes.len())
            .map(|node| open_proxy(&shared, node))
            .collect();
        drop(inside);
        Self {
            shared,
            proxies,
            runtime: Some(runtime),
        }
    }

    /// The number of nodes.
    #[must_use]
    pub fn nodes(&self) -> usize {
        self.proxies.len()
    }

    /// The proxy address that a node must advertise.
    #[must_use]
    pub fn proxy_addr(&self, node: usize) -> SocketAddr {
        self.proxies[node]
    }

    /// Updates the real address of a node. Its proxy address stays the same.
    pub fn move_node(&self, node: usize, addr: SocketAddr) {
        self.shared.lock().nodes[node] = addr;
    }

    /// Sets the rule for traffic from `from` to `to`. `Open` and `Lossy` deliver held datagrams,
    /// and `Cut` drops them.
    pub fn set(&self, from: usize, to: usize, rule: Rule) {
        let released = {
            let mut state = self.shared.lock();
            state.rules[from][to] = rule;
            match rule {
                Rule::Cut => {
                    state.held[from][to].clear();
                    return;
                }
                Rule::Hold => return,
                Rule::Lossy(_) | Rule::Open => std::mem::take(&mut state.held[from][to]),
            }
        };
        for datagram in released {
            datagram.send();
        }
    }

    /// Delays all datagrams, and limits their size.
    pub fn set_path(&self, path: Path) {
        let (queue, delayed) = mpsc::channel::<(Instant, Datagram)>();
        // A thread, because Tokio's timers would add up to a millisecond.
        std::thread::spawn(move || {
            for (arrival, datagram) in delayed {
                std::thread::sleep(arrival.saturating_duration_since(Instant::now()));
                datagram.send();
            }
        });
        self.shared.lock().path = Some((path, queue));
    }

    /// Sets the rule for both directions between two nodes.
    pub fn set_pair(&self, one: usize, other: usize, rule: Rule) {
        self.set(one, other, rule);
        self.set(other, one, rule);
    }

    /// Sets the rule for all links from and to a node.
    pub fn set_around(&self, node: usize, rule: Rule) {
        for other in (0..self.proxies.len()).filter(|&other| other != node) {
            self.set_pair(node, other, rule);
        }
    }

    /// The number of datagrams dropped by rules so far.
    #[must_use]
    pub fn lost(&self) -> usize {
        self.shared.lock().lost
    }

    /// Sets the rule for all links.
    pub fn set_all(&self, rule: Rule) {
        for node in 0..self.proxies.len() {
            self.set_around(node, rule);
        }
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Do not block, because the test may itself be running in an async context.
            runtime.shutdown_background();
        }
    }
}

impl LinkState {
    fn addr(&self, node: usize) -> SocketAddr {
        self.lock().nodes[node]
    }

    /// Delivers, holds or drops a datagram according to the link's rule.
    fn pass(&self, from: usize, to: usize, datagram: Datagram) {
        let mut state = self.lock();
        match state.rules[from][to] {
            Rule::Cut => state.lost += 1,
            Rule::Hold => {
                let held = &mut state.held[from][to];
                held.push_back(datagram);
                if held.len() > HELD_MAX {
                    held.pop_front();
                    state.lost += 1;
                }
            }
            Rule::Lossy(percent) => {
                if state.random.below(100) < usize::from(percent) {
                    state.lost += 1;
                } else {
                    state.deliver(datagram);
                }
            }
            Rule::Open => state.deliver(datagram),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn deliver(&mut self, datagram: Datagram) {
        match &self.path {
            None => datagram.send(),
            Some((path, _)) if datagram.bytes.len() > path.datagram_bytes_max => self.lost += 1,
            Some((path, queue)) => drop(queue.send((Instant::now() + path.delay, datagram))),
        }
    }
}

impl Datagram {
    /// Sends the datagram, or drops it if the socket buffer is full.
    fn send(&self) {
        let _ = self.by.try_send_to(&self.bytes, self.to);
    }
}

/// Starts the forwarding tasks for one node and returns its proxy address.
fn open_proxy(shared: &Arc<LinkState>, node: usize) -> SocketAddr {
    let (proxy, addr) = socket();
    let nodes = shared.lock().nodes.len();
    let mut sockets = vec![None; nodes];
    for peer in (0..nodes).filter(|&peer| peer != node) {
        let (by, _) = socket();
        sockets[peer] = Some(Arc::clone(&by));
        let (shared, proxy) = (Arc::clone(shared), Arc::clone(&proxy));
        tokio::spawn(async move {
            let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
            loop {
                // An error only reports that an earlier datagram was undeliverable.
                let Ok((length, source)) = by.recv_from(&mut buffer).await else {
                    continue;
                };
                if source == shared.addr(node) {
                    let reply = Datagram {
                        by: Arc::clone(&proxy),
                        to: shared.addr(peer),
                        bytes: buffer[..length].to_vec(),
                    };
                    shared.pass(node, peer, reply);
                }
            }
        });
    }
    let shared = Arc::clone(shared);
    tokio::spawn(async move {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let Ok((length, source)) = proxy.recv_from(&mut buffer).await else {
                continue;
            };
            let peer = {
                let state = shared.lock();
                state.nodes.iter().position(|&known| known == source)
            };
            let Some(peer) = peer else {
                continue;
            };
            if let Some(by) = &sockets[peer] {
                let datagram = Datagram {
                    by: Arc::clone(by),
                    to: shared.addr(node),
                    bytes: buffer[..length].to_vec(),
                };
                shared.pass(peer, node, datagram);
            }
        }
    });
    addr
}

fn socket() -> (Arc<tokio::net::UdpSocket>, SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("failed to bind a UDP socket");
    let addr = socket.local_addr().expect("a bound socket has an address");
    socket
        .set_nonblocking(true)
        .expect("failed to set non-blocking mode");
    // Nodes send in bursts, which the default buffer would drop.
    rustix::net::sockopt::set_socket_recv_buffer_size(&socket, 4 << 20)
        .expect("failed to set the buffer size");
    let socket = tokio::net::UdpSocket::from_std(socket).expect("failed to register the socket");
    (Arc::new(socket), addr)
}

/// The largest UDP datagram.
const DATAGRAM_BYTES_MAX: usize = 64 << 10;

/// The maximum number of datagrams queued on a held link.
const HELD_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> (UdpSocket, SocketAddr) {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        let addr = socket.local_addr().unwrap();
        (socket, addr)
    }

    fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
        let mut buffer = [0; 100];
        let (length, source) = socket.recv_from(&mut buffer).unwrap();
        (buffer[..length].to_vec(), source)
    }

    #[test]
    fn link_applies_rules_per_direction() {
        let ((one, one_addr), (two, two_addr)) = (node(), node());
        let links = Links::open(&[one_addr, two_addr], 1);
        one.send_to(b"question", links.proxy_addr(1)).unwrap();
        let (bytes, sender) = receive(&two);
        assert_eq!(bytes, b"question");
        two.send_to(b"answer", sender).unwrap();
        assert_eq!(receive(&one), (b"answer".to_vec(), links.proxy_addr(1)));
        // Drop everything from node 2, including replies, and hold everything from node 1.
        links.set(1, 0, Rule::Cut);
        links.set(0, 1, Rule::Hold);
        two.send_to(b"lost", sender).unwrap();
        two.send_to(b"lost", links.proxy_addr(0)).unwrap();
        for held in [b"first", b"secnd"] {
            one.send_to(held, links.proxy_addr(1)).unwrap();
        }
        while links.lost() < 2 {
            std::thread::sleep(Duration::from_millis(1));
        }
        links.set(0, 1, Rule::Lossy(0));
        assert_eq!(receive(&two).0, b"first");
        assert_eq!(receive(&two).0, b"secnd");
        links.set(1, 0, Rule::Open);
        two.send_to(b"again", sender).unwrap();
        assert_eq!(receive(&one).0, b"again");
    }
}
