//! The server state shared by all requests: the node, the options, the budgets and the counters.

use std::time::SystemTime;

use http::Request;

use crate::auth::origin::OriginPolicy;
use crate::handlers::queue::{Queue, QueueStatus};
use crate::server::activity::RequestContext;
use crate::server::body::Body;
use crate::server::budget::{Budget, ClientId};
use crate::server::options::HttpOptions;
use crate::telemetry::counters::HttpCounter;
use crate::telemetry::history::History;
use crate::telemetry::latency::RequestLatency;
use crate::telemetry::otlp::RequestTracer;
use host::Host;
use replica::{Client, Count, Counters, Database, NodeStatus};

/// The state that every handler can access.
pub(crate) struct Server {
    pub(crate) host: Host,
    pub(crate) database: Database,
    pub(crate) options: HttpOptions,
    /// The address that the listener is bound to.
    pub(crate) bind_addr: String,
    pub(crate) started: SystemTime,
    pub(crate) counters: Counters<HttpCounter>,
    pub(crate) latency: RequestLatency,
    pub(crate) history: History,
    pub(crate) origins: OriginPolicy,
    /// The budget for large responses that are not fully sent, in bytes.
    pub(crate) responses: Budget,
    /// The budget for request bodies, in bytes.
    pub(crate) bodies: Budget,
    /// `None` if tracing is disabled.
    pub(crate) traced: Option<RequestTracer>,
    /// The budget for the disk space of uploads, in bytes.
    pub(crate) uploads: Budget,
    /// Accepted writes that have not been sent to the leader yet.
    pub(crate) queue: Queue,
}

impl Server {
    /// The client to which a request's leases are charged: its user if authenticated, otherwise its
    /// address.
    pub(crate) fn client_id(&self, request: &Request<Body>) -> ClientId {
        if let Some(user) = Client::current().as_ref().and_then(Client::user) {
            return ClientId::User(user.to_owned());
        }
        ClientId::at(RequestContext::of(request).address())
    }

    /// The URL scheme of this node and its peers. TLS must be enabled on all nodes or on none.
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

    /// Returns the node's status, promptly even if the disk hangs.
    pub(crate) async fn status(&self) -> NodeStatus {
        self.database.monitor().measure_disk().await;
        self.database.monitor().status()
    }

    /// Returns all counters of the HTTP server and the node.
    pub(crate) fn counts(&self, status: &NodeStatus) -> Vec<Count> {
        let mut counts = self.counters.all();
        counts.extend(self.database.counters().all());
        counts.extend(self.database.outcomes().counts());
        counts.extend_from_slice(&status.stages);
        for report in &self.options.reports {
            counts.extend((report.counts)());
        }
        counts.push(Count {
            map: "cluster",
            name: "num_client_force_new_conn",
            about: "Total peer connections that were found closed and re-established.",
            value: status.redialed,
        });
        counts
    }

    /// Returns the state of the write queue.
    pub(crate) fn queue_status(&self) -> QueueStatus {
        self.queue.status()
    }
}
