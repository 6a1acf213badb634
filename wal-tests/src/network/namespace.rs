//! Linux network namespaces that give each node its own IP address and TAP interface.
//!
//! ```text
//!   namespace of node 1      namespace of node 2      namespace of the test
//!     198.18.S.1               198.18.S.2               198.18.S.254
//!        TAP                      TAP                      TAP
//!         |                        |                        |
//!         +------------------- the switch ------------------+
//! ```
//!
//! The neighbor (ARP) tables are static. A dropped ARP request would surface as a socket error on
//! the node instead of as packet loss.

use std::fmt::Write as _;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};

use tappers::{Interface, Tap};

use super::frame::hardware_address;
use crate::ports::take;

/// The namespaces of one test. They are deleted on drop, and live on while a process uses them.
pub(super) struct Namespaces {
    subnet: u8,
    nodes: usize,
    /// Reserves the subnet against other test processes.
    _taken: OwnedFd,
}

impl Namespaces {
    /// Creates one namespace per node. Returns the nodes' TAP devices, followed by the device of
    /// the test process.
    ///
    /// # Errors
    ///
    /// Fails without root, without iproute2, or if a namespace or device cannot be created.
    pub(super) fn create(nodes: usize) -> Result<(Self, Vec<Tap>), String> {
        if !rustix::process::geteuid().is_root() {
            return Err("root is required".to_owned());
        }
        ip(&["-V"])?;
        let (subnet, taken) = reserve_subnet()?;
        let namespaces = Self {
            subnet,
            nodes,
            _taken: taken,
        };
        let mut devices = Vec::new();
        for port in 0..=nodes {
            if port < nodes {
                let name = namespaces.name(port);
                // A killed process may have left the namespace behind.
                let _ = ip(&["netns", "delete", &name]);
                ip(&["netns", "add", &name])?;
            }
            devices.push(namespaces.create_device(port)?);
        }
        Ok((namespaces, devices))
    }

    /// The name of a node's namespace.
    pub(super) fn name(&self, node: usize) -> String {
        format!("wallaby-{}-{}", self.subnet, node + 1)
    }

    /// The IP address of a switch port: a node or the test process.
    pub(super) fn address(&self, port: usize) -> Ipv4Addr {
        let last = if port == self.nodes { 254 } else { port + 1 };
        let last = u8::try_from(last).expect("too many nodes");
        Ipv4Addr::new(198, 18, self.subnet, last)
    }

    /// The subnet number, which is also part of the MAC addresses.
    pub(super) fn subnet(&self) -> u8 {
        self.subnet
    }

    /// Creates and configures the TAP device of a switch port.
    fn create_device(&self, port: usize) -> Result<Tap, String> {
        let device_name = format!("wal{}p{}", self.subnet, port + 1);
        let device = open_tap(&device_name).map_err(|error| format!("{device_name}: {error}"))?;
        let hardware = |port| {
            let bytes = hardware_address(self.subnet, port);
            bytes.map(|byte| format!("{byte:02x}")).join(":")
        };
        let mut batch = format!(
            "link set dev {device_name} address {} addrgenmode none\n\
             address add {}/24 dev {device_name}\n\
             link set dev {device_name} up\n",
            hardware(port),
            self.address(port),
        );
        for other in (0..=self.nodes).filter(|&other| other != port) {
            let address = self.address(other);
            let lladdr = hardware(other);
            writeln!(
                batch,
                "neighbor replace {address} lladdr {lladdr} dev {device_name} nud permanent"
            )
            .expect("writing to a string");
        }
        if port == self.nodes {
            ip_batch(&[], &batch)?;
        } else {
            let name = self.name(port);
            ip(&["link", "set", "dev", &device_name, "netns", &name])?;
            let batch = format!("link set dev lo up\n{batch}");
            ip_batch(&["-netns", &name], &batch)?;
        }
        Ok(device)
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for node in 0..self.nodes {
            // Deletion fails if the namespace was never created.
            let _ = ip(&["netns", "delete", &self.name(node)]);
        }
    }
}

/// Creates a non-blocking TAP device.
fn open_tap(name: &str) -> std::io::Result<Tap> {
    let mut open_tap = Tap::new_named(Interface::new(name)?)?;
    open_tap.set_nonblocking(true)?;
    Ok(open_tap)
}

/// Reserves a subnet of the benchmarking range (RFC 2544) until the descriptor is dropped.
fn reserve_subnet() -> Result<(u8, OwnedFd), String> {
    let mut subnets = 0..=u8::MAX;
    let taken = subnets.find_map(|subnet| Some((subnet, take(&format!("subnet-{subnet}"))?)));
    taken.ok_or_else(|| "all subnets are taken".to_owned())
}

/// Runs iproute2's `ip`.
fn ip(arguments: &[&str]) -> Result<(), String> {
    ip_batch(arguments, "")
}

/// Runs `ip`, passing `batch` on stdin unless it is empty.
fn ip_batch(arguments: &[&str], batch: &str) -> Result<(), String> {
    let mut command = Command::new("ip");
    command.args(arguments);
    if !batch.is_empty() {
        command.args(["-batch", "-"]);
    }
    let child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = child.map_err(|error| format!("ip: {error}"))?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    // If `ip` exits without reading, its stderr explains why.
    let _ = stdin.write_all(batch.as_bytes());
    drop(stdin);
    let output = child
        .wait_with_output()
        .map_err(|error| error.to_string())?;
    if output.status.success() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(format!("ip {}: {}", arguments.join(" "), why.trim()))
}
