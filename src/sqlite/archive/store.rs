//! Blocking access to the objects of an archive.

use std::fs::File;
use std::io::{self, BufReader, Read, Write as _};
use std::ops::{Deref, Range};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{Attributes, GetResult, GetResultPayload, ObjectMeta, ObjectStoreExt as _};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Mutex;
use url::Url;
use wallaby_wal::CommitTime;

use crate::address::{self, Backend, redact};
use crate::encryption::{ArchiveKey, decrypt};
use crate::error::Error;
use crate::mark::is_cleared;
use crate::name::{Folder, Name, TimelineId};
use crate::objects::ObjectClient;

/// A handle to an archive. Names refer to one timeline, initially the first. Cloning is cheap.
#[derive(Clone)]
pub struct Store {
    pub(crate) client: Arc<Client>,
    /// The folder of the database: the archive's own for the default database.
    pub(crate) prefix: Path,
    url: Arc<str>,
    timeline: TimelineId,
    pub(crate) key: Option<ArchiveKey>,
    /// The upload rate limit for page files.
    pub(crate) bytes_per_second: Option<f64>,
    /// The memory for uploading a page file.
    pub(crate) upload_bytes: usize,
    cache: Option<Arc<Mutex<Option<Cached>>>>,
}

/// An object, its content, and when it was stored.
type Cached = ((TimelineId, Name), (Vec<u8>, CommitTime));

/// The connection that all handles to an archive share.
pub(crate) struct Client {
    pub(crate) runtime: StoreRuntime,
    pub(crate) objects: ObjectClient,
    pub(crate) backend: Backend,
    pub(crate) root: Path,
    pub(crate) opened_at: SystemTime,
    /// When the rate limit allows the next byte of any page file.
    pub(crate) free_at: Mutex<Instant>,
    /// When the first request since the end of another one was sent.
    silent_since: parking_lot::Mutex<Option<Instant>>,
    listings: AtomicU64,
    other_requests: AtomicU64,
}

/// The operations that the handles of an archive have started. Stores bill a listing like an
/// upload, and far above a read. Retries and further pages of a listing are not counted.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct RequestCounts {
    /// Listings.
    pub listings: u64,
    /// All other requests.
    pub others: u64,
}

/// The directory of a `file://` URL.
fn directory_of(address: &str) -> Option<std::path::PathBuf> {
    let url = Url::parse(address).ok();
    url.filter(|url| url.scheme() == "file")?
        .to_file_path()
        .ok()
}

pub(crate) fn is_within(path: &std::path::Path, dir: &std::path::Path) -> bool {
    let locate =
        |path: &std::path::Path| Some((path.canonicalize().ok()?, path.metadata().ok()?.dev()));
    let both = locate(path).zip(locate(dir));
    both.is_some_and(|((path, device), (dir, other))| path.starts_with(dir) && device == other)
}

impl Store {
    /// Opens an archive without sending a request. Credentials come from the environment, the cloud
    /// provider's configuration files or the instance metadata service.
    ///
    /// `s3://` also accepts `KEY:SECRET@` and `?endpoint=URL&region=NAME`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Address`] or [`Error::UnknownParameter`] if the URL is invalid, and
    /// [`Error::File`] if its directory is missing, or the client's runtime cannot be started.
    pub fn open(address: &str) -> Result<Self, Error> {
        address::check_parameters(address)?;
        Self::open_configured(address)
    }

    /// Like [`Store::open`], for a URL in a node's flags. The node has
    /// [checked its parameters](crate::check_parameters), and may have to tolerate them.
    ///
    /// # Errors
    ///
    /// Fails like [`Store::open`], except for unknown parameters.
    pub fn open_configured(address: &str) -> Result<Self, Error> {
        let (backend, objects, prefix) = address::connect(address)?;
        Self::new(backend, objects, prefix, redact(address))
    }

