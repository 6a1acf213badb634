//! The event loop of one database, which owns all state that the FUSE threads do not need.
//!
//! The engine takes one input at a time from the kernel, the leader or a timer, and then lets the
//! writer and the follower proceed. It uses the disk in short steps, so that neither waits long.

mod cluster_lock;
mod commit;
pub(crate) mod copy;
mod follower;
mod read_lease;
mod writer;

use std::time::{Duration, Instant};

use fuser::Errno;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{sleep_until, timeout};

use crate::engine::copy::LocalCopy;
use crate::engine::follower::Follower;
use crate::engine::read_lease::ReadLease;
use crate::engine::writer::Writer;
use crate::error::MountError;
use crate::files::read_access::ReadAccess;
use crate::files::{CheckpointRequest, Event};
use crate::fuse::programs::PRIVATE_WAL;
use crate::fuse::warnings::CLOSE_TIME_MAX;
use crate::leader::connection::{ConnectionError, Outbox, Purpose};
use crate::leader::link::{Link, LinkEvent};
use crate::vitals::WriteRight;
use wallaby_mount_protocol::{HEARTBEAT_INTERVAL, LeaderMessage, MountMessage};

pub(crate) struct Engine {
    link: Link,
    events: UnboundedReceiver<Event>,
    pub(crate) copy: LocalCopy,
    follower: Follower,
    writer: Writer,
    /// `None` if the mount allows stale reads.
    read_lease: Option<ReadLease>,
    checkpoints: Vec<CheckpointRequest>,
    next_heartbeat: Instant,
    /// The time by which the engine stops, once the mount has asked it to.
    stop_by: Option<Instant>,
}

impl Engine {
    pub(crate) fn new(link: Link, copy: LocalCopy, events: UnboundedReceiver<Event>) -> Self {
        let needs_lease = !matches!(copy.files.read_access(), ReadAccess::Always);
        Self {
            read_lease: needs_lease.then(ReadLease::default),
            link,
            events,
            copy,
            follower: Follower::default(),
            writer: Writer::default(),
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
            let right = self.copy.files.vitals.right();
            let mut deadline = self.advance(right);
            let has_work = self.backfill();
            if !self.checkpoints.is_empty() {
                deadline = deadline.min(Instant::now() + CHECKPOINT_RETRY);
            }
            if let Some(error) = self.copy.failure.take() {
                return Err(MountError::io("update the kernel's cache")(error));
            }
            let writes = self.writer.has_committed || right != WriteRight::Always;
            tokio::select! {
                Some(event) = self.events.recv() => self.on_event(event),
                event = self.link.next(writes) => match event? {
                    LinkEvent::Connected => self.next_heartbeat = Instant::now(),
                    LinkEvent::Message(message) => self.on_message(message)?,
                    LinkEvent::Lost(cause) => self.disconnect(&cause),
                    LinkEvent::Sent => {}
                },
                () = sleep_until(deadline.into()) => {}
                () = tokio::task::yield_now(), if has_work => {}
            }
        }
        Ok(())
    }

    /// Returns the read lease, so that the next commit need not wait until it expires.
    pub(crate) async fn leave(&mut self) {
        let Some(lease) = &mut self.read_lease else {
            return;
        };
        lease.give_up(&mut self.link.outbox);
        self.copy.set_read_access(ReadAccess::Rejected);
        let sending = async {
            while let Ok(LinkEvent::Sent | LinkEvent::Message(_)) = self.link.next(false).await {}
        };
        let _ = timeout(LEAVE_TIME, sending).await;
    }

    fn can_stop(&self) -> bool {
        let is_finished = self.writer.pid().is_none();
        self.stop_by
            .is_some_and(|deadline| is_finished || deadline <= Instant::now())
    }

    /// Sends the heartbeat if it is due, and lets the writer and the follower proceed. Returns the
    /// time by which the event loop must call this again.
    fn advance(&mut self, right: WriteRight) -> Instant {
        if self.writer.is_overdue() {
            self.writer.abandon(&OVERDUE);
            self.disconnect(&ConnectionError::Silent);
        }
        if self.next_heartbeat <= Instant::now() {
            self.next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
            self.heartbeat();
        }
        let copy = &mut self.copy;
        let outbox = &mut self.link.outbox;
        let mut advance_lease = |follower: &Follower, copy: &mut LocalCopy, outbox: &mut Outbox| {
            let lease = self.read_lease.as_mut().filter(|_| copy.exists())?;
            lease.advance(follower, copy, outbox)
        };
        // A waiting writer needs the lease, and the end of a transaction can make it valid.
        advance_lease(&self.follower, copy, outbox);
        let deadline = self.writer.advance(right, &self.follower, copy, outbox);
        if self.writer.pid().is_none() {
            self.follower.resume(copy, outbox);
        }
        let lease_deadline = advance_lease(&self.follower, copy, outbox);
        let is_current = self.writer.is_viable().unwrap_or(self.follower.keeps_up());
        let is_current = is_current && outbox.is_connected();
        // The supervisor must know of an emptied database before it counts as caught up.
        if copy.version.index != copy.files.vitals.index() {
            copy.report_tables();
        }
        let staleness = self.follower.staleness.as_ref();
        copy.files
            .vitals
            .record_progress(copy.version.index, is_current, staleness);
        let deadlines = deadline.into_iter().chain(lease_deadline);
        deadlines.fold(self.next_heartbeat, Instant::min)
    }

