//! Entry points for fuzzing the decoders of peer messages and data directory files. Only tests use
//! this module.
//!
//! Each decoder returns its input encoded again, or the decoding error.

use std::path::Path;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::feed::log_page::PageRequest;
use crate::forwarding::large_results::RowsRequest;
use crate::forwarding::messages::{ForwardedReply, ForwardedRequest, LoadStream};
use crate::forwarding::stream::{self as forward_stream, ForwardStream};
use crate::instance::active_requests::ActiveRequestsQuery;
use crate::mount_registry::LeaseHolder;
use wallaby_consensus::cluster::join_auth::HasUsersRequest;
use wallaby_consensus::cluster::recent::{EventsRequest, SamplesRequest};
use wallaby_consensus::leadership::host_heartbeats;
use wallaby_consensus::leadership::resignation::SyncTimeRequest;
use wallaby_consensus::members::match_index::MatchIndexRequest;
use wallaby_consensus::members::progress::ProgressRequest;
use wallaby_consensus::peers::append_frame;
use wallaby_consensus::peers::snapshot_frame::{self, Pages, ReceiverFrame, SenderFrame};
use wallaby_consensus::peers::wire::{
    self, AdoptRequest, AppendReply, AppendStream, CurrentVote, Greeting, Heartbeat, JoinRequest,
    PreVote, SnapshotReply, SnapshotStream, TransferMessage, VoteMessage,
};
use wallaby_consensus::rollback::{HasCommitRequest, LogEndRequest};
use wallaby_runtime::peers::call::{Call, CallError, Kind, Request};
use wallaby_store::data_dir::identity::Identity;
use wallaby_store::repair::{AppliedIndexRequest, MissingPagesRequest, PagesRequest};
use wallaby_store::snapshot::manifest::Manifest;
use wallaby_store::snapshot::spool::{IncomingPages, Spool};
use wallaby_transport::{ProtocolVersion, VersionRange};
use wallaby_wal::{PageNumber, PageSize};

/// The error of any decoder.
pub type AnyError = Box<dyn std::error::Error>;

/// Decodes bytes and encodes the result again.
pub type Decoder = fn(&[u8]) -> Result<Vec<u8>, AnyError>;

/// The decoders of peer messages. The names are also file names in the fuzz corpus.
#[must_use]
pub fn messages() -> Vec<(String, Decoder)> {
    let mut all: Vec<(String, Decoder)> = vec![
        ("append frame".to_owned(), append),
        ("snapshot receiver frame".to_owned(), |bytes| {
            Ok(ReceiverFrame::decode(bytes)?.encode())
        }),
    ];
    for kind in (0..=u8::MAX).map_while(Kind::from_byte) {
        let name = format!("{kind:?}").to_lowercase();
        let Some([request, response]) = decoders(kind) else {
            continue;
        };
        all.push((format!("{name} request"), request));
        all.push((format!("{name} response"), response));
    }
    all
}

/// The decoders of the heartbeats between hosts.
pub const HOST_HEARTBEATS: [(&str, Decoder); 2] = [
    ("host heartbeat", message::<host_heartbeats::Heartbeat>),
    ("host heartbeat answer", message::<host_heartbeats::Answer>),
];

/// The decoders of a request and of its response.
fn decoders(kind: Kind) -> Option<[Decoder; 2]> {
    Some(match kind {
        Kind::Greeting => call::<Greeting>(),
        Kind::Vote => call::<VoteMessage>(),
        Kind::PreVote => call::<PreVote>(),
        Kind::Transfer => call::<TransferMessage>(),
        Kind::Heartbeat => call::<Heartbeat>(),
        Kind::Append => [request::<AppendStream>, message::<AppendReply>],
        Kind::Snapshot => [request::<SnapshotStream>, message::<SnapshotReply>],
        Kind::Load => [request::<LoadStream>, message::<ForwardedReply>],
        Kind::Forward => call::<ForwardedRequest>(),
        Kind::ForwardStream => [request::<ForwardStream>, writes],
        Kind::ResultRows => call::<RowsRequest>(),
        Kind::Adopt => call::<AdoptRequest>(),
        Kind::Join => call::<JoinRequest>(),
        Kind::Progress => call::<ProgressRequest>(),
        Kind::CurrentVote => call::<CurrentVote>(),
        Kind::AppliedIndex => call::<AppliedIndexRequest>(),
        Kind::MatchIndex => call::<MatchIndexRequest>(),
        Kind::MissingPages => call::<MissingPagesRequest>(),
        Kind::Pages => call::<PagesRequest>(),
        Kind::Events => call::<EventsRequest>(),
        Kind::Samples => call::<SamplesRequest>(),
        Kind::SyncTime => call::<SyncTimeRequest>(),
        Kind::Remains => return None,
        Kind::LogEnd => call::<LogEndRequest>(),
        Kind::HasCommit => call::<HasCommitRequest>(),
        Kind::Init => call::<crate::slot::init::InitMessage>(),
        Kind::ReadLease => call::<LeaseHolder>(),
        Kind::HasUsers => call::<HasUsersRequest>(),
        Kind::LogPage => call::<PageRequest>(),
        Kind::ActiveRequests => call::<ActiveRequestsQuery>(),
    })
}

const VERSION: ProtocolVersion = VersionRange::SUPPORTED.newest();

fn call<C: Call>() -> [Decoder; 2] {
    let response: Decoder = |bytes| match C::decode_response(bytes, VERSION) {
        Ok(response) => Ok(C::encode_response(&response, VERSION)),
        Err(CallError::Rejected(rejection)) => Ok(rejection.encode()),
        Err(error) => Err(error.into()),
    };
    [request::<C>, response]
}

fn request<R: Request>(bytes: &[u8]) -> Result<Vec<u8>, AnyError> {
    Ok(R::decode(bytes, VERSION)?.encode(VERSION))
}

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
            let mut numbers = Vec::new();
            let mut images = Vec::new();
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
