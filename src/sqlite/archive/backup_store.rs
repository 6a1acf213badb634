//! Storage for the single-file backups of rqlite's `--auto-backup` and `--auto-restore`.
//!
//! A backup can carry a one-line label. In a bucket it is the object's metadata `wallaby-owner`. In
//! a directory it is in `.NAME.owner`, followed by the backup's size and modification time.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use chrono::{DateTime, Utc};
use http::HeaderValue;
use object_store::aws::AwsCredential;
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, GetOptions, GetResult, ObjectMeta, ObjectStoreExt as _, PutOptions,
    PutPayload,
};

use crate::error::Error;
use crate::multipart::MultipartWriter;
use crate::objects::ObjectClient;
use crate::s3::{KeySource, S3Location};
use crate::store::{Download, StoreRuntime, is_within};
use crate::{providers, staging};

/// The location of a backup. The fields follow rqlite's configuration files.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum BackupAddress {
    /// A local file.
    Directory {
        /// The directory that contains the file.
        dir: PathBuf,
        /// The file name.
        name: String,
    },
    /// Google Cloud Storage.
    Gcs {
        /// The bucket.
        bucket: String,
        /// The object key.
        name: String,
        /// The path of a service account file. If empty, the default credentials are used.
        credentials_path: String,
        /// The Cloud KMS key of new objects. If empty, the bucket's default applies.
        kms_key_name: String,
    },
    /// S3 or a compatible store.
    S3 {
        /// The bucket, and how to reach it.
        location: S3Location,
        /// The object key.
        path: String,
    },
}

impl BackupAddress {
    /// Removes credentials from an error message. Only the code of an XML error response is kept,
    /// because its other fields can echo the signed request.
    #[must_use]
    pub fn redact(&self, message: &str) -> String {
        let (text, body) = message.split_once('<').unwrap_or((message, ""));
        let code = body
            .split_once("<Code>")
            .and_then(|(_, rest)| rest.split('<').next());
        let mut text = format!("{text}{}", code.unwrap_or_default());
        if let Self::S3 { location, .. } = self
            && let Some((id, secret)) = &location.key
        {
            for secret in [secret, id] {
                // Shorter ones would match ordinary words.
                if secret.len() >= 8 {
                    text = text.replace(secret, "***");
                }
            }
        }
        text.trim_end_matches([' ', ':', '\n']).to_owned()
    }

    /// Separates the access key from the rest of the address.
    fn split_key(mut self) -> (Self, Option<AwsCredential>) {
        let mut key = None;
        if let Self::S3 { location, .. } = &mut self {
            key = location.access_key();
            location.key = None;
        }
        (self, key)
    }
}

/// A backup that exists in the store.
#[derive(Debug)]
pub struct StoredBackup {
    /// The size in bytes.
    pub bytes: u64,
    /// When the backup was written.
    pub modified: SystemTime,
    /// The label given to [`BackupStore::put`]. Backups by rqlite have none.
    pub label: Option<String>,
    /// Whether the file has changed since its label was written.
    pub is_modified: bool,
}

/// A client for the backup at one address, and for copies whose file names have a prefix.
pub struct BackupStore {
    runtime: StoreRuntime,
    objects: ObjectClient,
    path: Path,
    /// The backup in a directory, where the label is stored in a separate file.
    file: Option<PathBuf>,
    upload_bytes: usize,
    /// If the configured key begins with a slash, the client that finds rqlite's backup there.
    /// Wallaby stores its own without the slash.
    with_slash: Option<ObjectClient>,
    /// Set once the credentials are known to allow reading in the backup's directory.
    may_read: OnceLock<()>,
    opened_at: SystemTime,
}

