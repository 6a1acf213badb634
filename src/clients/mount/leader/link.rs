//! A connection to whichever node leads a database.

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;

use crate::error::MountError;
use crate::leader::connection::{Connection, ConnectionError, Outbox, Purpose};
use crate::leader::search::{Found, Nodes};
use wallaby_mount_protocol::{LeaderMessage, MountId, MountMessage};

/// How the leader knows a mount.
#[derive(Clone)]
pub(crate) struct Identity {
    id: MountId,
    name: String,
}

impl Identity {
    pub(crate) fn generate(name: String) -> Result<Self, MountError> {
        let id = MountId(random_id()?);
        Ok(Self { id, name })
    }
}

pub(crate) fn random_id() -> Result<u64, MountError> {
    let id = getrandom::u64().map_err(|error| std::io::Error::other(error.to_string()));
    id.map_err(MountError::io("generate an ID"))
}

enum Leader {
    Searching(LocalBoxFuture<'static, Result<Found, MountError>>),
    Connected(Box<Connection>),
}

pub(crate) enum LinkEvent {
    Connected,
    Message(LeaderMessage),
    /// The outbox has capacity again.
    Sent,
    /// The owner must call [`Link::reconnect`].
    Lost(ConnectionError),
}

pub(crate) struct Link {
    identity: Identity,
    nodes: Nodes,
    leader: Leader,
    pub(crate) outbox: Outbox,
}

impl Link {
    /// Starts a search for the leader.
    pub(crate) fn new(identity: Identity, nodes: Nodes, purpose: Purpose) -> Self {
        Self {
            identity,
            leader: Leader::Searching(nodes.clone().find_leader(purpose).boxed_local()),
            nodes,
            outbox: Outbox::default(),
        }
    }

    pub(crate) fn with_leader(identity: Identity, found: Found) -> Self {
        Self {
            identity,
            nodes: found.nodes.clone(),
            leader: Leader::Searching(std::future::ready(Ok(found)).boxed_local()),
            outbox: Outbox::default(),
        }
    }

    /// Waits for the next event. A new leader is told whether the mount `writes`. Dropping the
    /// future loses nothing.
    pub(crate) async fn next(&mut self, writes: bool) -> Result<LinkEvent, MountError> {
        let found = match &mut self.leader {
            Leader::Searching(search) => search.await,
            Leader::Connected(connection) => {
                return Ok(match connection.exchange(&mut self.outbox).await {
                    Ok(message) => message.map_or(LinkEvent::Sent, LinkEvent::Message),
                    Err(error) => LinkEvent::Lost(error),
                });
            }
        };
        // A search that has failed is not repeated.
        self.leader = Leader::Searching(std::future::pending().boxed_local());
        let found = found?;
        self.leader = Leader::Connected(Box::new(found.connection));
        self.nodes = found.nodes;
        self.outbox = Outbox::connected();
        let Identity { id, name } = self.identity.clone();
        self.outbox.send(&MountMessage::Hello { id, name, writes });
        Ok(LinkEvent::Connected)
    }

    /// Counts a heartbeat interval, and returns whether the leader has been silent for too many.
    pub(crate) fn count_silence(&mut self) -> bool {
        let Leader::Connected(connection) = &mut self.leader else {
            return false;
        };
        connection.silent_heartbeats += 1;
        connection.silent_heartbeats > SILENT_HEARTBEATS_MAX
    }

    pub(crate) fn reconnect(&mut self, purpose: Purpose) {
        *self = Self::new(self.identity.clone(), self.nodes.clone(), purpose);
    }
}

/// The number of heartbeats after which the mount gives up on a silent leader. It is low enough
/// that the holder of the lease can reach the next leader before the lease expires.
const SILENT_HEARTBEATS_MAX: u32 = 4;
