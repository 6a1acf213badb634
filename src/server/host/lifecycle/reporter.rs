//! Builds the report and the evidence that this node gives the others, and collects their reports.

use std::collections::BTreeMap;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::eviction::Activity;
use super::inventory::Inventory;
use super::machine::{Condition, State};
use super::priority::moved_terms;
use super::table::{ReplicaTable, ReplicaView};
use crate::catalog::DEFAULT_NAME;
use crate::catalog::store::CatalogStore;
use crate::config::HostConfig;
use crate::operations::Operations;
use crate::peers::evidence::{History, RECENT};
use crate::peers::messages::{CrossCheck, Evidence, GetEvidence, Report};
use crate::peers::nodes::{NodeList, Nodes};
use crate::record::{DatabaseId, GroupKey};
use wallaby_replica::Database;
use wallaby_runtime::auth::CredentialStore;
use wallaby_runtime::auth::logins::Logins;
use wallaby_runtime::health::report::{LoadProgress, ScrubAges, VerificationAges};
use wallaby_runtime::status::mounts::MountsStatus;
use wallaby_runtime::tasks::timers::Timer;
use wallaby_transport::GroupId;

/// The source of this node's [`Report`] and [`Evidence`].
pub(crate) struct Reporter {
    default: Database,
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    table: Arc<ReplicaTable>,
    inventory: Arc<Inventory>,
    default_history: Mutex<History>,
    operations: Option<Arc<dyn Operations>>,
    zone: Option<String>,
    leader_priority: Option<NonZeroU8>,
    replicas: usize,
    users: Option<Arc<dyn CredentialStore>>,
    settings: BTreeMap<String, String>,
    /// The nodes that clients of this node are removing, and when each request expires.
    draining: Mutex<BTreeMap<String, Instant>>,
}

impl Reporter {
    pub(crate) fn new(
        default: &Database,
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        table: &Arc<ReplicaTable>,
        inventory: &Arc<Inventory>,
        config: &HostConfig,
    ) -> Arc<Self> {
        Arc::new(Self {
            default: default.clone(),
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            table: Arc::clone(table),
            inventory: Arc::clone(inventory),
            default_history: Mutex::default(),
            operations: config.databases.operations.clone(),
            leader_priority: NonZeroU8::new(config.leader_priority),
            zone: config.databases.zone.clone(),
            replicas: config.databases.replicas,
            users: config.credential_store.clone(),
            settings: config.compared_settings.clone(),
            draining: Mutex::default(),
        })
    }

    /// Reports for the time `period` that `node` is being removed, so that its replicas move away.
    pub(crate) fn mark_draining(&self, node: &str, period: Duration) {
        self.draining
            .lock()
            .insert(node.to_owned(), Instant::now() + period);
    }

    /// Fetches the reports of all nodes, including this one.
    pub(crate) async fn poll(&self) -> Arc<NodeList> {
        let nodes = self.nodes.poll(self.report()).await;
        let voters = nodes.0.values().filter(|node| node.member.voter);
        let timeouts = voters.filter_map(|node| node.report.election_timeout);
        self.default
            .group()
            .set_shortest_election_timeout(timeouts.min());
        nodes
    }

    /// Polls the nodes once per second. Runs until the host closes.
    pub(crate) async fn keep_polling(self: Arc<Self>) {
        loop {
            self.poll().await;
            Timer::Health.wait().await;
        }
    }

    /// Records the history of the default database. Runs until the host closes.
    pub(crate) async fn sample_default(self: Arc<Self>) {
        loop {
            self.default_history.lock().sample(&self.default);
            Timer::Health.wait().await;
        }
    }

