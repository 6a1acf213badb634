//! `GET /wallaby/image`: downloads a snapshot of this node's database at one applied index: the
//! main file overlaid with its WAL, so two nodes at the same index send the same bytes.
//!
//! | Header | Meaning |
//! |---|---|
//! | `X-Wallaby-Applied-Index` | index of the last entry applied |
//! | `X-Wallaby-Data-Index` | index of the last data entry that was not rejected |
//! | `X-Wallaby-Database-Hash` | the hash of all pages, 32 hexadecimal digits |
//! | `X-Wallaby-Page-Count` | number of pages; the body contains them in order |
//! | `X-Wallaby-Page-Size` | bytes per page |
//!
//! The lock-byte page is sent as zeros. A body that ends before `Content-Length` is incomplete.

use std::io;

use futures_util::stream;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Response, StatusCode};

use wallaby_replica::SnapshotReader;
use wallaby_sql::RequestKind;

use crate::encoding::response::{Envelope, Format};
use crate::server::body::{self, Body};
use crate::server::respond;
use crate::server::state::Server;

pub(crate) async fn handle(server: &Server) -> Response<Body> {
    let reader = match server.database.snapshot_reader().await {
        Ok(reader) => reader,
        Err(error) => {
            let envelope = Envelope {
                kind: RequestKind::Query,
                elapsed: std::time::Duration::ZERO,
                raft_index: None,
                format: Format::default(),
            };
            return respond::error(&error, &envelope);
        }
    };
    let numbers: [(HeaderName, u64); 5] = [
        (
            HeaderName::from_static("x-wallaby-applied-index"),
            reader.applied_index(),
        ),
        (
            HeaderName::from_static("x-wallaby-data-index"),
            reader.data_index(),
        ),
        (
            HeaderName::from_static("x-wallaby-page-count"),
            u64::from(reader.page_count()),
        ),
        (
            HeaderName::from_static("x-wallaby-page-size"),
            u64::from(reader.page_size()),
        ),
        (
            CONTENT_LENGTH,
            u64::from(reader.page_count()) * u64::from(reader.page_size()),
        ),
    ];
    let hash = HeaderValue::from_str(&reader.database_hash());
    let mut response = Response::new(body::streamed(stream::unfold(reader, next)));
    *response.status_mut() = StatusCode::OK;
    let headers = response.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    for (name, number) in numbers {
        headers.insert(name, HeaderValue::from(number));
    }
    if let Ok(hash) = hash {
        headers.insert(HeaderName::from_static("x-wallaby-database-hash"), hash);
    }
    response
}

/// Reads the next chunk. An error closes the connection before `Content-Length` is reached, so the
/// client detects the truncation.
async fn next(mut reader: SnapshotReader) -> Option<(io::Result<bytes::Bytes>, SnapshotReader)> {
    let chunk = reader.next().await?;
    if let Err(error) = &chunk {
        tracing::warn!(%error, "cannot read the snapshot; download aborted");
    }
    Some((chunk, reader))
}
