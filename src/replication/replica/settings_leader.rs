//! Changes the replicated settings on the leader, for clients and for the flags of the members.
//!
//! `--cdc-config` on any member enables change data capture.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::forwarding::messages::{
    ForwardedRequest, Operation, OperationResult, SettingsReply, SettingsRequest,
};
use crate::mount_registry::MountRegistry;
use crate::restore::Restore;
use wallaby_consensus::Consensus;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::environment::Environment;
use wallaby_runtime::health::Health;
use wallaby_runtime::peers::call::call;
use wallaby_runtime::requests::{LeaderError, RequestError};
use wallaby_runtime::status::MemberStatus;
use wallaby_sql::{Program, RequestKind};
use wallaby_store::open::Store;
use wallaby_store::settings::{Change, SettingsStore};
use wallaby_store::transaction::registry::Transactions;
use wallaby_store::write::WriteQueue;
use wallaby_wal::{ClusterId, ClusterVersion, SessionSecret};

/// Commits changes of the settings while this node is the leader.
pub(crate) struct SettingsLeader {
    cluster: ClusterId,
    consensus: Arc<Consensus>,
    options: Arc<DatabaseConfig>,
    health: Arc<Health>,
    settings: Arc<SettingsStore>,
    transactions: Arc<Transactions>,
    mount_registry: Arc<MountRegistry>,
    restore: Arc<Restore>,
    writes: Arc<WriteQueue>,
}

