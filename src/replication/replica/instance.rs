//! One database on one machine, from its opening until it is closed or fails.
//!
//! A [`Replica`] passes each request to one of its parts (`requests`), reports its `status` and its
//! `active_requests`, has the leader apply its `flags`, and stops its tasks and threads (`close`).

pub(crate) mod active_requests;
pub(crate) mod close;
pub(crate) mod flags;
pub(crate) mod requests;
mod sessions;
mod status;

use std::sync::{Arc, OnceLock};

use crate::contention::Contention;
use crate::feed::Changes;
use crate::forwarding::router::Router;
use crate::genesis::Genesis;
use crate::health::HealthMonitor;
use crate::intended_size::IntendedSize;
use crate::loads::Loads;
use crate::maintenance::Maintenance;
use crate::mounts::Mounts;
use crate::reads::Reads;
use crate::restore::Restore;
use crate::scrub::Scrubber;
use crate::settings_leader::SettingsLeader;
use crate::transactions::TransactionService;
use wallaby_consensus::group::RaftGroup;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::requests::active_requests::ActiveRequests;
use wallaby_runtime::status::SqliteInfo;
use wallaby_store::open::Store;
use wallaby_store::repair::task;
use wallaby_store::write::WriteQueue;

/// An open database. It only holds its parts together, and none of them refers back to it.
pub(crate) struct Replica {
    pub(crate) env: Environment,
    pub(crate) store: Store,
    pub(crate) group: RaftGroup,
    pub(crate) restore: Arc<Restore>,
    pub(crate) router: Arc<Router>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) settings_leader: Arc<SettingsLeader>,
    pub(crate) intended_size: Arc<IntendedSize>,
    pub(crate) transactions: Arc<TransactionService>,
    pub(crate) contention: Contention,
    pub(crate) loads: Arc<Loads>,
    pub(crate) changes: Arc<Changes>,
    pub(crate) mounts: Arc<Mounts>,
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) monitor: Arc<HealthMonitor>,
    pub(crate) writes: Arc<WriteQueue>,
    pub(crate) scrubber: Arc<Scrubber>,
    pub(crate) sqlite_info: OnceLock<SqliteInfo>,
    pub(crate) active_requests: Arc<ActiveRequests>,
}

impl Replica {
    /// Starts the tasks that run for as long as the replica is open. `was_closed` tells whether its
    /// last opening ended cleanly.
    pub(crate) fn start_tasks(self: &Arc<Self>, was_closed: bool) {
        let Self { env, store, .. } = &**self;
        let tasks = &env.tasks;
        let repair = task::run(
            Arc::clone(&store.repairs),
            Arc::clone(&store.writer_thread),
            Arc::clone(&env.health),
            env.options.data_dir.clone(),
        );
        tasks.spawn("repair pages", repair);
        tasks.spawn("release memory", store.release_memory(&env.health.tenant));
        tasks.spawn("scrub", Arc::clone(&self.scrubber).run(was_closed));
        let genesis = Genesis::new(env, store, &self.group.consensus);
        let creation = genesis.create_database(Arc::clone(&self.restore), store.origin);
        tasks.spawn("create database", creation);
        tasks.spawn("follow flags", flags::follow_flags(Arc::clone(self)));
        tasks.spawn("await restore", Arc::clone(&self.restore).monitor());
        let expiry = Arc::clone(&self.transactions).expire_transactions(Arc::clone(&self.router));
        tasks.spawn("expire transactions", expiry);
        let cleanup = Arc::clone(&self.loads).clean_up(env.health.timers.clone());
        tasks.spawn("clean up after loads", cleanup);
        tasks.spawn("purge", Arc::clone(&self.maintenance).purge_log());
        let discard = Arc::clone(&self.maintenance).discard_corrupt_log(Arc::clone(&self.scrubber));
        tasks.spawn("discard corrupt log", discard);
        self.group.start_tasks(env, store);
        tasks.spawn("check health", Arc::clone(&self.monitor).run());
    }
}
