//! Runs one mount's connection: passes each message to its exchange, and watches both ends.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::lease::LeaseRequest;
use super::link::{Disconnect, Link, Output};
use super::{ANY_APPLICATION, MountRequest, Mounts, follow, lease, read_lease, write};
use crate::mount_registry::ConnectedMount;
use crate::settings_leader::WRITE_TIMEOUT;
use wallaby_consensus::cluster::recover_cluster::recovered_from;
use wallaby_mount_protocol::{
    Activity, Decoder, Description, HEARTBEAT_INTERVAL, LeaderMessage, MountMessage, Welcome,
};
use wallaby_raft_log::LeaderId;
use wallaby_runtime::auth::Permission;
use wallaby_runtime::memory::pool::Permit;
use wallaby_runtime::requests::{LeaderError, RequestError};
use wallaby_runtime::status::mounts::MountState;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_store::settings::Change;
use wallaby_transport::BoxFuture;
use wallaby_wal::PageSize;

impl Mounts {
    /// Starts serving a mount, and returns the bytes to send to it.
    pub(crate) async fn accept(
        self: &Arc<Self>,
        request: MountRequest,
    ) -> Result<BoxStream<'static, Bytes>, LeaderError> {
        let may_write = request.client.permits(&[Permission::Mount]);
        // The lease's clock starts when the election is published.
        let is_published = |leader: &LeaderId| {
            let view = *self.consensus.watch_leader().borrow();
            view.leader.is_some() && view.vote == (leader.term, leader.node_id)
        };
        let Some(leader) = self.consensus.leading().filter(is_published) else {
            if request.reclaims && may_write {
                self.mount_registry.expect_reclaim();
            }
            return Err(LeaderError::NotLeader);
        };
        self.restore.check_restored()?;
        let permit = self.admit(request.is_control, may_write)?;
        // A deposed leader could reject a transaction that its successor has committed.
        if !self.confirm(leader).await {
            return Err(LeaderError::NotLeader);
        }
        let settings = self.settings.get();
        let holder = self.mount_registry.holder_application(settings.mount_lease);
        if request.rebinds && may_write && settings.mount_file.is_some() && holder.is_none() {
            let change = Change::MountFile(Some(ANY_APPLICATION));
            self.settings_leader.commit(change, WRITE_TIMEOUT).await?;
        }
        let (output, mut frames) = Output::new();
        let description = LeaderMessage::Description(self.describe(request.uuid).await);
        output.send(&description).or(Err(LeaderError::NotLeader))?;
        let serving = serve(Arc::clone(self), leader, request, output);
        // On the runtime of the HTTP connection, which saves two wake-ups per message.
        tokio::spawn(self.tasks.adopt("serve a mount", serving));
        let frames = stream::poll_fn(move |context| {
            // The unsent frames take memory for as long as the response exists.
            let _permit = &permit;
            frames.poll_recv(context)
        });
        Ok(frames.map(|(frame, _)| frame).boxed())
    }

    /// What a mount needs to tell this database from others, and from its own copies.
    async fn describe(&self, uuid: Option<u128>) -> Description {
        let settings = self.settings.get();
        let restored = settings.restored_from.map(|origin| origin.cluster);
        let dir = self.options.data_dir.clone();
        let cluster = self.consensus.cluster_id();
        let recovered = blocking(move || recovered_from(&dir, cluster?).ok()?).await;
        let ids = [settings.identity, restored, settings.loaded_from, recovered];
        Description {
            ids: ids.iter().flatten().map(|id| id.0).chain(uuid).collect(),
            application: self.application(),
            is_finalized: true,
            is_unclaimed: settings.mount_file.is_none(),
            has_run_command: settings.mount_lease.epoch > 0,
        }
    }

    fn admit(&self, is_control: bool, may_write: bool) -> Result<Permit, RequestError> {
        let capacity = if is_control && may_write {
            &self.control_capacity
        } else {
            &self.capacity
        };
        // Users who may only read cannot keep out those who write.
        let mounts_max = capacity.limit();
        let has_capacity = may_write || capacity.used() + (mounts_max / 4).max(1) < mounts_max;
        capacity
            .try_take(1)
            .filter(|_| has_capacity)
            .ok_or_else(|| {
                RequestError::Busy(format!(
                    "too many mounts are connected (the limit is {mounts_max}); stop one, or raise \
                 --memory-limit"
                ))
            })
    }
}

