//! Storage for the single-file backups of rqlite's `--auto-backup` and `--auto-restore`.
//!
//! A backup can carry a one-line label. In a bucket it is the object's metadata `wallaby-owner`. In
//! a directory it is in `.NAME.owner`, followed by the backup's size and modification time.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::time::SystemTime;

use chrono::{DateTime, Utc};
use object_store::aws::{AmazonS3ConfigKey, AwsCredential};
use object_store::path::Path;
use object_store::{Attribute, Attributes, GetOptions, GetResult, ObjectMeta, PutOptions};

use crate::error::Error;
use crate::multipart::MultipartWriter;
use crate::objects::ObjectClient;
use crate::providers::{self, KeySource};
use crate::store::{Download, StoreRuntime};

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
    },
    /// S3 or a compatible store. Empty settings come from the environment or the AWS profile.
    S3 {
        /// The URL of an S3-compatible store.
        endpoint: String,
        /// The region.
        region: String,
        /// The access key id.
        access_key_id: String,
        /// The secret access key.
        secret_access_key: String,
        /// The bucket.
        bucket: String,
        /// The object key.
        path: String,
        /// Whether to put the bucket name in the URL path instead of the host name.
        force_path_style: bool,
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
        if let Self::S3 {
            access_key_id,
            secret_access_key,
            ..
        } = self
        {
            for secret in [secret_access_key, access_key_id] {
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
        if let Self::S3 {
            access_key_id: id,
            secret_access_key: secret,
            ..
        } = &mut self
        {
            key = (!id.is_empty()).then(|| providers::access_key(id, secret));
            id.clear();
            secret.clear();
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
}

impl BackupStore {
    /// Creates the client without sending a request. `current` reads the address again. The client
    /// takes a new access key from it, unless the key is meant for another location.
    ///
    /// # Errors
    ///
    /// Returns [`Error::BackupStore`] if the address is invalid or the client cannot be created.
    pub fn open(
        address: &BackupAddress,
        current: impl Fn() -> Option<BackupAddress> + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let (location, key) = address.clone().split_key();
        let rotated = Box::new(move || {
            let (other, key) = current()?.split_key();
            key.filter(|_| other == location)
        });
        let runtime = StoreRuntime::new().map_err(|error| open_error(address, &error))?;
        let connected = connect(address, key, rotated);
        let (objects, path) = connected.map_err(|error| open_error(address, &error))?;
        Ok(Self {
            runtime,
            objects,
            path: Path::parse(path).map_err(|error| open_error(address, &error))?,
            file: match address {
                BackupAddress::Directory { dir, name } => Some(dir.join(name)),
                _ => None,
            },
            upload_bytes: usize::MAX,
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
            Err(object_store::Error::NotFound { .. }) => Ok(false),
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
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => found.map(Some).map_err(|source| self.failed(source)),
        }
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

    /// Starts a streaming download of the backup.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the backup does not exist or the request fails.
    pub fn get(&self) -> Result<impl Read + '_, Error> {
        let got = self.objects.get_opts(&self.path, GetOptions::default());
        let got = self.runtime.block_on(got);
        let got = got.map_err(|source| self.failed(source))?;
        Ok(Download::new(&self.runtime, got))
    }

    fn failed(&self, source: object_store::Error) -> Error {
        Error::store(self.path.to_string(), source)
    }
}

fn connect(
    address: &BackupAddress,
    key: Option<AwsCredential>,
    rotated: KeySource,
) -> object_store::Result<(ObjectClient, &str)> {
    Ok(match address {
        BackupAddress::Directory { dir, name } => (ObjectClient::directory(dir)?, name),
        BackupAddress::Gcs {
            bucket,
            name,
            credentials_path,
        } => {
            let store = providers::gcs(|mut builder| {
                if !credentials_path.is_empty() {
                    builder = builder.with_service_account_path(credentials_path);
                }
                builder.with_bucket_name(bucket)
            });
            (ObjectClient::cloud(store?), name)
        }
        BackupAddress::S3 {
            endpoint,
            region,
            bucket,
            path,
            force_path_style,
            ..
        } => {
            let store = providers::s3(key, Some(rotated), |mut builder| {
                if !endpoint.is_empty() {
                    builder = builder
                        .with_allow_http(endpoint.starts_with("http:"))
                        .with_endpoint(endpoint);
                }
                if !region.is_empty() {
                    builder = builder.with_region(region);
                }
                // Custom endpoints always use path-style requests.
                let endpoint = builder.get_config_value(&AmazonS3ConfigKey::Endpoint);
                let is_virtual = !force_path_style && endpoint.is_none();
                builder
                    .with_virtual_hosted_style_request(is_virtual)
                    .with_bucket_name(bucket)
            });
            (ObjectClient::cloud(store?), path)
        }
    })
}

fn open_error(address: &BackupAddress, reason: &dyn std::fmt::Display) -> Error {
    Error::BackupStore(match address {
        BackupAddress::Directory { dir, .. } => format!("{}: {reason}", dir.display()),
        BackupAddress::Gcs { bucket, .. } | BackupAddress::S3 { bucket, .. } => {
            format!("bucket {bucket:?}: {reason}")
        }
    })
}

/// Identifies the file that a label was written for.
fn version(file: &ObjectMeta) -> String {
    format!("{} {}", file.size, file.last_modified.timestamp_micros())
}

const LABEL: &str = "wallaby-owner";
