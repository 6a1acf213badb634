//! An object store, for threads that may wait for it.

use std::fmt;
use std::fs::{File, FileTimes};
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::ops::{Deref, Range};
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use chrono::{DateTime, SecondsFormat, Utc};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::aws::AmazonS3Builder;
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, GetResult, GetResultPayload, ObjectStoreExt as _, PutOptions,
};
use tokio::runtime::{Builder, Runtime};
use url::Url;

use crate::clouds;
use crate::error::Error;
use crate::name::{Kind, Name};
use crate::objects::Objects;
use crate::parts::Parts;
use crate::sealed::{ArchiveKey, Opener, Sealer, is_sealed, sealed_head};

/// Where an archive is.
pub struct Store {
    runtime: Waiting,
    objects: Objects,
    below: Path,
    time_key: &'static str,
    /// Whether it speaks S3, where Litestream has other folders.
    is_s3: bool,
    /// The directory, if it is one.
    directory: Option<PathBuf>,
    key: Option<ArchiveKey>,
    /// How much of pages may leave for it in a second.
    bytes_per_second: Option<f64>,
}

impl Store {
    /// Opens a store. Credentials are found as the clouds' own tools find them: in the environment,
    /// in their files, or from the machine. Nothing is asked of it yet.
    ///
    /// `s3://` takes `?endpoint=URL&region=NAME` for stores that are not Amazon's.
    ///
    /// # Errors
    ///
    /// `Address`.
    pub fn open(address: &str) -> Result<Self, Error> {
        let refused = |why: String| Error::Address {
            address: address.to_owned(),
            why,
        };
        let url = Url::parse(address).map_err(|error| refused(error.to_string()))?;
        let runtime = Waiting::new().map_err(|error| refused(error.to_string()))?;
        let (mut time_key, mut directory) = ("litestream-timestamp", None::<PathBuf>);
        let plain = format!("{}://{}", url.scheme(), url.host_str().unwrap_or_default());
        let opened = match url.scheme() {
            "s3" => s3(&url, &plain).build().map(Objects::cloud),
            "gs" => clouds::gcs().with_url(plain).build().map(Objects::cloud),
            "az" => {
                time_key = "litestreamtimestamp";
                let builder = clouds::azure().with_url(plain);
                builder.build().map(Objects::azure)
            }
            "file" => {
                let path = url.to_file_path().map_err(|()| {
                    refused("a directory is named with three slashes and its whole path".to_owned())
                })?;
                Objects::directory(directory.insert(path).as_path())
            }
            other => return Err(refused(format!("{other}:// is no kind of store"))),
        };
        let objects = opened.map_err(|error| refused(error.to_string()))?;
        let below = match directory {
            Some(_) => Path::default(),
            None => Path::parse(url.path()).map_err(|error| refused(error.to_string()))?,
        };
        Ok(Self {
            runtime,
            objects,
            below,
            time_key,
            is_s3: url.scheme() == "s3",
            directory,
            key: None,
            bytes_per_second: None,
        })
    }

    /// The same for whoever begins an archive: a directory is made if there is none.
    ///
    /// # Errors
    ///
    /// `Address`, `File`.
    pub fn create(address: &str) -> Result<Self, Error> {
        let directory = Url::parse(address)
            .ok()
            .filter(|url| url.scheme() == "file");
        if let Some(path) = directory.and_then(|url| url.to_file_path().ok()) {
            std::fs::create_dir_all(&path).map_err(Error::file(&path))?;
        }
        Self::open(address)
    }

    /// Has it encrypted, from its beginning on.
    #[must_use]
    pub fn with_key(self, key: Option<ArchiveKey>) -> Self {
        Self { key, ..self }
    }

    /// Sends no more than so much of pages in a second; 0: there is no limit. The log never waits.
    #[must_use]
    pub fn with_limit(self, bytes_per_second: u64) -> Self {
        let limit = (bytes_per_second > 0).then_some(bytes_per_second as f64);
        Self {
            bytes_per_second: limit,
            ..self
        }
    }