    pub(crate) fn new(
        backend: Backend,
        objects: ObjectClient,
        prefix: Path,
        url: String,
    ) -> Result<Self, Error> {
        let runtime = StoreRuntime::new().map_err(Error::file(url.as_ref()))?;
        Ok(Self {
            client: Arc::new(Client {
                runtime,
                objects,
                backend,
                root: prefix.clone(),
                opened_at: SystemTime::now(),
                free_at: Mutex::new(Instant::now()),
                silent_since: parking_lot::Mutex::default(),
                listings: AtomicU64::new(0),
                other_requests: AtomicU64::new(0),
            }),
            prefix,
            url: url.into(),
            timeline: TimelineId::FIRST,
            key: None,
            bytes_per_second: None,
            upload_bytes: usize::MAX,
            cache: None,
        })
    }

    /// Like [`Store::open_configured`], but creates the directory of a `file://` URL if necessary.
    /// Its parent must exist, so that a missing mount does not pass for an empty archive.
    ///
    /// # Errors
    ///
    /// Returns [`Error::File`] if the directory cannot be created or its parent does not exist.
    /// Otherwise fails in the same cases as [`Store::open_configured`].
    pub fn create(address: &str) -> Result<Self, Error> {
        if let Some(path) = directory_of(address) {
            if path.parent().is_some_and(|parent| !parent.exists()) {
                let reason = "the archive's parent directory does not exist; mount or create it";
                return Err(Error::file(&path)(io::Error::new(
                    io::ErrorKind::NotFound,
                    reason,
                )));
            }
            std::fs::create_dir_all(&path).map_err(Error::file(&path))?;
        }
        Self::open_configured(address)
    }

    /// Identifies the keys that decrypt, of which the first also encrypts.
    #[must_use]
    pub fn key_fingerprints(&self) -> Vec<u32> {
        self.key.iter().flat_map(ArchiveKey::fingerprints).collect()
    }

    /// Sets the encryption key. With a key, unencrypted objects are rejected.
    #[must_use]
    pub fn with_key(self, key: Option<ArchiveKey>) -> Self {
        Self { key, ..self }
    }

    /// Limits the upload rate of page files; 0 means unlimited. Log objects are never delayed.
    #[must_use]
    pub fn with_limit(self, bytes_per_second: u64) -> Self {
        let bytes_per_second = (bytes_per_second > 0).then_some(bytes_per_second as f64);
        Self {
            bytes_per_second,
            ..self
        }
    }

    /// Limits the memory that an upload of pages takes. One part of 5 MiB or more is always held.
    #[must_use]
    pub fn with_upload_memory(self, upload_bytes: usize) -> Self {
        Self {
            upload_bytes,
            ..self
        }
    }

    /// Returns a handle for one restore. It keeps the newest log object that it has downloaded,
    /// which a restore reads several times to find the end of the timeline.
    #[must_use]
    pub fn cached(&self) -> Self {
        let cache = Some(Arc::default());
        Self {
            cache,
            ..self.clone()
        }
    }

    /// Returns a handle to another timeline of the same archive.
    #[must_use]
    pub fn on(&self, timeline: TimelineId) -> Self {
        Self {
            timeline,
            ..self.clone()
        }
    }

    /// Returns a handle to the first timeline in another folder.
    pub(crate) fn moved_to(&self, prefix: Path, url: &str) -> Self {
        Self {
            prefix,
            url: url.into(),
            cache: None,
            ..self.on(TimelineId::FIRST)
        }
    }

    /// Whether this handle refers to the default database.
    #[must_use]
    pub fn is_default(&self) -> bool {
        self.prefix == self.client.root
    }

    /// Whether the archive is below `dir` and on the same volume, so that it would be lost with it.
    #[must_use]
    pub fn is_within(&self, dir: &std::path::Path) -> bool {
        directory_of(self.url()).is_some_and(|own| is_within(&own, dir))
    }

    /// Like [`Self::is_within`], for the key file.
    #[must_use]
    pub fn is_key_within(&self, dir: &std::path::Path) -> bool {
        let file = self.key.as_ref().and_then(|key| key.file.as_ref());
        file.is_some_and(|file| is_within(file, dir))
    }

    /// The timeline that names refer to.
    #[must_use]
    pub const fn timeline(&self) -> TimelineId {
        self.timeline
    }