impl BackupStore {
    /// Creates the client without sending a request. `current` reads the address again. The client
    /// takes a new access key from it, unless the key is meant for another location.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Location`] if the address is invalid or the client cannot be created.
    pub fn open(
        address: &BackupAddress,
        current: impl Fn() -> Option<BackupAddress> + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let (location, _) = address.clone().split_key();
        let rotated: KeySource = Arc::new(move || {
            let (other, key) = current()?.split_key();
            key.filter(|_| other == location)
        });
        let runtime = StoreRuntime::new().map_err(|error| open_error(address, &error))?;
        let (objects, with_slash, path) = connect(address, &rotated)?;
        Ok(Self {
            runtime,
            objects,
            path: Path::parse(path).map_err(|error| open_error(address, &error))?,
            file: match address {
                BackupAddress::Directory { dir, name } => Some(dir.join(name)),
                _ => None,
            },
            upload_bytes: usize::MAX,
            with_slash,
            may_read: OnceLock::new(),
            opened_at: SystemTime::now(),
        })
    }

    /// Limits the memory that an upload takes. One part of 5 MiB or more is always held.
    #[must_use]
    pub fn with_upload_memory(self, upload_bytes: usize) -> Self {
        Self {
            upload_bytes,
            ..self
        }
    }

    /// The path of the backup, if it is a local file.
    #[must_use]
    pub fn file(&self) -> Option<&std::path::Path> {
        self.file.as_deref()
    }

    /// Whether the backup is below `dir` and on the same volume, so that it would be lost with it.
    #[must_use]
    pub fn is_within(&self, dir: &std::path::Path) -> bool {
        let own = self.file().and_then(std::path::Path::parent);
        own.is_some_and(|own| is_within(own, dir))
    }

    /// See [`Store::access`](crate::Store::access).
    #[must_use]
    pub fn access(&self) -> Option<&str> {
        self.objects.access.as_deref()
    }

    /// Removes the files of interrupted uploads, if the backup is in a directory.
    ///
    /// # Errors
    ///
    /// Returns [`Error::File`] if the directory cannot be read, or a file cannot be removed.
    pub fn remove_interrupted_uploads(&self) -> Result<(), Error> {
        let Some(dir) = self.file().and_then(std::path::Path::parent) else {
            return Ok(());
        };
        let name = self.path.filename().unwrap_or_default();
        let removed = staging::remove_abandoned(dir, name, self.opened_at);
        removed.map(drop).map_err(Error::file(dir))
    }

    /// The key of the backup whose file name has this prefix.
    #[must_use]
    pub fn key(&self, prefix: &str) -> String {
        self.prefixed(prefix).to_string()
    }

    /// The file name prefix of a timestamped backup, in rqlite's format.
    #[must_use]
    pub fn timestamp_prefix(time: SystemTime) -> String {
        DateTime::<Utc>::from(time)
            .format("%Y%m%d%H%M%S_")
            .to_string()
    }

    /// Describes the backup with this file name prefix, if there is one.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the backup's metadata or label cannot be fetched.
    pub fn head(&self, prefix: &str) -> Result<Option<StoredBackup>, Error> {
        let Some(head) = self.find(&self.prefixed(prefix), true)? else {
            return Ok(None);
        };
        let mut stored = StoredBackup {
            bytes: head.meta.size,
            modified: head.meta.last_modified.into(),
            label: None,
            is_modified: false,
        };
        if self.file.is_none() {
            let label = head.attributes.get(&Attribute::Metadata(LABEL.into()));
            stored.label = label.map(|label| label.as_ref().to_owned());
        } else if let Some(file) = self.find(&self.label_path(prefix), false)? {
            let bytes = self
                .runtime
                .block_on(file.bytes())
                .map_err(|error| self.failed(error))?;
            let text = String::from_utf8_lossy(&bytes);
            let mut lines = text.lines();
            stored.label = lines.next().map(str::to_owned);
            stored.is_modified = lines.next() != Some(&version(&head.meta));
        }
        Ok(Some(stored).filter(|stored| stored.bytes > 0))
    }

