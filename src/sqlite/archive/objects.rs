//! An object store client whose multipart uploads resume after an outage.
//!
//! `object_store` retries a request for a few seconds with its original signature, and then fails
//! the whole upload. An upload that takes hours would never finish over an unreliable connection.
//! This module signs and sends the failed request again, and keeps the completed parts.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use object_store::aws::AmazonS3;
use object_store::azure::MicrosoftAzure;
use object_store::local::LocalFileSystem;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{
    Attributes, Error, MultipartId, MultipartUpload, ObjectStore, ObjectStoreExt as _, PutPayload,
    PutResult, Result, UploadPart,
};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::error::{Permanent, has_cause};
use crate::s3::Resolved;

/// A client for one bucket, container or directory.
pub(crate) struct ObjectClient {
    store: Arc<dyn ObjectStore>,
    /// The same store, if it supports resending a part by its number.
    multipart: Option<Arc<dyn MultipartStore>>,
    upload_failure: UploadFailure,
    /// The endpoint, the region and the source of the credentials, for S3.
    pub(crate) access: Option<String>,
}

/// The last error of a request that an upload is still retrying.
type UploadFailure = Arc<Mutex<Weak<String>>>;

impl ObjectClient {
    pub(crate) fn cloud(store: impl ObjectStore + MultipartStore) -> Self {
        let store = Arc::new(store);
        Self {
            multipart: Some(Arc::clone(&store) as _),
            ..Self::plain(store)
        }
    }

    pub(crate) fn s3(store: AmazonS3, resolved: &Resolved) -> Self {
        Self {
            access: Some(resolved.to_string()),
            ..Self::cloud(store)
        }
    }

    /// Azure uploads do not resume: with numbered parts, `object_store` omits the object metadata
    /// from which Litestream reads the timestamp.
    pub(crate) fn azure(store: MicrosoftAzure) -> Self {
        Self::plain(store)
    }

    pub(crate) fn directory(path: &std::path::Path) -> Result<Self> {
        let store = LocalFileSystem::new_with_prefix(path)?;
        Ok(Self::plain(store.with_fsync(true)))
    }

    /// A client whose uploads do not resume.
    pub(crate) fn plain(store: impl ObjectStore) -> Self {
        Self {
            store: Arc::new(store),
            multipart: None,
            upload_failure: Arc::default(),
            access: None,
        }
    }

    pub(crate) fn upload_failure(&self) -> Option<String> {
        self.upload_failure
            .blocking_lock()
            .upgrade()
            .as_deref()
            .cloned()
    }

    /// Downloads the first byte of an object. Its metadata is available even in cold storage.
    pub(crate) async fn read_first_byte(&self, path: &Path) -> Result<()> {
        self.store.get_range(path, 0..1).await.map(drop)
    }

    /// Starts a multipart upload.
    pub(crate) async fn begin(
        &self,
        path: &Path,
        attributes: Attributes,
    ) -> Result<Box<dyn MultipartUpload>> {
        let Some(store) = &self.multipart else {
            return self.store.put_multipart_opts(path, attributes.into()).await;
        };
        Ok(Box::new(ResumableUpload {
            id: store.create_multipart_opts(path, attributes.into()).await?,
            store: Arc::clone(store),
            path: path.clone(),
            next: 0,
            completed: Arc::default(),
            failure: Arc::clone(&self.upload_failure),
        }))
    }
}

impl Deref for ObjectClient {
    type Target = dyn ObjectStore;

    fn deref(&self) -> &Self::Target {
        &*self.store
    }
}

/// A multipart upload that survives an outage of the store.
#[derive(Clone)]
struct ResumableUpload {
    store: Arc<dyn MultipartStore>,
    path: Path,
    id: MultipartId,
    /// The number of the next part.
    next: usize,
    completed: Arc<Mutex<BTreeMap<usize, PartId>>>,
    failure: UploadFailure,
}

impl ResumableUpload {
    /// Retries generic errors with exponential backoff. Specific errors, such as an unknown upload
    /// or a missing permission, are permanent and are returned immediately.
    async fn retry<T, F: Future<Output = Result<T>>>(
        &self,
        timeout: Duration,
        request: impl Fn() -> F,
    ) -> Result<T> {
        let started = Instant::now();
        let mut backoff = BACKOFF_MIN;
        // The failure stays visible until this request succeeds or is cancelled.
        let mut failure;
        loop {
            match request().await {
                Err(error @ Error::Generic { .. })
                    if started.elapsed() < timeout && !has_cause::<Permanent>(&error) =>
                {
                    failure = Arc::new(format!("{}: {error}", self.path));
                    *self.failure.lock().await = Arc::downgrade(&failure);
                }
                result => return result,
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }
}

#[async_trait]
impl MultipartUpload for ResumableUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let upload = self.clone();
        let number = self.next;
        self.next += 1;
        Box::pin(async move {
            let store = &upload.store;
            let path = &upload.path;
            let id = &upload.id;
            let put = || store.put_part(path, id, number, data.clone());
            let part = upload.retry(PART_RETRY_TIMEOUT, put).await?;
            upload.completed.lock().await.insert(number, part);
            Ok(())
        })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let parts: Vec<_> = self.completed.lock().await.values().cloned().collect();
        // The store would accept an incomplete list and create an object with parts missing.
        if parts.len() != self.next {
            return Err(Error::Generic {
                store: "upload",
                source: "a part of the multipart upload is missing".into(),
            });
        }
        let store = &self.store;
        let path = &self.path;
        let id = &self.id;
        let complete = || store.complete_multipart(path, id, parts.clone());
        self.retry(COMPLETION_RETRY_TIMEOUT, complete).await
    }

    async fn abort(&mut self) -> Result<()> {
        self.store.abort_multipart(&self.path, &self.id).await
    }
}

impl fmt::Debug for ResumableUpload {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "upload of {}", self.path)
    }
}

const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// After a longer outage, uploading a newer state is more useful than finishing this one.
const PART_RETRY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Shorter, because some stores reject every retry of a completion whose response was lost.
const COMPLETION_RETRY_TIMEOUT: Duration = Duration::from_secs(120);
