//! The node's side of the relay.

use std::io::{self, BufReader, Cursor, Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, iter};

use futures_util::TryStreamExt as _;
use object_store::ObjectMeta;
use object_store::path::Path;
use parking_lot::Mutex;

use super::layout::Entry;
use super::{FRAME_BYTES_MAX, Failure, Frame, RelayOperation, RelayedArchive};
use crate::address::Backend;
use crate::cluster_name::ClusterName;
use crate::encryption::decrypt;
use crate::error::Error;
use crate::mark::Mark;
use crate::store::{Download, Store};
use crate::timeline::Record;

/// Serves the archive of a node to commands. Clones share their state.
#[derive(Clone)]
pub struct Relay {
    store: Store,
    cluster_name: Option<ClusterName>,
    /// When the archive was last found not to belong to another cluster.
    confirmed_at: Arc<Mutex<Option<Instant>>>,
}

/// A request whose key and operation are allowed.
pub struct RelayJob {
    relay: Relay,
    operation: RelayOperation,
    path: Path,
    entry: Entry,
    after: Option<Path>,
}

impl Relay {
    /// `store` has the node's key, and `cluster_name` is its `--cluster-name`.
    #[must_use]
    pub fn new(store: Store, cluster_name: Option<ClusterName>) -> Self {
        Self {
            store,
            cluster_name,
            confirmed_at: Arc::default(),
        }
    }

    /// What a command passes to [`Store::relayed`].
    #[must_use]
    pub fn describe(&self) -> RelayedArchive {
        RelayedArchive {
            url: self.store.url().to_owned(),
            backend: self.store.client.backend.clone(),
            root: self.store.prefix.to_string(),
        }
    }

    /// Returns `None` unless commands need `operation` on `key`. A listing starts after the key
    /// `after`.
    #[must_use]
    pub fn admit(
        &self,
        operation: RelayOperation,
        key: &str,
        after: Option<&str>,
    ) -> Option<RelayJob> {
        let path = Path::parse(key).ok()?;
        Some(RelayJob {
            relay: self.clone(),
            operation,
            entry: Entry::at(&self.store, &path).filter(|entry| entry.allows(operation))?,
            path,
            after: after.map(Path::parse).transpose().ok()?,
        })
    }

    /// A staging cluster with production's `--archive` must not hand out production's data.
    fn check_owner(&self) -> Result<(), Error> {
        let confirmed_at = *self.confirmed_at.lock();
        if confirmed_at.is_none_or(|at| at.elapsed() > NAME_INTERVAL) {
            let recorded = ClusterName::of(&self.store)?;
            ClusterName::check(recorded.as_ref(), self.cluster_name.as_ref())?;
            *self.confirmed_at.lock() = Some(Instant::now());
        }
        Ok(())
    }
}

impl fmt::Debug for Relay {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "relay of {}", self.store.url())
    }
}

/// Why a job has ended early.
enum Stop {
    Archive(Error),
    NotOwned(Error),
    Disconnected,
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Archive(error)
    }
}

impl From<io::Error> for Stop {
    fn from(_: io::Error) -> Self {
        Self::Disconnected
    }
}

impl RelayJob {
    /// Performs the request, and writes the response, until `out` fails. Blocks.
    ///
    /// # Errors
    ///
    /// The archive belongs to another cluster, or could not be accessed. The response lacks the
    /// details of the latter, because a store may quote the credentials of a request.
    pub fn run(self, out: &mut dyn Write) -> Result<(), Error> {
        let mut result = Ok(());
        let last = match self.perform(out) {
            Ok(()) => Frame::End,
            Err(Stop::Disconnected) => return result,
            Err(Stop::NotOwned(error)) => {
                let failure = Failure::Other(error.to_string());
                result = Err(error);
                Frame::Failed(failure)
            }
            Err(Stop::Archive(error)) => Frame::Failed(match error {
                Error::Missing(_) => Failure::Missing,
                Error::Cold(_) => Failure::Cold,
                Error::Corrupt { what, .. } => Failure::Corrupt(what),
                Error::Key { what, .. } => Failure::Key(what),
                _ => {
                    result = Err(error);
                    Failure::Other(INACCESSIBLE.to_owned())
                }
            }),
        };
        // A command that has disconnected needs no outcome.
        drop(last.write(out).and_then(|()| out.flush()));
        result
    }

