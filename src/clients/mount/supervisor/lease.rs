//! The mount's side of the lease, which lets one of several mounts run its command.
//!
//! Each database has a lease of its own, and the command needs them all. Two rules keep mounts from
//! blocking each other by holding some leases each. A mount asks for a database's lease only while:
//! * it holds the leases of all databases with earlier names, so that no wait is circular;
//! * it could run the command, so that a host which is cut off from one database leaves all of them
//!   to another.
//!
//! The leases of a dead host expire together, so its successor waits for only one lease period.

use std::time::{Duration, Instant};

use futures_util::future::select_all;
use tokio::time::{interval, timeout};

use crate::config::ClusterConfig;
use crate::error::MountError;
use crate::fuse::database::MountedDatabase;
use crate::leader::connection::Purpose;
use crate::leader::link::{Identity, Link, LinkEvent};
use crate::leader::search::Nodes;
use crate::mount::runtime;
use crate::vitals::{Vitals, WriteRight};
use wallaby_mount_protocol::{
    Activity, CommandState, HEARTBEAT_INTERVAL, LeaderMessage, MountMessage, Report,
};

/// The right to run the command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Lease {
    pub(crate) epoch: u64,
    /// When another mount may get the lease, unless it is renewed.
    pub(crate) expires: Instant,
}

/// The leases of all databases, in the order of their names.
pub(crate) struct Leases {
    leases: Vec<DatabaseLease>,
    next_heartbeat: Instant,
}

impl Leases {
    pub(crate) fn new(controls: impl Iterator<Item = (MountedDatabase, Link)>) -> Self {
        let lease = |(database, link)| DatabaseLease {
            database,
            link,
            origin: Instant::now(),
            granted: None,
            may_hold: false,
            giving_up: None,
            recall: None,
            is_due: true,
            reported: None,
            denial: String::new(),
        };
        Self {
            leases: controls.map(lease).collect(),
            next_heartbeat: Instant::now(),
        }
    }

    pub(crate) fn vitals(&self) -> impl Iterator<Item = &Vitals> {
        self.leases.iter().map(|lease| &lease.database.files.vitals)
    }

    pub(crate) fn are_connected(&self) -> bool {
        self.leases
            .iter()
            .all(|lease| lease.link.outbox.is_connected())
    }

    /// Combines the leases of all databases, or returns `None` if one is missing. Epochs only grow,
    /// so their sum changes whenever one does.
    pub(crate) fn joint(&self) -> Option<Lease> {
        let mut leases = self.leases.iter().map(|lease| Some(lease.granted?.0));
        let first = leases.next()??;
        leases.try_fold(first, |all, lease| {
            Some(Lease {
                epoch: all.epoch.wrapping_add(lease?.epoch),
                expires: all.expires.min(lease?.expires),
            })
        })
    }

    /// Whether the local copies include the commits of all earlier holders.
    pub(crate) fn have_caught_up(&self) -> bool {
        let mut leases = self.leases.iter().zip(self.vitals());
        leases.all(|(lease, vitals)| {
            lease
                .granted
                .is_some_and(|(_, index)| index <= vitals.index())
        })
    }

    /// Lets programs commit under the current epochs, or not at all.
    pub(crate) fn set_writable(&self, is_writable: bool) {
        for (lease, vitals) in self.leases.iter().zip(self.vitals()) {
            let granted = lease.granted.filter(|_| is_writable);
            vitals.set_right(granted.map_or(WriteRight::Standby, |(lease, _)| {
                WriteRight::Leased(lease.epoch)
            }));
        }
    }

    /// The mount to which an operator wants the lease to move.
    pub(crate) fn take_recall(&mut self) -> Option<String> {
        self.leases
            .iter_mut()
            .filter_map(|lease| lease.recall.take())
            .max()
    }

    /// Sends `Yield` or `Release` until the leaders confirm it. The command must have ended.
    pub(crate) fn give_up(&mut self, message: &MountMessage) {
        self.leases
            .iter_mut()
            .for_each(|lease| lease.give_up(message.clone()));
    }

    /// Sends the reports and the requests that are due, and returns when the next are.
    pub(crate) fn send(&mut self, state: &CommandState) -> Instant {
        let is_heartbeat = self.next_heartbeat <= Instant::now();
        if is_heartbeat {
            self.next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
        }
        let is_running = matches!(state, CommandState::Healthy | CommandState::Unhealthy(_));
        let mut may_request = *state == CommandState::Standby;
        for lease in &mut self.leases {
            if is_heartbeat && lease.link.count_silence() {
                lease.link.reconnect(Purpose::Control);
            }
            lease.is_due |= is_heartbeat;
            lease.send(state, is_running || may_request);
            may_request &= lease
                .granted
                .is_some_and(|(lease, _)| lease.expires > Instant::now());
        }
        self.next_heartbeat
    }

    /// Handles the next event of any connection. Dropping the future loses nothing.
    pub(crate) async fn receive(&mut self) -> Result<(), MountError> {
        select_all(
            self.leases
                .iter_mut()
                .map(|lease| Box::pin(lease.receive())),
        )
        .await
        .0
    }

