//! Reaches the archive through a node, for a command that has no URL.

use std::io::{self, Read};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::Value;
use ureq::http::{Method, StatusCode};
use wallaby_archive::{RelayOperation, RelayTransport, Store};

use crate::address::{DATABASES, database_segment, percent_encode};
use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::ClientError;

const PATH: &str = "/wallaby/archive";
/// Longer than a node keeps trying a store that hangs.
const READ_TIMEOUT: Duration = Duration::from_secs(180);

/// Opens the archive of the first node of `--host` that has one.
pub(crate) fn open(flags: &ClusterFlags) -> Result<Store, ClientError> {
    let cluster = Cluster::for_admin(flags)?;
    let mut untried = flags.host.len();
    let description = loop {
        untried = untried.saturating_sub(1);
        match cluster.json(PATH) {
            // The next request goes to the next node.
            Err(ClientError::Rejected {
                status: StatusCode::NOT_FOUND,
                url,
                ..
            }) => {
                if untried == 0 {
                    return Err(ClientError::NoRelay(url));
                }
            }
            described => break described?,
        }
    };
    // Another node may have another archive, so there is no failover.
    let node = Node {
        template: Mutex::new(cluster.observer().with_read_timeout(READ_TIMEOUT)),
        idle: Mutex::default(),
    };
    Ok(Store::relayed(cluster.decode(&description)?, node)?)
}

/// Finds the database that has this name now, or else a deleted one. The archive alone cannot tell
/// them apart, and would have to be asked about every database.
pub(crate) fn find_database(
    flags: &ClusterFlags,
    store: &Store,
    name: &str,
) -> Result<Store, ClientError> {
    let path = format!("{DATABASES}/{}", database_segment(name)?);
    let live = match Cluster::for_admin(flags)?.json(&path) {
        // A cluster that awaits its recovery has no catalog.
        Err(error) if error.is_error_response() => Value::Null,
        live => live?,
    };
    Ok(match live["database"]["DbId"].as_str() {
        Some(id) => store.database(id),
        None => store.find_database(name)?,
    })
}

/// The clients for one node. Each serves one thread at a time.
struct Node {
    template: Mutex<Cluster>,
    idle: Mutex<Vec<Cluster>>,
}

impl RelayTransport for Node {
    fn send(
        &self,
        operation: RelayOperation,
        key: &str,
        after: Option<&str>,
    ) -> io::Result<Box<dyn Read + Send>> {
        let key = percent_encode(key);
        let mut reads = RelayOperation::READS.iter();
        let (method, mut path) = match reads.find(|(_, read)| *read == operation) {
            Some((name, _)) => (Method::GET, format!("{PATH}?{name}={key}")),
            None if operation == RelayOperation::Put => {
                (Method::PUT, format!("{PATH}/mark?key={key}"))
            }
            None => (Method::DELETE, format!("{PATH}/mark?key={key}")),
        };
        path.extend(after.map(|after| format!("&after={}", percent_encode(after))));
        let idle = lock(&self.idle).pop();
        let cluster = idle.unwrap_or_else(|| lock(&self.template).observer());
        let body = cluster.open_body(method, &path);
        lock(&self.idle).push(cluster);
        let body = body.map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Box::new(body.into_reader()))
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
