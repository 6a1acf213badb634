//! The state that the exchanges with one mount share, and the queue of messages to that mount.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::Mounts;
use crate::mount_registry::MountRegistration;
use wallaby_mount_protocol::{Activity, FrameError, LeaderMessage, MountId, Update, frame};
use wallaby_raft_log::LeaderId;
use wallaby_runtime::auth::Permission;
use wallaby_runtime::auth::client::Client;
use wallaby_runtime::requests::LeaderError;
use wallaby_runtime::requests::changes::FeedError;
use wallaby_wal::PageSize;

/// One connected mount.
pub(super) struct Link<'a> {
    pub(super) mounts: &'a Arc<Mounts>,
    /// The connection ends with this leadership.
    pub(super) leader: LeaderId,
    pub(super) page_size: PageSize,
    pub(super) id: MountId,
    pub(super) name: String,
    pub(super) is_control: bool,
    /// The ID of the mount's application, if it has a command.
    pub(super) application: Option<u64>,
    pub(super) client: Client,
    pub(super) registration: MountRegistration<'a>,
    pub(super) output: Output,
    /// The index of the mount's last commit. Locked while a commit is undecided.
    pub(super) own_index: tokio::sync::Mutex<u64>,
    /// The latest activity, other than being idle, that the mount has reported for its program.
    pub(super) activity: watch::Sender<Activity>,
}

impl Link<'_> {
    pub(super) fn may_write(&self) -> bool {
        self.client.permits(&[Permission::Mount])
    }

    /// Like [`Self::may_write`], but ends a connection whose login has lapsed. A refusal would kill
    /// the command of a mount that only has to reconnect with its new password.
    pub(super) fn check_may_write(&self) -> Result<bool, Disconnect> {
        let may_write = self.may_write();
        let is_logged_in = may_write || self.client.permits(&[Permission::Backup]);
        is_logged_in.then_some(may_write).ok_or(Disconnect::Closed)
    }
}

/// Why the leader ends a mount's connection. The mount connects again.
#[derive(Debug, thiserror::Error)]
pub(super) enum Disconnect {
    #[error("the connection was closed")]
    Closed,
    #[error("the mount does not respond")]
    Silent,
    #[error("the mount has connected again")]
    Replaced,
    #[error("another application uses the database")]
    OtherApplication,
    #[error("this node is closing the connection")]
    Stopped,
    #[error("the mount sent an unexpected message")]
    Unexpected,
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Leader(#[from] LeaderError),
    #[error("cannot read the log: {0}")]
    Log(#[from] FeedError),
    #[error("cannot read a snapshot: {0}")]
    Snapshot(#[from] io::Error),
}

/// A frame, and for an update the permit to queue one.
type Queued = (Bytes, Option<OwnedSemaphorePermit>);

/// The messages to a mount, in order.
pub(super) struct Output {
    frames: mpsc::Sender<Queued>,
    /// Updates are large, so only one is queued at a time.
    update: Arc<Semaphore>,
}

impl Output {
    pub(super) fn new() -> (Self, mpsc::Receiver<Queued>) {
        let (frames, receiver) = mpsc::channel(QUEUED_MESSAGES_MAX);
        let update = Arc::new(Semaphore::new(1));
        (Self { frames, update }, receiver)
    }

    /// Never waits, so a mount cannot keep the write lock by not reading.
    pub(super) fn send(&self, message: &LeaderMessage) -> Result<(), Disconnect> {
        self.queue((frame(message), None))
    }

    /// Waits until the connection has taken the previous update.
    pub(super) async fn send_update(&self, update: Update) -> Result<(), Disconnect> {
        let permit = Arc::clone(&self.update).acquire_owned().await.ok();
        self.queue((frame(&LeaderMessage::Update(update)), permit))
    }

    fn queue(&self, queued: Queued) -> Result<(), Disconnect> {
        self.frames.try_send(queued).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Disconnect::Silent,
            mpsc::error::TrySendError::Closed(_) => Disconnect::Closed,
        })
    }
}

/// The heartbeats and renewals of half a minute.
const QUEUED_MESSAGES_MAX: usize = 128;
