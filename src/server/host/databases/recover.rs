//! `wallaby recover`: plans and performs the recovery of all databases that have lost their quorum,
//! whose replicas have diverged, or whose archive is ahead.
//!
//! A plan changes nothing, and needs neither a leader nor the catalog. The client then has each
//! database recovered in turn: the default one, the catalog, and the named ones. Each recovery
//! compares the copies again, and fails if it would lose other commits than the plan has shown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::timeout;

use super::admin::DatabasesAdmin;
use crate::catalog::store::CatalogStore;
use crate::catalog::{CATALOG_NAME, DEFAULT_NAME};
use crate::error::{DatabaseError, Result};
use crate::groups::catalog_group::CatalogBootstrapper;
use crate::lifecycle::reporter::Reporter;
use crate::operations::Operations;
use crate::peers::messages::{
    COPY_TIMEOUT, Follow, ListDiverged, Presence, RecoverCatalog, RecoverFrom, Refound, Resume,
    SetAside, Survivor,
};
use crate::peers::nodes::{Nodes, Roster};
use crate::record::{DatabaseId, DatabaseRecord, DatabaseState, GroupKey, Source};
use crate::recovery::adoption::Adopter;
use crate::recovery::comparison::{ARCHIVE_TIMEOUT, Choice, Copies, Obstacle};
use crate::recovery::in_progress;
use crate::recovery::refounding::Refounder;
use crate::recovery::roll_call::{RollCall, ask};
use crate::recovery::survivors::Survivors;
use wallaby_api::recover::{Confirmed, DatabasePlan, Plan, RecoverRequest};
use wallaby_replica::Database;
use wallaby_replica::rebuild::Aside;
use wallaby_runtime::start::{Order, Peers};
use wallaby_transport::GroupId;

/// Serves the requests of `wallaby recover`, on any node.
pub(crate) struct Recoverer {
    pub(super) default: Database,
    pub(super) admin: Arc<DatabasesAdmin>,
    pub(super) catalog: Arc<CatalogStore>,
    pub(super) nodes: Arc<Nodes>,
    pub(super) reporter: Arc<Reporter>,
    pub(super) survivors: Arc<Survivors>,
    pub(super) adopter: Arc<Adopter>,
    pub(super) refounder: Arc<Refounder>,
    pub(super) catalog_bootstrapper: Arc<CatalogBootstrapper>,
    pub(super) operations: Option<Arc<dyn Operations>>,
}

/// One request, and the nodes that take part in it.
struct Attempt<'a> {
    recoverer: &'a Recoverer,
    call: RollCall,
    /// The only database to consider.
    only: Option<&'a str>,
    from: Option<RecoverFrom>,
    /// The groups with a replica that does not follow its leader.
    diverged: BTreeSet<GroupId>,
}

impl Recoverer {
    /// Returns the plan, or performs the part of it that the request confirms.
    pub(crate) async fn serve(&self, request: &RecoverRequest) -> Result<Plan> {
        if request.resume {
            return self.resume().await;
        } else if let Some(reason) = self.default.monitor().refusal() {
            return Err(DatabaseError::Invalid(reason.to_string()));
        }
        let call = RollCall::take(&self.nodes, self.refounder.presence().await).await?;
        if let Some(busy) = call.survivors.values().find(|node| node.is_recovering) {
            return Err(in_progress(&busy.name));
        }
        let lost = &request.lost;
        // An empty node that has taken the name of a lost one does not bring it back.
        let is_named = |node: &&Presence| {
            let has_data = node.log_index.is_some() || node.awaits_rebuild;
            (has_data && lost.contains(&node.name)) || lost.contains(&node.raft_addr)
        };
        // When the command is repeated, replacements may have joined under those names.
        let is_repeated = call.has_quorum() && call.any(|node| node.standing.is_recovered);
        if let Some(node) = call.survivors.values().find(is_named)
            && !is_repeated
        {
            return Err(DatabaseError::Invalid(format!(
                "node {} responds, so it is not lost; stop it, or remove it from --lost",
                node.name
            )));
        }
        let mut plan = Plan {
            survivors: call.survivors.keys().cloned().collect(),
            silent: call.silent.clone(),
            unexplained: Vec::from_iter(
                call.silent.iter().filter(|it| !lost.contains(it)).cloned(),
            ),
            joining: call.joining(),
            aside: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            ..Plan::default()
        };
        let mut attempt = Attempt {
            recoverer: self,
            call,
            only: request.database.as_deref(),
            from: request.from.as_deref().map(RecoverFrom::named),
            diverged: BTreeSet::new(),
        };
        match (&request.confirmed, plan.unexplained.first()) {
            (None, Some(_)) => {}
            (None, None) => plan.databases = attempt.plan().await?,
            (Some(confirmed), None) => plan.notes = attempt.perform(confirmed).await?,
            (Some(_), Some(node)) => {
                let reason = format!("node {node} does not respond, and is not named as lost");
                return Err(DatabaseError::Unavailable(reason));
            }
        }
        Ok(plan)
    }