    /// The names of a kind whose first index is one of these, ascending.
    ///
    /// # Errors
    ///
    /// `Store`.
    pub fn list(&self, kind: Kind, firsts: Range<u64>) -> Result<Vec<Name>, Error> {
        let folder = self.path(&kind.folder());
        // Names are compared as texts: this one is behind all that begin one index earlier.
        let offset = Path::from(format!("{folder}/{:016x}z", firsts.start.saturating_sub(1)));
        let listed = match firsts.start {
            0 => self.objects.list(Some(&folder)),
            _ => self.objects.list_with_offset(Some(&folder), &offset),
        };
        let names = listed.try_filter_map(|object| {
            let file = object.location.filename().map(str::to_owned);
            std::future::ready(Ok(file.and_then(|file| kind.parse(&file))))
        });
        // Directories are listed in any order. Stores list by name, or almost: who has passed the
        // end for a whole page of a listing needs no more of it.
        let (end, is_sorted, mut behind) = (firsts.end, self.directory.is_none(), 0);
        let names = names.try_take_while(move |name| {
            behind = if name.first < end { 0 } else { behind + 1 };
            std::future::ready(Ok(!is_sorted || behind <= LISTED_AT_ONCE))
        });
        let names = names.try_collect::<Vec<_>>();
        let mut names = self
            .runtime
            .block_on(names)
            .map_err(|source| Error::Store {
                object: folder.to_string(),
                source,
            })?;
        names.retain(|name| firsts.contains(&name.first));
        names.sort_unstable_by_key(|name| (name.first, name.last));
        Ok(names)
    }

    /// All of an object.
    ///
    /// # Errors
    ///
    /// `Store`, `Damaged`.
    pub fn get(&self, name: Name) -> Result<Bytes, Error> {
        let path = self.path(&name);
        let got = async { self.objects.get(&path).await?.bytes().await };
        let got = self.runtime.block_on(got).map_err(failed(name))?;
        self.open_bytes(name, got, u64::MAX)
    }

    /// The first bytes of an object.
    ///
    /// # Errors
    ///
    /// `Store`, `Damaged`.
    pub fn get_head(&self, name: Name, bytes: u64) -> Result<Bytes, Error> {
        let path = self.path(&name);
        let stored = if self.key.is_some() {
            sealed_head(bytes)
        } else {
            bytes
        };
        let got = self.objects.get_range(&path, 0..stored);
        let got = self.runtime.block_on(got).map_err(failed(name))?;
        self.open_bytes(name, got, bytes)
    }