    /// Whether the backup with this file name prefix exists, and is not in cold storage.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the request fails for another reason.
    pub fn is_readable(&self, prefix: &str) -> Result<bool, Error> {
        let path = self.prefixed(prefix);
        match self.runtime.block_on(self.objects.read_first_byte(&path)) {
            Ok(()) => Ok(true),
            Err(source) if self.means_missing(&source)? => Ok(false),
            Err(source) => match self.failed(source) {
                Error::Cold(_) => Ok(false),
                error => Err(error),
            },
        }
    }

    /// Checks that an upload can be started, without changing any object.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the store is unreachable or rejects the upload.
    pub fn check_writable(&self) -> Result<(), Error> {
        self.begin(&self.path, None, 0).map(drop)
    }

    /// Stores what `write` produces, about `bytes` long, under this file name prefix. An existing
    /// backup is replaced atomically, and only by a complete one.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the upload cannot be started or completed, and [`Error::File`]
    /// if `write` fails.
    pub fn put(
        &self,
        prefix: &str,
        label: Option<&str>,
        bytes: u64,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), Error> {
        let path = self.prefixed(prefix);
        let mut multipart = self.begin(&path, label.filter(|_| self.file.is_none()), bytes)?;
        write(&mut multipart).map_err(Error::file(path.as_ref().as_ref()))?;
        let file_label = label.filter(|_| self.file.is_some());
        // A crash must not leave a first backup without an owner.
        if let Some(label) = file_label
            && self.find(&path, true)?.is_none()
        {
            self.write_label(prefix, label)?;
        }
        multipart.finish().map_err(|source| self.failed(source))?;
        file_label.map_or(Ok(()), |label| self.write_label(prefix, label))
    }

    fn begin(
        &self,
        path: &Path,
        label: Option<&str>,
        bytes: u64,
    ) -> Result<MultipartWriter<'_>, Error> {
        let label = label.map(|label| (Attribute::Metadata(LABEL.into()), label.to_owned()));
        let upload = self
            .runtime
            .block_on(self.objects.begin(path, Attributes::from_iter(label)));
        let upload = upload.map_err(|source| self.failed(source))?;
        Ok(MultipartWriter::new(
            &self.runtime,
            upload,
            bytes,
            self.upload_bytes,
        ))
    }

    fn write_label(&self, prefix: &str, label: &str) -> Result<(), Error> {
        let head = self.find(&self.prefixed(prefix), true)?;
        let version = head.map(|head| version(&head.meta)).unwrap_or_default();
        let path = self.label_path(prefix);
        let text = format!("{label}\n{version}\n");
        let put = self
            .objects
            .put_opts(&path, text.into(), PutOptions::default());
        self.runtime
            .block_on(put)
            .map(drop)
            .map_err(|source| self.failed(source))
    }

    fn find(&self, path: &Path, is_head: bool) -> Result<Option<GetResult>, Error> {
        let get = self
            .objects
            .get_opts(path, GetOptions::new().with_head(is_head));
        match self.runtime.block_on(get) {
            Err(source) if self.means_missing(&source)? => Ok(None),
            found => found.map(Some).map_err(|source| self.failed(source)),
        }
    }

    /// Without `s3:ListBucket`, S3 responds with 403 for a missing object, as for one that may not
    /// be read. The empty object `.NAME.probe` tells the two cases apart.
    fn means_missing(&self, error: &object_store::Error) -> Result<bool, Error> {
        let is_denied = matches!(error, object_store::Error::PermissionDenied { .. });
        if is_denied && self.may_read.get().is_none() {
            let path = self.sibling(".", ".probe");
            let probe = async {
                match self.objects.head(&path).await {
                    Ok(_) => Ok(true),
                    // This store admits that an object is missing, so its denial is real.
                    Err(object_store::Error::NotFound { .. }) => Ok(false),
                    Err(_) => {
                        self.objects.put(&path, PutPayload::new()).await?;
                        self.objects.head(&path).await.map(|_| true)
                    }
                }
            };
            let hides_missing = self.runtime.block_on(probe);
            if !hides_missing.map_err(|source| self.failed(source))? {
                return Ok(false);
            }
            self.may_read.get_or_init(|| ());
        }
        Ok(is_denied || matches!(error, object_store::Error::NotFound { .. }))
    }

    fn prefixed(&self, prefix: &str) -> Path {
        self.sibling(prefix, "")
    }

    fn label_path(&self, prefix: &str) -> Path {
        self.sibling(&format!(".{prefix}"), ".owner")
    }

    fn sibling(&self, prefix: &str, suffix: &str) -> Path {
        let key = self.path.as_ref();
        let name = self.path.filename().unwrap_or_default();
        let dir = &key[..key.len() - name.len()];
        // `join` would percent-encode the name, and `get` would not find the backup.
        Path::parse(format!("{dir}{prefix}{name}{suffix}")).expect("affixes are plain ASCII")
    }

    /// Starts a streaming download of the backup with this file name prefix.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the backup does not exist or the request fails.
    pub fn get(&self, prefix: &str) -> Result<impl Read + use<'_>, Error> {
        use object_store::Error::{NotFound, PermissionDenied};
        let path = self.prefixed(prefix);
        let get = |objects: &ObjectClient| self.runtime.block_on(objects.get(&path));
        let got = match (get(&self.objects), &self.with_slash) {
            (Err(NotFound { .. } | PermissionDenied { .. }), Some(objects)) => get(objects),
            (got, _) => got,
        };
        let got = got.map_err(|source| self.failed(source))?;
        Ok(Download::new(&self.runtime, got))
    }

    fn failed(&self, source: object_store::Error) -> Error {
        Error::store(self.path.to_string(), source)
    }
}