    fn perform(&self, out: &mut dyn Write) -> Result<(), Stop> {
        let (store, path) = (&self.relay.store, &self.path);
        self.relay.check_owner().map_err(|error| match error {
            // A corrupt name is no defect of the requested object.
            Error::Corrupt { .. } | Error::OtherCluster { .. } => Stop::NotOwned(error),
            other => Stop::Archive(other),
        })?;
        self.check_links()?;
        match self.operation {
            RelayOperation::Get => self.get(out)?,
            RelayOperation::Head => {
                let missing = || Error::Missing(store.display(path));
                object(&store.head_at(path)?.ok_or_else(missing)?).write(out)?;
            }
            RelayOperation::List => self.list(out)?,
            RelayOperation::Children => {
                let listing = store.client.objects.list_with_delimiter(Some(path));
                let listed = store.listing(path, listing)?;
                for meta in listed.objects.iter().filter(|it| self.shows(&it.location)) {
                    object(meta).write(out)?;
                }
                for folder in listed.common_prefixes.iter().filter(|it| self.shows(it)) {
                    Frame::Folder(folder.to_string()).write(out)?;
                }
            }
            RelayOperation::Put => store.replace_at(path, Vec::new())?,
            RelayOperation::Delete if path.filename().and_then(Mark::parse).is_some() => {
                Mark::remove_at(store, path)?;
            }
            RelayOperation::Delete => store.remove_at(vec![path.clone()])?,
        }
        Ok(())
    }

    /// A user who can write to a shared directory could otherwise link to the node's own files.
    fn check_links(&self) -> Result<(), Error> {
        let Backend::Directory(root) = &self.relay.store.client.backend else {
            return Ok(());
        };
        let file = root.join(self.path.as_ref());
        let root = root.canonicalize().map_err(Error::file(root))?;
        let target = file.ancestors().find_map(|path| path.canonicalize().ok());
        if target.is_some_and(|target| target.starts_with(root)) {
            return Ok(());
        }
        let reason = io::Error::other("a symbolic link leads out of the archive");
        Err(Error::file(&file)(reason))
    }

    fn shows(&self, path: &Path) -> bool {
        Entry::at(&self.relay.store, path).is_some()
    }

    fn get(&self, out: &mut dyn Write) -> Result<(), Stop> {
        let store = &self.relay.store;
        let key = store.display(&self.path);
        let found = store.fetch(&self.path)?;
        object(&found.meta).write(out)?;
        let stored = Download::new(&store.client.runtime, found);
        let stored = BufReader::with_capacity(FRAME_BYTES_MAX, stored);
        let mut content: Box<dyn Read> = match &self.entry {
            Entry::Encrypted => decrypt(store.key.as_ref(), stored, &key)?,
            Entry::Record(timeline) => Box::new(Cursor::new(Record::decrypted(timeline)?)),
            _ => Box::new(stored),
        };
        let mut chunk = vec![0; FRAME_BYTES_MAX];
        loop {
            let read = content.read(&mut chunk);
            let bytes = read.map_err(|error| Error::reading(&key, error))?;
            if bytes == 0 {
                return Ok(());
            }
            Frame::Data(bytes).write(out)?;
            out.write_all(&chunk[..bytes])?;
        }
    }

    fn list(&self, out: &mut dyn Write) -> Result<(), Stop> {
        let store = &self.relay.store;
        let client = &store.client;
        let mut listing = match &self.after {
            Some(after) => client.objects.list_with_offset(Some(&self.path), after),
            None => client.objects.list(Some(&self.path)),
        };
        for meta in iter::from_fn(|| client.runtime.block_on(listing.try_next()).transpose()) {
            let meta = meta.map_err(|source| Error::store(store.display(&self.path), source))?;
            if self.shows(&meta.location) {
                object(&meta).write(out)?;
            }
        }
        Ok(())
    }
}

fn object(meta: &ObjectMeta) -> Frame {
    Frame::Object {
        key: meta.location.to_string(),
        stored_bytes: meta.size,
        stored_at_us: meta.last_modified.timestamp_micros(),
    }
}

/// Reading the name for every request would double the requests to the store.
const NAME_INTERVAL: Duration = Duration::from_secs(2);
const INACCESSIBLE: &str = "the node cannot access its archive; see its log, and `wallaby status`";