    /// Has all members serve again in spite of the successor that this node has met.
    async fn resume(&self) -> Result<Plan> {
        let facts = self.default.group().start().facts();
        let ((Order::Stop(successor), _) | (_, Peers::Successor(successor))) =
            (facts.order, facts.peers)
        else {
            return Err(DatabaseError::Invalid(NOT_STOPPED.to_owned()));
        };
        let members = self.default.group().members();
        if ask(&self.nodes, &successor.addr).await.is_err() {
            return Err(DatabaseError::Invalid(format!(
                "the recovered cluster still runs at {}, and both would accept writes; stop all \
                 its nodes, and repeat the command",
                successor.addr
            )));
        }
        let addrs = members.iter().map(|it| (&it.name, &it.raft_addr));
        let (roster, request) = (&self.nodes.roster_at(addrs), &Resume(successor));
        let calls = members.iter().map(|member| async move {
            let local = Box::pin(self.refounder.resume(request.clone()));
            let resumed = roster.call_or(&member.name, request, RESUME_TIMEOUT, local);
            (member.name.clone(), resumed.await)
        });
        let mut plan = Plan::default();
        for (name, resumed) in join_all(calls).await {
            match resumed {
                Ok(()) => plan.survivors.push(name),
                Err(error) if name == *self.nodes.own() => return Err(error),
                Err(_) => plan.silent.push(name),
            }
        }
        Ok(plan)
    }
}