    /// Tries the passwords in use on the masked hashes of the other voters. A read replica may have
    /// other users on purpose. Runs until the host closes.
    pub(crate) async fn probe_hashes(self: Arc<Self>, logins: Arc<Logins>) {
        loop {
            Timer::Health.wait().await;
            let ((callers, probes), nodes) = (logins.take_recent(), self.nodes.update());
            let voters = nodes.0.iter().filter(|(_, node)| node.member.voter);
            let mut voters = Vec::from_iter(voters.map(|(name, _)| name.clone()));
            if callers.is_empty() || !voters.contains(self.nodes.own()) {
                continue;
            }
            voters.retain(|name| name != self.nodes.own());
            let request = CrossCheck(probes);
            for name in &voters {
                let hashes = self.nodes.call(name, &request, PROBE_TIMEOUT).await;
                for (caller, masked) in callers.iter().zip(hashes.unwrap_or_default()) {
                    let Some(masked) = masked else { continue };
                    let verdict = logins.probe(caller.clone(), masked).await;
                    let verdict = CrossCheck(Vec::from_iter(verdict));
                    // The voter asks again after the next login if this is lost.
                    drop(self.nodes.call(name, &verdict, PROBE_TIMEOUT).await);
                }
            }
        }
    }

    /// Serves [`CrossCheck`].
    pub(crate) fn cross_check(&self, request: &CrossCheck) -> Vec<Option<String>> {
        let probes = request.0.iter();
        Vec::from_iter(probes.map(|probe| self.users.as_ref()?.cross_check(probe)))
    }

    /// Serves [`GetEvidence`]. Reads no file, so that it works while the disk hangs.
    pub(crate) async fn evidence(&self, request: GetEvidence) -> Evidence {
        // A peer that has just started has not been polled since.
        let is_outdated =
            |id, has_replied| has_replied != Some(true) && request.running.contains(&id);
        let monitor = self.default.monitor();
        let unreachable = monitor.poll_members(&is_outdated, POLL_TIMEOUT).await;
        let mut open = self.table.all();
        for replica in &open {
            self.inventory.sample(replica.key(), replica.database());
        }
        open.retain(|replica| replica.key().uuid != DatabaseId::CATALOG);
        // In this order, a scan or a repair that ends meanwhile cannot make a replica look clean.
        let has_current_inventory = self.inventory.is_current();
        let view = self.table.view(Condition::Dirty);
        let report = Report {
            problems: self.inventory.problems(),
            ..self.report_on(&view)
        };
        let mut replicas = self.inventory.evidence(&view);
        for (key, replica) in &view {
            if let Some((evidence, log)) = replicas.get_mut(&key.id).zip(replica.state.log())
                && let Activity::Pinned(reason) = log.usage().activity
                && log.busy_for(Instant::now().into()) >= RECENT
            {
                evidence.is_pinned = true;
                evidence.holder = Some(format!("{} ({reason})", self.catalog.label(key.uuid)));
            }
        }
        // Without the records, this node cannot wake a replica that is still open at the moment.
        if !self.catalog.is_loaded() {
            replicas.values_mut().for_each(|replica| replica.due = None);
        }
        let mut default = self.default_history.lock();
        default.sample(&self.default);
        replicas.insert(GroupId::DEFAULT, default.evidence());
        let states = view.iter().map(|(key, replica)| (key.id, replica.status()));
        let occupants = open.iter().map(|replica| replica.key().id);
        let mut settings = self.settings.clone();
        settings.extend(self.users.iter().flat_map(|users| users.fingerprints()));
        Evidence {
            settings,
            report,
            is_archived: self.default.config().is_archived,
            election_timeout: self.default.config().election_timeout(),
            verifications: self.verifications(),
            unreachable,
            has_current_inventory,
            states: self.inventory.is_taken().then(|| states.collect()),
            replicas,
            capacity: self.default.restoring().capacity(),
            loads: self.loads(),
            mounts: self.mounts(),
            downloads: self.default.restoring().downloads(),
            may_start_empty: self.default.monitor().may_start_empty(),
            scrubs: self.scrub_ages(),
            occupants: (open.len() >= self.table.policy().open_max).then(|| occupants.collect()),
        }
    }

