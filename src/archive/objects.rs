//! The objects of a store, and uploads that go on where they were when it was away.
//!
//! `object_store` repeats a request for some seconds, with the signature that it had at first, and
//! then gives up the whole object. A copy that takes hours would never arrive over a line that
//! breaks now and then. Here the request is made anew, and the parts that have arrived stay.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use object_store::azure::MicrosoftAzure;
use object_store::local::LocalFileSystem;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{
    Attributes, Error, MultipartId, MultipartUpload, ObjectStore, PutPayload, PutResult, Result,
    UploadPart,
};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

/// The objects of a store.
pub(crate) struct Objects {
    whole: Arc<dyn ObjectStore>,
    /// The same, where a part can be sent again by its number.
    in_parts: Option<Arc<dyn MultipartStore>>,
    upload_failure: UploadFailure,
}

/// The last error of a request that an upload is still retrying.
type UploadFailure = Arc<Mutex<Weak<String>>>;

impl Objects {
    pub(crate) fn cloud(store: impl ObjectStore + MultipartStore) -> Self {
        let store = Arc::new(store);
        Self {
            whole: Arc::clone(&store) as _,
            in_parts: Some(store),
            upload_failure: Arc::default(),
        }
    }

    /// With numbered parts `object_store` gives an object there no metadata, in which Litestream
    /// looks for its time.
    pub(crate) fn azure(store: MicrosoftAzure) -> Self {
        Self {
            whole: Arc::new(store),
            in_parts: None,
            upload_failure: Arc::default(),
        }
    }

    pub(crate) fn directory(path: &std::path::Path) -> Result<Self> {
        Ok(Self {
            whole: Arc::new(LocalFileSystem::new_with_prefix(path)?.with_fsync(true)),
            in_parts: None,
            upload_failure: Arc::default(),
        })
    }

    pub(crate) fn upload_failure(&self) -> Option<String> {
        self.upload_failure
            .blocking_lock()
            .upgrade()
            .as_deref()
            .cloned()
    }

    /// Begins an object that is sent in parts.
    pub(crate) async fn begin(
        &self,
        path: &Path,
        attributes: Attributes,
    ) -> Result<Box<dyn MultipartUpload>> {
        let Some(store) = &self.in_parts else {
            return self.whole.put_multipart_opts(path, attributes.into()).await;
        };
        Ok(Box::new(Resuming {
            id: store.create_multipart_opts(path, attributes.into()).await?,
            store: Arc::clone(store),
            path: path.clone(),
            next: 0,
            arrived: Arc::default(),
            failure: Arc::clone(&self.upload_failure),
        }))
    }
}

impl Deref for Objects {
    type Target = dyn ObjectStore;

    fn deref(&self) -> &Self::Target {
        &*self.whole
    }
}

/// An upload that outlasts the absence of its store.
#[derive(Clone)]
struct Resuming {
    store: Arc<dyn MultipartStore>,
    path: Path,
    id: MultipartId,
    /// The number of the next part.
    next: usize,
    arrived: Arc<Mutex<BTreeMap<usize, PartId>>>,
    failure: UploadFailure,
}

impl Resuming {
    /// Asks with growing pauses. What has a name, such as an upload that the store does not know or
    /// a permission that is missing, does not get better by waiting.
    async fn insist<T, F: Future<Output = Result<T>>>(
        &self,
        patience: Duration,
        ask: impl Fn() -> F,
    ) -> Result<T> {
        let (begun, mut pause) = (Instant::now(), PAUSE_MIN);
        // The failure stays visible until this request succeeds or is cancelled.
        let mut failure;
        loop {
            match ask().await {
                Err(error @ Error::Generic { .. }) if begun.elapsed() < patience => {
                    failure = Arc::new(format!("{}: {error}", self.path));
                    *self.failure.lock().await = Arc::downgrade(&failure);
                }
                answer => return answer,
            }
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }
}

#[async_trait]
impl MultipartUpload for Resuming {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let (upload, number) = (self.clone(), self.next);
        self.next += 1;
        Box::pin(async move {
            let (store, path, id) = (&upload.store, &upload.path, &upload.id);
            let put = || store.put_part(path, id, number, data.clone());
            let part = upload.insist(ABSENCE_MAX, put).await?;
            upload.arrived.lock().await.insert(number, part);
            Ok(())
        })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let parts: Vec<_> = self.arrived.lock().await.values().cloned().collect();
        // A store would make an object of whatever it is told.
        if parts.len() != self.next {
            return Err(Error::Generic {
                store: "upload",
                source: "a part has not arrived".into(),
            });
        }
        let (store, path, id) = (&self.store, &self.path, &self.id);
        let complete = || store.complete_multipart(path, id, parts.clone());
        self.insist(COMPLETION_MAX, complete).await
    }

    async fn abort(&mut self) -> Result<()> {
        self.store.abort_multipart(&self.path, &self.id).await
    }
}

impl fmt::Debug for Resuming {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "upload of {}", self.path)
    }
}

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// After that a newer state is worth more than the parts of this one.
const ABSENCE_MAX: Duration = Duration::from_secs(3600);
/// Shorter: if only its answer was lost, some stores refuse it ever after.
const COMPLETION_MAX: Duration = Duration::from_secs(120);
