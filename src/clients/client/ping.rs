//! `wallaby ping`: a liveness probe for containers, which have neither curl nor a password.

use serde_json::json;
use ureq::http::Method;

use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::connection::Attempt;
use crate::error::{ClientError, ConnectionError};
use crate::output::report;
use crate::request::{Content, Request};

/// The flags of `wallaby ping`.
#[derive(clap::Args)]
pub struct PingFlags {
    /// The node, as HOST:PORT or a URL.
    #[arg(
        long,
        env = "WALLABY_HOST",
        hide_env_values = true,
        default_value = "localhost:4001"
    )]
    host: String,
}

/// Succeeds if a node responds in any way. A TLS handshake that fails is a response too.
///
/// # Errors
/// The connection is refused, or nothing arrives on it.
pub fn run(flags: &PingFlags) -> Result<(), ClientError> {
    let cluster = Cluster::for_admin(&ClusterFlags {
        host: vec![flags.host.clone()],
        ..ClusterFlags::default()
    })?;
    // No node asks for a login with this method, so none logs a rejected one.
    let request = Request::new(Method::OPTIONS, "/", Content::Empty)?;
    if let Attempt::NotSent(error) | Attempt::Interrupted(error) = cluster.attempt(&request)?
        && !is_response(&error)
    {
        return Err(ClientError::Unreachable(vec![(cluster.node(), error)]));
    }
    report("The node responds.", &json!({ "responds": true }));
    Ok(())
}

const fn is_response(error: &ConnectionError) -> bool {
    matches!(
        error,
        ConnectionError::Certificate(_)
            | ConnectionError::CertificateDates(_)
            | ConnectionError::CertificateName(_)
            | ConnectionError::NotHttp(_)
    )
}