async fn serve(mounts: Arc<Mounts>, leader: LeaderId, request: MountRequest, output: Output) {
    let mut input = Input(request.input, Decoder::default());
    let greeted = async {
        let page_size = welcome(&mounts, &output)?;
        if request.knows_read_leases && !request.is_control {
            output.send(&LeaderMessage::OffersReadLeases)?;
        }
        Ok::<_, Disconnect>((page_size, input.next().await?))
    };
    let greeted = timeout(SILENCE_MAX, greeted).await;
    let Ok(Ok((page_size, MountMessage::Hello { id, name, writes }))) = greeted else {
        return tracing::debug!("a mount connected without a valid greeting");
    };
    let mut mount = ConnectedMount::new(
        id,
        &name,
        writes,
        (&request.client, request.is_control),
        mounts.last_commit(),
    );
    mount.application = request.application;
    let link = Link {
        mounts: &mounts,
        leader,
        page_size,
        id,
        name: mount.name.clone(),
        is_control: request.is_control,
        application: request.application,
        client: request.client,
        registration: mounts.mount_registry.register(mount),
        output,
        own_index: 0.into(),
        activity: watch::Sender::new(Activity::Idle),
    };
    // The commits before the registration may have been acknowledged without a wait.
    mounts.mount_registry.require(mounts.last_commit());
    exchange(&link, input, request.stop).await;
}

/// Runs all exchanges until one of them ends the connection.
async fn exchange(link: &Link<'_>, input: Input, stop: BoxFuture<'static, ()>) {
    let (mounts, control) = (link.mounts, link.is_control);
    tracing::info!(mount = link.name, control, "a mount has connected");
    let (follow, follow_messages) = mpsc::channel(1);
    let (write, write_messages) = mpsc::channel(2);
    let (lease, lease_requests) = watch::channel(LeaseRequest::None);
    let (read_lease, renewals) = mpsc::channel(1);
    let mut exchanges = FuturesUnordered::from_iter([
        dispatch(link, input, follow, write, lease, read_lease).boxed(),
        follow::serve(link, follow_messages).boxed(),
        write::serve(link, write_messages).boxed(),
        lease::serve(link, lease_requests).boxed(),
        read_lease::serve(link, renewals).boxed(),
        send_heartbeats(link).boxed(),
        watch_leadership(link).boxed(),
        stop_after_transaction(link, stop).boxed(),
    ]);
    if let Some(Err(reason)) = exchanges.next().await {
        tracing::info!(mount = link.name, control, %reason, "a mount has disconnected");
        let Some(mount) = link.registration.update(|mount| mount.clone()) else {
            return;
        };
        if control && mounts.settings.get().mount_lease.holder == Some(link.id.0) {
            mounts.mount_registry.note_holder_left(mount);
        } else if !control && matches!(reason, Disconnect::Silent) {
            mounts.mount_registry.note_silent(&link.name);
        } else if mount.wants_lease && matches!(reason, Disconnect::Silent) {
            mounts.mount_registry.note_silent_standby(mount);
        }
    }
}

fn welcome(mounts: &Mounts, output: &Output) -> Result<PageSize, Disconnect> {
    let page_bytes = mounts.watches.db_stats.borrow().page_size;
    let known = mounts.consensus.cluster_id().zip(PageSize::new(page_bytes));
    let (id, page_size) = known.ok_or(LeaderError::NotLeader)?;
    let voters = mounts
        .consensus
        .known_members()
        .into_iter()
        .filter(|member| member.voter);
    output.send(&LeaderMessage::Welcome(Welcome {
        cluster: id.0,
        page_bytes,
        voters: voters.map(|voter| voter.http_addr).collect(),
    }))?;
    Ok(page_size)
}

