//! Finds an existing cluster or bootstraps a new one.
//!
//! A node without a cluster sends a greeting to each configured address. It adopts the cluster id
//! of a peer that has one. Otherwise, once enough peers are waiting to bootstrap, the node with the
//! lowest Raft id generates a cluster id, has every other node adopt it durably, and only then
//! initializes Raft. A node never adopts a second cluster id, so concurrent bootstraps cannot cause
//! a split brain.
//!
//! A node takes part in that only if its [`Start`] decides so. Otherwise it looks for a
//! cluster without a time limit, until `wallaby init` has chosen it to bootstrap one.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::recover_cluster::recovered_from;
use crate::cluster::search::ClusterSearch;
use crate::cluster::split_brain::{listen_for_old_peers, replacement_message};
use crate::peers::wire::{AdoptRequest, Greeting, GreetingReply, WireMember};
use crate::raft::{Raft, membership};
use wallaby_raft_log::{Member, Role};
use wallaby_runtime::config::bootstrap::DiscoveryResult;
use wallaby_runtime::error::Error;
use wallaby_runtime::health::Health;
use wallaby_runtime::peers::call::{CallError, call};
use wallaby_runtime::start::{Archive, Decision, Directory, Order, Peers, Reason, Start};
use wallaby_runtime::tasks::blocking::{blocking, blocking_in_place};
use wallaby_store::data_dir::identity::{Identity, random_u64};
use wallaby_transport::{Endpoint, TransportError};
use wallaby_wal::{ClusterId, ClusterVersion};

/// Why this node cannot adopt a cluster id.
#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    /// Zero stands for no cluster in the identity file.
    #[error("cluster id must not be zero")]
    ZeroId,
    /// The node has already adopted this other ID.
    #[error("this node belongs to cluster {0}")]
    OtherCluster(ClusterId),
    /// The identity file could not be written.
    #[error(transparent)]
    Save(#[from] Error),
}

impl From<AdoptError> for Error {
    fn from(error: AdoptError) -> Self {
        Self::Configuration(error.to_string())
    }
}

/// This node's identity, and the state of cluster discovery and bootstrap.
pub struct Membership {
    dir: PathBuf,
    identity: Mutex<Identity>,
    /// Orders the writes of a running replica's identity, which must not block its readers.
    file_lock: Mutex<()>,
    /// The name, addresses and role that this node advertises.
    pub member: Member,
    /// How this node looks for its cluster.
    pub search: ClusterSearch,
    /// The reasons for which peers rejected this node, by Raft address. Each is logged once.
    rejections: Mutex<BTreeMap<String, String>>,
    /// The error of the last greeting that received no reply.
    last_greeting_error: Mutex<Option<TransportError>>,
    /// The nodes that want to bootstrap. The key is the Raft address, because a node that restarts
    /// with an empty data directory has a new Raft id at the same address.
    bootstrap_peers: Mutex<BTreeMap<String, BootstrapPeer>>,
    start: Arc<Start>,
    /// Keeps `wallaby init` and an unattended start from both beginning. Locked before `identity`.
    founding: Mutex<()>,
    /// Wakes the search when the cluster id, the facts or the founders have changed.
    changed: Notify,
    /// The members with which `wallaby init` has told this node to initialize Raft.
    founders: OnceLock<BTreeMap<u64, Member>>,
    /// Set when the entry that makes this node a member is applied. Polling the membership could
    /// miss a short period between admission and removal.
    admitted_flag: Arc<AtomicBool>,
}

/// What a node must do after [`Membership::find_or_bootstrap`].
pub enum BootstrapAction {
    /// This node must initialize Raft with these members.
    Initialize(BTreeMap<u64, Member>),
    /// The cluster exists, or another node will initialize it.
    Wait,
}

