//! One object in a store: where rqlite's `-auto-backup` and `-auto-restore` keep a backup.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::time::SystemTime;

use chrono::{DateTime, Utc};
use object_store::aws::AmazonS3ConfigKey;
use object_store::path::Path;
use object_store::{Attribute, Attributes, GetOptions};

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

    /// What the backup there says that it is of; `None`: nothing, or there is none.
    ///
    /// # Errors
    ///
    /// `Store`.
    pub fn id(&self) -> Result<Option<String>, Error> {
        let options = GetOptions::new().with_head(true);
        let got = self.objects.get_opts(&self.path, options);
        match self.runtime.block_on(got) {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            got => {
                let attributes = got.map_err(|source| self.failed(source))?.attributes;
                let id = attributes.get(&Attribute::Metadata(ID.into()));
                Ok(id.map(|id| id.as_ref().to_owned()))
            }
        }
    }

    /// Stores a backup of about this size that `write` gives, and says what it is of. With a stamp
    /// its name begins with the time.
    ///
    /// # Errors
    ///
    /// `Store`, or `File` with what `write` says.
    pub fn put(
        &self,
        (has_stamp, id): (bool, &str),
        bytes: u64,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), Error> {
        let stamp = has_stamp.then(|| DateTime::<Utc>::from(SystemTime::now()));
        let stamp = stamp.map_or_else(String::new, |now| now.format("%Y%m%d%H%M%S_").to_string());
        let file = format!("{stamp}{}", self.path.filename().unwrap_or_default());
        let mut parts: Vec<_> = self.path.parts().collect();
        parts.pop();
        let path = Path::from_iter(parts).join(file);
        let id = (Attribute::Metadata(ID.into()), id.to_owned());
        let attributes = Attributes::from_iter(self.has_metadata.then_some(id));
        let begun = self.runtime.block_on(self.objects.begin(&path, attributes));
        let begun = begun.map_err(|source| self.failed(source))?;
        let mut parts = Parts::new(&self.runtime, begun, bytes);
        write(&mut parts).map_err(Error::file(self.path.as_ref().as_ref()))?;
        parts.finish().map_err(|source| self.failed(source))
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

/// By which rqlite knows whether a backup is that of its database.
const ID: &str = "x-rqlite-auto-backup-id";
