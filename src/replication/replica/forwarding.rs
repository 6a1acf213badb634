//! Sends the requests that need the leader to it, and brings their results back.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `router` | finds the leader, and owns the streams to it |
//! | `request_key` | makes a forwarded write safe to retry |
//! | `stream`, `peer_error` | many requests on one stream; why one could not be served |
//! | `messages`, `session` | the requests and their responses |
//! | `large_results` | results that are fetched in chunks |

pub(crate) mod large_results;
pub(crate) mod messages;
pub(crate) mod peer_error;
pub(crate) mod request_key;
pub(crate) mod router;
pub(crate) mod session;
pub(crate) mod stream;
