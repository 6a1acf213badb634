//! What a node is asked, and what became of it.

use std::sync::PoisonError;
use std::time::Duration;

use node::{Level, Node, ReadRequest, Refusal, Request, Served, Shape, Statement, WriteRequest};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::{LinkedCluster, PATIENCE, SharedNode};

/// A node from its start to its end.
#[derive(Clone)]
pub struct Life {
    pub(super) node: Node,
    pub(super) runtime: Handle,
}

impl Life {
    /// Has the node do something, as a request does that has reached it: while the node is paused,
    /// it waits, and with the node it ends without a result.
    pub fn run<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        task: impl FnOnce(Node) -> F,
    ) -> JoinHandle<T> {
        self.runtime.spawn(task(self.node.clone()))
    }
}

/// A request under way.
pub type Pending = JoinHandle<Result<Served, Refusal>>;

impl LinkedCluster {
    /// Runs statements on a node and waits for the outcome.
    ///
    /// # Errors
    ///
    /// What the node refused it with.
    #[track_caller]
    pub fn execute(&self, node: usize, sql: &[&str], timeout: Duration) -> Result<Served, Refusal> {
        self.outcome(self.begin(node, sql, timeout))
    }

    /// Runs statements that are certain to be committed, on a node, as soon as somebody leads.
    ///
    /// # Panics
    ///
    /// When they are not.
    #[track_caller]
    pub fn commit(&self, node: usize, sql: &[&str]) -> Served {
        let served = self.wait("somebody to lead", |cluster| {
            match cluster.execute(node, sql, PATIENCE) {
                Err(refusal @ Refusal::LeaderNotFound) => Err(refusal.to_string()),
                outcome => Ok(outcome),
            }
        });
        let served = served.unwrap_or_else(|refusal| panic!("{sql:?} was refused: {refusal}"));
        assert_eq!(served.reply.error, None);
        for outcome in &served.reply.outcomes {
            if let node::Answer::Failed(why) = &outcome.answer {
                panic!("{sql:?} failed: {why}");
            }
        }
        served
    }

    /// Runs statements on a node without waiting for the outcome.
    #[track_caller]
    pub fn begin(&self, node: usize, sql: &[&str], timeout: Duration) -> Pending {
        let write = WriteRequest::new(request(sql, Shape::Execute), timeout);
        self.at(node, |node| async move { node.execute(write).await })
    }

    /// Has a node do something, as a request does that has reached it: while it is paused, this
    /// waits too, and with the node it ends.
    #[track_caller]
    pub fn at<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        node: usize,
        task: impl FnOnce(Node) -> F,
    ) -> JoinHandle<T> {
        self.life(node).run(task)
    }

    /// The same through the door for reads and writes alike.
    #[track_caller]
    pub fn begin_unified(
        &self,
        node: usize,
        level: Level,
        sql: &[&str],
        timeout: Duration,
    ) -> Pending {
        let read = ReadRequest::new(request(sql, Shape::Unified), level, timeout);
        self.at(node, |node| async move { node.request(read).await })
    }

    /// Begins a read on a node.
    #[track_caller]
    pub fn begin_query(&self, node: usize, level: Level, sql: &str, timeout: Duration) -> Pending {
        let read = ReadRequest::new(request(&[sql], Shape::Query), level, timeout);
        self.at(node, |node| async move { node.query(read).await })
    }

    /// Reads on a node.
    ///
    /// # Errors
    ///
    /// What the node refused it with.
    #[track_caller]
    pub fn query(
        &self,
        node: usize,
        level: Level,
        sql: &str,
        timeout: Duration,
    ) -> Result<Served, Refusal> {
        self.outcome(self.begin_query(node, level, sql, timeout))
    }

    /// Waits for the outcome of something begun.
    ///
    /// # Errors
    ///
    /// What it was refused with.
    ///
    /// # Panics
    ///
    /// When it neither succeeds nor is refused.
    #[track_caller]
    pub fn outcome(&self, pending: Pending) -> Result<Served, Refusal> {
        let patient = async { tokio::time::timeout(PATIENCE * 2, pending).await };
        self.runtime
            .block_on(patient)
            .expect("a request ends after its time-out")
            .expect("requests do not panic")
    }
}

/// The life of a node that goes on now.
#[must_use]
pub fn current(node: &SharedNode) -> Option<Life> {
    node.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// A request of these statements, each by itself.
#[must_use]
pub fn request(sql: &[&str], shape: Shape) -> Request {
    let statement = |sql: &&str| Statement {
        sql: (*sql).to_owned(),
        parameters: Vec::new(),
    };
    Request {
        statements: sql.iter().map(statement).collect(),
        transaction: false,
        shape,
        statement_time_max: None,
        qualify_columns: false,
    }
}
