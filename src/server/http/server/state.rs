//! The state that handlers use: a database, and the node, options, budgets and counters that all
//! requests share.

use std::ops::Deref;
use std::sync::Arc;
use std::time::SystemTime;

use http::Request;
use tokio::sync::Semaphore;

use crate::auth::origin::OriginPolicy;
use crate::handlers::queue::QueuedWrites;
use crate::handlers::queues::Queues;
use crate::server::activity::RequestContext;
use crate::server::body::Body;
use crate::server::budget::{Budget, ClientId};
use crate::server::options::HttpOptions;
use crate::telemetry::counters::HttpCounter;
use crate::telemetry::history::History;
use crate::telemetry::latency::RequestLatency;
use crate::telemetry::otlp::RequestTracer;
use wallaby_host::{DatabaseError, DatabaseGuard, DatabaseId, DatabaseRecord, Host};
use wallaby_replica::Database;
use wallaby_runtime::auth::client::Client;
use wallaby_runtime::memory::pool::Shares;
use wallaby_runtime::status::NodeStatus;
use wallaby_runtime::status::counters::{Count, Counters};

/// The server as the handlers of one database see it. Each request for a named database has its
/// own, so that nothing is kept for a database that sleeps.
pub(crate) struct Server {
    resources: Arc<ServerResources>,
    pub(crate) database: Database,
    /// The catalog's record of the database. The default database has none.
    pub(crate) record: Option<Arc<DatabaseRecord>>,
    /// Keeps a named database awake for as long as a handler or a response uses this server.
    guard: Option<DatabaseGuard>,
}

/// The state that does not depend on the database.
pub(crate) struct ServerResources {
    pub(crate) host: Host,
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
    pub(crate) queues: Queues,
    /// The requests that this node is forwarding to the replicas of named databases.
    pub(crate) tunnels: Shares<DatabaseId>,
    /// The requests for named databases that await their response. A write cannot be evicted, so
    /// those of one database could otherwise hold all connections.
    pub(crate) requests: Shares<DatabaseId>,
    /// Limits the requests that read or change the archive.
    pub(crate) relayed: Arc<Semaphore>,
}

impl Deref for Server {
    type Target = ServerResources;

    fn deref(&self) -> &ServerResources {
        &self.resources
    }
}

impl Server {
    /// Creates the server of the default database.
    pub(crate) fn new(resources: ServerResources) -> Self {
        Self {
            database: resources.host.database().clone(),
            resources: Arc::new(resources),
            record: None,
            guard: None,
        }
    }

    /// Returns the server of a named database.
    pub(crate) fn for_database(&self, record: Arc<DatabaseRecord>, guard: DatabaseGuard) -> Self {
        Self {
            resources: Arc::clone(&self.resources),
            database: Database::clone(&guard),
            record: Some(record),
            guard: Some(guard),
        }
    }

    /// The client to which a request's leases are charged: its named database, or else its user if
    /// authenticated, or else its address.
    pub(crate) fn client_id(&self, request: &Request<Body>) -> ClientId {
        if let Some(record) = &self.record {
            return ClientId::Database(record.uuid);
        }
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

    /// The URL of this database on a node. Clients drop a last segment that no slash follows.
    pub(crate) fn database_url(&self, http_addr: &str) -> String {
        match &self.record {
            Some(record) => format!("{}/d/{}/", self.url(http_addr), record.name),
            None => self.url(http_addr),
        }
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

    /// Returns the guard that a queued write must hold, if the database can sleep or move.
    pub(crate) fn guard_queued_write(&self) -> Result<Option<DatabaseGuard>, DatabaseError> {
        let databases = self.host.databases();
        let guard = self.guard.as_ref();
        guard
            .map(|guard| databases.guard_queued_write(guard))
            .transpose()
    }

    /// Returns the write queue of this database.
    pub(crate) fn queue(&self) -> Arc<QueuedWrites> {
        self.queues
            .of(self.record.as_ref().map(|record| record.uuid))
    }
}
