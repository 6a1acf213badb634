//! The configuration of the HTTP server.

use std::sync::Arc;
use std::time::Duration;

use crate::auth::users::Users;
use crate::handlers::queue::QueueOptions;
use crate::server::tls::Tls;
use crate::telemetry::otlp::OtlpOptions;
use crate::telemetry::report::Report;

/// Access control, limits and timeouts of the HTTP server.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// Host names, besides IP addresses and `localhost`, that browsers may use to reach this node.
    /// Ports are ignored, and `*` allows any name.
    pub allow_hosts: Vec<String>,
    /// The origin allowed to make cross-origin requests, or `*` for any. `None` allows none.
    pub allow_origin: Option<String>,
    /// The archive that administrators can reach through this node.
    pub archive: Option<wallaby_archive::Relay>,
    /// The maximum size of a request body in bytes. Larger requests get 413.
    pub body_bytes_max: usize,
    /// The maximum total size of buffered request bodies in bytes. Beyond it, requests get 503,
    /// starting with the clients that hold the most.
    pub body_bytes_total_max: usize,
    /// How long a request body may make almost no progress before the request gets 408.
    pub body_read_timeout: Duration,
    /// The maximum number of concurrent connections. A limited number more can wait for a slot.
    pub connections_max: usize,
    /// The domain, in lowercase, under which `NAME.DOMAIN` selects a database.
    pub database_domain: Option<String>,
    /// The timeout for the TLS handshake, and for a request's headers once they start to arrive.
    pub header_timeout: Duration,
    /// How long a connection may stay open without a request.
    pub idle_timeout: Duration,
    /// Whether libSQL's clients may write strings in double quotes.
    pub libsql_double_quoted_strings: bool,
    /// The same for every statement on rqlite's API.
    pub double_quoted_strings: bool,
    /// Whether libSQL's clients get SQLite's extended code for a failed constraint.
    pub libsql_extended_codes: bool,
    /// The timeout of a libSQL request that has no `timeout` parameter.
    pub libsql_timeout: Duration,
    /// The OpenTelemetry collector to export to, if any.
    pub otlp: Option<OtlpOptions>,
    /// The configuration of the write queue.
    pub queue: QueueOptions,
    /// Additional sections of `/status`.
    pub reports: Vec<Report>,
    /// Requests whose statements take at least this long are logged. `None` disables the log.
    pub slow_request_threshold: Option<Duration>,
    /// Whether that log has the SQL as it was sent, with its literals and comments.
    pub logs_slow_literals: bool,
    /// How long active requests and queued writes may take to finish at shutdown.
    pub shutdown_timeout: Duration,
    /// The maximum `timeout` that a client can request. Longer values are clamped.
    pub timeout_max: Duration,
    /// The server certificate and client verification settings. `None` disables TLS.
    pub tls: Option<Arc<Tls>>,
    /// The users file, which the server reloads when it changes. The node checks the permissions.
    pub users: Option<Arc<Users>>,
    /// How long a client may go without reading any of a response.
    pub write_timeout: Duration,
}

impl Default for HttpOptions {
    fn default() -> Self {
        Self {
            allow_hosts: Vec::new(),
            allow_origin: None,
            archive: None,
            body_bytes_max: 256 * 1024 * 1024,
            body_bytes_total_max: 512 * 1024 * 1024,
            body_read_timeout: Duration::from_secs(30),
            connections_max: 4096,
            database_domain: None,
            header_timeout: Duration::from_secs(5),
            idle_timeout: Duration::from_secs(120),
            libsql_double_quoted_strings: false,
            double_quoted_strings: false,
            libsql_extended_codes: false,
            libsql_timeout: Duration::from_secs(30),
            otlp: None,
            queue: QueueOptions::default(),
            reports: Vec::new(),
            slow_request_threshold: None,
            logs_slow_literals: false,
            shutdown_timeout: Duration::from_secs(2),
            timeout_max: Duration::from_secs(60 * 60),
            tls: None,
            users: None,
            write_timeout: Duration::from_secs(120),
        }
    }
}
