//! What the parts of a replica are built with.

use std::sync::Arc;

use crate::auth::authorizer::Authorizer;
use crate::config::DatabaseConfig;
use crate::health::Health;
use crate::memory::budgets::Budgets;
use crate::status::counters::{Counters, NodeCounter};
use crate::tasks::Tasks;
use wallaby_transport::Endpoint;

/// The configuration and the services for one opening of a database. Parts take it when they start.
/// Each keeps the handles that its type uses, so that the type's fields show its dependencies.
pub struct Environment {
    /// The configuration of the database.
    pub options: Arc<DatabaseConfig>,
    /// What the database may use.
    pub budgets: Arc<Budgets>,
    /// The state of this opening. Failing it makes the slot reopen the replica.
    pub health: Arc<Health>,
    /// The tasks that end when the replica closes.
    pub tasks: Tasks,
    /// The host's counters.
    pub counters: Arc<Counters<NodeCounter>>,
    /// The users, the audit log and the recent events.
    pub authorizer: Arc<Authorizer>,
    /// The host's endpoint, as this replica uses it.
    pub endpoint: Endpoint,
}
