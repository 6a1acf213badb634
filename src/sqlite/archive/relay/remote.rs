//! The command's side of the relay: an object store whose requests go to a node.
//!
//! Its futures block. That holds up no other work, because each thread of a command waits for its
//! own requests.

use std::io::{self, BufReader, Read};
use std::sync::Arc;
use std::{fmt, iter};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::DateTime;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use object_store::path::Path;
use object_store::{
    Attributes, CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult,
    MultipartUpload, ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions, PutPayload,
    PutResult, Result,
};

use super::{FRAME_BYTES_MAX, Failure, Frame, RelayOperation, RelayedArchive};
use crate::objects::ObjectClient;
use crate::store::Store;

/// Sends the requests of a command to one node.
pub trait RelayTransport: Send + Sync + 'static {
    /// Returns the body of the response. A listing starts after the key `after`.
    ///
    /// # Errors
    ///
    /// The node is unreachable, or has rejected the request.
    fn send(
        &self,
        operation: RelayOperation,
        key: &str,
        after: Option<&str>,
    ) -> io::Result<Box<dyn Read + Send>>;
}

impl Store {
    /// Opens the archive that a node has described, without sending a request. It needs no key.
    ///
    /// # Errors
    ///
    /// The description is invalid, or the client's runtime cannot be started.
    pub fn relayed(
        archive: RelayedArchive,
        transport: impl RelayTransport,
    ) -> Result<Self, crate::Error> {
        let root = Path::parse(&archive.root);
        let root = root.map_err(|error| crate::Error::store(archive.root, error.into()))?;
        let objects = ObjectClient::plain(RemoteStore(Arc::new(transport)));
        Self::new(archive.backend, objects, root, archive.url)
    }
}

#[derive(Clone)]
struct RemoteStore(Arc<dyn RelayTransport>);

/// The content of a response.
enum Item {
    Object(ObjectMeta),
    Folder(Path),
    Data(Bytes),
}

impl RemoteStore {
    /// The items of a response. They end with an error unless the node has reported success.
    fn send(
        &self,
        operation: RelayOperation,
        path: &Path,
        after: Option<&Path>,
    ) -> impl Iterator<Item = Result<Item>> + Send + use<> {
        let response = self
            .0
            .send(operation, path.as_ref(), after.map(AsRef::as_ref));
        let mut rest = Some(response.map(BufReader::new).map_err(generic));
        let path = path.clone();
        iter::from_fn(move || {
            let item = rest.take()?.and_then(|mut body| {
                let item = next_item(&mut body, &path)?;
                rest = item.is_some().then_some(Ok(body));
                Ok(item)
            });
            item.transpose()
        })
    }

    fn change(&self, operation: RelayOperation, path: &Path) -> Result<()> {
        let mut items = self.send(operation, path, None);
        items.try_for_each(|item| item.map(drop))
    }

    fn objects(&self, folder: Option<&Path>, after: Option<&Path>) -> Listing {
        let items = self.send(RelayOperation::List, folder.unwrap_or(&Path::ROOT), after);
        stream::iter(items.map(|item| item?.into_object())).boxed()
    }
}

type Listing = BoxStream<'static, Result<ObjectMeta>>;

fn next_item(body: &mut BufReader<impl Read>, path: &Path) -> Result<Option<Item>> {
    let broken = |error| {
        generic(format!(
            "the node's response broke off ({error}); try again"
        ))
    };
    let frame = Frame::read(body).map_err(broken)?;
    if matches!(frame, Frame::End | Frame::Failed(_)) {
        // The connection is used again only if its response has been read to the end.
        drop(body.read(&mut [0]));
    }
    Ok(Some(match frame {
        Frame::Object {
            key,
            stored_bytes,
            stored_at_us,
        } => Item::Object(ObjectMeta {
            location: Path::parse(key)?,
            last_modified: DateTime::from_timestamp_micros(stored_at_us).ok_or_else(unexpected)?,
            size: stored_bytes,
            e_tag: None,
            version: None,
        }),
        Frame::Folder(key) => Item::Folder(Path::parse(key)?),
        Frame::Data(bytes) if bytes > FRAME_BYTES_MAX => return Err(unexpected()),
        Frame::Data(bytes) => {
            let mut data = vec![0; bytes];
            body.read_exact(&mut data).map_err(broken)?;
            Item::Data(data.into())
        }
        Frame::End => return Ok(None),
        Frame::Failed(failure @ Failure::Missing) => {
            let (path, source) = (path.to_string(), failure.into());
            return Err(Error::NotFound { path, source });
        }
        Frame::Failed(failure) => return Err(generic(failure)),
    }))
}

impl Item {
    fn into_object(self) -> Result<ObjectMeta> {
        match self {
            Self::Object(meta) => Ok(meta),
            _ => Err(unexpected()),
        }
    }
}

fn generic(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic {
        store: "relay",
        source: source.into(),
    }
}

fn unexpected() -> Error {
    generic("unexpected response; use the node's release of this command")
}

fn unsupported() -> Error {
    generic("a node does not relay this operation; give the archive's URL")
}

#[async_trait]
impl ObjectStore for RemoteStore {
    /// Only empty objects can be stored, so a condition would make no difference.
    async fn put_opts(&self, path: &Path, payload: PutPayload, _: PutOptions) -> Result<PutResult> {
        if payload.content_length() > 0 {
            return Err(unsupported());
        }
        self.change(RelayOperation::Put, path)?;
        Ok(PutResult {
            e_tag: None,
            version: None,
            extensions: http::Extensions::new(),
        })
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        Err(unsupported())
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let operation = match options {
            GetOptions { range: Some(_), .. } => return Err(unsupported()),
            GetOptions { head: true, .. } => RelayOperation::Head,
            _ => RelayOperation::Get,
        };
        let mut items = self.send(operation, path, None);
        let meta = items.next().ok_or_else(unexpected)??.into_object()?;
        if options.head {
            items.next().transpose()?;
        }
        let data = items.map(|item| match item? {
            Item::Data(data) => Ok(data),
            _ => Err(unexpected()),
        });
        Ok(GetResult {
            payload: GetResultPayload::Stream(stream::iter(data).boxed()),
            meta,
            // The size after decryption is not known in advance.
            range: 0..0,
            attributes: Attributes::new(),
            extensions: http::Extensions::new(),
        })
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let delete = move |path| this.change(RelayOperation::Delete, &path).map(|()| path);
        paths.map(move |path| path.and_then(&delete)).boxed()
    }

    fn list(&self, folder: Option<&Path>) -> Listing {
        self.objects(folder, None)
    }

    fn list_with_offset(&self, folder: Option<&Path>, after: &Path) -> Listing {
        self.objects(folder, Some(after))
    }

    async fn list_with_delimiter(&self, folder: Option<&Path>) -> Result<ListResult> {
        let mut listed = ListResult {
            common_prefixes: Vec::new(),
            objects: Vec::new(),
            extensions: http::Extensions::new(),
        };
        for item in self.send(
            RelayOperation::Children,
            folder.unwrap_or(&Path::ROOT),
            None,
        ) {
            match item? {
                Item::Folder(path) => listed.common_prefixes.push(path),
                other => listed.objects.push(other.into_object()?),
            }
        }
        Ok(listed)
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(unsupported())
    }
}

impl fmt::Display for RemoteStore {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("relay")
    }
}

impl fmt::Debug for RemoteStore {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}
