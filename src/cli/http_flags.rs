//! The HTTP flags of `wallaby serve`. Flags that rqlited also has keep its names and meanings.

use std::path::PathBuf;
use std::time::Duration;

use crate::cli::flag_values::parse_duration;
use crate::cli::otlp_flags::OtlpFlags;

/// Authentication, TLS, CORS, limits and telemetry.
#[derive(clap::Args)]
pub(crate) struct HttpFlags {
    /// File with users, passwords and permissions, in rqlite's format. The value `off` gives every
    /// client full access. That is the default only on a loopback address, and only if the cluster
    /// has not required a login.
    #[arg(long, value_name = "FILE")]
    pub(crate) auth: Option<PathBuf>,
    /// Without --auth, use users.json in the data directory. A new single node creates that file,
    /// with a generated password for the user admin.
    #[arg(long)]
    pub(crate) auth_generate: bool,
    /// User to join a cluster as, if it has users but neither --cluster-key nor --node-ca-cert.
    #[arg(long, value_name = "USER")]
    pub(crate) join_as: Option<String>,
    /// File with the password of the --join-as user, if --auth has only its hash.
    #[arg(long, value_name = "FILE")]
    pub(crate) join_as_password_file: Option<PathBuf>,
    /// Certificate chain (PEM) for HTTPS.
    #[arg(long, value_name = "FILE")]
    pub(crate) http_cert: Option<PathBuf>,
    /// Private key (PEM) of --http-cert.
    #[arg(long, value_name = "FILE")]
    pub(crate) http_key: Option<PathBuf>,
    /// CA certificates (PEM) for verifying client certificates and https:// nodes in --join.
    #[arg(long, value_name = "FILE")]
    pub(crate) http_ca_cert: Option<PathBuf>,
    /// Require a client certificate signed by a CA in --http-ca-cert (mutual TLS).
    #[arg(long)]
    pub(crate) http_verify_client: bool,
    /// Common name that client certificates must have.
    #[arg(
        long,
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) http_verify_common_name: String,
    /// Origin whose web pages may access this node (CORS); * allows any origin, without
    /// credentials.
    #[arg(long, value_name = "ORIGIN")]
    pub(crate) http_allow_origin: Option<String>,
    /// Comma-separated host names to accept in addition to IP addresses, localhost and the
    /// advertised name; * allows any. The check applies to browsers, and to all clients if the node
    /// listens on loopback.
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) http_allow_host: Vec<String>,
    /// Domain under which the host name NAME.DOMAIN selects the database NAME.
    #[arg(long, value_name = "DOMAIN", value_parser = parse_domain)]
    pub(crate) database_domain: Option<String>,
    /// Timeout for receiving the headers of a request.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    pub(crate) http_header_timeout: Duration,
    /// Timeout after which an idle HTTP connection is closed.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    pub(crate) http_idle_timeout: Duration,
    /// Upper limit for the `timeout` parameter of a request. Statements are cancelled when the
    /// timeout expires.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
    pub(crate) http_max_timeout: Duration,
    /// Timeout of a request from a libSQL client: for finding a leader, for the write lock, for the
    /// quorum, and for statements outside a transaction.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub(crate) libsql_timeout: Duration,
    /// Report a failed constraint to libSQL clients with its extended code, such as
    /// `SQLITE_CONSTRAINT_UNIQUE`. Payload needs it to recognize a duplicate.
    #[arg(long)]
    pub(crate) libsql_extended_codes: bool,
    /// Let libSQL clients write strings in double quotes. A misspelled column then becomes a string
    /// too, which can destroy data in a migration.
    #[arg(long)]
    pub(crate) libsql_double_quoted_strings: bool,
    /// Treat every unknown name in double quotes as a string on rqlite's API, as rqlite does. A
    /// mistyped column then matches every row or none.
    #[arg(long)]
    pub(crate) double_quoted_strings: bool,
    /// Log SQL requests slower than this, with the start of their SQL but no values; 0s
    /// disables the slow query log.
    #[arg(long, value_name = "DURATION", default_value = "500ms", value_parser = parse_duration)]
    pub(crate) log_slow: Duration,
    /// Keep literals and comments in the slow query log. Bound parameters are never logged.
    #[arg(long)]
    pub(crate) log_slow_literals: bool,
    /// OpenTelemetry export.
    #[command(flatten)]
    pub(crate) otlp: OtlpFlags,
}

fn parse_domain(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(is_allowed);
    let domain = text.split('.').all(is_label).then(|| text.to_lowercase());
    domain.ok_or("expected a domain without a scheme, port or wildcard, such as db.example.com")
}
