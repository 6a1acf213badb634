//! Tests of the harness's virtual switch between network namespaces.
//!
//! Each link fault must affect real UDP datagrams as specified, and only in the configured
//! direction.
//!
//! If namespaces are unavailable, the tests are skipped with a message on stderr. With
//! `WAL_NETWORK=namespaces` they fail instead.

use std::fs::File;
use std::net::UdpSocket;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use wal_tests::network::{LinkConditions, Switched, addresses_at};

/// Datagrams per burst. They all fit in the receive buffer of a socket that is not being read.
const NUMBERS: u32 = 200;

struct Pair {
    switched: Switched,
    /// One per node.
    sockets: Vec<UdpSocket>,
}

impl Pair {
    fn open() -> Option<Self> {
        let switched = Switched::open_if_possible(2, 7)?;
        let sockets = (0..2).map(|node| socket(&switched, node)).collect();
        Some(Self { switched, sockets })
    }

    fn set(&self, conduct: LinkConditions) {
        self.switched.set(0, 1, conduct);
    }

    /// Sends numbered datagrams from node 0 to node 1 and returns the numbers in arrival order. A
    /// corrupt datagram yields `None`.
    fn send_numbers(&self) -> Vec<Option<u32>> {
        let (_, to) = addresses_at(self.switched.address(1));
        for number in 0..NUMBERS {
            self.sockets[0].send_to(&datagram(number), to).unwrap();
            // Pace the sends so that the interface queue never fills.
            std::thread::sleep(Duration::from_micros(200));
        }
        self.received()
    }

    /// Waits until the switch is idle, then drains the socket of node 1.
    fn received(&self) -> Vec<Option<u32>> {
        self.switched.wait_idle();
        let mut buffer = [0; 200];
        let mut found = Vec::new();
        while let Ok((length, _)) = self.sockets[1].recv_from(&mut buffer) {
            let number = u32::from_le_bytes(buffer[..4].try_into().unwrap());
            found.push((buffer[..length] == datagram(number)).then_some(number));
        }
        found
    }
}

/// Binds a socket in the network namespace of `node`.
fn socket(switched: &Switched, node: usize) -> UdpSocket {
    let (_, own) = addresses_at(switched.address(node));
    let namespace = File::open(format!("/run/netns/{}", switched.namespace(node))).unwrap();
    // Entering a namespace affects the calling thread, so use a temporary one. The socket stays in
    // the namespace.
    let open = move || {
        let kind = Some(LinkNameSpaceType::Network);
        move_into_link_name_space(namespace.as_fd(), kind).unwrap();
        let socket = UdpSocket::bind(own).unwrap();
        let quiet = Duration::from_millis(300);
        socket.set_read_timeout(Some(quiet)).unwrap();
        socket
    };
    std::thread::spawn(open).join().unwrap()
}

/// Repeats the number, so that a flipped bit cannot produce another valid datagram.
fn datagram(number: u32) -> Vec<u8> {
    number.to_le_bytes().repeat(25)
}

fn in_order() -> Vec<Option<u32>> {
    (0..NUMBERS).map(Some).collect()
}

#[test]
#[ignore = "root: cargo test-all"]
fn open_link_delivers_once_and_in_order() {
    let Some(pair) = Pair::open() else { return };
    assert_eq!(pair.send_numbers(), in_order());
    assert_eq!(pair.switched.counts().lost, 0);
}

#[test]
#[ignore = "root: cargo test-all"]
fn cut_link_drops_only_one_direction() {
    let Some(pair) = Pair::open() else { return };
    pair.set(LinkConditions::CUT);
    assert_eq!(pair.send_numbers(), []);
    let (_, to) = addresses_at(pair.switched.address(0));
    pair.sockets[1].send_to(&datagram(5), to).unwrap();
    pair.switched.wait_idle();
    assert!(pair.sockets[0].recv_from(&mut [0; 200]).is_ok());
    pair.set(LinkConditions::OPEN);
    assert_eq!(pair.send_numbers(), in_order());
}