/// The messages from a mount.
struct Input(BoxStream<'static, Bytes>, Decoder);

impl Input {
    async fn next(&mut self) -> Result<MountMessage, Disconnect> {
        loop {
            tokio::task::consume_budget().await;
            if let Some(message) = self.1.mount_message()? {
                return Ok(message);
            }
            let bytes = timeout(SILENCE_MAX, self.0.next()).await;
            let bytes = bytes.map_err(|_| Disconnect::Silent)?;
            self.1.push(&bytes.ok_or(Disconnect::Closed)?);
        }
    }
}

async fn dispatch(
    link: &Link<'_>,
    mut input: Input,
    follow: mpsc::Sender<MountMessage>,
    write: mpsc::Sender<MountMessage>,
    lease: watch::Sender<LeaseRequest>,
    read_lease: mpsc::Sender<bool>,
) -> Result<Infallible, Disconnect> {
    let mount = &link.registration;
    // The receivers live as long as this function runs.
    loop {
        let message = match input.next().await {
            // The mount is waiting for its disk, and reports that itself.
            Err(Disconnect::Silent)
                if !link.is_control && link.mounts.mount_registry.has_control(link.id) =>
            {
                continue;
            }
            message => message?,
        };
        match message {
            MountMessage::Follow(_)
            | MountMessage::Applied(_)
            | MountMessage::Lock { .. }
            | MountMessage::RenewReadLease(_)
            | MountMessage::ReturnReadLease
                if link.is_control =>
            {
                return Err(Disconnect::Unexpected);
            }
            MountMessage::Hello { .. } => return Err(Disconnect::Unexpected),
            MountMessage::Heartbeat(Activity::Idle) => {}
            MountMessage::Heartbeat(activity) => {
                link.activity.send_replace(activity);
            }
            MountMessage::Applied(index) => drop(mount.update(|state| state.record_applied(index))),
            message @ MountMessage::Follow(index) => {
                mount.update(|state| state.record_follow(index));
                drop(follow.send(message).await);
            }
            message @ MountMessage::Pause => {
                mount.update(|state| state.set_state(MountState::Blocked));
                drop(follow.send(message).await);
            }
            message @ MountMessage::Hashes(_) => drop(follow.send(message).await),
            message @ (MountMessage::Lock { .. }
            | MountMessage::Pages(_)
            | MountMessage::Submit(_)
            | MountMessage::Unlock) => {
                drop(write.send(message).await);
            }
            MountMessage::RenewReadLease(index) => {
                // A later index belongs to a history that this leader lacks.
                let is_recorded = index <= link.mounts.last_commit() && mount.renew_lease(index);
                let queued = read_lease.try_send(is_recorded);
                queued.map_err(|_| Disconnect::Unexpected)?;
            }
            MountMessage::ReturnReadLease => mount.end_lease(),
            MountMessage::Renew(sent) => {
                lease.send_replace(LeaseRequest::Renew(sent, Instant::now()));
            }
            MountMessage::Release => drop(lease.send(LeaseRequest::Release)),
            MountMessage::Yield(successor) => drop(lease.send(LeaseRequest::Yield(successor))),
            MountMessage::Move(successor) => drop(lease.send(LeaseRequest::Move(successor))),
            MountMessage::Report(report) => {
                mount.update(|state| state.record_report(report, link.may_write()));
            }
        }
    }
}

async fn send_heartbeats(link: &Link<'_>) -> Result<Infallible, Disconnect> {
    loop {
        sleep(HEARTBEAT_INTERVAL).await;
        let index = link.mounts.last_commit();
        let is_current = link.registration.update(|mount| mount.advance_due(index));
        let is_current = is_current.ok_or(Disconnect::Replaced)?;
        link.output
            .send(&LeaderMessage::Heartbeat { index, is_current })?;
    }
}

/// Sends the mount away from a leader that is deposed, or cut off from its quorum.
async fn watch_leadership(link: &Link<'_>) -> Result<Infallible, Disconnect> {
    let mut view = link.mounts.consensus.watch_leader();
    let mut confirmed_at = Instant::now();
    let isolation_max = HEARTBEAT_INTERVAL + link.mounts.consensus.election_timeout() * 2;
    while link.mounts.consensus.is_leader(link.leader) && confirmed_at.elapsed() < isolation_max {
        drop(timeout(HEARTBEAT_INTERVAL, view.changed()).await);
        if link.mounts.consensus.is_leader(link.leader) && link.mounts.confirm(link.leader).await {
            confirmed_at = Instant::now();
        }
    }
    read_lease::recall(link).await;
    Err(LeaderError::NotLeader.into())
}

async fn stop_after_transaction(
    link: &Link<'_>,
    stop: BoxFuture<'static, ()>,
) -> Result<Infallible, Disconnect> {
    stop.await;
    if link.registration.update(|mount| mount.has_write_lock) == Some(true) {
        let registry = &link.mounts.mount_registry;
        registry.recall_lock(Instant::now() + STOP_TIMEOUT).await;
    }
    read_lease::recall(link).await;
    Err(Disconnect::Stopped)
}

/// Six heartbeats, and less than the default idle limit of a transaction.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Other mounts have no leader meanwhile, and one of them may have to renew its lease.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
