//! The Hrana endpoints, as the routing table names them.

/// An endpoint that runs statements.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Api {
    /// `/v1/batch`: one batch on a stream of its own.
    Batch,
    /// `/v3/cursor`: one batch, whose results are streamed.
    Cursor,
    /// `/v1/execute`: one statement on a stream of its own.
    Execute,
    /// `/v2/pipeline` and `/v3/pipeline`: a list of requests.
    Pipeline,
    /// `POST /`: one transaction in libSQL's oldest format, which precedes Hrana.
    Statements,
}
