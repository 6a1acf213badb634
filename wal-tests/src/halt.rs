//! Halt points, which stop a node at a chosen log line. A test can then inspect or modify the
//! node's files, or kill the node, at exactly that step.
//!
//! `node_with_faults` logs through [`Log`], which sends SIGSTOP to its own process when a line
//! matches the armed [`Halt`]. A halt point is armed at startup through the environment variable
//! [`VARIABLE`], or later through the control socket. A *panic point* is the same, except that the
//! thread that logs the line panics.

use std::fmt;
use std::io::{self, Write};
use std::str::FromStr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, waitid};

use crate::cluster::ProcessCluster;
use crate::faulty_cluster::control;

/// The environment variable that arms a halt point at startup.
pub const VARIABLE: &str = "WAL_HALT_AT";

/// A halt point: the nth log line that contains a given text.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Halt {
    /// The number of the matching line, counted from 1.
    pub number: usize,
    /// The text to match.
    pub text: String,
}

impl Halt {
    /// Creates a halt point at the `number`-th line that contains `text`, counted from 1.
    #[must_use]
    pub fn at(number: usize, text: &str) -> Self {
        let text = text.to_owned();
        Self { number, text }
    }
}

impl fmt::Display for Halt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.number, self.text)
    }
}

impl FromStr for Halt {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let halt = text.split_once(' ').and_then(|(number, text)| {
            let number = number.parse().ok().filter(|number| *number > 0)?;
            Some(Self::at(number, text))
        });
        halt.ok_or_else(|| format!("invalid halt point {text:?}"))
    }
}

static ARMED: Mutex<Option<Halt>> = Mutex::new(None);

/// Arms a halt point in this process. It triggers once.
pub fn arm(halt: Halt) {
    *ARMED.lock().unwrap_or_else(PoisonError::into_inner) = Some(halt);
}

static PANIC_AT: Mutex<Option<Halt>> = Mutex::new(None);

/// Arms a panic point in this process. It triggers once.
pub fn arm_panic(text: &str) {
    *PANIC_AT.lock().unwrap_or_else(PoisonError::into_inner) = Some(Halt::at(1, text));
}

/// A log writer that writes to stderr and checks each line against the armed halt point.
#[derive(Debug)]
pub struct Log;

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        io::stderr().write_all(line)?;
        let text = String::from_utf8_lossy(line);
        #[cfg(target_os = "linux")]
        if text.contains("reopening the database") {
            crate::recorder::record_reopening();
        }
        assert!(!is_reached(&PANIC_AT, &text), "an injected panic");
        if is_reached(&ARMED, &text) {
            kill_process(getpid(), Signal::STOP)?;
            // The signal may be delivered to another thread, so wait for it to take effect.
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn is_reached(point: &Mutex<Option<Halt>>, line: &str) -> bool {
    let mut armed = point.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(halt) = armed.as_mut().filter(|halt| line.contains(&halt.text)) else {
        return false;
    };
    halt.number -= 1;
    let is_reached = halt.number == 0;
    if is_reached {
        *armed = None;
    }
    is_reached
}

/// Starts a node and waits until it halts. The cluster then treats the node as paused.
///
/// # Panics
///
/// If the node does not reach the halt point.
#[track_caller]
pub fn start(cluster: &mut ProcessCluster, node: usize, halt: &Halt) {
    cluster.set_variable(VARIABLE, &halt.to_string());
    cluster.start_node(node);
    cluster.set_variable(VARIABLE, "");
    wait(cluster, node, halt);
}

/// Arms a halt point in a running node.
///
/// # Panics
///
/// If the node does not confirm the command.
#[track_caller]
pub fn arm_running(cluster: &ProcessCluster, node: usize, halt: &Halt) {
    let answer = control(cluster, node, &format!("halt {halt}"));
    assert_eq!(answer.as_deref(), Some("ok"));
}

/// Waits until a node halts. The cluster then treats the node as paused.
///
/// # Panics
///
/// If the node does not reach the halt point.
#[track_caller]
pub fn wait(cluster: &mut ProcessCluster, node: usize, halt: &Halt) {
    let process = i32::try_from(cluster.process_id(node)).ok();
    let process = process.and_then(Pid::from_raw).expect("invalid process ID");
    let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    cluster.wait(&format!("a halt at {halt}"), |_| {
        match waitid(WaitId::Pid(process), options) {
            Ok(Some(status)) if status.stopped() => Ok(()),
            Ok(_) => Err("the node is running".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    });
    cluster.pause(node);
}