impl SettingsLeader {
    pub(crate) fn new(
        env: &Environment,
        store: &Store,
        consensus: &Arc<Consensus>,
        mount_registry: &Arc<MountRegistry>,
        restore: &Arc<Restore>,
        writes: &Arc<WriteQueue>,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster: store.origin.cluster,
            consensus: Arc::clone(consensus),
            options: Arc::clone(&env.options),
            health: Arc::clone(&env.health),
            settings: Arc::clone(&store.settings),
            transactions: Arc::clone(&store.transactions),
            mount_registry: Arc::clone(mount_registry),
            writes: Arc::clone(writes),
            restore: Arc::clone(restore),
        })
    }

    /// Checks that this node is the leader, and that the database is ready for a client's write.
    pub(crate) async fn check_writable(&self) -> Result<(), LeaderError> {
        if self.consensus.leading().is_none() {
            return Err(LeaderError::NotLeader);
        }
        self.restore.check_restored()?;
        self.check_started().await?;
        self.mount_registry.wait_for_reclaim().await;
        self.apply_flags().await
    }

    /// Fails unless the decisions about the start of the node and of this database allow a commit.
    pub(crate) async fn check_started(&self) -> Result<(), RequestError> {
        let (node, own) = (&self.health.host.start, &self.health.start);
        let start = if node.is_refused() { node } else { own };
        start.admit_write(self.settings.clock.last()).await
    }

    /// Serves a request of this node or of a peer. Changes fail while a restore is pending, which
    /// the archive recognizes only if it is the first commit.
    pub(crate) async fn serve(
        &self,
        request: SettingsRequest,
        timeout: Duration,
    ) -> Result<SettingsReply, LeaderError> {
        if !matches!(
            request,
            SettingsRequest::Report | SettingsRequest::AdoptClusterVersion
        ) {
            self.consensus.leading().ok_or(LeaderError::NotLeader)?;
            // The identity follows a load at once, before `--auto-restore` has noticed that.
            if !matches!(request, SettingsRequest::Identity(..)) {
                self.restore.check_restored()?;
            }
        }
        match request {
            SettingsRequest::Report | SettingsRequest::RestoreForeignKeys => {}
            SettingsRequest::FinalizeUpgrade => self.finalize_upgrade(timeout).await?,
            SettingsRequest::AdoptClusterVersion => self.adopt_cluster_version().await?,
            SettingsRequest::Identity(archived) => {
                if let Some(id) = archived.identity.map(ClusterId) {
                    let own = self.consensus.cluster_id();
                    let origin = archived.origin.map(ClusterId).filter(|id| Some(*id) != own);
                    self.commit(Change::Identity(id, origin), timeout).await?;
                }
                let file = archived.mount_file;
                if file.is_some() && self.settings.get().mount_file.is_none() {
                    self.commit(Change::MountFile(file), timeout).await?;
                }
            }
            SettingsRequest::Capture(true) => self.enable_capture(timeout).await?,
            SettingsRequest::Capture(false) => self.disable_capture(timeout).await?,
            SettingsRequest::StartWebhook => self.commit(self.webhook_start(), timeout).await?,
            SettingsRequest::CreateSecret => {
                let mut secret = SessionSecret([0; 32]);
                getrandom::fill(&mut secret.0)
                    .map_err(|error| RequestError::Failed(format!("no random numbers: {error}")))?;
                self.commit(Change::CreateSecret(secret), timeout).await?;
            }
        }
        let secret = self.settings.get().session_secret;
        let is_wanted = request == SettingsRequest::CreateSecret;
        Ok(SettingsReply {
            session_secret: secret.filter(|_| is_wanted).map(|secret| secret.0),
            ..self.own_report()
        })
    }

    /// Brings the settings in line with this node's flags. The leader calls this before each write,
    /// so that the first write after a restart is already captured.
    pub(crate) async fn apply_flags(&self) -> Result<(), LeaderError> {
        if !self.awaits_webhook() {
            return Ok(());
        }
        // Boxed, to keep the future of every write small.
        let applied = Box::pin(self.commit(self.webhook_start(), WRITE_TIMEOUT));
        // Regardless of that outcome, the client's own write has not started.
        applied.await.map_err(|error| match error {
            LeaderError::NotLeader => error,
            LeaderError::Rejected(error) => {
                RequestError::NotCommitted(format!("applying --cdc-config failed: {error}")).into()
            }
        })
    }

    pub(crate) fn awaits_webhook(&self) -> bool {
        self.options.changes.has_webhook && !self.settings.includes(self.webhook_start())
    }

    fn webhook_start(&self) -> Change {
        Change::StartWebhook(self.cluster)
    }

    /// Records that the webhook's receiver has been told of this cluster's indexes.
    pub(crate) async fn reset_webhook(&self) -> Result<(), LeaderError> {
        self.commit(Change::ResetWebhook(self.cluster), WRITE_TIMEOUT)
            .await
    }

    /// Commits a change with an empty write, unless it is in effect.
    pub(crate) async fn commit(
        &self,
        change: Change,
        timeout: Duration,
    ) -> Result<(), LeaderError> {
        if self.settings.includes(change) {
            let is_leader = self.consensus.confirm(timeout).await.is_some();
            return is_leader.then_some(()).ok_or(LeaderError::NotLeader);
        }
        let _proposal = self.settings.propose(change);
        self.write_nothing(timeout).await?;
        if self.settings.includes(change) {
            return Ok(());
        }
        let reason = "a concurrent request changed the setting, or the leader's disk is full";
        Err(RequestError::NotCommitted(reason.to_owned()).into())
    }

    pub(crate) async fn write_nothing(&self, timeout: Duration) -> Result<(), LeaderError> {
        self.check_started().await?;
        let empty = Program::new(RequestKind::Execute, []);
        let written = self.writes.write(empty, None, timeout);
        written.await.map(drop)
    }

    pub(crate) async fn acknowledge(&self, index: u64) {
        if self.consensus.leading().is_none() {
            return;
        }
        self.settings.propose_acknowledgement(index);
        // A waiting write would count against the idle limit of an open transaction. Its commit
        // carries the acknowledgement instead.
        if self.transactions.lock_holder().is_none()
            && !self.settings.includes(Change::Acknowledge(index))
        {
            drop(self.write_nothing(ACKNOWLEDGE_TIMEOUT).await);
        }
    }

    async fn enable_capture(&self, timeout: Duration) -> Result<(), LeaderError> {
        if !self.settings.includes(Change::EnableCapture)
            && let Some(name) = self.mount_registry.find(|mount| mount.writes)
        {
            return Err(LeaderError::Rejected(RequestError::InvalidInput(format!(
                "the mount {name} writes to the database, and change data capture cannot record \
                 the rows that a mount changes; stop that mount first"
            ))));
        }
        self.commit(Change::EnableCapture, timeout).await
    }

    async fn disable_capture(&self, timeout: Duration) -> Result<(), LeaderError> {
        if !self.settings.includes(Change::DisableCapture) {
            let members = self.consensus.known_members();
            let reports = join_all(members.iter().map(|member| self.report_of(member))).await;
            let has_webhook =
                |report: &Option<SettingsReply>| report.is_some_and(|report| report.has_webhook);
            if let Some(offset) = reports.iter().position(has_webhook) {
                let name = &members[offset].name;
                return Err(LeaderError::Rejected(RequestError::InvalidInput(format!(
                    "member {name} needs change data capture; restart it without --cdc-config first"
                ))));
            }
        }
        self.commit(Change::DisableCapture, timeout).await
    }

    /// Checks that every member responds, and runs this release. Works on any node.
    pub(crate) async fn check_upgraded(&self) -> Result<(), RequestError> {
        let reason = if let Some(name) = self.ask_others(SettingsRequest::Report).await {
            format!("node {name} does not respond; start it, or remove it from the cluster")
        } else if let Some(MemberStatus { name, .. }) = self.consensus.outdated_member() {
            format!("node {name} runs the previous release; upgrade it first")
        } else {
            return Ok(());
        };
        Err(RequestError::Failed(format!(
            "cannot finalize the upgrade: {reason}"
        )))
    }

    async fn finalize_upgrade(&self, timeout: Duration) -> Result<(), LeaderError> {
        self.check_upgraded().await?;
        self.commit(Change::FinalizeUpgrade, timeout).await?;
        // A member that lags may need the new version to catch up, so it cannot wait for the entry.
        self.adopt_cluster_version().await?;
        match self.ask_others(SettingsRequest::AdoptClusterVersion).await {
            None => Ok(()),
            Some(name) => Err(LeaderError::Rejected(RequestError::Failed(format!(
                "the upgrade is finalized, but node {name} has not confirmed that; check the node, \
                 and run the command again"
            )))),
        }
    }

    async fn adopt_cluster_version(&self) -> Result<(), RequestError> {
        let adopted = self
            .consensus
            .adopt_cluster_version(ClusterVersion::CURRENT);
        adopted
            .await
            .map_err(|error| RequestError::Failed(error.to_string()))
    }

    /// Sends `request` to the other members, and returns the name of one that has not served it.
    async fn ask_others(&self, request: SettingsRequest) -> Option<String> {
        let mut members = self.consensus.known_members();
        members.retain(|member| member.name != self.consensus.member().name);
        let replies = join_all(members.iter().map(|member| self.ask(member, request))).await;
        // A wiped node's former Raft ID stays a member until the node has caught up.
        let has_replied = |name: &str| {
            let mut replies = members.iter().zip(&replies);
            replies.any(|(member, reply)| member.name == name && reply.is_some())
        };
        Some(
            members
                .iter()
                .find(|member| !has_replied(&member.name))?
                .name
                .clone(),
        )
    }

    fn own_report(&self) -> SettingsReply {
        SettingsReply {
            has_webhook: self.options.changes.has_webhook,
            reserved: false,
            session_secret: None,
        }
    }

    /// Returns `None` if the member does not respond.
    async fn report_of(&self, member: &MemberStatus) -> Option<SettingsReply> {
        if member.raft_id == self.consensus.raft_id() {
            return Some(self.own_report());
        }
        self.ask(member, SettingsRequest::Report).await
    }

    async fn ask(&self, member: &MemberStatus, request: SettingsRequest) -> Option<SettingsReply> {
        let peer = self.consensus.peer(member);
        let work = Operation::Settings(request);
        let request = ForwardedRequest::new(work, PEER_TIMEOUT, None);
        match call(&peer, &request, PEER_TIMEOUT).await {
            Ok(Ok(OperationResult::Settings(report))) => Some(report),
            _ => None,
        }
    }
}

const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_millis(500);
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
