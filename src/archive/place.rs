//! One object in a store: where rqlite's `-auto-backup` and `-auto-restore` keep a backup.
//!
//! A backup can carry a one-line label. In a bucket it is the object's metadata `wallaby-owner`. In
//! a directory it is in `.NAME.owner`, followed by the backup's size and modification time.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::time::SystemTime;

use chrono::{DateTime, Utc};
use object_store::aws::AmazonS3ConfigKey;
use object_store::path::Path;
use object_store::{Attribute, Attributes, GetOptions, GetResult, ObjectMeta, PutOptions};

use crate::clouds;
use crate::error::Error;
use crate::objects::Objects;
use crate::parts::Parts;
use crate::store::{Download, Waiting};

/// Where the object is, in the words of rqlite's files.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum PlaceAddress {
    /// A file.
    Directory {
        /// Its directory.
        dir: PathBuf,
        /// Its name.
        name: String,
    },
    /// Google Cloud Storage.
    Gcs {
        /// The bucket.
        bucket: String,
        /// The object.
        name: String,
        /// A file with credentials; empty: those that the clouds' own tools find.
        credentials_path: String,
    },
    /// S3, or what speaks it. What is empty is found as the clouds' own tools find it.
    S3 {
        /// URL of a store that is not Amazon's.
        endpoint: String,
        /// The region.
        region: String,
        /// Who asks.
        access_key_id: String,
        /// And the proof.
        secret_access_key: String,
        /// The bucket.
        bucket: String,
        /// The object.
        path: String,
        /// Whether the bucket is part of the path and not of the host.
        force_path_style: bool,
    },
}

impl PlaceAddress {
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
}

/// A backup that exists in the store.
#[derive(Debug)]
pub struct StoredBackup {
    /// Its size.
    pub bytes: u64,
    /// When it was written.
    pub modified: SystemTime,
    /// The label given to [`Place::put`]. Backups by rqlite and by earlier versions have none.
    pub label: Option<String>,
    /// Whether the file has changed since its label was written.
    pub is_modified: bool,
}

/// A place for a backup.
pub struct Place {
    runtime: Waiting,
    objects: Objects,
    path: Path,
    /// Files have no metadata.
    has_metadata: bool,
}

impl Place {
    /// Opens it. Nothing is asked of a store yet.
    ///
    /// # Errors
    ///
    /// `Address`, `File`.
    pub fn open(address: &PlaceAddress) -> Result<Self, Error> {
        let runtime = Waiting::new().map_err(|error| refused(address, &error))?;
        let (objects, path) = connect(address).map_err(|error| refused(address, &error))?;
        Ok(Self {
            runtime,
            objects,
            path: Path::parse(path).map_err(|error| refused(address, &error))?,
            has_metadata: !matches!(address, PlaceAddress::Directory { .. }),
        })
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
    /// `Store`.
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
        if self.has_metadata {
            let label = head.attributes.get(&Attribute::Metadata(LABEL.into()));
            stored.label = label.map(|label| label.as_ref().to_owned());
        } else if let Some(file) = self.find(&self.label_path(prefix), false)? {
            let bytes = self
                .runtime
                .block_on(file.bytes())
                .map_err(|it| self.failed(it))?;
            let text = String::from_utf8_lossy(&bytes);
            let mut lines = text.lines();
            stored.label = lines.next().map(str::to_owned);
            stored.is_modified = lines.next() != Some(&version(&head.meta));
        }
        Ok(Some(stored).filter(|stored| stored.bytes > 0))
    }

    /// Checks that an upload can be started, without changing any object.
    ///
    /// # Errors
    ///
    /// `Store`.
    pub fn check_writable(&self) -> Result<(), Error> {
        self.begin(&self.path, None, 0).map(drop)
    }

