//! Smoke test for a release binary.

use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use check::BoxError;
use check::scratch::Scratch;

use super::binary::Architecture;
use super::node::Node;

/// Checks that the binary has symbols, and that a node becomes ready and stops promptly on SIGTERM.
pub(crate) fn check(architecture: Architecture, binary: &Path) -> Result<(), BoxError> {
    let name = binary.display();
    let bytes = fs::read(binary).map_err(|error| format!("cannot test {name}: {error}"))?;
    if !bytes.windows(MANGLED.len()).any(|it| it == MANGLED) {
        return Err(format!("{name} has no symbols, so a panic would print no backtrace").into());
    }
    let data = Scratch::open()?.disk.join("data");
    let node = Node::start(&mut architecture.command(binary), &data)?;
    // Let the node settle, so that the shutdown of an idle node is measured.
    thread::sleep(Duration::from_secs(3));
    let time = node.stop(STOP_MAX)?;
    println!("== smoke test passed; stopped after {time:.2?}");
    Ok(())
}

/// A crate name with its length in front, as it occurs only in mangled symbols.
const MANGLED: &[u8] = b"15wallaby_replica";
const STOP_MAX: Duration = Duration::from_secs(5);
