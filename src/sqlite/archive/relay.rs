//! The relay, through which a command uses the archive of a node without the store's credentials
//! or the encryption key.
//!
//! The command runs the same code as for a URL, on a [`Store`](crate::Store) whose requests go to
//! the node (`remote`). The node (`node`) checks each key against the archive's layout (`layout`),
//! and decrypts what it reads.
//!
//! A response is a sequence of [`Frame`]s, each a line of JSON. The last one gives the outcome, so
//! that a broken connection never passes for a corrupt object or a shorter listing.

mod layout;
mod node;
mod remote;

use std::io::{self, BufRead, Read as _, Write};

use serde::{Deserialize, Serialize};

use crate::address::Backend;
use crate::error::RelayFailure as Failure;

pub use node::{Relay, RelayJob};
pub use remote::RelayTransport;

/// What a command must know about a node's archive to name its objects. It has no credentials.
#[derive(Debug, Deserialize, Serialize)]
pub struct RelayedArchive {
    url: String,
    backend: Backend,
    root: String,
}

/// What a command asks a node to do with a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RelayOperation {
    /// Download and decrypt an object.
    Get,
    /// Describe an object.
    Head,
    /// List a folder of log objects or page files.
    List,
    /// List the files and folders in any other folder.
    Children,
    /// Create an empty object, such as a tag or a mark.
    Put,
    /// Delete such an object.
    Delete,
}

impl RelayOperation {
    /// The operations that change nothing, by the query parameter that has their key.
    pub const READS: [(&str, Self); 4] = [
        ("get", Self::Get),
        ("head", Self::Head),
        ("list", Self::List),
        ("children", Self::Children),
    ];
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Frame {
    Object {
        key: String,
        stored_bytes: u64,
        stored_at_us: i64,
    },
    Folder(String),
    /// This many bytes of the object follow the line.
    Data(usize),
    End,
    Failed(Failure),
}

impl Frame {
    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        serde_json::to_writer(&mut *out, self)?;
        out.write_all(b"\n")
    }

    fn read(from: &mut impl BufRead) -> io::Result<Self> {
        let mut line = Vec::new();
        let mut limited = from.take(FRAME_BYTES_MAX as u64);
        if limited.read_until(b'\n', &mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(serde_json::from_slice(&line)?)
    }
}

/// The limit of a line, and of the data after it.
const FRAME_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::{ArchiveKey, Error, Folder, Name, Store};

    /// Delivers only the start of each response.
    struct BrokenLink(Relay, Arc<AtomicUsize>);

    impl RelayTransport for BrokenLink {
        fn send(
            &self,
            operation: RelayOperation,
            key: &str,
            after: Option<&str>,
        ) -> io::Result<Box<dyn io::Read + Send>> {
            let mut response = Vec::new();
            let job = self.0.admit(operation, key, after).unwrap();
            // The command's store is already blocking this thread on its runtime.
            std::thread::scope(|scope| {
                scope.spawn(|| job.run(&mut response).unwrap());
            });
            let bytes = self.1.load(Ordering::Relaxed);
            response.truncate(bytes);
            Ok(Box::new(io::Cursor::new(response)))
        }
    }

    #[test]
    fn defects_are_relayed_and_a_broken_link_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let plain = Store::open(&format!("file://{}", dir.path().display())).unwrap();
        let keys = tempfile::tempdir().unwrap();
        let key = keys.path().join("key");
        ArchiveKey::generate(&key).unwrap();
        let own = plain
            .clone()
            .with_key(Some(ArchiveKey::read(&key).unwrap()));
        let [intact, corrupt, foreign, missing] = [1, 2, 3, 4].map(Name::Anchor);
        own.put(intact, b"the content").unwrap();
        own.put(corrupt, &vec![7; 200_000]).unwrap();
        plain.put(foreign, b"not encrypted").unwrap();
        let mut bytes = std::fs::read(own.key_of(corrupt)).unwrap();
        bytes[150_000] ^= 1;
        std::fs::write(own.key_of(corrupt), bytes).unwrap();

        let (relay, limit) = (
            Relay::new(own, None),
            Arc::new(AtomicUsize::new(usize::MAX)),
        );
        let store = Store::relayed(relay.describe(), BrokenLink(relay, Arc::clone(&limit)));
        let store = store.unwrap();
        assert!(matches!(store.get(corrupt), Err(Error::Corrupt { .. })));
        assert!(matches!(store.get(foreign), Err(Error::Key { .. })));
        assert!(matches!(store.get(missing), Err(Error::Missing(_))));
        assert_eq!(store.size(missing).unwrap(), None);
        for bytes in (0..500).chain([usize::MAX]) {
            limit.store(bytes, Ordering::Relaxed);
            let is_link = |error| matches!(error, Error::Store { .. }) && bytes < usize::MAX;
            let content = store.get(intact);
            assert!(content.map_or_else(is_link, |found| found == b"the content"));
            let names = store.list(Folder::Log, 2..9);
            assert!(names.map_or_else(is_link, |found| found == [corrupt, foreign]));
        }
    }
}
