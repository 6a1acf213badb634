//! Objects that are written and read whole, without encryption by the store's handle.
//!
//! Records, labels and the cluster's name are written once, so a lifecycle rule eventually moves
//! them to cold storage, and nothing could recreate them. Each therefore has a copy of its content
//! in its metadata, which stays readable.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use object_store::path::Path;
use object_store::{Attribute, Attributes, GetOptions, PutMode, PutOptions};

use crate::address::Backend;
use crate::error::Error;
use crate::store::Store;

impl Store {
    /// Downloads an object.
    pub(crate) fn get_at(&self, path: &Path) -> Result<Bytes, Error> {
        self.get_and_inspect(path).map(|(bytes, _)| bytes)
    }

    /// Stores an object again if it is cold, or would be unreadable if it were. Returns whether it
    /// has done so.
    pub(crate) fn renew_at(&self, path: &Path) -> Result<bool, Error> {
        let (bytes, needs_renewal) = self.get_and_inspect(path)?;
        if needs_renewal {
            self.replace_at(path, bytes.into())?;
        }
        Ok(needs_renewal)
    }

    /// Creates an object, or fails with `Exists`.
    pub(crate) fn create_at(&self, path: &Path, bytes: Vec<u8>) -> Result<(), Error> {
        let attributes = self.copy_of(&bytes);
        self.create_with(path, bytes, &attributes)
    }

    pub(crate) fn create_with(
        &self,
        path: &Path,
        bytes: Vec<u8>,
        attributes: &Attributes,
    ) -> Result<(), Error> {
        let exists = || Error::Exists(self.display(path));
        // Some S3 implementations silently ignore the condition. There, this check narrows the race
        // between two writers to one round trip.
        if self.head_at(path)?.is_some() {
            return Err(exists());
        }
        let bytes = Bytes::from(bytes);
        let put = |mode| {
            let options = PutOptions {
                mode,
                ..attributes.clone().into()
            };
            let objects = &self.client.objects;
            objects.put_opts(path, bytes.clone().into(), options)
        };
        let created = self.request(path, async {
            match put(PutMode::Create).await {
                // The operator has set AWS_CONDITIONAL_PUT=disabled.
                Err(object_store::Error::NotImplemented { .. }) => put(PutMode::Overwrite).await,
                result => result,
            }
        });
        match created {
            Err(Error::Store {
                source: object_store::Error::AlreadyExists { .. },
                ..
            }) => Err(exists()),
            result => result.map(drop),
        }
    }

    /// Creates or overwrites an object. A locked object may already have the content.
    pub(crate) fn replace_at(&self, path: &Path, bytes: Vec<u8>) -> Result<(), Error> {
        let options = self.copy_of(&bytes).into();
        let bytes = Bytes::from(bytes);
        let objects = &self.client.objects;
        let is_stored = || self.get_at(path).is_ok_and(|found| found == bytes);
        match self.request(path, objects.put_opts(path, bytes.clone().into(), options)) {
            Err(error) if error.is_denied() && is_stored() => Ok(()),
            result => result.map(drop),
        }
    }

    /// Returns the content of an object, and whether it should be stored again.
    fn get_and_inspect(&self, path: &Path) -> Result<(Bytes, bool), Error> {
        let key = Attribute::Metadata(COPY.into());
        match self.fetch(path) {
            Err(cold @ Error::Cold(_)) => {
                let options = GetOptions::new().with_head(true);
                let head = self.request(path, self.client.objects.get_opts(path, options))?;
                let copy = head.attributes.get(&key);
                let copy = copy.and_then(|text| BASE64_STANDARD.decode(text.as_ref()).ok());
                Ok((copy.ok_or(cold)?.into(), true))
            }
            found => {
                let found = found?;
                let has_copy = found.attributes.get(&key).is_some();
                let bytes = self.wait(path, found.bytes())?;
                let lacks_copy = !has_copy && !self.copy_of(&bytes).is_empty();
                Ok((bytes, lacks_copy))
            }
        }
    }

    fn copy_of(&self, bytes: &[u8]) -> Attributes {
        let has_metadata = !matches!(self.client.backend, Backend::Directory(_));
        let fits = has_metadata && (1..=COPY_BYTES_MAX).contains(&bytes.len());
        let copy = fits.then(|| BASE64_STANDARD.encode(bytes));
        Attributes::from_iter(copy.map(|text| (Attribute::Metadata(COPY.into()), text)))
    }
}

/// Azure allows no hyphen in the name.
const COPY: &str = "wallabycontent";
/// S3 allows 2 KB of metadata.
const COPY_BYTES_MAX: usize = 1450;
