//! Entry points for fuzzing the decoders of peer messages and data directory files. Only tests use
//! this module.
//!
//! Each decoder returns its input encoded again, or the decoding error.

use std::path::Path;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::forward_stream;
use crate::cluster::progress::{ProgressReport, ProgressWithHealth};
use crate::peers::append_frame;
use crate::peers::forward::{ForwardedReply, ForwardedRequest};
use crate::peers::snapshot_frame::{self, Pages, ReceiverFrame, SenderFrame};
use crate::peers::wire::{
    self, AdoptReply, AdoptRequest, AppendReply, Greeting, GreetingReply, JoinReply, JoinRequest,
    SnapshotReply, TransferMessage, TransferReply, VoteMessage, VoteReply, WireVote,
};
use crate::store::identity::Identity;
use crate::store::manifest::Manifest;
use crate::store::repair::RepairRequest;
use crate::store::spool::{IncomingPages, Spool};
use wal::{PageNumber, PageSize};

/// The error of any decoder.
pub type AnyError = Box<dyn std::error::Error>;

/// Decodes bytes and encodes the result again.
pub type Decoder = fn(&[u8]) -> Result<Vec<u8>, AnyError>;

/// The decoders of peer messages. The names are also file names in the fuzz corpus.
pub const MESSAGES: [(&str, Decoder); 21] = [
    ("append frame", append),
    ("append reply", message::<AppendReply>),
    ("vote request", message::<VoteMessage>),
    ("vote reply", message::<VoteReply>),
    ("leader vote", message::<WireVote>),
    ("transfer", message::<TransferMessage>),
    ("transfer reply", message::<TransferReply>),
    ("greeting", message::<Greeting>),
    ("greeting reply", message::<GreetingReply>),
    ("join request", message::<JoinRequest>),
    ("join reply", message::<JoinReply>),
    ("adopt request", message::<AdoptRequest>),
    ("adopt reply", message::<AdoptReply>),
    ("forwarded request", message::<ForwardedRequest>),
    ("forwarded reply", message::<ForwardedReply>),
    ("repair request", message::<RepairRequest>),
    ("progress report", message::<Option<ProgressReport>>),
    ("snapshot reply", message::<SnapshotReply>),
    ("snapshot receiver frame", |bytes| {
        Ok(ReceiverFrame::decode(bytes)?.encode())
    }),
    ("forwarded writes", writes),
    ("health", message::<ProgressWithHealth>),
];

fn message<T: DeserializeOwned + Serialize>(bytes: &[u8]) -> Result<Vec<u8>, AnyError> {
    Ok(wire::encode(&wire::decode::<T>(bytes)?))
}

fn append(bytes: &[u8]) -> Result<Vec<u8>, AnyError> {
    let request = append_frame::decode(&Bytes::copy_from_slice(bytes))?;
    let (mut out, payloads) = append_frame::encode(&request);
    out.extend(payloads.iter().flatten());
    Ok(out)
}

fn writes(bytes: &[u8]) -> Result<Vec<u8>, AnyError> {
    let parts = forward_stream::decode(&Bytes::copy_from_slice(bytes))?;
    let (mut out, bodies) = forward_stream::encode(&parts);
    out.extend(bodies.iter().flatten());
    Ok(out)
}

/// Decodes a snapshot manifest.
///
/// # Errors
///
/// The manifest is malformed.
pub fn manifest(bytes: &[u8]) -> Result<Vec<u8>, AnyError> {
    Ok(Manifest::decode(bytes)?.encode())
}

/// Decodes a frame from a snapshot sender, given the page size. Also returns the number of pages in
/// the frame.
///
/// # Errors
///
/// The frame is malformed.
pub fn snapshot_chunk(bytes: &Bytes, size: PageSize) -> Result<(Vec<u8>, usize), AnyError> {
    Ok(match SenderFrame::decode(bytes)? {
        SenderFrame::Manifest(bytes) => (snapshot_frame::manifest(&manifest(&bytes)?), 0),
        SenderFrame::End => (snapshot_frame::end(), 0),
        SenderFrame::CachedReplies(chunk) => (snapshot_frame::cached_replies(&chunk), 0),
        SenderFrame::Pages(bytes) => {
            let pages = Pages::decode(&bytes, size)?;
            let (mut numbers, mut images) = (Vec::new(), Vec::new());
            for (number, image) in pages.iter() {
                numbers.push(PageNumber::new(number).ok_or("page number zero")?);
                images.extend_from_slice(image);
            }
            let count = numbers.len();
            (snapshot_frame::pages(&numbers, &images), count)
        }
    })
}

/// Reads the snapshot spools in a directory. Returns the page counts of an interrupted transfer and
/// of a snapshot that awaits installation.
///
/// # Errors
///
/// The second result is an error if the pending snapshot is corrupt. An interrupted transfer counts
/// only its readable pages.
pub fn spooled(dir: &Path) -> (Result<usize, AnyError>, Result<Option<usize>, AnyError>) {
    let incoming = IncomingPages::resume(dir)
        .map(|incoming| incoming.map_or(0, |incoming| incoming.len()))
        .map_err(AnyError::from);
    let pending = Spool::pending(dir).map_err(AnyError::from);
    let pending = pending.and_then(|spool| {
        let Some(spool) = spool else {
            return Ok(None);
        };
        let mut pages = 0;
        for page in spool.pages() {
            let (page, image) = page?;
            let manifest = spool.manifest();
            if !manifest.page_count.contains(page) || image.len() != manifest.page_size.len() {
                return Err(format!("page {page} does not fit the manifest").into());
            }
            pages += 1;
        }
        Ok(Some(pages))
    });
    (incoming, pending)
}

/// Reads the identity file in a directory and writes it back.
///
/// # Errors
///
/// The file is corrupt or cannot be written.
pub fn identity(dir: &Path) -> Result<(), AnyError> {
    let read = Identity::load_or_create(dir, None, "nobody")?;
    read.save(dir).map_err(AnyError::from)
}
