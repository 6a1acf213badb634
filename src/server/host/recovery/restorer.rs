//! Restores a database in place: its leader loads an archived state as an ordinary commit.
//!
//! The name, the tokens and the archive therefore continue, and the state before that commit can be
//! restored in the same way.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Utc};

use crate::catalog::DEFAULT_NAME;
use crate::catalog::store::CatalogStore;
use crate::error::{DatabaseError, Result};
use crate::lifecycle::directory::Scratch;
use crate::lifecycle::eviction::Policy;
use crate::lifecycle::table::ReplicaTable;
use crate::operations::{Download, Operations};
use crate::peers::messages::{COPY_TIMEOUT, Purpose, Restore, RestoreOutcome, RestorePoint};
use crate::peers::nodes::Nodes;
use wallaby_replica::Database;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::tasks::Tasks;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_transport::GroupId;

/// Finds the leader for a restore, and performs the restores of the databases that this node leads.
pub(crate) struct Restorer {
    default: Database,
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    table: Arc<ReplicaTable>,
    tasks: Tasks,
    operations: Option<Arc<dyn Operations>>,
    scratch: PathBuf,
}

impl Restorer {
    pub(crate) fn new(
        default: &Database,
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        table: &Arc<ReplicaTable>,
        tasks: &Tasks,
        operations: Option<Arc<dyn Operations>>,
        scratch: PathBuf,
    ) -> Arc<Self> {
        Arc::new(Self {
            default: default.clone(),
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            table: Arc::clone(table),
            tasks: tasks.clone(),
            operations: operations.filter(|_| default.config().is_archived),
            scratch,
        })
    }

    /// Has the leader restore a database, and returns the position of the replaced state.
    pub(crate) async fn restore(
        self: &Arc<Self>,
        name: &str,
        point: RestorePoint,
    ) -> Result<(GroupId, u64)> {
        if let RestorePoint::Time(at) = point {
            check_time(at)?;
        }
        let mut request = Restore(None, point);
        let mut node = self.nodes.own().clone();
        if name != DEFAULT_NAME {
            let record = self
                .catalog
                .bootstrapped(self.catalog.current(name).await?.uuid)
                .await?;
            let nodes = self.nodes.list();
            let holder = record
                .nodes
                .iter()
                .max_by_key(|holder| (nodes.is_healthy(holder), **holder == node));
            node = holder.cloned().unwrap_or(node);
            request.0 = Some(record.uuid);
        }
        for _ in 0..REDIRECTS_MAX {
            let call =
                self.nodes
                    .call_or(&node, &request, COPY_TIMEOUT, Box::pin(self.serve(request)));
            match call.await.map_err(|error| unknown(&error))? {
                RestoreOutcome::Replaced(group, index) => return Ok((group, index)),
                RestoreOutcome::LedBy(leader) => node = leader,
                RestoreOutcome::Failed(error) => return Err(error),
            }
        }
        Err(RequestError::LeaderNotFound.into())
    }

    /// Serves [`Restore`]. The work continues without its client, so that its event is recorded.
    pub(crate) async fn serve(self: &Arc<Self>, request: Restore) -> Result<RestoreOutcome> {
        let this = Arc::clone(self);
        let restoring = async move {
            this.lead(request)
                .await
                .unwrap_or_else(RestoreOutcome::Failed)
        };
        Ok(self
            .tasks
            .run("restore a database", Box::pin(restoring))
            .await?)
    }

