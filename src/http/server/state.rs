//! What every call can reach: the node, the options, and what callers share.

use std::time::SystemTime;

use http::Request;

use crate::auth::caller;
use crate::auth::origin::Origins;
use crate::handlers::queue::{Queue, QueueStatus};
use crate::server::activity::Visit;
use crate::server::body::Body;
use crate::server::budget::{Budget, Guest};
use crate::server::options::HttpOptions;
use crate::telemetry::calls::Calls;
use crate::telemetry::counters::HttpCounter;
use crate::telemetry::history::History;
use crate::telemetry::otlp::TracedCalls;
use node::{Count, Counters, Node, NodeStatus, blocking};

/// What every call can reach.
pub(crate) struct Server {
    pub(crate) node: Node,
    pub(crate) options: HttpOptions,
    /// The address that the listener is bound to.
    pub(crate) bind_addr: String,
    pub(crate) started: SystemTime,
    pub(crate) counters: Counters<HttpCounter>,
    pub(crate) calls: Calls,
    pub(crate) history: History,
    pub(crate) origins: Origins,
    /// Bytes of long answers that are not sent yet.
    pub(crate) answers: Budget,
    /// Bytes of request bodies.
    pub(crate) bodies: Budget,
    /// `None`: nobody is told of any trace.
    pub(crate) traced: Option<TracedCalls>,
    /// Bytes on the disk of data to be loaded.
    pub(crate) uploads: Budget,
    /// Writes that were accepted and are yet to be sent.
    pub(crate) queue: Queue,
}

impl Server {
    /// For whom the shares of a call are counted.
    pub(crate) fn guest(&self, request: &Request<Body>) -> Guest {
        if let Some(users) = &self.options.users
            && let Some(caller) = caller::credentials(request.headers())
            && users.know(&caller)
        {
            return Guest::User(caller.username);
        }
        Guest::at(Visit::of(request).address())
    }

    /// How URLs of this node begin, and those of its peers: TLS is on everywhere or nowhere.
    pub(crate) fn scheme(&self) -> &'static str {
        if self.options.tls.is_some() {
            "https"
        } else {
            "http"
        }
    }

    /// The URL of a node's HTTP interface, without a path.
    pub(crate) fn url(&self, http_addr: &str) -> String {
        format!("{}://{http_addr}", self.scheme())
    }

    /// What the node says of itself. It looks at files for that, and a disk may hang.
    pub(crate) async fn status(&self) -> NodeStatus {
        let node = self.node.clone();
        blocking(move || node.status()).await
    }

    /// Everything that is counted, here and by the node.
    pub(crate) fn counts(&self, status: &NodeStatus) -> Vec<Count> {
        let mut counts = self.counters.all();
        counts.extend(self.node.counters().all());
        counts.extend_from_slice(&status.stages);
        counts.push(Count {
            map: "cluster",
            name: "num_client_force_new_conn",
            about: "Connections to peers that were found closed, and made again.",
            value: status.redialed,
        });
        counts
    }

    /// The state of the queue of writes.
    pub(crate) fn queue_status(&self) -> QueueStatus {
        self.queue.status()
    }
}