    /// The archive's URL, normalized and without credentials.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// For S3, the endpoint, the region and the source of the credentials that are in effect.
    #[must_use]
    pub fn access(&self) -> Option<&str> {
        self.client.objects.access.as_deref()
    }

    /// The requests since the archive was opened.
    #[must_use]
    pub fn request_counts(&self) -> RequestCounts {
        RequestCounts {
            listings: self.client.listings.load(Ordering::Relaxed),
            others: self.client.other_requests.load(Ordering::Relaxed),
        }
    }

    /// For how long requests have been waiting without any of them ending.
    #[must_use]
    pub fn silence(&self) -> Duration {
        let since = *self.client.silent_since.lock();
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// The last error of a multipart upload that is still retrying.
    #[must_use]
    pub fn upload_failure(&self) -> Option<String> {
        self.client.objects.upload_failure()
    }

    /// The object's full key in the bucket, or its file path.
    #[must_use]
    pub fn key_of(&self, name: Name) -> String {
        self.display(&self.path(name))
    }

    /// Lists the objects whose [start](Name::start) is in a range, ordered by start.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the listing fails or times out.
    pub fn list(&self, folder: Folder, starts: Range<u64>) -> Result<Vec<Name>, Error> {
        let objects = &self.client.objects;
        let path = self.folder_path(folder);
        let listed = if starts.start == 0 || folder == Folder::Snapshots {
            objects.list(Some(&path))
        } else {
            let offset = path.clone().join(format!("{:016x}", starts.start));
            objects.list_with_offset(Some(&path), &offset)
        };
        let names = listed.try_filter_map(|object| {
            let file = object.location.filename().unwrap_or_default();
            std::future::ready(Ok(folder.parse(file)))
        });
        // Directories list in any order. Some object stores are unordered within a result page, so
        // the listing stops only after a whole page beyond the range.
        let is_sorted = !matches!(self.client.backend, Backend::Directory(_));
        let end = starts.end;
        let mut beyond = 0;
        let names = names.try_take_while(move |name| {
            beyond = if name.start() < end { 0 } else { beyond + 1 };
            std::future::ready(Ok(!is_sorted || beyond <= LIST_PAGE_KEYS))
        });
        let names = names.try_filter(|name| std::future::ready(starts.contains(&name.start())));
        let mut names: Vec<Name> = self.listing(&path, names.try_collect())?;
        names.sort_unstable_by_key(|name| (name.start(), *name));
        Ok(names)
    }

    /// The stored size of an object in bytes, or `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the request fails or times out.
    pub fn size(&self, name: Name) -> Result<Option<u64>, Error> {
        Ok(self.head_at(&self.path(name))?.map(|meta| meta.size))
    }

    /// Checks that a download of an object could start.
    pub(crate) fn probe(&self, name: Name) -> Result<(), Error> {
        let path = self.path(name);
        match self.request(&path, self.client.objects.read_first_byte(&path)) {
            Err(error @ Error::Store { .. }) => Err(match self.size(name)? {
                None => Error::Missing(self.display(&path)),
                Some(0) => Error::corrupt(&self.display(&path), &"the object is empty"),
                Some(_) => error,
            }),
            result => result,
        }
    }

    /// When an object was stored, by the store's clock, or `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the request fails or times out.
    pub fn stored_at(&self, name: Name) -> Result<Option<SystemTime>, Error> {
        Ok(self
            .head_at(&self.path(name))?
            .map(|meta| meta.last_modified.into()))
    }

    /// Downloads and decrypts an object.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the download fails, and a [defect](Error::is_defect) if the
    /// object is missing or cannot be decrypted.
    pub fn get(&self, name: Name) -> Result<Vec<u8>, Error> {
        self.get_dated(name).map(|(bytes, _)| bytes)
    }

    /// Like [`Store::get`], but also returns when the object was stored, by the store's clock.
    pub(crate) fn get_dated(&self, name: Name) -> Result<(Vec<u8>, CommitTime), Error> {
        let cache = self
            .cache
            .as_ref()
            .filter(|_| matches!(name, Name::Log { .. }));
        let id = (self.timeline, name);
        if let Some(cache) = cache
            && let Some((cached, content)) = &*cache.blocking_lock()
            && *cached == id
        {
            return Ok(content.clone());
        }
        let (mut reader, stored_at) = self.read(name)?;
        let mut bytes = Vec::new();
        let read = reader.read_to_end(&mut bytes);
        read.map_err(|error| Error::reading(&self.key_of(name), error))?;
        if let Some(mut slot) = cache.map(|cache| cache.blocking_lock())
            && slot.as_ref().is_none_or(|(cached, _)| *cached < id)
        {
            *slot = Some((id, (bytes.clone(), stored_at)));
        }
        Ok((bytes, stored_at))
    }

    /// Like [`Store::get_dated`], but streams the object.
    pub(crate) fn read(&self, name: Name) -> Result<(Box<dyn Read + '_>, CommitTime), Error> {
        let found = self.fetch(&self.path(name))?;
        let stored_us = u64::try_from(found.meta.last_modified.timestamp_micros());
        let stored = BufReader::with_capacity(64 << 10, Download::new(&self.client.runtime, found));
        let reader = decrypt(self.key.as_ref(), stored, &self.key_of(name))?;
        Ok((reader, CommitTime(stored_us.unwrap_or(0))))
    }

    /// Creates an object. Also succeeds if an object with the same content exists, as it does when
    /// a request is retried after a lost response.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Exists`] if the object exists and its content differs or cannot be read,
    /// [`Error::Store`] if the upload fails, and [`Error::File`] if encryption fails.
    pub fn put(&self, name: Name, bytes: &[u8]) -> Result<(), Error> {
        let path = self.path(name);
        match self.create_with(&path, self.encrypt(&path, bytes)?, &Attributes::new()) {
            Err(Error::Exists(_)) if self.get(name).is_ok_and(|found| found == bytes) => Ok(()),
            result => result,
        }
    }

    /// The content of an object as it is stored.
    pub(crate) fn encrypt(&self, path: &Path, bytes: &[u8]) -> Result<Vec<u8>, Error> {
        let stored = self.settled_key()?.map_or_else(
            || Ok(bytes.to_owned()),
            |key| {
                let mut writer = key.encrypt(Vec::with_capacity(bytes.len() * 65 / 64 + 4096))?;
                writer.write_all(bytes)?;
                writer.finish()
            },
        );
        stored.map_err(Error::file(self.display(path).as_ref()))
    }

    /// Deletes objects, in bulk where the store supports it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if a deletion fails. Other objects may have been deleted by then.
    pub fn remove(&self, names: &[Name]) -> Result<(), Error> {
        self.remove_at(names.iter().map(|name| self.path(*name)).collect())
    }

    /// The names of the files and folders in `timelines/`.
    pub(crate) fn list_timelines_folder(&self) -> Result<Vec<String>, Error> {
        self.list_children(&self.prefix.clone().join(TIMELINES))
    }

    pub(crate) fn list_children(&self, path: &Path) -> Result<Vec<String>, Error> {
        let listed = self.listing(path, self.client.objects.list_with_delimiter(Some(path)))?;
        let objects = listed.objects.iter().filter(|object| !is_cleared(object));
        let files = objects.map(|object| &object.location);
        let names = files
            .chain(&listed.common_prefixes)
            .filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
    }

    pub(crate) fn remove_at(&self, paths: Vec<Path>) -> Result<(), Error> {
        self.remove_all(stream::iter(paths).map(Ok).boxed())
    }

    pub(crate) fn remove_all(
        &self,
        paths: BoxStream<'static, object_store::Result<Path>>,
    ) -> Result<(), Error> {
        let removed = self.client.objects.delete_stream(paths).map(optional);
        self.request(&self.prefix, removed.try_for_each(async |_| Ok(())))
    }

    pub(crate) fn head_at(&self, path: &Path) -> Result<Option<ObjectMeta>, Error> {
        let head = async { optional(self.client.objects.head(path).await) };
        self.request(path, head)
    }

    pub(crate) fn fetch(&self, path: &Path) -> Result<GetResult, Error> {
        let get = async { optional(self.client.objects.get(path).await) };
        let found = self.request(path, get)?;
        found.ok_or_else(|| Error::Missing(self.display(path)))
    }

    /// Waits for a request and attributes its failure to `path`.
    pub(crate) fn request<T>(
        &self,
        path: &Path,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        self.client.other_requests.fetch_add(1, Ordering::Relaxed);
        self.wait(path, request)
    }

    pub(crate) fn listing<T>(
        &self,
        path: &Path,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        self.client.listings.fetch_add(1, Ordering::Relaxed);
        self.wait(path, request)
    }

    pub(crate) fn wait<T>(
        &self,
        path: &Path,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        let silent_since = &self.client.silent_since;
        silent_since.lock().get_or_insert_with(Instant::now);
        let result = self.client.runtime.block_on(request);
        *silent_since.lock() = None;
        result.map_err(|source| Error::store(self.display(path), source))
    }

    pub(crate) fn display(&self, path: &Path) -> String {
        match &self.client.backend {
            Backend::Directory(root) => root.join(path.as_ref()).display().to_string(),
            _ => path.to_string(),
        }
    }

    pub(crate) fn path(&self, name: Name) -> Path {
        self.folder_path(name.folder()).join(name.file())
    }

    pub(crate) fn timelines_path(&self, file: &str) -> Path {
        self.prefix.clone().join(TIMELINES).join(file)
    }

    /// A file in the default database's `timelines/`, which applies to all databases.
    pub(crate) fn shared_path(&self, file: &str) -> Path {
        self.client.root.clone().join(TIMELINES).join(file)
    }

    fn folder_path(&self, folder: Folder) -> Path {
        let root = match self.timeline {
            TimelineId::FIRST => self.prefix.clone(),
            other => self.timelines_path(&other.to_string()),
        };
        let folder = folder.path(self.client.backend == Backend::S3);
        folder.split('/').fold(root, Path::join)
    }
}

fn optional<T>(result: object_store::Result<T>) -> object_store::Result<Option<T>> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        other => other.map(Some),
    }
}