    /// Stores what `write` produces, about `bytes` long, under this file name prefix. An existing
    /// backup is replaced atomically, and only by a complete one.
    ///
    /// # Errors
    ///
    /// `Store`, or `File` with the error of `write`.
    pub fn put(
        &self,
        prefix: &str,
        label: Option<&str>,
        bytes: u64,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), Error> {
        let path = self.prefixed(prefix);
        let mut parts = self.begin(&path, label.filter(|_| self.has_metadata), bytes)?;
        write(&mut parts).map_err(Error::file(path.as_ref().as_ref()))?;
        let file_label = label.filter(|_| !self.has_metadata);
        // A crash must not leave a first backup without an owner.
        if let Some(label) = file_label
            && self.find(&path, true)?.is_none()
        {
            self.write_label(prefix, label)?;
        }
        parts.finish().map_err(|source| self.failed(source))?;
        file_label.map_or(Ok(()), |label| self.write_label(prefix, label))
    }

    fn begin(&self, path: &Path, label: Option<&str>, bytes: u64) -> Result<Parts<'_>, Error> {
        let label = label.map(|label| (Attribute::Metadata(LABEL.into()), label.to_owned()));
        let begun = self
            .runtime
            .block_on(self.objects.begin(path, Attributes::from_iter(label)));
        let begun = begun.map_err(|source| self.failed(source))?;
        Ok(Parts::new(&self.runtime, begun, bytes))
    }

    fn write_label(&self, prefix: &str, label: &str) -> Result<(), Error> {
        let head = self.find(&self.prefixed(prefix), true)?;
        let version = head.map(|head| version(&head.meta)).unwrap_or_default();
        let (path, text) = (self.label_path(prefix), format!("{label}\n{version}\n"));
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
        let (key, name) = (self.path.as_ref(), self.path.filename().unwrap_or_default());
        let dir = &key[..key.len() - name.len()];
        // `join` would percent-encode the name, and `get` would not find the backup.
        Path::parse(format!("{dir}{prefix}{name}{suffix}")).expect("affixes are plain ASCII")
    }

    /// The backup, from beginning to end.
    ///
    /// # Errors
    ///
    /// `Store`.
    pub fn get(&self) -> Result<impl Read + '_, Error> {
        let got = self.objects.get_opts(&self.path, GetOptions::default());
        let got = self.runtime.block_on(got);
        let got = got.map_err(|source| self.failed(source))?;
        Ok(Download::new(&self.runtime, got))
    }

    fn failed(&self, source: object_store::Error) -> Error {
        Error::Store {
            object: self.path.to_string(),
            source,
        }
    }
}

fn connect(address: &PlaceAddress) -> object_store::Result<(Objects, &str)> {
    Ok(match address {
        PlaceAddress::Directory { dir, name } => (Objects::directory(dir)?, name),
        PlaceAddress::Gcs {
            bucket,
            name,
            credentials_path,
        } => {
            let mut builder = clouds::gcs().with_bucket_name(bucket);
            if !credentials_path.is_empty() {
                builder = builder.with_service_account_path(credentials_path);
            }
            (Objects::cloud(builder.build()?), name)
        }
        PlaceAddress::S3 {
            endpoint,
            region,
            access_key_id,
            secret_access_key,
            bucket,
            path,
            force_path_style,
        } => {
            let keys =
                (!access_key_id.is_empty()).then_some((&**access_key_id, &**secret_access_key));
            let mut builder = clouds::s3(keys).with_bucket_name(bucket);
            if !endpoint.is_empty() {
                builder = builder
                    .with_allow_http(endpoint.starts_with("http:"))
                    .with_endpoint(endpoint);
            }
            if !region.is_empty() {
                builder = builder.with_region(region);
            }
            // Stores that are not Amazon's are asked by their own name.
            let endpoint = builder.get_config_value(&AmazonS3ConfigKey::Endpoint);
            let is_virtual = !force_path_style && endpoint.is_none();
            let builder = builder.with_virtual_hosted_style_request(is_virtual);
            (Objects::cloud(builder.build()?), path)
        }
    })
}

fn refused(address: &PlaceAddress, why: &dyn std::fmt::Display) -> Error {
    Error::Place(match address {
        PlaceAddress::Directory { dir, .. } => format!("{}: {why}", dir.display()),
        PlaceAddress::Gcs { bucket, .. } | PlaceAddress::S3 { bucket, .. } => {
            format!("bucket {bucket:?}: {why}")
        }
    })
}

/// Identifies the file that a label was written for.
fn version(file: &ObjectMeta) -> String {
    format!("{} {}", file.size, file.last_modified.timestamp_micros())
}

const LABEL: &str = "wallaby-owner";