    async fn lead(&self, Restore(source, point): Restore) -> Result<RestoreOutcome> {
        let guard = match source {
            Some(uuid) => Some(
                self.table
                    .wake(
                        &*self.catalog.bootstrapped(uuid).await?,
                        Purpose::Maintenance,
                    )
                    .await?,
            ),
            None => None,
        };
        let database = guard.as_deref().unwrap_or(&self.default);
        database.catch_up(Policy::LEADER_TIMEOUT).await?;
        if let Some(leader) = database.monitor().leader_elsewhere()? {
            return Ok(RestoreOutcome::LedBy(leader.name));
        }
        let invalid = |reason: &str| DatabaseError::Invalid(reason.to_owned());
        let operations = self
            .operations
            .as_deref()
            .ok_or_else(|| invalid(NO_ARCHIVE))?;
        let applied = database.archiving().applied_state()?;
        let group = GroupId(applied.cluster.0);
        let (at, index, description) = match point {
            RestorePoint::Time(at) => (Some(at), None, DateTime::<Utc>::from(at).to_string()),
            RestorePoint::Position(of, index) if of == group => {
                (None, Some(index), format!("index {index}"))
            }
            RestorePoint::Position(..) => return Err(invalid(OTHER_GROUP)),
        };
        database.restoring().check_space_for_copy().await?;
        let archive = || async {
            match &guard {
                Some(guard) if guard.replica().archive(ARCHIVE_TIMEOUT).await => Ok(()),
                Some(_) => Err(DatabaseError::unavailable(NOT_ARCHIVED)),
                None => operations.drain_default().await,
            }
        };
        archive().await?;
        let scratch = Scratch::new(self.scratch.join(uuid::Uuid::new_v4().to_string()));
        let path = scratch.path().join("restored.sqlite");
        let download = |at, index| {
            download_anew(
                operations,
                scratch.path(),
                Download {
                    source,
                    at,
                    index,
                    successor: None,
                    path: path.clone(),
                },
            )
        };
        // An archive that is damaged after the chosen time could not undo the restore.
        download(None, applied.data.map(|commit| commit.index))
            .await
            .map_err(|error| match error {
                DatabaseError::Invalid(cause) => invalid(&format!("{NO_UNDO}: {cause}")),
                error => error,
            })?;
        download(at, index).await?;
        // The commits that arrived during the download are about to be replaced too.
        archive().await?;
        let before = replace(database, path).await?;
        database.restoring().record_event(&format!(
            "restored in place as of {description}; the position {:032x}-{before} undoes that",
            group.0
        ));
        Ok(RestoreOutcome::Replaced(group, before))
    }
}

/// Empties `dir`, and downloads a state into it.
async fn download_anew(operations: &dyn Operations, dir: &Path, download: Download) -> Result<()> {
    let dir = dir.to_owned();
    let emptied = blocking(move || {
        drop(std::fs::remove_dir_all(&dir));
        std::fs::create_dir_all(dir)
    });
    emptied.await.map_err(DatabaseError::unavailable)?;
    let missing = || DatabaseError::Invalid("the archive has no state of the database".to_owned());
    operations
        .download(download)
        .await?
        .map(drop)
        .ok_or_else(missing)
}

/// Loads a file, and returns the log index before that commit.
async fn replace(database: &Database, path: PathBuf) -> Result<u64> {
    let loaded = database.restoring().replace(path, LOAD_TIMEOUT).await;
    let loaded = loaded.map_err(|error| match error {
        RequestError::Unknown(_) | RequestError::TimedOut(_) => unknown(&error),
        error => error.into(),
    })?;
    let before = loaded.raft_index.map(|index| index - 1);
    before.ok_or_else(|| unknown(&"the load has no index"))
}

/// Rejects a time that no fork and no restore can mean.
pub(crate) fn check_time(at: SystemTime) -> Result<()> {
    let reason = if at < UNIX_EPOCH {
        "the time is before 1970"
    } else if at > SystemTime::now() + CLOCK_SKEW_MAX {
        // The newest state would contain the very mistake that the client wants to undo.
        "the time is in the future; check its time zone"
    } else {
        return Ok(());
    };
    Err(DatabaseError::Invalid(reason.to_owned()))
}

fn unknown(cause: &dyn std::fmt::Display) -> DatabaseError {
    DatabaseError::Pending(format!(
        "the restore may or may not take effect ({cause}); check the data before you repeat it"
    ))
}

const NO_ARCHIVE: &str = "a restore needs an archive; start the nodes with --archive";
const NOT_ARCHIVED: &str =
    "nothing was restored, because the last commits are not archived yet; see `wallaby status`";
const NO_UNDO: &str = "nothing was restored, because the archive could not undo that; run \
    `wallaby archive snapshot` first, or fork the database at that time";
const OTHER_GROUP: &str =
    "the position is of another database, or from before a recovery; restore to a time instead";
/// How far a client's clock may be ahead of this node's.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(20);
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
const REDIRECTS_MAX: usize = 4;
