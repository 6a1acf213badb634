//! Sends requests to the nodes of an in-process cluster.

use std::sync::PoisonError;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use wallaby_replica::Database;
use wallaby_runtime::requests::active_requests::RequestInfo;
use wallaby_runtime::requests::session::{Session, SessionRequest};
use wallaby_runtime::requests::{Level, RequestError, SqlRequest, SqlResponse};
use wallaby_sql::{Program, RequestKind, Statement, Step};

use super::{InProcessCluster, SharedNode, WAIT_TIMEOUT};

/// One run of a node, from start to stop.
#[derive(Clone)]
pub struct Incarnation {
    pub(super) host: wallaby_host::Host,
    pub(super) runtime: Handle,
}

impl Incarnation {
    /// Spawns a task on the node's runtime, like an incoming request. The task is suspended while
    /// the node is paused and never completes if the node is killed.
    pub fn run<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        task: impl FnOnce(Database) -> F,
    ) -> JoinHandle<T> {
        self.runtime.spawn(task(self.host.database().clone()))
    }
}

/// A request in progress.
pub type Pending = JoinHandle<Result<SqlResponse, RequestError>>;

impl InProcessCluster {
    /// Executes statements on a node and waits for the outcome.
    ///
    /// # Errors
    ///
    /// Returns the node's error if the request fails.
    #[track_caller]
    pub fn execute(
        &self,
        node: usize,
        sql: &[&str],
        timeout: Duration,
    ) -> Result<SqlResponse, RequestError> {
        self.outcome(self.begin(node, sql, timeout))
    }

    /// Executes statements that must commit, retrying until there is a leader.
    ///
    /// # Panics
    ///
    /// If the request or any statement fails.
    #[track_caller]
    pub fn commit(&self, node: usize, sql: &[&str]) -> SqlResponse {
        let response = self.wait("a leader", |cluster| {
            match cluster.execute(node, sql, WAIT_TIMEOUT) {
                Err(rejection @ RequestError::LeaderNotFound) => Err(rejection.to_string()),
                outcome => Ok(outcome),
            }
        });
        let response =
            response.unwrap_or_else(|rejection| panic!("{sql:?} was rejected: {rejection}"));
        assert_eq!(response.reply.error, None);
        for outcome in &response.reply.outcomes {
            if let wallaby_sql::StatementResult::Failed(why) = &outcome.result {
                panic!("{sql:?} failed: {why}");
            }
        }
        response
    }

    /// Starts executing statements on a node without waiting for the outcome.
    #[track_caller]
    pub fn begin(&self, node: usize, sql: &[&str], timeout: Duration) -> Pending {
        let write = SqlRequest::new(request(sql, RequestKind::Execute), timeout);
        self.at(node, |node| async move { node.run(write).await })
    }

    /// Spawns a task on a running node. See [`Incarnation::run`].
    #[track_caller]
    pub fn at<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        node: usize,
        task: impl FnOnce(Database) -> F,
    ) -> JoinHandle<T> {
        self.incarnation(node).run(task)
    }

    /// Like [`Self::begin`], for a unified request, which may mix reads and writes.
    #[track_caller]
    pub fn begin_unified(
        &self,
        node: usize,
        level: Level,
        sql: &[&str],
        timeout: Duration,
    ) -> Pending {
        let read = SqlRequest::read(request(sql, RequestKind::Unified), level, timeout);
        self.at(node, |node| async move { node.run(read).await })
    }

    /// Starts a query on a node without waiting for the outcome.
    #[track_caller]
    pub fn begin_query(&self, node: usize, level: Level, sql: &str, timeout: Duration) -> Pending {
        let read = SqlRequest::read(request(&[sql], RequestKind::Query), level, timeout);
        self.at(node, |node| async move { node.run(read).await })
    }

    /// Runs a query on a node and waits for the outcome.
    ///
    /// # Errors
    ///
    /// Returns the node's error if the request fails.
    #[track_caller]
    pub fn query(
        &self,
        node: usize,
        level: Level,
        sql: &str,
        timeout: Duration,
    ) -> Result<SqlResponse, RequestError> {
        self.outcome(self.begin_query(node, level, sql, timeout))
    }

    /// Waits for the outcome of a pending request.
    ///
    /// # Errors
    ///
    /// Returns the node's error if the request fails.
    ///
    /// # Panics
    ///
    /// If the request panics or does not finish in time.
    #[track_caller]
    pub fn outcome(&self, pending: Pending) -> Result<SqlResponse, RequestError> {
        let patient = async { tokio::time::timeout(WAIT_TIMEOUT * 2, pending).await };
        self.runtime
            .block_on(patient)
            .expect("the request outlived its timeout")
            .expect("the request panicked")
    }
}

/// The current incarnation of a node, or `None` if the node is not running.
#[must_use]
pub fn current(node: &SharedNode) -> Option<Incarnation> {
    node.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Builds an anonymous request that continues `session`.
#[must_use]
pub fn session_request(session: Session, steps: Vec<Step>, timeout: Duration) -> SessionRequest {
    let info = RequestInfo {
        client: [127, 0, 0, 1].into(),
        caller: None,
        request: None,
        statements: steps.len(),
        sql: String::new(),
        is_traced: false,
    };
    SessionRequest {
        session,
        steps,
        info,
        timeout,
        is_streamed: false,
        level: None,
        key: None,
    }
}

/// Builds a request that runs the statements without an enclosing transaction.
#[must_use]
pub fn request(sql: &[&str], kind: RequestKind) -> Program {
    let statement = |sql: &&str| Statement {
        sql: (*sql).to_owned(),
        parameters: Vec::new(),
    };
    Program::new(kind, sql.iter().map(statement))
}