impl Membership {
    /// Takes over the identity that was loaded from `dir`.
    pub fn new(
        dir: PathBuf,
        identity: Identity,
        member: Member,
        search: ClusterSearch,
        start: &Arc<Start>,
    ) -> Arc<Self> {
        start.observe(|facts| {
            facts.flags = search.flags(&member.raft_addr);
            // A founder may not have initialized Raft.
            if identity.cluster.is_some() && !identity.is_bootstrapper {
                facts.directory = facts.directory.max(Directory::Unwritten);
            } else if search.initializer.is_none() {
                facts.archive = Archive::Empty;
            }
        });
        Arc::new(Self {
            dir,
            identity: Mutex::new(identity),
            file_lock: Mutex::default(),
            member,
            search,
            rejections: Mutex::default(),
            last_greeting_error: Mutex::default(),
            bootstrap_peers: Mutex::default(),
            start: Arc::clone(start),
            founding: Mutex::default(),
            changed: Notify::new(),
            founders: OnceLock::new(),
            admitted_flag: Arc::default(),
        })
    }

    /// Returns the flag that the state machine sets when this node becomes a full member.
    pub(crate) fn admitted_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.admitted_flag)
    }

    /// Returns whether this node has become a full member since the process started.
    pub(crate) fn was_admitted(&self) -> bool {
        self.admitted_flag.load(Ordering::Acquire)
    }

    /// Replies to a greeting, without the state of the replica. Remembers a sender that wants to
    /// bootstrap, unless it is rejected.
    pub fn handle_greeting(&self, greeting: &Greeting, rejection: Option<String>) -> GreetingReply {
        if greeting.bootstrap_expect > 0 && rejection.is_none() {
            let mut bootstrap_peers = self.bootstrap_peers.lock();
            bootstrap_peers.retain(|_, peer| peer.at.elapsed() < BOOTSTRAP_PEER_TTL);
            // Bound the map, so that unknown peers cannot exhaust memory.
            if bootstrap_peers.len() < BOOTSTRAP_PEERS_MAX {
                let addr = greeting.member.raft_addr.clone();
                let at = Instant::now();
                let raft_id = greeting.raft_id;
                let member = greeting.member.clone();
                bootstrap_peers.insert(
                    addr,
                    BootstrapPeer {
                        raft_id,
                        member,
                        at,
                    },
                );
            }
        }
        let bootstrap_expect = self.bootstrap_expect();
        let identity = self.identity.lock();
        GreetingReply {
            raft_id: identity.raft_id,
            member: self.member.clone().into(),
            cluster: identity.cluster.map(|id| id.0),
            leader: None,
            bootstrap_expect,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            rejection,
            catch_up: None,
        }
    }

    /// Adopts a peer's cluster id, durably and permanently.
    pub fn adopt(&self, cluster: u128) -> Result<(), AdoptError> {
        self.assign_cluster(cluster, false)
    }

    /// See [`Identity::repair`]. Blocks.
    pub fn repair_identity(&self) -> Result<bool, Error> {
        let _guard = self.file_lock.lock();
        let identity = self.identity.lock().clone();
        identity.repair(&self.dir)
    }

    /// Makes older releases than `version` reject the data directory. Blocks.
    pub(crate) fn save_cluster_version(&self, version: ClusterVersion) -> Result<(), Error> {
        let _guard = self.file_lock.lock();
        let mut identity = self.identity.lock().clone();
        if identity.cluster_version < version {
            identity.cluster_version = version;
            identity.save(&self.dir)?;
            self.identity.lock().cluster_version = version;
        }
        Ok(())
    }

    fn assign_cluster(&self, cluster: u128, is_bootstrapper: bool) -> Result<(), AdoptError> {
        if cluster == 0 {
            return Err(AdoptError::ZeroId);
        }
        let cluster = ClusterId(cluster);
        let mut identity = self.identity.lock();
        match identity.cluster {
            Some(mine) if mine == cluster => Ok(()),
            Some(mine) => Err(AdoptError::OtherCluster(mine)),
            None => {
                let adopted = Identity {
                    cluster: Some(cluster),
                    is_bootstrapper,
                    ..identity.clone()
                };
                blocking_in_place(|| adopted.save(&self.dir))?;
                *identity = adopted;
                drop(identity);
                tracing::info!(%cluster, "cluster id assigned");
                self.changed.notify_one();
                Ok(())
            }
        }
    }

    /// Waits until this node has a cluster id, and returns whether it must initialize Raft.
    /// `pristine` means that the log has never been written.
    pub async fn find_or_bootstrap(
        &self,
        endpoint: &Endpoint,
        pristine: bool,
    ) -> Result<(ClusterId, BootstrapAction), Error> {
        let found = self.find_cluster(endpoint, pristine).await?;
        self.start.observe(|facts| {
            facts.directory = facts.directory.max(Directory::Unwritten);
            if !self.search.is_archived {
                facts.archive = Archive::Empty;
            }
        });
        Ok(found)
    }

    async fn find_cluster(
        &self,
        endpoint: &Endpoint,
        pristine: bool,
    ) -> Result<(ClusterId, BootstrapAction), Error> {
        let Identity {
            cluster,
            is_bootstrapper,
            ..
        } = self.identity.lock().clone();
        if let Some(cluster) = cluster
            && !(pristine && is_bootstrapper)
        {
            return Ok((cluster, BootstrapAction::Wait));
        }
        if self.search.is_alone(&self.member.raft_addr) {
            self.check_alone(endpoint).await?;
        } else {
            tracing::info!(peers = ?self.search.join, "looking for a cluster");
        }
        // An unreachable archive must not delay a join.
        tokio::select! {
            found = self.search_cluster(endpoint) => found,
            never = self.read_archives() => match never {},
        }
    }

    /// Greets the peers until this node has found a cluster, or is to initialize one.
    async fn search_cluster(
        &self,
        endpoint: &Endpoint,
    ) -> Result<(ClusterId, BootstrapAction), Error> {
        let mut started = Instant::now();
        loop {
            if let Some((cluster, founders)) = self.cluster().zip(self.founders.get()) {
                return Ok((cluster, BootstrapAction::Initialize(founders.clone())));
            }
            let is_unattended = self.obstacle().is_none();
            let found = if self.search.is_alone(&self.member.raft_addr) {
                DiscoveryResult::Bootstrap
            } else {
                self.search.look(is_unattended).await
            };
            if !is_unattended || matches!(found, DiscoveryResult::Unavailable) {
                started = Instant::now();
            }
            let targets = match found {
                DiscoveryResult::Nodes(targets) => targets,
                DiscoveryResult::Unavailable => Vec::new(),
                DiscoveryResult::Bootstrap => match self.unattended_cluster_id()? {
                    Some(cluster) => {
                        endpoint.assign(cluster)?;
                        return Ok((cluster, self.single_node()));
                    }
                    None => Vec::new(),
                },
            };
            let replies = self.greet_all(endpoint, &targets).await;
            if let Some(found) = self.evaluate_replies(endpoint, &replies).await? {
                return Ok(found);
            }
            if is_unattended && started.elapsed() > self.search.timeout {
                return Err(self.search_timeout_error(&targets));
            }
            let _ = tokio::time::timeout(GREETING_INTERVAL, self.changed.notified()).await;
        }
    }

    /// Reads the archives for as long as the decision waits for that. Never returns.
    async fn read_archives(&self) -> Infallible {
        loop {
            if let Some(initializer) = self.search.initializer.clone()
                && let Decision::Wait(Reason::Reading | Reason::Unreadable(_)) =
                    self.start.decision()
            {
                let read = blocking(move || initializer.read_archives()).await;
                let read = read.unwrap_or_else(|it| (Archive::Unreadable(it.to_string()), None));
                self.start.observe(|it| (it.archive, it.source) = read);
                self.changed.notify_one();
            }
            tokio::time::sleep(ARCHIVE_INTERVAL).await;
        }
    }

    /// Why a node without data would not start a cluster by itself, if it waits.
    pub fn obstacle(&self) -> Option<String> {
        let facts = self.start.facts();
        let decision = wallaby_runtime::start::decide(&facts);
        let reason = decision.reason();
        Some(
            reason
                .filter(|_| facts.directory == Directory::Empty)?
                .to_string(),
        )
    }

    /// The number of nodes with which this one is willing to bootstrap, or 0.
    fn bootstrap_expect(&self) -> u64 {
        self.obstacle().map_or(self.search.bootstrap_expect, |_| 0)
    }

    /// Leaves the start of the cluster to `wallaby init`. Returns false if that is too late,
    /// because an unattended start has begun.
    pub fn await_init(&self) -> bool {
        let _turn = self.founding.lock();
        if self.obstacle().is_none() && self.is_bootstrapper() {
            return false;
        }
        self.start.observe(|facts| facts.order = Order::Init);
        true
    }

    /// Gives this node the id of a new cluster, or returns the one that it has generated before.
    pub fn begin_bootstrap(&self, endpoint: &Endpoint) -> Result<ClusterId, Error> {
        let taken = || Error::Configuration("this node has joined another node's cluster".into());
        let cluster = self.own_cluster_id()?.ok_or_else(taken)?;
        endpoint.assign(cluster)?;
        Ok(cluster)
    }

    /// Lets this node initialize Raft with `founders`, which have all adopted its cluster id.
    pub fn complete_bootstrap(&self, founders: BTreeMap<u64, Member>) {
        self.founders.get_or_init(|| founders);
        self.changed.notify_one();
    }

    /// Whether [`Self::complete_bootstrap`] was called.
    pub fn is_bootstrap_complete(&self) -> bool {
        self.founders.get().is_some()
    }

    /// Whether this node has generated its cluster id.
    pub fn is_bootstrapper(&self) -> bool {
        self.identity.lock().is_bootstrapper
    }

    /// The cluster of one of the nodes at `addrs`, if any responds and has one.
    pub async fn cluster_at(&self, endpoint: &Endpoint, addrs: &[String]) -> Option<ClusterId> {
        self.greet_all(endpoint, addrs).await.cluster()
    }

    /// Checks that a node without peers could start a cluster.
    async fn check_alone(&self, endpoint: &Endpoint) -> Result<(), Error> {
        if self.member.role == Role::Replica {
            return Err(Error::Configuration(NON_VOTER_CANNOT_BOOTSTRAP.to_owned()));
        } else if self.cluster().is_some() {
            return Ok(());
        }
        let timeout = self.search.election_timeout;
        if let Some(dial) =
            listen_for_old_peers(endpoint, self.search.awaits_restore, timeout).await
        {
            self.adopt(dial.cluster.0)?;
            return Err(Error::Configuration(replacement_message(&dial)));
        }
        Ok(())
    }

    /// Like [`Self::own_cluster_id`], if the node may start a cluster without an operator.
    fn unattended_cluster_id(&self) -> Result<Option<ClusterId>, Error> {
        let _turn = self.founding.lock();
        match self.start.decision() {
            Decision::Found => self.own_cluster_id(),
            _ => Ok(None),
        }
    }

    /// Returns the id of the cluster that this node bootstraps, or `None` if it has meanwhile
    /// adopted another node's cluster id.
    fn own_cluster_id(&self) -> Result<Option<ClusterId>, Error> {
        let Identity {
            cluster,
            is_bootstrapper,
            ..
        } = self.identity.lock().clone();
        match cluster {
            None => self.generate_cluster_id().map(Some),
            Some(mine) => Ok(is_bootstrapper.then_some(mine)),
        }
    }

    /// Returns the action that bootstraps a single-node cluster.
    fn single_node(&self) -> BootstrapAction {
        let single_node = BTreeMap::from([(self.raft_id(), self.member.clone())]);
        BootstrapAction::Initialize(single_node)
    }

    /// Returns the error for a search that has timed out.
    fn search_timeout_error(&self, targets: &[String]) -> Error {
        if let Some(failure) = self
            .search
            .discovery_failure()
            .filter(|_| targets.is_empty())
        {
            return Error::Configuration(failure);
        }
        let (subject, flags) = if self.search.bootstrap_expect > 0 {
            ("too few nodes", "--bootstrap-expect-timeout")
        } else {
            ("no cluster member", "--join-attempts and --join-interval")
        };
        let last = self.last_greeting_error.lock();
        let last = last
            .as_ref()
            .map_or_else(|| "no reply".to_owned(), ToString::to_string);
        Error::Configuration(format!(
            "{subject} replied at {} within {:?} ({flags}): {last}. --join takes the \
             Raft address of a \
             node (port 4002, UDP); its HTTP address is written http://HOST:4001",
            targets.join(", "),
            self.search.timeout
        ))
    }

    /// Evaluates one round of greetings for [`Membership::find_or_bootstrap`].
    async fn evaluate_replies(
        &self,
        endpoint: &Endpoint,
        replies: &GreetingReplies,
    ) -> Result<Option<(ClusterId, BootstrapAction)>, Error> {
        let Identity {
            cluster: mine,
            is_bootstrapper,
            ..
        } = self.identity.lock().clone();
        let bootstrap_members = self.bootstrap_members(&replies.peers);
        let first = bootstrap_members.keys().next() == Some(&self.raft_id());
        match (mine, replies.cluster()) {
            (Some(mine), Some(theirs)) if mine != theirs => Err(other_cluster(mine, theirs)),
            (None, Some(theirs))
                if self.start.observe(|it| it.peers = Peers::Cluster) == Decision::Join =>
            {
                self.adopt(theirs.0)?;
                endpoint.assign(theirs)?;
                Ok(Some((theirs, BootstrapAction::Wait)))
            }
            (Some(mine), _) if !is_bootstrapper => {
                endpoint.assign(mine)?;
                Ok(Some((mine, BootstrapAction::Wait)))
            }
            _ if first && bootstrap_members.len() as u64 >= self.search.bootstrap_expect.max(2) => {
                let Some(cluster) = self.unattended_cluster_id()? else {
                    return Ok(None);
                };
                endpoint.assign(cluster)?;
                if self.all_adopt(endpoint, cluster, &bootstrap_members).await {
                    Ok(Some((
                        cluster,
                        BootstrapAction::Initialize(bootstrap_members),
                    )))
                } else {
                    Ok(None)
                }
            }
            _ => Ok(None),
        }
    }

    /// Returns the nodes that are ready to bootstrap together. Empty without `--bootstrap-expect`.
    fn bootstrap_members(&self, peers: &[GreetingReply]) -> BTreeMap<u64, Member> {
        if self.search.bootstrap_expect == 0 {
            return BTreeMap::new();
        }
        let mut by_addr = BTreeMap::new();
        for peer in self.bootstrap_peers.lock().values() {
            if peer.at.elapsed() < BOOTSTRAP_PEER_TTL {
                let found = (peer.raft_id, peer.member.clone());
                by_addr.insert(peer.member.raft_addr.clone(), found);
            }
        }
        let willing = |peer: &&GreetingReply| peer.bootstrap_expect > 0 && peer.rejection.is_none();
        for peer in peers.iter().filter(willing) {
            let found = (peer.raft_id, peer.member.clone());
            by_addr.insert(peer.member.raft_addr.clone(), found);
        }
        let mine = (self.raft_id(), self.member.clone().into());
        by_addr.insert(self.member.raft_addr.clone(), mine);
        by_addr
            .into_values()
            .map(|(id, member)| (id, Member::from(member)))
            .collect()
    }

    /// Sends a greeting to every address in `targets` except this node's own.
    async fn greet_all(&self, endpoint: &Endpoint, targets: &[String]) -> GreetingReplies {
        let mine = self.raft_id();
        let greeting = &Greeting {
            raft_id: mine,
            member: self.member.clone().into(),
            bootstrap_expect: self.bootstrap_expect(),
            caller: self.search.caller.clone(),
        };
        let mut replies = GreetingReplies::default();
        let others = targets
            .iter()
            .filter(|addr| **addr != self.member.raft_addr);
        let greetings = others.map(|addr| {
            let peer = endpoint.peer(addr, None);
            async move { (addr, call(&peer, greeting, REQUEST_TIMEOUT).await) }
        });
        for (addr, reply) in futures_util::future::join_all(greetings).await {
            match reply {
                Ok(peer) if peer.raft_id != mine => {
                    self.record_rejection(addr, peer.rejection.as_deref());
                    replies.peers.push(peer);
                }
                Ok(_) => {}
                Err(CallError::Transport(TransportError::Rejected {
                    cluster: Some(theirs),
                    is_replaced,
                    ..
                })) => {
                    replies.other_cluster = Some(theirs);
                    replies.is_replaced |= is_replaced;
                }
                Err(CallError::Transport(error)) => {
                    tracing::debug!(addr, %error, "peer is not reachable yet");
                    if matches!(error, TransportError::VersionMismatch { .. }) {
                        self.record_rejection(addr, Some(&error.to_string()));
                    }
                    *self.last_greeting_error.lock() = Some(error);
                }
                Err(error) => tracing::warn!(addr, %error, "invalid greeting reply from peer"),
            }
        }
        replies
    }

    /// Describes why a peer rejected this node, if any peer did.
    pub fn join_rejection(&self) -> Option<String> {
        let rejections = self.rejections.lock();
        let (addr, reason) = rejections.iter().next()?;
        Some(format!("{addr} rejected the join request: {reason}"))
    }

    /// Clears the recorded rejections after the leader has replied.
    pub(crate) fn clear_rejections(&self) {
        self.rejections.lock().clear();
    }

    /// Records or clears a peer's reason for rejecting this node. Logs each new reason once.
    pub(crate) fn record_rejection(&self, addr: &str, reason: Option<&str>) {
        let mut rejections = self.rejections.lock();
        match reason {
            None => drop(rejections.remove(addr)),
            Some(reason) if rejections.get(addr).is_some_and(|known| known == reason) => {}
            Some(reason) => {
                tracing::warn!(addr, reason, "peer rejected this node");
                rejections.insert(addr.to_owned(), reason.to_owned());
            }
        }
    }

    /// Fails the node if the `--join` addresses belong to another cluster; otherwise the flag would
    /// be silently ignored. Returns once a peer of this node's own cluster has replied.
    pub async fn verify_join_targets(&self, endpoint: &Endpoint, raft: &Raft, health: &Health) {
        let mut pause = JOIN_INTERVAL;
        while let Some(mine) = self.cluster() {
            let config = membership(raft);
            let member_addrs: Vec<_> = config
                .nodes()
                .map(|(_, member)| member.raft_addr.clone())
                .collect();
            let (replies, members) = tokio::join!(
                self.greet_all(endpoint, &self.search.join),
                self.greet_all(endpoint, &member_addrs)
            );
            let is_replaced = replies.is_replaced || members.is_replaced;
            match replies.cluster() {
                // A node without data follows the cluster that has replaced its own; see `join`.
                _ if is_replaced && member_addrs.is_empty() => return,
                // The node of the other cluster is at the address of one of this cluster's members,
                // so `--join` is correct and that node is misconfigured. Only warn; see
                // `split_brain` and `superseded`.
                Some(theirs) if members.other_cluster == Some(theirs) => {
                    let reason = "a node of another cluster has the address of a member";
                    return tracing::warn!(cluster = %mine, theirs = %theirs, reason);
                }
                Some(theirs) if theirs != mine => {
                    if matches!(recovered_from(&self.dir, mine), Ok(Some(_))) {
                        let reason = "a --join node is not part of the recovered cluster";
                        return tracing::warn!(cluster = %mine, theirs = %theirs, reason);
                    }
                    let error = other_cluster(mine, theirs).to_string();
                    let is_alone = config.nodes().map(|(id, _)| *id).eq([self.raft_id()]);
                    return health.fail_permanently(if is_alone {
                        format!("{SINGLE_NODE_CANNOT_JOIN} ({error})")
                    } else {
                        error
                    });
                }
                Some(_) => return,
                // The peers are down or have no cluster yet. Keep serving and retry.
                None => tokio::time::sleep(pause).await,
            }
            pause = (pause * 2).min(CHECK_INTERVAL_MAX);
        }
    }

    async fn all_adopt(
        &self,
        endpoint: &Endpoint,
        cluster: ClusterId,
        bootstrap_members: &BTreeMap<u64, Member>,
    ) -> bool {
        let request = AdoptRequest {
            cluster: cluster.0,
            caller: self.search.caller.clone(),
        };
        for (id, member) in bootstrap_members
            .iter()
            .filter(|(id, _)| **id != self.raft_id())
        {
            let peer = endpoint.peer(&member.raft_addr, Some(*id));
            if let Err(error) = call(&peer, &request, REQUEST_TIMEOUT).await {
                // The next round retries. `/readyz` reports what the node is waiting for.
                let peer = &member.raft_addr;
                tracing::info!(%peer, %error, "bootstrap peer has not adopted the cluster id yet");
                return false;
            }
        }
        true
    }

    /// Generates a random cluster id and adopts it as the bootstrapping node.
    fn generate_cluster_id(&self) -> Result<ClusterId, Error> {
        let cluster = u128::from(random_u64()?) << 64 | u128::from(random_u64()?);
        self.assign_cluster(cluster, true)?;
        Ok(ClusterId(cluster))
    }

    /// Returns this node's cluster id, if it has one.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.identity.lock().cluster
    }

    /// The Raft ID of this replica.
    pub fn raft_id(&self) -> u64 {
        self.identity.lock().raft_id
    }
}