    fn heartbeat(&mut self) {
        if self.link.count_silence() {
            self.disconnect(&ConnectionError::Silent);
        }
        let activity = self.writer.sample_activity(&self.copy);
        self.link.outbox.send(&MountMessage::Heartbeat(activity));
        let files = &self.copy.files;
        if files.warnings.report_denials(CLOSE_TIME_MAX) {
            files.vitals.record_denial();
        }
        let connected = files.locks.lock().connected();
        files.vitals.record_use(connected > 0);
        let offender = files.programs.lock().enforce(connected);
        if let Some(process) = offender {
            files.report_misuse(process, &PRIVATE_WAL);
        }
        self.copy.report_tables();
        self.copy.repeat_suspension();
        let is_appending = self.writer.pid().is_some() || self.follower.is_appending();
        if !is_appending && let Err(error) = self.copy.shrink_wal() {
            self.copy.files.report(None, &error.into());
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
            Err(error) => self.copy.files.report(None, &error.into()),
        }
        for request in std::mem::take(&mut self.checkpoints) {
            match request {
                // Programs are denied the checkpoint lock, because they must never write to the
                // main file. The mount has just run the checkpoint for them.
                CheckpointRequest::Lock(reply) => reply.error(Errno::EAGAIN),
                CheckpointRequest::Open(handle, deadline, _)
                    if Instant::now() < deadline
                        && !self.copy.files.pins.lock().is_in_main_file(handle) =>
                {
                    self.checkpoints.push(request);
                }
                CheckpointRequest::Open(handle, _, reply) => {
                    self.copy.files.open_pinned(handle, reply);
                }
            }
        }
        false
    }

    fn disconnect(&mut self, cause: &ConnectionError) {
        self.writer.on_disconnect(cause);
        self.follower.on_disconnect(cause);
        self.read_lease
            .iter_mut()
            .for_each(ReadLease::on_disconnect);
        self.link.reconnect(if self.writer.reclaims() {
            Purpose::Reclaim
        } else {
            Purpose::Pages
        });
    }

    fn on_message(&mut self, message: LeaderMessage) -> Result<(), MountError> {
        let copy = &mut self.copy;
        let writer = self.writer.pid();
        let lease = self.read_lease.iter_mut();
        match message {
            LeaderMessage::Heartbeat { index, is_current } => {
                let is_behind = copy.version.index < index && !self.writer.is_committing();
                if copy.exists() {
                    self.follower.on_heartbeat(is_current, is_behind, writer);
                }
                if is_current {
                    lease.for_each(|lease| lease.on_heartbeat(index));
                }
            }
            LeaderMessage::OffersReadLeases => lease.for_each(ReadLease::on_offer),
            LeaderMessage::ReadLease(index) => lease.for_each(|lease| lease.on_reply(index)),
            LeaderMessage::RecallReadLease => lease.for_each(ReadLease::on_recall),
            LeaderMessage::Following => self.follower.on_following(),
            LeaderMessage::Update(update) => {
                let applied = self
                    .follower
                    .on_update(update, writer, copy, &mut self.link.outbox);
                applied.map_err(|error| MountError::Copy(error.into()))?;
            }
            LeaderMessage::Lock(event) => self.writer.on_lock(&event),
            LeaderMessage::Committed(index) => {
                copy.files.vitals.record_commit();
                self.writer.on_outcome(Ok(index), copy);
            }
            LeaderMessage::Rejected(reason) => self.writer.on_outcome(Err(reason), copy),
            _ => self.disconnect(&ConnectionError::Unexpected),
        }
        Ok(())
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Begin(request) if self.stop_by.is_some() => request.reply.error(Errno::EAGAIN),
            Event::Begin(request) => self.writer.on_begin(request),
            Event::Commit(request) => self.writer.on_commit(request, &self.copy),
            Event::End(holder, reply) => self.writer.on_end(holder, reply),
            Event::Checkpoint(request) => self.checkpoints.push(request),
            Event::ReadersLeft(reply) => {
                // The checkpoint precedes the reply, so that the program's next transaction can
                // restart the WAL.
                self.backfill();
                reply.ok();
            }
            Event::Corruption => self.follower.repair(),
            Event::Overwritten(file) => self
                .copy
                .notify(file, |kernel, inode| kernel.inval_inode(inode, 0, 0)),
            Event::Stop => self.stop_by = Some(Instant::now() + STOP_TIMEOUT),
        }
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

const CHECKPOINT_RETRY: Duration = Duration::from_millis(10);
/// How long a stopping engine keeps its connection open, so that its last message is sent.
const LEAVE_TIME: Duration = Duration::from_millis(20);
const OVERDUE: &str = "no leader has decided it within the time limit; check `wallaby status`";
/// How long a stopping engine waits for an open transaction to end.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(3);