    /// Gives the leases up for good. After a `failure`, the status keeps asking for a holder.
    pub(crate) async fn close(mut self, failure: Option<String>) {
        self.give_up(&match failure {
            Some(_) => MountMessage::Yield(None),
            None => MountMessage::Release,
        });
        let state = CommandState::Unfit(failure.unwrap_or_else(|| "it is stopping".to_owned()));
        let confirmed = async {
            while self.leases.iter().any(|lease| lease.giving_up.is_some()) {
                self.send(&state);
                drop(timeout(HEARTBEAT_INTERVAL, self.receive()).await);
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, confirmed).await;
    }
}

/// Acquires, renews and releases the lease of one database.
struct DatabaseLease {
    database: MountedDatabase,
    link: Link,
    /// The instant from which the times in renewals, and in the leader's replies, are measured.
    origin: Instant,
    /// The lease, and the log index that the local copy must reach before the mount uses it.
    granted: Option<(Lease, u64)>,
    /// Whether the mount has asked for the lease since it last gave it up.
    may_hold: bool,
    /// The message that the leader has yet to confirm. A grant that arrives meanwhile is ignored.
    giving_up: Option<MountMessage>,
    recall: Option<String>,
    is_due: bool,
    reported: Option<Report>,
    /// The leader's last reason for denying the lease, so that it is logged only once.
    denial: String,
}

impl DatabaseLease {
    fn give_up(&mut self, message: MountMessage) {
        self.granted = None;
        self.may_hold = false;
        self.giving_up = Some(message);
        self.is_due = true;
    }

    fn send(&mut self, state: &CommandState, is_wanted: bool) {
        if self.may_hold && !is_wanted {
            self.give_up(MountMessage::Yield(None));
        }
        let is_due = std::mem::take(&mut self.is_due);
        let vitals = &self.database.files.vitals;
        let disuse = vitals.disuse().filter(|_| *state == CommandState::Healthy);
        let report = Report {
            command: Some(disuse.map_or_else(|| state.clone(), CommandState::Unhealthy)),
            failure: vitals.failure(),
        };
        let outbox = &mut self.link.outbox;
        if is_due || self.reported.as_ref() != Some(&report) {
            outbox.send(&MountMessage::Report(self.reported.insert(report).clone()));
        }
        match &self.giving_up {
            Some(message) if is_due => outbox.send(message),
            None if is_wanted && (is_due || !self.may_hold) => {
                outbox.send(&MountMessage::Renew(self.origin.elapsed()));
                self.may_hold = true;
            }
            _ => {}
        }
    }

    async fn receive(&mut self) -> Result<(), MountError> {
        let event = self.link.next(false).await;
        match event.map_err(|error| error.of_database(&self.database.name))? {
            LinkEvent::Connected => self.is_due = true,
            LinkEvent::Lost(_) => self.link.reconnect(Purpose::Control),
            LinkEvent::Message(message) => self.on_message(message),
            LinkEvent::Sent => {}
        }
        Ok(())
    }

    fn on_message(&mut self, message: LeaderMessage) {
        match message {
            LeaderMessage::Leased {
                epoch,
                until,
                index,
            } if self.may_hold => {
                let expires = self.origin.checked_add(until).unwrap_or(self.origin);
                let continues = |(lease, _): &(Lease, _)| {
                    lease.epoch == epoch && lease.expires > Instant::now()
                };
                let index = self
                    .granted
                    .filter(continues)
                    .map_or(index, |(_, first)| first);
                self.granted = Some((Lease { epoch, expires }, index));
                self.denial.clear();
            }
            LeaderMessage::NotLeased(reason) => {
                if reason != self.denial {
                    tracing::info!(
                        database = self.database.name,
                        "waiting for the lease: {reason}"
                    );
                }
                self.granted = None;
                self.denial = reason;
            }
            LeaderMessage::Released => self.giving_up = None,
            LeaderMessage::Recall(successor) => self.recall = Some(successor),
            _ => {}
        }
    }
}

/// Moves the lease of a database to the standby with this name, or to any. Returns the name of the
/// new holder, once that has started its command.
///
/// # Errors
///
/// There is no leader or no such standby, or the standby has not taken over.
pub fn move_lease(
    cluster: &ClusterConfig,
    database: &str,
    successor: Option<String>,
) -> Result<String, MountError> {
    let nodes = Nodes::new(cluster)?.for_database(database);
    let identity = Identity::generate("wallaby lease move".to_owned())?;
    let not_moved = |cause| MountError::NotMoved {
        database: database.to_owned(),
        cause,
    };
    let failed = |cause: &str| not_moved(format!("{cause}; check `wallaby status`"));
    runtime()?.block_on(async {
        let mut link = Link::new(identity, nodes, Purpose::Control);
        let connected = timeout(SEARCH_TIMEOUT, link.next(false)).await;
        connected.map_err(|_| failed("no leader of this release responds"))??;
        link.outbox.send(&MountMessage::Move(successor));
        let mut heartbeats = interval(HEARTBEAT_INTERVAL);
        loop {
            tokio::select! {
                event = link.next(false) => match event? {
                    LinkEvent::Message(LeaderMessage::Moved(moved)) => {
                        return moved.map_err(not_moved);
                    }
                    LinkEvent::Lost(_) => break,
                    _ => {}
                },
                _ = heartbeats.tick() => {
                    if link.count_silence() {
                        break;
                    }
                    link.outbox.send(&MountMessage::Heartbeat(Activity::Idle));
                }
            }
        }
        Err(failed(
            "the leader was lost meanwhile, so the outcome is unknown",
        ))
    })
}

const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);