impl Attempt<'_> {
    fn includes(&self, name: &str) -> bool {
        self.only.is_none_or(|only| only == name)
    }

    const fn roster(&self) -> &Roster {
        &self.call.roster
    }

    async fn gather(
        &self,
        key: Option<GroupKey>,
        found: Vec<(String, Survivor)>,
    ) -> Result<Copies> {
        let Recoverer {
            survivors,
            operations,
            ..
        } = self.recoverer;
        let (nodes, from) = ((&**survivors, self.roster()), self.from.as_ref());
        Copies::gather(nodes, operations.as_deref(), key, found, from).await
    }

    fn choose<'c>(&self, name: &str, copies: &'c Copies) -> Result<Choice<'c>, Obstacle> {
        copies.choose(self.from.as_ref(), self.only == Some(name))
    }

    fn describe(&self, name: &str, copies: &Copies) -> DatabasePlan {
        copies.plan(name, &self.choose(name, copies))
    }

    async fn plan(&mut self) -> Result<Vec<DatabasePlan>> {
        let Recoverer {
            default, catalog, ..
        } = self.recoverer;
        let mut plans = Vec::new();
        let mut location = default.group().catalog().map(|it| GroupId(it.group.0));
        let mut is_refounded = false;
        if self.call.is_broken() {
            let copies = self.default_copies().await?;
            let choice = self.choose(DEFAULT_NAME, &copies);
            is_refounded = !choice.as_ref().is_ok_and(Choice::keeps_quorum);
            location = match &choice {
                Ok(choice) => choice.catalog(),
                Err(_) => copies.replicas().iter().find_map(|it| it.1.catalog),
            };
            plans.push(copies.plan(DEFAULT_NAME, &choice));
            // No other database can be recovered without this one.
            if self.only.is_some() {
                return Ok(plans);
            }
        } else if self.only == Some(DEFAULT_NAME) {
            return Ok(plans);
        }
        self.find_diverged().await?;
        let is_current = !is_refounded && catalog.key().is_some();
        let copies = self.catalog_copies(location, is_current).await?;
        let is_complete = match &copies {
            None if is_current => self.is_catalog_complete().await?,
            _ => false,
        };
        let records = self.records(is_complete).await?;
        if self.includes(CATALOG_NAME)
            && !is_complete
            && (location.is_some() || !records.is_empty())
        {
            plans.push(self.describe_catalog(copies.as_ref()));
        }
        if let Some(only) = self.only.filter(|only| *only != CATALOG_NAME)
            && !records.iter().any(|record| record.name.as_str() == only)
        {
            return Err(DatabaseError::NotFound(only.to_owned()));
        }
        let this = &*self;
        let named = records.into_iter().map(|record| async move {
            let name = record.name.as_str();
            if !this.includes(name) {
                return Ok(None);
            }
            let copies = this.named_copies(&record).await?;
            Result::<_>::Ok(copies.map(|copies| this.describe(name, &copies)))
        });
        let named = stream::iter(Vec::from_iter(named)).buffered(COMPARISONS_MAX);
        plans.extend(named.try_collect::<Vec<_>>().await?.into_iter().flatten());
        Ok(plans)
    }

    async fn find_diverged(&mut self) -> Result<()> {
        let Recoverer {
            reporter,
            survivors,
            ..
        } = self.recoverer;
        // The reports say which replicas are corrupt.
        reporter.poll().await;
        let roster = self.roster();
        let lists = roster.names().map(|name| {
            roster.call_or(name, &ListDiverged, TIMEOUT, Box::pin(survivors.diverged()))
        });
        self.diverged = try_join_all(lists).await?.into_iter().flatten().collect();
        Ok(())
    }

    async fn default_copies(&self) -> Result<Copies> {
        let mut found = self.recoverer.survivors.find(self.roster(), None).await?;
        for (_, replica) in &mut found {
            replica.has_quorum = self.call.has_quorum() && !replica.has_diverged;
        }
        found.sort_by_key(|(name, it)| (!it.has_quorum, self.call.survivors[name].is_read_replica));
        self.gather(None, found).await
    }

    /// The copies of the catalog, unless it has none or needs no recovery.
    async fn catalog_copies(
        &self,
        id: Option<GroupId>,
        is_current: bool,
    ) -> Result<Option<Copies>> {
        let Some(id) = id else {
            return Ok(None);
        };
        let uuid = DatabaseId::CATALOG;
        let key = Some(GroupKey { uuid, id });
        let found = self.recoverer.survivors.find(self.roster(), key).await?;
        if is_current && is_intact(&found) {
            return Ok(None);
        }
        self.gather(key, found).await.map(Some)
    }

    /// Whether a catalog with a quorum lacks nothing that an earlier recovery could not read.
    async fn is_catalog_complete(&self) -> Result<bool> {
        let Recoverer {
            catalog, adopter, ..
        } = self.recoverer;
        Ok(!catalog.is_unmerged().await? && adopter.unknown_held().await?.is_empty())
    }

    fn describe_catalog(&self, copies: Option<&Copies>) -> DatabasePlan {
        let plan = copies.map(|copies| self.describe(CATALOG_NAME, copies));
        let has_no_copy = copies.is_none_or(|copies| copies.replicas().is_empty());
        match plan {
            Some(plan) if !has_no_copy || plan.obstacle.is_none() => plan,
            _ => DatabasePlan {
                name: CATALOG_NAME.to_owned(),
                note: Some(COMPLETION.to_owned()),
                ..DatabasePlan::default()
            },
        }
    }

    /// The databases that are not deleted, by name. If the catalog is not known to be complete,
    /// they also come from the nodes' directories and from the archive.
    async fn records(&self, is_complete: bool) -> Result<Vec<DatabaseRecord>> {
        let Recoverer {
            catalog,
            adopter,
            operations,
            ..
        } = self.recoverer;
        let listed = catalog.select(|_| true).into_iter();
        let mut all = Vec::from_iter(listed.map(Arc::unwrap_or_clone));
        if !is_complete {
            all.extend(adopter.held_by(self.roster()).await?);
        }
        all.sort_by_key(|record| record.version);
        let mut records = BTreeMap::from_iter(all.into_iter().map(|it| (it.uuid, it)));
        if let Some(operations) = operations.as_ref().filter(|_| !is_complete) {
            // The plans of the other databases report an archive that cannot be read.
            let archived = timeout(ARCHIVE_TIMEOUT, operations.list()).await;
            for uuid in archived.into_iter().flatten().flatten() {
                // No purge reaches the archive that the cluster was copied from.
                if !records.contains_key(&uuid)
                    && !matches!(operations.examine(Some(uuid), Vec::new()).await, Ok(None))
                    && let Some(name) = operations.label(uuid).await?
                {
                    records.insert(uuid, DatabaseRecord::new(uuid, name, Source::Undecided));
                }
            }
        }
        let mut records = Vec::from_iter(records.into_values());
        records.retain(|record| record.deleted_at.is_none());
        records.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(records)
    }

    /// The copies of a named database, unless it needs no recovery.
    async fn named_copies(&self, record: &DatabaseRecord) -> Result<Option<Copies>> {
        let survivors = &self.recoverer.survivors;
        let key = key_of(record);
        let is_at_rest = record.source.is_none() && record.target.is_empty();
        // A sleeping replica notices a divergence only when it wakes. If the default database has
        // one, a plan that woke none would hide most of its losses.
        let may_have_diverged =
            self.diverged.contains(&key.id) || self.call.any(|node| node.has_diverged);
        // The same goes for an archive that is ahead, and volumes go back in time as a whole.
        let may_be_behind = self.only.is_some()
            || (self.call).any(|node| node.standing.is_behind || node.standing.has_named_behind);
        // The cluster itself restores a database that comes from the archive.
        let is_restored = record.group.is_none() && record.source == Some(Source::Archive);
        if record.state() == DatabaseState::Creating
            || (is_restored && record.failure.is_none())
            || (is_at_rest
                && !may_have_diverged
                && !may_be_behind
                && survivors
                    .has_majority(self.roster(), key, &record.nodes)
                    .await)
        {
            return Ok(None);
        }
        let found = survivors.find(self.roster(), Some(key)).await?;
        if record.source.is_none() && is_intact(&found) {
            return Ok(None);
        }
        self.gather(Some(key), found).await.map(Some)
    }

    /// Recovers the database of the request, unless it needs no recovery any more.
    async fn perform(&mut self, confirmed: &Confirmed) -> Result<Vec<String>> {
        let missing = || DatabaseError::Invalid("a confirmation needs a database".to_owned());
        let name = self.only.ok_or_else(missing)?;
        if name == DEFAULT_NAME {
            return self.recover_default(confirmed).await.map(|()| Vec::new());
        } else if self.call.is_broken() {
            let reason = "the default database must be recovered first";
            return Err(DatabaseError::unavailable(reason));
        } else if let Some(node) = self.call.joining().first() {
            let reason = format!("node {node} has not rejoined the cluster yet");
            return Err(DatabaseError::Unavailable(reason));
        }
        self.find_diverged().await?;
        if name == CATALOG_NAME {
            return self.recover_catalog(confirmed).await;
        }
        match self.recoverer.catalog.current(name).await {
            Err(DatabaseError::NotFound(_)) => Ok(vec![format!("{name} had been deleted.")]),
            record => self
                .recover_named(&*record?, confirmed)
                .await
                .map(|()| Vec::new()),
        }
    }

    /// Repeats the choice of the plan, and fails if that would now lose other commits.
    fn confirm<'c>(&self, copies: &'c Copies, confirmed: &Confirmed) -> Result<Choice<'c>> {
        let is_planned = |choice: &Choice<'_>| choice.agrees_with(&confirmed.digest);
        let choices = [false, true].map(|overrides| copies.choose(self.from.as_ref(), overrides));
        let planned = choices.into_iter().flatten().find(is_planned);
        planned.ok_or_else(|| DatabaseError::Invalid(CHANGED.to_owned()))
    }

    async fn recover_default(&self, confirmed: &Confirmed) -> Result<()> {
        if !self.call.is_broken() {
            return Ok(());
        }
        let copies = self.default_copies().await?;
        let choice = self.confirm(&copies, confirmed)?;
        let (survivors, refounder) = (&self.call.survivors, &self.recoverer.refounder);
        let order = |name: &String| {
            let replica = copies.replicas().iter().find(|it| it.0 == *name);
            let others = survivors.values().filter(|node| node.name != *name);
            Follow {
                end: replica.and_then(|(_, replica)| replica.log_end()),
                aside: Aside(confirmed.aside),
                others: Vec::from_iter(others.map(|it| (it.name.clone(), it.raft_addr.clone()))),
                voters: (!choice.keeps_quorum()).then(|| self.call.voters.clone()),
            }
        };
        if choice.keeps_quorum() {
            let diverged = choice.others().filter(|((_, it), _)| it.has_diverged);
            let calls = diverged.map(|((name, _), _)| async move {
                let follow = order(name);
                let local = Box::pin(refounder.follow(follow.clone()));
                self.roster().call_or(name, &follow, TIMEOUT, local).await
            });
            return try_join_all(calls).await.map(drop);
        }
        let voter = survivors.values().min_by_key(|node| node.is_read_replica);
        let founder = choice
            .replica()
            .map(|it| &it.0)
            .or(voter.map(|it| &it.name));
        let founder = founder.ok_or_else(|| DatabaseError::unavailable("no node survives"))?;
        let followers = survivors.values().filter(|it| it.name != *founder);
        let followers = followers.filter(|it| !it.awaits_rebuild);
        let request = Refound {
            own: order(founder),
            archived: choice.end().filter(|_| choice.replica().is_none()),
            followers: followers
                .map(|it| (it.name.clone(), order(&it.name)))
                .collect(),
        };
        let local = Box::pin(refounder.refound(request.clone()));
        (self
            .roster()
            .call_or(founder, &request, COPY_TIMEOUT, local))
        .await
    }

    /// Sets aside the replicas of a named group that have other commits than the source, and those
    /// that could otherwise continue without it.
    async fn set_aside(&self, key: GroupKey, choice: &Choice<'_>, aside: Aside) -> Result<()> {
        let is_in_the_way = |replica: &Survivor, is_contained: bool| {
            if choice.keeps_quorum() {
                replica.has_diverged
            } else {
                !is_contained || replica.has_quorum
            }
        };
        let replicas = choice.others();
        let replicas = replicas.filter(|((_, it), is_contained)| is_in_the_way(it, *is_contained));
        let calls = replicas.map(|((node, replica), _)| async move {
            let request = SetAside {
                key,
                last_index: replica.last.map(|(_, _, index)| index),
                aside,
            };
            let local = Box::pin(self.recoverer.survivors.set_aside(request));
            self.roster().call_or(node, &request, TIMEOUT, local).await
        });
        try_join_all(calls).await.map(drop)
    }

    async fn recover_catalog(&self, confirmed: &Confirmed) -> Result<Vec<String>> {
        let Recoverer {
            default,
            admin,
            catalog,
            nodes,
            catalog_bootstrapper,
            ..
        } = self.recoverer;
        let leader = admin.leader().await?;
        let location = default.group().catalog().map(|it| GroupId(it.group.0));
        let mut from = self.from.clone();
        let copies = self
            .catalog_copies(location, catalog.key().is_some())
            .await?;
        if let Some((id, copies)) = location.zip(copies.filter(|it| !it.replicas().is_empty())) {
            let choice = match self.confirm(&copies, confirmed) {
                // The catalog has returned by itself while its copies were compared.
                Err(_) if catalog.key().is_some_and(|key| key.id != id) => return Ok(Vec::new()),
                choice => choice?,
            };
            let uuid = DatabaseId::CATALOG;
            let aside = Aside(confirmed.aside);
            self.set_aside(GroupKey { uuid, id }, &choice, aside)
                .await?;
            let node = choice.replica().map(|it| RecoverFrom::Node(it.0.clone()));
            from = Some(node.unwrap_or(RecoverFrom::Archive));
        }
        let request = RecoverCatalog(from);
        let local = Box::pin(catalog_bootstrapper.bootstrap(Some(request.clone())));
        let note = nodes
            .call_or(&leader, &request, COPY_TIMEOUT, local)
            .await?;
        default.catch_up(TIMEOUT).await?;
        let mut notes = Vec::from_iter(note);
        if let Some(key) = catalog.key() {
            notes.extend(self.complete_catalog(key).await?);
        }
        Ok(notes)
    }

    /// Adds what a recovery of the catalog could not read at the time.
    async fn complete_catalog(&self, key: GroupKey) -> Result<Vec<String>> {
        let adopter = &self.recoverer.adopter;
        let mut notes = Vec::new();
        let merged = timeout(TIMEOUT, adopter.merge_archive(key)).await;
        if let Err(error) = merged.map_err(DatabaseError::unavailable).flatten() {
            let note = format!(
                "The catalog may lack changes that only the archive has ({error}). Repeat the \
                 command when the object store responds"
            );
            if self.from.is_none() {
                return Err(DatabaseError::Invalid(note + ", or add --from survivor"));
            }
            notes.push(note + ".");
        }
        let adopted = adopter.adopt_held().await?.join(", ");
        if !adopted.is_empty() {
            notes.push(format!(
                "Adopted databases, which need new tokens: {adopted}."
            ));
        }
        Ok(notes)
    }

    async fn recover_named(&self, record: &DatabaseRecord, confirmed: &Confirmed) -> Result<()> {
        let Some(copies) = self.named_copies(record).await? else {
            return Ok(());
        };
        let (key, group) = (key_of(record), record.group);
        let choice = self.confirm(&copies, confirmed)?;
        self.set_aside(key, &choice, Aside(confirmed.aside)).await?;
        if choice.keeps_quorum() && record.source.is_none() {
            return Ok(());
        }
        let source = choice.replica().map_or(Source::Archive, |(node, _)| {
            let (group, node) = (key.id, node.clone());
            Source::Survivor { group, node }
        });
        let replace = |record: &mut DatabaseRecord| {
            if record.group != group {
                return;
            }
            for (node, _) in copies.replicas() {
                // Only a listed replica is removed after the recovery.
                if !record.lists_replica(key.id, node) {
                    record.joining.push(node.clone());
                }
            }
            record.abandon_attempt();
            record.source = Some(source.clone());
            record.is_wanted = true;
            record.failure = None;
        };
        let record = self.recoverer.admin.change(record.uuid, &replace).await?;
        self.wait_recovered(&record, group).await
    }

    /// Waits until the reconciler has replaced `group`.
    async fn wait_recovered(&self, record: &DatabaseRecord, group: Option<GroupId>) -> Result<()> {
        let catalog = &self.recoverer.catalog;
        let bootstrapped = catalog.wait_bootstrapped(record, BOOTSTRAP_TIMEOUT).await;
        let failure = catalog.by_uuid(record.uuid);
        match (bootstrapped, failure.and_then(|it| it.failure.clone())) {
            (Ok(record), _) if record.group != group && record.deleted_at.is_none() => Ok(()),
            (Ok(_), None) => Err(DatabaseError::Invalid("it was deleted".to_owned())),
            (Ok(_), Some(failure)) => Err(DatabaseError::Invalid(format!(
                "{failure}; otherwise, choose another copy with --from"
            ))),
            (Err(error), None) => Err(error),
            (Err(_), Some(failure)) => Err(DatabaseError::Pending(format!(
                "{failure}; the cluster keeps trying, unless you choose another copy with --from"
            ))),
        }
    }
}

/// Whether a group has a quorum that accepts writes, and every replica follows its leader.
fn is_intact(replicas: &[(String, Survivor)]) -> bool {
    replicas.iter().any(|(_, replica)| replica.has_quorum)
        && !(replicas.iter()).any(|(_, replica)| replica.has_diverged || replica.is_behind)
}

/// No node has a directory for the default group, so a record without a group finds no replica.
fn key_of(record: &DatabaseRecord) -> GroupKey {
    GroupKey {
        uuid: record.uuid,
        id: record.group.unwrap_or(GroupId::DEFAULT),
    }
}

const CHANGED: &str = "its copies have changed since the plan; stop the applications, and repeat \
    the command";
const COMPLETION: &str = "it is completed with the databases that the nodes and the archive have";
const NOT_STOPPED: &str = "no recovery has stopped this node; name a node that one has stopped \
    with --host";
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);
const COMPARISONS_MAX: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client waits for a named database. A slower recovery continues without the client.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10 * 60);