    fn loads(&self) -> BTreeMap<String, LoadProgress> {
        let named = self.table.all().into_iter().filter_map(|replica| {
            let progress = replica.database().restoring().progress()?;
            Some((
                self.catalog.by_uuid(replica.key().uuid)?.name.to_string(),
                progress,
            ))
        });
        let default = self.default.restoring().progress();
        named
            .chain(default.map(|progress| (DEFAULT_NAME.to_owned(), progress)))
            .collect()
    }

    fn mounts(&self) -> BTreeMap<String, MountsStatus> {
        let named = self.table.all().into_iter().filter_map(|replica| {
            let status = replica.database().monitor().mounts()?;
            let name = self.catalog.by_uuid(replica.key().uuid)?.name.to_string();
            (status.is_leased || !status.mounts.is_empty()).then_some((name, status))
        });
        named.collect()
    }

    fn scrub_ages(&self) -> Option<ScrubAges> {
        if self.default.group().catalog().is_some() && !self.inventory.has_scrub_times() {
            return None;
        }
        let records = self
            .catalog
            .select(|record| record.nodes.contains(self.nodes.own()));
        let keys = records.iter().filter_map(|record| record.key());
        let times = keys.chain(self.catalog.key()).map(|key| {
            let open = self.table.get(key);
            let time = open.and_then(|replica| replica.database().group().scrubbed_at());
            time.or_else(|| self.inventory.scrubbed_at(key))
        });
        let ages = times
            .chain([self.default.group().scrubbed_at()])
            .map(|time| ScrubAges {
                oldest: time.map(|time| time.elapsed().unwrap_or_default()),
                never: usize::from(time.is_none()),
            });
        ages.reduce(ScrubAges::merge)
    }

    fn verifications(&self) -> Option<VerificationAges> {
        let times = self.default.archiving().status()?.verified_at?;
        let records = self.catalog.select(|record| record.deleted_at.is_none());
        let uuids = records.iter().map(|record| record.uuid);
        let uuids = uuids.chain(self.catalog.key().map(|key| key.uuid));
        let ids = uuids.map(|uuid| uuid.to_string());
        let mut ages = VerificationAges::default();
        for id in ids.chain([DEFAULT_NAME.to_owned()]) {
            let age = times.get(&id).map(|at| at.elapsed().unwrap_or_default());
            ages.oldest = ages.oldest.max(age);
            ages.never += usize::from(age.is_none());
        }
        Some(ages)
    }

    pub(crate) fn report(&self) -> Report {
        self.report_on(&self.table.view(Condition::Broken))
    }

    fn report_on(&self, view: &BTreeMap<GroupKey, ReplicaView>) -> Report {
        let status = self.default.monitor().status();
        let broken = view
            .iter()
            .filter(|(_, replica)| replica.condition == Condition::Broken);
        let named = view
            .iter()
            .filter(|(key, _)| key.uuid != DatabaseId::CATALOG);
        let states = named.map(|(_, replica)| &replica.state);
        let logs = states.clone().filter_map(State::log);
        let mut draining = self.draining.lock();
        draining.retain(|_, until| *until > Instant::now());
        Report {
            archive: self
                .operations
                .as_ref()
                .and_then(|operations| operations.view()),
            zone: self.zone.clone(),
            replicas: self.replicas,
            has_users: self.users.is_some(),
            catalog_raft_id: self
                .catalog
                .attached()
                .map(|catalog| catalog.group().raft_id()),
            has_disk_problem: status.low_disk_space.is_some() || status.disk_hung.is_some(),
            open: states.filter(|state| state.has_replica()).count(),
            leaders: logs.filter(|log| log.usage().is_leader).count(),
            broken: broken.map(|(key, _)| key.id).collect(),
            draining: draining.keys().cloned().collect(),
            has_inventory: self.inventory.is_taken(),
            problems: Vec::new(),
            leader_priority: self.leader_priority,
            moved_terms: moved_terms(&self.default, &self.table),
            election_timeout: Some(self.default.config().election_timeout()),
        }
    }
}

/// Half of the time for which the sender of [`GetEvidence`] waits.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