    /// An object that is read from beginning to end.
    ///
    /// # Errors
    ///
    /// `Store`, `Damaged`.
    pub fn read(&self, name: Name) -> Result<Box<dyn Read + '_>, Error> {
        let path = self.path(&name);
        let got = self.runtime.block_on(self.objects.get(&path));
        // Whoever reads pages takes a few bytes at a time.
        let got = Download::new(&self.runtime, got.map_err(failed(name))?);
        let mut got = BufReader::with_capacity(64 << 10, got);
        let head = got.fill_buf();
        if self.key.is_none() && head.is_ok_and(is_sealed) {
            return Err(Error::damaged(&name, &ENCRYPTED));
        }
        Ok(match &self.key {
            None => Box::new(got),
            Some(key) => Box::new(opener(name, got, key)?),
        })
    }

    /// So many bytes of what an object holds, given how it is stored.
    fn open_bytes(&self, name: Name, stored: Bytes, bytes: u64) -> Result<Bytes, Error> {
        match &self.key {
            None if is_sealed(&stored) => Err(Error::damaged(&name, &ENCRYPTED)),
            None => Ok(stored),
            Some(key) => {
                let mut opened = Vec::with_capacity(stored.len());
                let opener = opener(name, &*stored, key)?;
                let read = opener.take(bytes).read_to_end(&mut opened);
                read.map_err(|error| Error::damaged(&name, &error))?;
                Ok(opened.into())
            }
        }
    }

    /// Stores an object. One that is there already is the same.
    ///
    /// # Errors
    ///
    /// `Store`, `File`.
    pub fn put(&self, name: Name, mut bytes: Vec<u8>, time: SystemTime) -> Result<(), Error> {
        let path = self.path(&name);
        if let Some(key) = &self.key {
            let sealed = Vec::with_capacity(bytes.len() + bytes.len() / 64 + 100);
            let sealer = Sealer::new(sealed, key, &name.to_string());
            let sealed = sealer.and_then(|mut sealer| {
                sealer.write_all(&bytes)?;
                sealer.finish()
            });
            bytes = sealed.map_err(Error::file(path.as_ref().as_ref()))?;
        }
        let options = PutOptions {
            attributes: self.attributes(time),
            ..PutOptions::default()
        };
        let put = self.objects.put_opts(&path, bytes.into(), options);
        self.runtime.block_on(put).map_err(failed(name))?;
        self.date(name, time)
    }

    /// Begins an object of about this size that is written piece by piece. It is there when it is
    /// finished, and not before.
    ///
    /// # Errors
    ///
    /// `Store`, `File`.
    pub fn upload(&self, name: Name, bytes: u64, time: SystemTime) -> Result<Upload<'_>, Error> {
        let path = self.path(&name);
        let begun = self.objects.begin(&path, self.attributes(time));
        let begun = self.runtime.block_on(begun).map_err(failed(name))?;
        let parts = Parts::new(&self.runtime, begun, bytes);
        let out = match &self.key {
            None => Out::Plain(parts),
            Some(key) => {
                let sealer = Sealer::new(parts, key, &name.to_string());
                Out::Sealed(Box::new(
                    sealer.map_err(Error::file(path.as_ref().as_ref()))?,
                ))
            }
        };
        Ok(Upload {
            store: self,
            out,
            name,
            time,
            free_at: Instant::now(),
        })
    }

    /// Removes objects, many at a time where the store knows that.
    ///
    /// # Errors
    ///
    /// `Store`.
    pub fn remove(&self, names: &[Name]) -> Result<(), Error> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut removed = self.objects.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = self.runtime.block_on(removed.next()) {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(source) => {
                    return Err(Error::Store {
                        object: "what is too old".to_owned(),
                        source,
                    });
                }
            }
        }
        Ok(())
    }

    fn path(&self, name: &dyn fmt::Display) -> Path {
        let mut name = name.to_string();
        if self.is_s3 {
            name = name.replace("ltx/", "000");
        }
        name.split('/').fold(self.below.clone(), Path::join)
    }

    /// Litestream looks there when it is asked for a moment.
    fn attributes(&self, time: SystemTime) -> Attributes {
        let time = DateTime::<Utc>::from(time).to_rfc3339_opts(SecondsFormat::Nanos, true);
        let time = (Attribute::Metadata(self.time_key.into()), time);
        // Files have no metadata.
        let time = self.directory.is_none().then_some(time);
        time.into_iter().collect()
    }

    /// The same for files.
    fn date(&self, name: Name, time: SystemTime) -> Result<(), Error> {
        let Some(directory) = &self.directory else {
            return Ok(());
        };
        let path = directory.join(name.to_string());
        let file = File::options().write(true).open(&path);
        let dated = file.and_then(|file| file.set_times(FileTimes::new().set_modified(time)));
        dated.map_err(Error::file(&path))
    }
}

fn s3(url: &Url, plain: &str) -> AmazonS3Builder {
    let mut builder = clouds::s3(None).with_url(plain);
    for (key, value) in url.query_pairs() {
        builder = match &*key {
            "endpoint" => builder
                .with_allow_http(value.starts_with("http:"))
                .with_endpoint(value),
            "region" => builder.with_region(value),
            _ => builder,
        };
    }
    builder
}