/// Returns the client, the one for keys with a leading slash, and the backup's key.
fn connect<'a>(
    address: &'a BackupAddress,
    rotated: &KeySource,
) -> Result<(ObjectClient, Option<ObjectClient>, &'a str), Error> {
    let failed = |error: &dyn std::fmt::Display| open_error(address, error);
    match address {
        BackupAddress::Directory { dir, name } => {
            let objects = ObjectClient::directory(dir).map_err(|error| failed(&error))?;
            Ok((objects, None, name))
        }
        BackupAddress::Gcs {
            bucket,
            name,
            credentials_path,
            kms_key_name,
        } => {
            let key = HeaderValue::try_from(kms_key_name).map_err(|error| failed(&error))?;
            let store = providers::gcs(Some(key).filter(|key| !key.is_empty()), |mut builder| {
                if !credentials_path.is_empty() {
                    builder = builder.with_service_account_path(credentials_path);
                }
                builder.with_bucket_name(bucket)
            });
            let store = store.map_err(|error| failed(&error))?;
            Ok((ObjectClient::cloud(store), None, name))
        }
        BackupAddress::S3 { location, path } => {
            let resolved = location.resolve().map_err(|error| failed(&error))?;
            let client = |has_slash| {
                let client = resolved.client(Some(Arc::clone(rotated)), has_slash);
                let client = client.map_err(|error| failed(&error))?;
                Ok::<_, Error>(ObjectClient::s3(client, &resolved))
            };
            let with_slash = path.starts_with('/').then(|| client(true));
            Ok((client(false)?, with_slash.transpose()?, path))
        }
    }
}

fn open_error(address: &BackupAddress, reason: &dyn std::fmt::Display) -> Error {
    let location = match address {
        BackupAddress::Directory { dir, .. } => dir.display().to_string(),
        BackupAddress::Gcs { bucket, .. } => format!("bucket {bucket:?}"),
        BackupAddress::S3 { location, .. } => format!("bucket {:?}", location.bucket),
    };
    let reason = reason.to_string();
    Error::Location { location, reason }
}

/// Identifies the file that a label was written for.
fn version(file: &ObjectMeta) -> String {
    format!("{} {}", file.size, file.last_modified.timestamp_micros())
}

const LABEL: &str = "wallaby-owner";
