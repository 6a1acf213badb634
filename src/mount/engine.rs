//! The event loop of one database, which owns all state that the FUSE threads do not need.
//!
//! The engine takes one input at a time from the kernel, the leader or a timer, and then lets the
//! writer, the follower and the lease proceed. It works on the disk in short steps, so that its
//! heartbeats continue.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fuser::{Errno, ReplyEmpty};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::sleep_until;

use crate::cache::CacheError;
use crate::connection::{Connection, ConnectionError, Outbox};
use crate::copy::LocalCopy;
use crate::error::MountError;
use crate::files::Event;
use crate::follower::Follower;
use crate::lease::{LeaseClaim, WriteRight};
use crate::search::{Found, Nodes};
use crate::warnings::CLOSE_TIME_MAX;
use crate::writer::Writer;
use mount_protocol::{HEARTBEAT_INTERVAL, LeaderMessage, MountId, MountMessage};

enum Leader {
    Searching(LocalBoxFuture<'static, Result<Found, MountError>>),
    Connected(Box<Connection>),
}

enum Input {
    Found(Box<Found>),
    Message(LeaderMessage),
    Lost(ConnectionError),
    Event(Event),
    /// The mount may now ask for the lease of this database.
    Unblocked,
    /// A timer has fired, or there is capacity for more work.
    Wake,
}

impl Leader {
    async fn next(&mut self, outbox: &mut Outbox) -> Result<Input, MountError> {
        Ok(match self {
            Self::Searching(search) => Input::Found(Box::new(search.await?)),
            Self::Connected(connection) => match connection.exchange(outbox).await {
                Ok(message) => message.map_or(Input::Wake, Input::Message),
                Err(error) => Input::Lost(error),
            },
        })
    }
}

pub(crate) struct Engine {
    id: MountId,
    name: String,
    nodes: Nodes,
    leader: Leader,
    outbox: Outbox,
    events: UnboundedReceiver<Event>,
    pub(crate) copy: LocalCopy,
    follower: Follower,
    writer: Writer,
    /// The claim on this database's lease, or `None` if the mount has no command.
    lease: Option<LeaseClaim>,
    /// The pending replies to the programs that have asked for the checkpoint lock.
    checkpoints: Vec<ReplyEmpty>,
    next_heartbeat: Instant,
    /// The time by which the engine stops, once the mount has asked it to.
    stop_by: Option<Instant>,
}

impl Engine {
    pub(crate) fn new(
        (id, name): (MountId, String),
        found: Found,
        copy: LocalCopy,
        events: UnboundedReceiver<Event>,
        lease: Option<LeaseClaim>,
    ) -> Self {
        Self {
            id,
            name,
            nodes: found.nodes.clone(),
            leader: Leader::Searching(std::future::ready(Ok(found)).boxed_local()),
            outbox: Outbox::default(),
            events,
            copy,
            follower: Follower::default(),
            writer: Writer::default(),
            lease,
            checkpoints: Vec::new(),
            next_heartbeat: Instant::now(),
            stop_by: None,
        }
    }

    /// Runs the event loop until `is_done` holds for the local copy, or the mount is stopped.
    pub(crate) async fn run_until(
        &mut self,
        is_done: impl Fn(&LocalCopy) -> bool,
    ) -> Result<(), MountError> {
        self.next_heartbeat = Instant::now();
        while !is_done(&self.copy) && !self.can_stop() {
            let deadline = self.advance();
            let has_work = self.backfill();
            if let Some(error) = self.copy.failure.take() {
                return Err(MountError::io("update the kernel's cache")(error));
            }
            let input = tokio::select! {
                Some(event) = self.events.recv() => Input::Event(event),
                input = self.leader.next(&mut self.outbox) => input?,
                Some(()) = async { self.lease.as_mut()?.unblocked().await } => Input::Unblocked,
                () = sleep_until(deadline.into()) => Input::Wake,
                () = tokio::task::yield_now(), if has_work => Input::Wake,
            };
            match input {
                Input::Found(found) => self.on_connect(*found),
                Input::Message(message) => self.on_message(message)?,
                Input::Lost(cause) => self.disconnect(&cause),
                Input::Event(event) => self.on_event(event)?,
                Input::Unblocked => self.next_heartbeat = Instant::now(),
                Input::Wake => {}
            }
        }
        Ok(())
    }

    fn can_stop(&self) -> bool {
        let needs_release = self.lease.as_ref().is_some_and(|lease| lease.needs_release);
        let is_finished = !needs_release && self.writer.pid().is_none();
        self.stop_by
            .is_some_and(|deadline| is_finished || deadline <= Instant::now())
    }

    /// Sends the heartbeat if it is due, and lets the writer and the follower proceed. Returns the
    /// time by which the event loop must call this again.
    fn advance(&mut self) -> Instant {
        if self.writer.is_overdue() {
            self.writer.abandon(&OVERDUE);
            self.disconnect(&ConnectionError::Silent);
        }
        if self.next_heartbeat <= Instant::now() {
            self.next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
            self.heartbeat();
        }
        let right = self.lease.as_ref().map_or(WriteRight::Always, |lease| {
            lease.publish(self.copy.version.index);
            lease.right()
        });
        let copy = &mut self.copy;
        let outbox = &mut self.outbox;
        let deadline = self.writer.advance(right, &self.follower, copy, outbox);
        if self.writer.pid().is_none() {
            self.follower.resume(copy, outbox);
        }
        deadline.map_or(self.next_heartbeat, |deadline| {
            deadline.min(self.next_heartbeat)
        })
    }

