//! A TCP proxy between mounts and a node, which delays or loses traffic.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use wal_tests::mount::Mount;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Direction {
    ToNode,
    FromNode,
}

pub(super) struct Relay {
    pub(super) address: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    flows: Vec<Arc<Flow>>,
    is_down: bool,
    /// The start of the requests that are not relayed.
    cut_request: Option<String>,
    delay: Duration,
}

/// One direction of one connection.
struct Flow {
    direction: Direction,
    from: TcpStream,
    to: TcpStream,
    is_discarded: AtomicBool,
}

impl Relay {
    pub(super) fn start(node: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let state = Arc::<Mutex<State>>::default();
        let (shared, node) = (Arc::clone(&state), node.to_owned());
        thread::spawn(move || {
            for mount in listener.incoming().flatten() {
                let mut state = shared.lock().unwrap();
                if !state.is_down
                    && !state.is_cut(&mount)
                    && let Ok(node) = TcpStream::connect(&node)
                {
                    state.add(Direction::ToNode, &mount, &node);
                    state.add(Direction::FromNode, &node, &mount);
                }
            }
        });
        Self { address, state }
    }

    pub(super) fn mount(&self) -> Mount {
        Mount::start(std::slice::from_ref(&self.address), &[])
    }

    /// Delays the traffic of later connections.
    pub(super) fn set_delay(&self, delay: Duration) {
        self.state.lock().unwrap().delay = delay;
    }

    /// Discards one direction of the current connections.
    pub(super) fn discard(&self, direction: Direction) {
        let state = self.state.lock().unwrap();
        for flow in state.flows.iter().filter(|it| it.direction == direction) {
            flow.is_discarded.store(true, Ordering::SeqCst);
        }
    }

    /// Closes the current connections.
    pub(super) fn disconnect(&self) {
        for flow in self.state.lock().unwrap().flows.drain(..) {
            drop(flow.to.shutdown(Shutdown::Both));
        }
    }

    /// Closes all connections until [`Self::heal`].
    pub(super) fn cut(&self) {
        self.state.lock().unwrap().is_down = true;
        self.disconnect();
    }

    /// Like [`Self::cut`], but the current connections stay open, and lose all their traffic.
    pub(super) fn cut_silently(&self) {
        self.state.lock().unwrap().is_down = true;
        self.discard(Direction::ToNode);
        self.discard(Direction::FromNode);
    }

    /// Closes all connections, and those for one database until [`Self::heal`].
    pub(super) fn cut_database(&self, name: &str) {
        self.state.lock().unwrap().cut_request = Some(format!("POST /d/{name}/"));
        self.disconnect();
    }

    pub(super) fn heal(&self) {
        let mut state = self.state.lock().unwrap();
        (state.is_down, state.cut_request) = (false, None);
    }
}

impl State {
    fn is_cut(&self, mount: &TcpStream) -> bool {
        self.cut_request.as_ref().is_some_and(|request| {
            let mut head = vec![0; request.len()];
            mount.peek(&mut head).is_ok() && head == request.as_bytes()
        })
    }

    fn add(&mut self, direction: Direction, from: &TcpStream, to: &TcpStream) {
        drop(to.set_nodelay(true));
        let flow = Arc::new(Flow {
            direction,
            from: from.try_clone().unwrap(),
            to: to.try_clone().unwrap(),
            is_discarded: AtomicBool::new(false),
        });
        self.flows.push(Arc::clone(&flow));
        let delay = self.delay;
        thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(length @ 1..) = (&flow.from).read(&mut buffer) {
                thread::sleep(delay);
                let is_discarded = flow.is_discarded.load(Ordering::SeqCst);
                if !is_discarded && (&flow.to).write_all(&buffer[..length]).is_err() {
                    break;
                }
            }
            drop(flow.to.shutdown(Shutdown::Both));
        });
    }
}
