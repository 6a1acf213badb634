//! The collector's address and TLS settings, from rqlited's flags `-otlp-...`.

use std::time::Duration;

use wallaby_tls::ClientTls;

/// The settings of the OpenTelemetry exporter.
#[derive(Clone, Debug)]
pub struct OtlpOptions {
    /// The collector's address, as `host:port`.
    pub endpoint: String,
    /// The interval between exports of metrics.
    pub interval: Duration,
    /// The TLS settings, or `None` for plaintext. The files are read again for each connection.
    pub tls: Option<ClientTls>,
}
