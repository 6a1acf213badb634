//! Streaming, rate-limited uploads of page files.

use std::fs::File;
use std::io::{self, Write};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use age::stream::StreamWriter;
use chrono::{DateTime, SecondsFormat, Utc};
use object_store::{Attribute, Attributes};

use crate::address::Backend;
use crate::error::Error;
use crate::multipart::MultipartWriter;
use crate::name::Name;
use crate::store::Store;

/// An upload in progress. The object exists only after [`Upload::finish`]; dropping cancels it.
pub struct Upload<'a> {
    store: &'a Store,
    out: Output<'a>,
    name: Name,
    time: SystemTime,
}

enum Output<'a> {
    Plain(MultipartWriter<'a>),
    Encrypted(Box<StreamWriter<MultipartWriter<'a>>>),
}

impl<'a> Upload<'a> {
    /// Starts an object of roughly `bytes` bytes. Litestream's `-timestamp` compares with `time`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the store cannot start the upload, and [`Error::File`] if the
    /// encryption header cannot be written.
    pub fn start(
        store: &'a Store,
        name: Name,
        bytes: u64,
        time: SystemTime,
    ) -> Result<Self, Error> {
        let client = &store.client;
        let path = store.path(name);
        let time_key = match client.backend {
            Backend::Azure => Some("litestreamtimestamp"),
            Backend::Gcs | Backend::S3 => Some("litestream-timestamp"),
            Backend::Directory(_) => None,
        };
        let text = DateTime::<Utc>::from(time).to_rfc3339_opts(SecondsFormat::Nanos, true);
        let attribute = time_key.map(|key| (Attribute::Metadata(key.into()), text));
        let begin = client
            .objects
            .begin(&path, Attributes::from_iter(attribute));
        let upload = store.request(&path, begin)?;
        let multipart = MultipartWriter::new(&client.runtime, upload, bytes, store.upload_bytes);
        let out = match store.settled_key()? {
            None => Output::Plain(multipart),
            Some(key) => {
                let writer = key.encrypt(multipart).map(Box::new);
                Output::Encrypted(writer.map_err(Error::file(store.key_of(name).as_ref()))?)
            }
        };
        Ok(Self {
            store,
            out,
            name,
            time,
        })
    }

    /// Completes the upload, unless the object exists already.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if a request to the store fails. Returns [`Error::File`] if the
    /// last encrypted chunk cannot be written or, in a directory archive, the modification time
    /// cannot be set.
    pub fn finish(self) -> Result<(), Error> {
        let key = self.store.key_of(self.name);
        let multipart = match self.out {
            Output::Plain(multipart) => multipart,
            Output::Encrypted(writer) => writer.finish().map_err(Error::file(key.as_ref()))?,
        };
        // `object_store` has no conditional multipart upload. The remaining race is harmless,
        // because page files with equal keys hold equal pages.
        if self.store.size(self.name)?.is_some() {
            return Ok(());
        }
        let object = key.clone();
        multipart
            .finish()
            .map_err(|source| Error::Store { object, source })?;
        if matches!(self.store.client.backend, Backend::Directory(_)) {
            let file = File::options().write(true).open(&key);
            let dated = file.and_then(|file| file.set_modified(self.time));
            dated.map_err(Error::file(key.as_ref()))?;
        }
        Ok(())
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = match &mut self.out {
            Output::Plain(multipart) => multipart.write(bytes),
            Output::Encrypted(writer) => writer.write(bytes),
        }?;
        if let Some(bytes_per_second) = self.store.bytes_per_second {
            let now = Instant::now();
            let cost = Duration::from_secs_f64(written as f64 / bytes_per_second);
            let mut free_at = self.store.client.free_at.blocking_lock();
            *free_at = now.max(*free_at) + cost;
            let ahead = *free_at - now;
            drop(free_at);
            if ahead > SLEEP_MIN {
                sleep(ahead);
            }
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

const SLEEP_MIN: Duration = Duration::from_millis(10);