fn failed(name: Name) -> impl FnOnce(object_store::Error) -> Error {
    move |source| Error::Store {
        object: name.to_string(),
        source,
    }
}

fn opener<R: Read>(name: Name, stored: R, key: &ArchiveKey) -> Result<Opener<R>, Error> {
    let opener = Opener::new(stored, key, &name.to_string());
    opener.map_err(|error| Error::damaged(&name, &error))
}

/// An object on its way to the store.
pub struct Upload<'a> {
    store: &'a Store,
    out: Out<'a>,
    name: Name,
    time: SystemTime,
    /// When the limit allows the next byte.
    free_at: Instant,
}

enum Out<'a> {
    Plain(Parts<'a>),
    Sealed(Box<Sealer<Parts<'a>>>),
}

impl Upload<'_> {
    /// Makes the object be there.
    ///
    /// # Errors
    ///
    /// `Store`, `File`.
    pub fn finish(self) -> Result<(), Error> {
        let parts = match self.out {
            Out::Plain(parts) => parts,
            Out::Sealed(sealer) => {
                let name = self.name.to_string();
                sealer.finish().map_err(Error::file(name.as_ref()))?
            }
        };
        parts.finish().map_err(failed(self.name))?;
        self.store.date(self.name, self.time)
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = match &mut self.out {
            Out::Plain(parts) => parts.write(bytes),
            Out::Sealed(sealer) => sealer.write(bytes),
        }?;
        if let Some(bytes_per_second) = self.store.bytes_per_second {
            let now = Instant::now();
            let takes = Duration::from_secs_f64(written as f64 / bytes_per_second);
            self.free_at = self.free_at.max(now) + takes;
            let ahead = self.free_at - now;
            if ahead > SHORTEST_SLEEP {
                sleep(ahead);
            }
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An object on its way from the store.
pub(crate) enum Download<'a> {
    /// It is a file, and nobody has to carry it.
    Here(File),
    /// It comes in pieces.
    Stream {
        runtime: &'a Runtime,
        stream: BoxStream<'static, object_store::Result<Bytes>>,
        piece: Bytes,
    },
}

impl<'a> Download<'a> {
    pub(crate) fn new(runtime: &'a Runtime, got: GetResult) -> Self {
        match got.payload {
            GetResultPayload::File(file, _) => Self::Here(file),
            GetResultPayload::Stream(stream) => Self::Stream {
                runtime,
                stream,
                piece: Bytes::new(),
            },
        }
    }
}

impl Read for Download<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let (runtime, stream, piece) = match self {
            Self::Here(file) => return file.read(into),
            Self::Stream {
                runtime,
                stream,
                piece,
            } => (runtime, stream, piece),
        };
        while piece.is_empty() {
            match runtime.block_on(stream.try_next())? {
                Some(next) => *piece = next,
                None => return Ok(0),
            }
        }
        let bytes = piece.len().min(into.len());
        into[..bytes].copy_from_slice(&piece.split_to(bytes));
        Ok(bytes)
    }
}

/// The runtime of a store, for threads that wait for it.
pub(crate) struct Waiting(Option<Runtime>);

impl Waiting {
    pub(crate) fn new() -> io::Result<Self> {
        // One worker: parts of an object are sent beside each other, and nothing is computed there.
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("wallaby-archive")
            .enable_all()
            .build()?;
        Ok(Self(Some(runtime)))
    }
}

impl Deref for Waiting {
    type Target = Runtime;

    fn deref(&self) -> &Runtime {
        self.0.as_ref().expect("it is there until the end")
    }
}

impl Drop for Waiting {
    /// A start that fails drops it where nobody may wait.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

const ENCRYPTED: &str = "it is encrypted; --archive-key names the file with its key";
const LISTED_AT_ONCE: u32 = 1000;
const SHORTEST_SLEEP: Duration = Duration::from_millis(10);
