//! How the HTTP interface is set up.

use std::sync::Arc;
use std::time::Duration;

use crate::auth::users::Users;
use crate::handlers::queue::QueueOptions;
use crate::server::tls::Tls;
use crate::telemetry::otlp::OtlpOptions;
use crate::telemetry::report::Report;

/// Who is served over HTTP, and within which limits.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// Names, besides IP addresses and `localhost`, under which browsers may reach this node; a
    /// port behind one does not matter. `*`: any name.
    pub allow_hosts: Vec<String>,
    /// The origin whose pages may use this node, or `*`; `None`: only its own.
    pub allow_origin: Option<String>,
    /// The longest request body in bytes; longer ones are answered 413.
    pub body_bytes_max: usize,
    /// Bytes of all request bodies held at a time; beyond it some are answered 503, those of the
    /// clients first that hold the most.
    pub body_bytes_total_max: usize,
    /// How long next to nothing of a request body may arrive before the call is given up.
    pub body_pause_max: Duration,
    /// Connections served at a time; some further ones wait until others end.
    pub connections_max: usize,
    /// How long a client may take for a TLS handshake, and to send the headers of a request once
    /// it has begun.
    pub header_time_max: Duration,
    /// How long a connection may be without a call.
    pub idle_time_max: Duration,
    /// The OpenTelemetry collector that is told what happens; `None`: there is none.
    pub otlp: Option<OtlpOptions>,
    /// How queued writes are batched.
    pub queue: QueueOptions,
    /// Further parts of `/status`.
    pub reports: Vec<Report>,
    /// The longest answer to statements in bytes. Twice as much is kept for clients that have not
    /// taken their answers yet; beyond it the ones that take nothing are cut off.
    pub response_bytes_max: usize,
    /// Calls whose statements take longer are logged; `None`: none.
    pub slow_call: Option<Duration>,
    /// How long calls under way and queued writes may take to finish once the server is told to
    /// stop.
    pub stop_time_max: Duration,
    /// The longest `timeout` that a client is granted; a longer one is cut to it.
    pub timeout_max: Duration,
    /// Certificate and demands on clients; `None`: no TLS.
    pub tls: Option<Arc<Tls>>,
    /// The users whose file is to be looked after. Who may do what is the node's to say.
    pub users: Option<Arc<Users>>,
    /// How long a client may take nothing of what it is sent.
    pub write_pause_max: Duration,
}

impl Default for HttpOptions {
    fn default() -> Self {
        Self {
            allow_hosts: Vec::new(),
            allow_origin: None,
            body_bytes_max: 256 * 1024 * 1024,
            body_bytes_total_max: 512 * 1024 * 1024,
            body_pause_max: Duration::from_secs(30),
            connections_max: 4096,
            header_time_max: Duration::from_secs(5),
            idle_time_max: Duration::from_secs(120),
            otlp: None,
            queue: QueueOptions::default(),
            reports: Vec::new(),
            response_bytes_max: 256 * 1024 * 1024,
            slow_call: None,
            stop_time_max: Duration::from_secs(2),
            timeout_max: Duration::from_secs(60 * 60),
            tls: None,
            users: None,
            write_pause_max: Duration::from_secs(120),
        }
    }
}