    fn heartbeat(&mut self) {
        if let Leader::Connected(connection) = &mut self.leader {
            connection.silent_heartbeats += 1;
            if connection.silent_heartbeats > SILENT_HEARTBEATS_MAX {
                self.disconnect(&ConnectionError::Silent);
            }
        }
        let activity = self.writer.sample_activity(&self.copy);
        self.outbox.send(&MountMessage::Heartbeat(activity));
        match &mut self.lease {
            Some(_) if self.stop_by.is_some() => self.outbox.send(&MountMessage::Release),
            // A mount whose cache has failed stops renewing the lease, so that another host runs
            // the command.
            Some(lease)
                if self.copy.files.kernel.get().is_some() && !self.follower.has_failed() =>
            {
                lease.renew(self.follower.keeps_up(), &mut self.outbox);
            }
            _ => {}
        }
        self.copy.files.warnings.report_denials(CLOSE_TIME_MAX);
        self.copy.files.heartbeats.fetch_add(1, Ordering::Relaxed);
        let is_appending = self.writer.pid().is_some() || self.follower.is_appending();
        if !is_appending && let Err(error) = self.copy.shrink_wal() {
            self.copy.files.warnings.warn(None, CacheError::Io(error));
        }
    }

    /// Takes a step of a checkpoint that is due, and returns whether another can follow.
    fn backfill(&mut self) -> bool {
        if self.checkpoints.is_empty() && !self.copy.is_backfill_due() {
            return false;
        }
        match self.copy.backfill() {
            Ok(true) => return true,
            Ok(false) => {}
            Err(error) => self.copy.files.warnings.warn(None, CacheError::Io(error)),
        }
        // Programs are denied the checkpoint lock, because they must never write to the main file.
        // The mount has just run the checkpoint for them.
        self.checkpoints
            .drain(..)
            .for_each(|reply| reply.error(Errno::EAGAIN));
        false
    }

    fn on_connect(&mut self, found: Found) {
        self.leader = Leader::Connected(Box::new(found.connection));
        self.nodes = found.nodes;
        self.outbox = Outbox::connected();
        self.outbox.send(&MountMessage::Hello {
            id: self.id,
            name: self.name.clone(),
            writes: self.writer.has_committed || self.lease.is_some(),
        });
        self.next_heartbeat = Instant::now();
    }

    fn disconnect(&mut self, cause: &ConnectionError) {
        self.outbox = Outbox::default();
        self.writer.on_disconnect(cause);
        self.follower.on_disconnect(cause);
        let search = self.nodes.clone().find_leader(self.writer.reclaims());
        self.leader = Leader::Searching(search.boxed_local());
    }

    fn on_message(&mut self, message: LeaderMessage) -> Result<(), MountError> {
        let copy = &mut self.copy;
        let writer = self.writer.pid();
        match (message, &mut self.lease) {
            (LeaderMessage::Heartbeat { index, is_current }, _) => {
                let is_behind = copy.version.index < index && !self.writer.is_committing();
                if copy.exists() {
                    self.follower.on_heartbeat(is_current, is_behind, writer);
                }
            }
            (LeaderMessage::Following, _) => self.follower.on_following(),
            (LeaderMessage::Update(update), _) => {
                let applied = self
                    .follower
                    .on_update(update, writer, copy, &mut self.outbox);
                applied.map_err(|error| MountError::Copy(error.into()))?;
            }
            (LeaderMessage::Lock(event), _) => self.writer.on_lock(&event),
            (LeaderMessage::Committed(index), _) => self.writer.on_outcome(Ok(index), copy),
            (LeaderMessage::Rejected(reason), _) => self.writer.on_outcome(Err(reason), copy),
            (
                LeaderMessage::Leased {
                    epoch,
                    until,
                    index,
                },
                Some(lease),
            ) => lease.on_leased(epoch, until, index),
            (LeaderMessage::NotLeased(reason), Some(lease)) => lease.on_not_leased(reason),
            (LeaderMessage::Released, Some(lease)) => lease.on_released(),
            _ => self.disconnect(&ConnectionError::Unexpected),
        }
        Ok(())
    }

    fn on_event(&mut self, event: Event) -> Result<(), MountError> {
        match event {
            Event::Begin(request) if self.stop_by.is_some() => request.reply.error(Errno::EAGAIN),
            Event::Begin(request) => self.writer.on_begin(request),
            Event::Commit(request) => self.writer.on_commit(request, &self.copy),
            Event::End(holder, reply) => self.writer.on_end(holder, reply),
            Event::Checkpoint(reply) => self.checkpoints.push(reply),
            Event::ReadersLeft(reply) => {
                // The checkpoint precedes the reply, so that the program's next transaction can
                // restart the WAL.
                self.backfill();
                reply.ok();
            }
            Event::Corruption => self.follower.repair(),
            Event::Overwritten(file) => self.copy.notify(|kernel| kernel.inval_inode(file, 0, 0)),
            Event::Mounted => self.next_heartbeat = Instant::now(),
            Event::Unmounted => return Err(MountError::Unmounted),
            Event::Stop => {
                self.next_heartbeat = Instant::now();
                self.stop_by.get_or_insert(Instant::now() + STOP_TIMEOUT);
            }
        }
        Ok(())
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.writer.abandon(&"the mount is stopping");
        // Even the latest denials of the exclusive lock are logged, because one may be the reason
        // that the command has exited.
        self.copy.files.warnings.report_denials(Duration::ZERO);
    }
}

const OVERDUE: &str = "no leader has decided it within the time limit; check `wallaby status`";
/// The number of heartbeats after which the mount gives up on a silent leader. It is low enough
/// that the holder of the lease can reach the next leader before the lease expires.
const SILENT_HEARTBEATS_MAX: u32 = 4;
/// How long a stopping engine waits for an open transaction to end, and for the leader to confirm
/// the release of the lease.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(3);