/// A node that has sent a greeting and wants to bootstrap.
struct BootstrapPeer {
    raft_id: u64,
    member: WireMember,
    at: Instant,
}

/// The replies to one round of greetings.
#[derive(Default)]
struct GreetingReplies {
    peers: Vec<GreetingReply>,
    /// The cluster id of a peer that rejected the connection because it is in another cluster.
    other_cluster: Option<ClusterId>,
    /// Whether a peer's cluster was recovered from this node's with `peers.json`.
    is_replaced: bool,
}

impl GreetingReplies {
    /// Returns the peers' cluster id, preferring peers that replied to those that rejected the
    /// connection.
    fn cluster(&self) -> Option<ClusterId> {
        let cluster = self.peers.iter().find_map(|peer| peer.cluster);
        cluster.map(ClusterId).or(self.other_cluster)
    }
}

fn other_cluster(mine: ClusterId, theirs: ClusterId) -> Error {
    Error::Configuration(format!(
        "this node belongs to cluster {mine}, but the --join addresses belong to cluster {theirs}; \
         start it with an empty data directory to move it. Start it without --join only if no \
         recovery has replaced its cluster"
    ))
}

/// This message and the next match rqlite's.
const SINGLE_NODE_CANNOT_JOIN: &str = "node is the only node in a single-node cluster, joining \
    other clusters not supported";
const NON_VOTER_CANNOT_BOOTSTRAP: &str = "cannot create a new non-voting node without joining it \
    to an existing cluster";
const BOOTSTRAP_PEERS_MAX: usize = 64;
/// A node that still wants to bootstrap repeats its greeting much sooner than this.
const BOOTSTRAP_PEER_TTL: Duration = Duration::from_secs(10);
const ARCHIVE_INTERVAL: Duration = Duration::from_secs(2);
const GREETING_INTERVAL: Duration = Duration::from_millis(300);
/// This can be short, because a connection attempt continues after its request has timed out, and
/// the next round of greetings uses the connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const JOIN_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(30);
