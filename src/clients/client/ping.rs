//! `wallaby ping`: a liveness probe for containers, which have neither curl nor a password.

use serde_json::json;
use ureq::http::Method;
use wallaby_http_client::{Client, Options};
use wallaby_tls::ClientTls;

use crate::address;
use crate::connection::{Attempt, CONNECT_TIMEOUT, Connection};
use crate::error::{ClientError, ConnectionError, UsageError};
use crate::output::report;
use crate::request::{Content, Request};

/// The flags of `wallaby ping`.
#[derive(clap::Args)]
pub struct PingFlags {
    /// The node, as HOST:PORT or a URL. Of a list, only the first counts.
    #[arg(
        long,
        env = "WALLABY_HOST",
        hide_env_values = true,
        value_name = "HOST",
        default_value = "localhost:4001"
    )]
    host: String,
}

/// Succeeds if a node responds in any way. A TLS handshake that fails is a response too.
///
/// # Errors
/// The connection is refused, or nothing arrives on it.
pub fn run(flags: &PingFlags) -> Result<(), ClientError> {
    let (node, _) = address::parse_host(flags.host.split(',').next().unwrap_or_default())?;
    // Docker passes its own HTTP_PROXY to containers, and the proxy's response would prove nothing.
    let options = Options {
        connect_timeout: Some(CONNECT_TIMEOUT),
        is_direct: true,
        ..Options::default()
    };
    let client = Client::new(ClientTls::default(), options).map_err(UsageError::CaFile)?;
    let connection = Connection::new(client, Vec::new());
    // No node asks for a login with this method, so none logs a rejected one.
    let request = Request::new(Method::OPTIONS, "/", Content::Empty)?;
    if let Attempt::NotSent(error) | Attempt::Interrupted(error) =
        connection.attempt(&node, &request, |_| Ok(()))?
        && !is_response(&error)
    {
        return Err(ClientError::Unreachable(vec![(node, error)]));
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