#[test]
#[ignore = "root: cargo test-all"]
fn held_link_buffers_until_opened() {
    let Some(pair) = Pair::open() else { return };
    let hold = LinkConditions {
        hold: true,
        ..LinkConditions::OPEN
    };
    pair.set(hold);
    assert_eq!(pair.send_numbers(), []);
    pair.set(LinkConditions::OPEN);
    assert_eq!(pair.received(), in_order());
}

#[test]
#[ignore = "root: cargo test-all"]
fn link_drops_and_duplicates_datagrams() {
    let Some(pair) = Pair::open() else { return };
    let lossy = LinkConditions {
        loss: 50,
        ..LinkConditions::OPEN
    };
    pair.set(lossy);
    let found = pair.send_numbers();
    assert!((50..150).contains(&found.len()), "{} of 200", found.len());
    assert!(found.is_sorted(), "surviving datagrams must be in order");
    let twice = LinkConditions {
        duplicate: 50,
        ..LinkConditions::OPEN
    };
    pair.set(twice);
    let found = pair.send_numbers();
    assert!((250..350).contains(&found.len()), "{} of 200", found.len());
    assert!(found.is_sorted() && found.first() == Some(&Some(0)));
}

#[test]
#[ignore = "root: cargo test-all"]
fn reordering_changes_only_the_order() {
    let Some(pair) = Pair::open() else { return };
    let conducts = [
        LinkConditions {
            reorder: 30,
            ..LinkConditions::OPEN
        },
        LinkConditions {
            jitter: Duration::from_millis(20),
            ..LinkConditions::OPEN
        },
    ];
    for conduct in conducts {
        pair.set(conduct);
        let mut found = pair.send_numbers();
        assert!(!found.is_sorted(), "{conduct:?}");
        found.sort_unstable();
        assert_eq!(found, in_order(), "{conduct:?}");
    }
}

#[test]
#[ignore = "root: cargo test-all"]
fn corrupt_datagrams_reach_the_receiver() {
    let Some(pair) = Pair::open() else { return };
    let corrupt = LinkConditions {
        corrupt: 50,
        ..LinkConditions::OPEN
    };
    pair.set(corrupt);
    let found = pair.send_numbers();
    assert_eq!(found.len(), 200, "no datagram may be lost");
    let corrupted = found.iter().filter(|number| number.is_none()).count();
    assert!((50..150).contains(&corrupted), "{corrupted} of 200");
    assert_eq!(pair.switched.counts().corrupted, corrupted);
}

#[test]
#[ignore = "root: cargo test-all"]
fn delay_and_rate_limit_slow_delivery() {
    let Some(pair) = Pair::open() else { return };
    let slow = LinkConditions {
        delay: Duration::from_millis(100),
        ..LinkConditions::OPEN
    };
    pair.set(slow);
    let (_, to) = addresses_at(pair.switched.address(1));
    let begin = Instant::now();
    pair.sockets[0].send_to(&datagram(1), to).unwrap();
    pair.switched.wait_idle();
    pair.sockets[1].recv_from(&mut [0; 200]).unwrap();
    assert!(begin.elapsed() >= slow.delay);
    let narrow = LinkConditions {
        bytes_per_second: Some(10_000),
        ..LinkConditions::OPEN
    };
    pair.set(narrow);
    // At 142 bytes each, 20 datagrams take 284 ms. Most of a burst of 200 overflows the queue.
    let begin = Instant::now();
    for number in 0..20 {
        pair.sockets[0].send_to(&datagram(number), to).unwrap();
    }
    pair.switched.wait_idle();
    for number in 0..20 {
        let mut buffer = [0; 200];
        pair.sockets[1].recv_from(&mut buffer).unwrap();
        assert_eq!(buffer[..4], u32::to_le_bytes(number));
    }
    assert!(begin.elapsed() >= Duration::from_millis(280));
    for number in 0..NUMBERS {
        pair.sockets[0].send_to(&datagram(number), to).unwrap();
    }
    assert!(pair.received().len() < 100);
}