/// A blocking reader of an object.
pub(crate) enum Download<'a> {
    /// A local file.
    File(File),
    /// A response body.
    Stream {
        runtime: &'a Runtime,
        stream: BoxStream<'static, object_store::Result<Bytes>>,
        chunk: Bytes,
    },
}

impl<'a> Download<'a> {
    pub(crate) fn new(runtime: &'a Runtime, got: GetResult) -> Self {
        match got.payload {
            GetResultPayload::File(file, _) => Self::File(file),
            GetResultPayload::Stream(stream) => Self::Stream {
                runtime,
                stream,
                chunk: Bytes::new(),
            },
        }
    }
}

impl Read for Download<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let (runtime, stream, chunk) = match self {
            Self::File(file) => return file.read(into),
            Self::Stream {
                runtime,
                stream,
                chunk,
            } => (runtime, stream, chunk),
        };
        while chunk.is_empty() {
            match runtime.block_on(stream.try_next())? {
                Some(next) => *chunk = next,
                None => return Ok(0),
            }
        }
        let bytes = chunk.len().min(into.len());
        into[..bytes].copy_from_slice(&chunk.split_to(bytes));
        Ok(bytes)
    }
}

/// A store's private Tokio runtime, on which synchronous callers block.
pub(crate) struct StoreRuntime(Option<Runtime>);

impl StoreRuntime {
    pub(crate) fn new() -> io::Result<Self> {
        // One worker is enough: it only drives concurrent part uploads, which are I/O-bound.
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("wallaby-archive")
            .enable_all()
            .build()?;
        Ok(Self(Some(runtime)))
    }
}

impl Deref for StoreRuntime {
    type Target = Runtime;

    fn deref(&self) -> &Runtime {
        self.0.as_ref().expect("the runtime is taken only on drop")
    }
}

impl Drop for StoreRuntime {
    /// Does not block, because a failed startup drops the runtime in an asynchronous context.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

const TIMELINES: &str = "timelines";
const LIST_PAGE_KEYS: u32 = 1000;
