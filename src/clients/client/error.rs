//! Errors of the client commands and the shell.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ureq::http::StatusCode;
use wallaby_api::remedy::quote;

/// The reason a command failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The remedy of this error would overwrite a database, and the command names none of several.
    #[error(
        "{0}\nThe cluster has several databases, so also add --database NAME, or --database \
         default for this one."
    )]
    AlsoNeedsDatabase(Box<Self>),
    /// The archive lacks the requested state, or its object store is unavailable.
    #[error(transparent)]
    Archive(#[from] wallaby_archive::Error),
    /// The recovery window has a gap or an unusable object; carries the first one.
    #[error("the recovery window has a problem: {0}; see `wallaby help recovery`")]
    ArchiveDefect(String),
    /// A command for all databases of an archive has failed for some.
    #[error(
        "{failed} of {total} databases failed; see \"The archive has a gap\" in \
         `wallaby help recovery`"
    )]
    ArchiveIncomplete {
        /// The number of failures.
        failed: usize,
        /// The number of databases, with the default one and the catalog.
        total: usize,
    },
    /// The archive lacks a database that belongs to it.
    #[error("the archive lacks this database; run `wallaby archive snapshot`")]
    ArchiveLacksDatabase,
    /// The archived catalog cannot be queried.
    #[error("cannot read the archived catalog of databases: {0}")]
    ArchivedCatalog(#[from] rusqlite::Error),
    /// The user pressed Ctrl-C.
    #[error("cancelled by Ctrl-C{}", if *is_confirmed { "" } else { MAY_HAVE_COMMITTED })]
    Cancelled {
        /// Whether the request is known to have stopped.
        is_confirmed: bool,
    },
    /// A destructive command needs confirmation, and stdin is not a terminal. Carries the warning.
    #[error("{0} To confirm, add --yes.")]
    ConfirmationRequired(String),
    /// The user did not confirm a destructive command.
    #[error("not confirmed; nothing was changed")]
    Declined,
    /// The connection failed while the change feed was being read.
    #[error("lost the connection to {url}: {source}")]
    Disconnected {
        /// The URL of the node.
        url: String,
        /// The connection failure.
        source: ConnectionError,
    },
    /// A member cannot be removed before this many of its replicas have moved.
    #[error("replicas of named databases left to move: {0}")]
    Draining(u64),
    /// The connection failed while a result was being read.
    #[error("the result is incomplete, because {url} has failed: {source}; run the query again")]
    ResultTruncated {
        /// The URL of the node.
        url: String,
        /// The cause.
        source: ConnectionError,
    },
    /// A file of rows is malformed, or one of its rows was rejected.
    #[error("{}: {message}; nothing was imported", file.display())]
    Rows {
        /// The file.
        file: PathBuf,
        /// The line and the cause.
        message: String,
    },
    /// The change feed stopped before its last line.
    #[error("the change feed is truncated: {source}; to continue, use --from {position}")]
    FeedTruncated {
        /// The position after the last printed line.
        position: String,
        /// The failure that ended the response.
        source: Box<Self>,
    },
    /// A local file cannot be read or written.
    #[error("{}: {source}", file.display())]
    File {
        /// The path of the file.
        file: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A JSON response lacks a field, or has one of another type.
    #[error(
        "unexpected response from {url}: {source}; check that the address is that of a Wallaby \
         node, and use the node's release of this command"
    )]
    InvalidResponse {
        /// The URL of the node.
        url: String,
        /// What is missing or wrong.
        source: serde_json::Error,
    },
    /// A restore has loaded the data, but could not turn on a setting of the archived state.
    #[error("the data is restored, but a setting is not. {name}: {cause}. Run `{command}`")]
    SettingNotRestored {
        /// The setting.
        name: &'static str,
        /// Why the request failed.
        cause: String,
        /// The command that turns the setting on.
        command: &'static str,
    },
    /// The cluster rejected the content of a loaded file.
    #[error("{message}{}", if *is_additive { ADDITIVE_LOAD_HINT } else { "" })]
    Load {
        /// The error that the node reported.
        message: String,
        /// Whether the file was to be added to the existing data.
        is_additive: bool,
    },
    /// The node at this URL reports no status of change data capture.
    #[error("{0} is still starting, or the credentials lack the `status` permission")]
    NoChangeCapture(String),
    /// No node of `--host` relays an archive. Carries the URL of the last one.
    #[error(
        "{0} has no --archive, or runs a release that does not relay it; name another node with \
         --host, or give the archive's URL. Without an archive, only a backup file has an earlier \
         state"
    )]
    NoRelay(String),
    /// The source of a load lacks a table of `--tables`.
    #[error(
        "{origin} has no table {name}; it has {}",
        if available.is_empty() { "no tables".to_owned() } else { available.join(", ") }
    )]
    NoSuchTable {
        /// The file, or the archived database.
        origin: String,
        /// The missing table.
        name: String,
        /// The tables of the source.
        available: Vec<String>,
    },
    /// Some members do not respond, and the operator has not named them as lost.
    #[error(
        "there is no response from node {}. Start the nodes that you can. Make sure that the \
         others are stopped and not merely cut off, and run {command}",
        silent.join(" or node ")
    )]
    NotNamedAsLost {
        /// Those members.
        silent: Vec<String>,
        /// The command that names all lost nodes.
        command: String,
    },
    /// The nodes have restarted, and the default database still needs a recovery.
    #[error("a node has cancelled the recovery, and its log says why; repeat the command")]
    RecoveryCancelled,
    /// The command has stopped waiting for this.
    #[error("the recovery is unfinished: {0}; see `wallaby status`, and repeat the command")]
    RecoveryUnfinished(String),
    /// The node at this URL runs an earlier release than the command.
    #[error("not finalized: {0} runs an earlier release; upgrade all nodes first")]
    NotUpgraded(String),
    /// These databases still have no quorum after `wallaby recover`.
    #[error("not recovered: {}; remove the causes above, and repeat the command", .0.join(", "))]
    NotRecovered(Vec<String>),
    /// The connection failed after a write was sent and before its response arrived.
    #[error(
        "no response from {url}: {source}; outcome unknown: check whether the request took effect \
         before retrying"
    )]
    OutcomeUnknown {
        /// The URL of the node.
        url: String,
        /// The connection failure.
        source: ConnectionError,
    },
    /// Some nodes have not confirmed a reset of the statement statistics. Carries which.
    #[error("{0}; repeat the command when all nodes are up")]
    PartialReset(String),
    /// No request ID could be generated.
    #[error("cannot generate a request ID: {0}")]
    Random(getrandom::Error),
    /// A node or a proxy responded with an error status.
    #[error("{}", describe_rejection(url, *status, message))]
    Rejected {
        /// The URL of the node.
        url: String,
        /// The HTTP status.
        status: StatusCode,
        /// The error message in the response body; may be empty.
        message: String,
    },
    /// A scrub has failed on some replicas. Each failure was already printed.
    #[error("some replicas were not scrubbed or not repaired; fix the causes, and scrub again")]
    ScrubIncomplete,
    /// A statement or a dot command failed in the shell.
    #[error(transparent)]
    Shell(#[from] ShellError),
    /// Defects cannot be acknowledged while the newest state depends on one of them.
    #[error("the newest state depends on a defective object; run `wallaby archive snapshot` first")]
    SnapshotRequired,
    /// The leader did not upload the requested snapshot in time.
    #[error(
        "no snapshot arrived within {timeout:?}. The request remains pending; check with `wallaby \
         status` that a cluster archives to this URL and timeline"
    )]
    SnapshotTimeout {
        /// How long the command waited.
        timeout: Duration,
    },
    /// No running cluster has selected the timelines of the named databases.
    #[error(
        "the named databases may still have the commits of a copy. Start the selected cluster, and \
         wait for `wallaby status`. If it is lost, check each with `wallaby restore URL --database \
         NAME --list`"
    )]
    SelectionUnconfirmed,
    /// A response with status 200 has an `error` field; carries the text of that field.
    #[error("{0}")]
    Sql(String),
    /// This many statements of a non-interactive shell failed. Each error was already printed.
    #[error("{0} of the statements failed")]
    StatementsFailed(usize),
    /// The response from this URL is not the expected JSON.
    #[error("unexpected response from {0}; check that the address is that of a Wallaby node")]
    UnexpectedResponse(String),
    /// A health check failed. The problems were already printed.
    #[error("the cluster needs attention")]
    Unhealthy,
    /// The node omits its health for a token, or a user who is limited to some databases.
    #[error("these credentials may not see the health checks; use --user with `status` permission")]
    HealthHidden,
    /// No health check fails, but evidence is missing. What is pending was already printed.
    #[error("the health of the cluster is not known yet; wait for it with: wallaby status --wait")]
    HealthPending,
    /// `status --stop` has found that the node is needed, and has printed why.
    #[error("node {0} must keep running; to wait until it can be stopped, add --wait")]
    NodeNeeded(String),
    /// `status --stop` names no member.
    #[error("no member is named {0:?}; use a name from the NODE column of `wallaby status`")]
    UnknownMember(String),
    /// No node responded; carries the URL and the failure of each.
    #[error("cannot reach any node: {}", describe_failures(.0))]
    Unreachable(Vec<(String, ConnectionError)>),
    /// A flag or an argument is invalid.
    #[error(transparent)]
    Usage(#[from] UsageError),
}

/// The reason a request got no complete response from a node.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The node's TLS certificate failed verification.
    #[error(
        "{}; --ca-cert must name the node's certificate, or the CA that issued it",
        describe_http(.0)
    )]
    Certificate(Box<ureq::Error>),
    /// The node's TLS certificate is for another host.
    #[error(
        "{}; use a name that is in the subjectAltName of the node's --http-cert, or add one",
        describe_http(.0)
    )]
    CertificateName(Box<ureq::Error>),
    /// The node's TLS certificate has expired, or is not valid yet.
    #[error(
        "{}; renew the node's --http-cert, unless this machine's clock is wrong",
        describe_http(.0)
    )]
    CertificateDates(Box<ureq::Error>),
    /// The node has rejected this client's certificate, or its lack of one.
    #[error(
        "{}; pass a certificate from the node's --http-ca-cert with --client-cert and --client-key",
        describe_http(.0)
    )]
    ClientCertificate(Box<ureq::Error>),
    /// A streamed response ended before its last line.
    #[error("the response ended early")]
    Closed,
    /// Connecting, sending or receiving failed.
    #[error("{}", describe_http(.0))]
    Http(Box<ureq::Error>),
    /// The node has not been ready for a long time while the request was pending.
    #[error("the node has no leader; see `wallaby status`")]
    NoLeader,
    /// The response is not HTTP, as when a node with TLS rejects a plaintext request.
    #[error("the response is not HTTP; if the node uses TLS, use --host https://HOST:PORT")]
    NotHttp(#[source] Box<ureq::Error>),
    /// The response to a TLS handshake is not TLS.
    #[error("this port does not use TLS; give its address as --host http://HOST:PORT")]
    NotTls,
    /// The thread that sent the request panicked.
    #[error("the request thread panicked")]
    Panicked,
    /// The node missed a liveness probe or its heartbeats while the request was pending.
    #[error("the node stopped responding")]
    Unresponsive,
}

/// An invalid flag, argument or input file.
#[derive(Debug, thiserror::Error)]
pub enum UsageError {
    /// The lists of `--as` and `--tables` differ in length.
    #[error("--as needs one new name for each name in --tables, in the same order")]
    CopyCount,
    /// The database already has objects with these names of `--as`.
    #[error("--as overwrites nothing, and {0} exists; choose another name, or drop that first")]
    CopyExists(String),
    /// Arguments that apply only to an archive were given with this backup file.
    #[error(
        "{0} is a backup file, but the other arguments apply to an archive; to restore the \
         cluster's archive to this file, use --output {word}",
        word = quote(.0)
    )]
    ArchiveOnly(String),
    /// A directory was given instead of a backup file or an archive URL.
    #[error(
        "{} is a directory; if it is an archive, use {}",
        .0.display(),
        quote(&format!("file://{}", .0.display()))
    )]
    SourceIsDirectory(PathBuf),
    /// A file of rows was given where only a database or SQL is possible.
    #[error("{} has rows; add them with `wallaby import`, without --tables", .0.display())]
    RowFile(PathBuf),
    /// The name of a file does not name a table.
    #[error("name the table for these rows with --into TABLE")]
    NoTable,
    /// `export --query` was given another statement.
    #[error("--query takes one SELECT; run other statements with `wallaby shell`")]
    NotQuery,
    /// The name of `export --output` stands for a format that is not written.
    #[error("{0} files cannot be written; name the output .csv, which any spreadsheet opens")]
    ExportFormat(String),
    /// `database delete default`.
    #[error("the default database cannot be deleted; to empty it, drop its tables")]
    DeletingDefault,
    /// The shell was given a database file, as `sqlite3` would be.
    #[error(
        "{0} is a SQLite file, but the shell connects to a node; load the file with `wallaby \
         import {word}`",
        word = quote(.0)
    )]
    FileAsStatement(String),
    /// The file to load is empty.
    #[error("{}: the file is empty", .0.display())]
    EmptyFile(PathBuf),
    /// The destination of a backup already exists.
    #[error("{} already exists; to overwrite it, use `wallaby backup --replace`", .0.display())]
    FileExists(PathBuf),
    /// `--at` is in the future.
    #[error("{0:?} is in the future; a time without an offset is UTC")]
    FutureTime(String),
    /// The text cannot be the name of a database.
    #[error("invalid database name {0:?}: use 1 to 64 lowercase letters, digits and dashes")]
    InvalidDatabase(String),
    /// `--database` and the URLs in `--host` disagree.
    #[error("both the database {0:?} and {1:?} are named; check --database and --host")]
    TwoDatabases(String, String),
    /// A token, a user or a host name selects a database on a node, but none in an archive.
    #[error("name the database with --database NAME, to find it in the archive")]
    MissingDatabase,
    /// The URL is that of one database in an archive, and nothing says where to load it.
    #[error("this URL has a named database; choose the one to overwrite with --database NAME")]
    MissingTarget,
    /// An entry of `--host` is malformed.
    #[error("invalid --host {0:?}; expected HOST:PORT, or an http:// or https:// URL")]
    InvalidHost(String),
    /// `--at` is malformed.
    #[error(
        "invalid time {0:?}; use 2026-12-20T14:32 for UTC, 2026-12-20T14:32+01:00, or \
    \"10 minutes ago\""
    )]
    InvalidTime(String),
    /// `--archive-key` was given for the cluster's own archive.
    #[error("--archive-key needs the archive's URL; omit it to let the cluster use its own key")]
    KeyWithoutUrl,
    /// An action of `wallaby archive` lacks this argument.
    #[error("missing argument: {0}")]
    MissingSubject(&'static str),
    /// `wallaby restore` has neither a source nor a state.
    #[error("name a backup file, or a state of the cluster's archive with --at or --index")]
    MissingState,
    /// A restore with `--yes` would overwrite the default database only because it names none.
    #[error(
        "the cluster has several databases, so nothing was changed; choose the one to overwrite \
         with --database NAME, or pass --database default"
    )]
    SeveralDatabases,
    /// `archive rename` has no name.
    #[error("give the new name with --cluster-name NAME")]
    MissingClusterName,
    /// An archive is to be restored into a cluster with another name.
    #[error("{0}; to restore it into this cluster anyway, give that name with --cluster-name")]
    OtherCluster(wallaby_archive::Error),
    /// `members remove` or `members promote` has no node ID.
    #[error("missing node ID after the action; `wallaby members` lists the IDs")]
    MissingNode,
    /// `archive select` has no `--timeline`.
    #[error("select needs --timeline N; `wallaby restore [URL] --list` shows the timelines")]
    MissingTimeline,
    /// The CA file is unreadable, or contains no usable certificate.
    #[error(transparent)]
    CaFile(wallaby_tls::ClientTlsError),
    /// This user was given without a password, and the prompt failed.
    #[error(
        "cannot ask for the password of {0} without a terminal; set WALLABY_USER={0}:PASSWORD and \
         omit --user"
    )]
    NoPassword(String, #[source] io::Error),
    /// `leader move` in a cluster with one voter.
    #[error("the leader is the only voter; add another node with `wallaby members add`")]
    NoOtherVoter,
    /// The file to load is a pipe, a device or a directory.
    #[error("{}: not a regular file; save it to one, or for rows pass --into TABLE", .0.display())]
    NotRegularFile(PathBuf),
    /// The temporary directory for a restored database cannot be created.
    #[error("cannot create a temporary directory: {0}; name a writable one with --scratch")]
    ScratchDir(io::Error),
    /// `members finalize` was given a node.
    #[error("an upgrade is finalized for the whole cluster; omit the node")]
    UnexpectedNode,
    /// The named node is not in the cluster.
    #[error("{name:?} is not a member of the cluster; the members are {}", members.join(", "))]
    UnknownMember {
        /// The node ID as given.
        name: String,
        /// The IDs of all members.
        members: Vec<String>,
    },
    /// An import without `--replace` would overwrite data.
    #[error(
        "the import would overwrite {existing}; to proceed, take a backup (wallaby backup \
         before.db{target}) and add --replace"
    )]
    WouldOverwrite {
        /// Describes that data.
        existing: String,
        /// The flags that select the same cluster and database, each after a space.
        target: String,
    },
}

/// A failure of a statement or a dot command in the shell.
#[derive(Debug, thiserror::Error)]
pub enum ShellError {
    /// `.restore` cannot ask for confirmation. Carries the warning.
    #[error("{0} In a script, use `wallaby restore --yes FILE`.")]
    UnconfirmedRestore(String),
    /// `COMMIT` of an aborted transaction.
    #[error("cannot commit - the transaction was aborted")]
    CommitAborted,
    /// A script has no LF.
    #[error("the lines end with a CR alone; convert them to LF or CR LF")]
    CrLineEnds,
    /// A row of a dump has no parent.
    #[error(
        "FOREIGN KEY constraint failed: a row of {table:?} has no parent in {parent:?}; to load it \
         anyway, run PRAGMA foreign_keys=OFF before BEGIN"
    )]
    DumpViolation {
        /// The table of the row.
        table: String,
        /// The table that it refers to.
        parent: String,
    },
    /// `.import` cannot split fields at this separator.
    #[error(".import needs a separator of one ASCII character, not {0:?}; set it with .separator")]
    ImportSeparator(String),
    /// The arguments of `.import` are malformed.
    #[error("usage: .import [-skip N] FILE TABLE")]
    ImportUsage,
    /// This dot command would miss the changes of the open transaction, or wait for its lock.
    #[error("{0} cannot run inside a transaction; enter COMMIT or ROLLBACK first")]
    InTransaction(&'static str),
    /// An argument is not one of the accepted values.
    #[error("invalid {name} {value:?}; expected one of {}", expected.join(", "))]
    InvalidValue {
        /// The kind of value, such as `mode`.
        name: &'static str,
        /// The value as given.
        value: String,
        /// The accepted values.
        expected: Vec<&'static str>,
    },
    /// A dot command lacks the named argument.
    #[error("missing argument: {0}; enter .help for usage")]
    MissingArgument(&'static str),
    /// `BEGIN` inside a transaction. The message is SQLite's.
    #[error("cannot start a transaction within a transaction")]
    NestedTransaction,
    /// `commit` or `rollback` outside a transaction. The message is SQLite's.
    #[error("cannot {0} - no transaction is active")]
    NoTransaction(&'static str),
    /// A script has other bytes than UTF-8 in this line.
    #[error("line {0} is not UTF-8; convert the file, for example with iconv")]
    NotUtf8(usize),
    /// The user pressed Ctrl-C while a result was being shown.
    #[error("output cancelled by Ctrl-C; the statement had already run")]
    OutputCancelled,
    /// `.read` commands are nested too deeply.
    #[error("{}: .read is nested more than {limit} levels deep", file.display())]
    ReadDepth {
        /// The file that was not read.
        file: PathBuf,
        /// The maximum depth.
        limit: usize,
    },
    /// The SIGINT handler cannot be installed.
    #[error("cannot install the Ctrl-C handler: {0}")]
    SignalHandler(io::Error),
    /// A statement failed on the cluster.
    #[error("{message}{excerpt}")]
    Statement {
        /// The error that the node reported.
        message: String,
        /// Further lines that show where the error is; may be empty.
        excerpt: String,
    },
    /// The line editor failed.
    #[error("cannot read from the terminal: {0}")]
    Terminal(rustyline::error::ReadlineError),
    /// A statement or a dot command was entered in an aborted transaction.
    #[error("the transaction is aborted; enter ROLLBACK to continue")]
    TransactionAborted,
    /// A temporary object would be discarded as soon as its statement ends.
    #[error("temporary objects last only until the end of a transaction; run BEGIN first")]
    TemporaryOutsideTransaction,
    /// A ROLLBACK would silently undo the setting.
    #[error("PRAGMA secure_delete applies to the whole database; run it before BEGIN")]
    SecureDeleteInTransaction,
    /// The input ended inside a transaction.
    #[error("missing COMMIT: the open transaction was rolled back")]
    Uncommitted,
    /// No dot command has this name, or several start with it.
    #[error("unknown or ambiguous command {0}; enter .help for a list")]
    UnknownCommand(String),
}

impl ClientError {
    /// Returns a function for `map_err` that attaches the path to an I/O error.
    pub(crate) fn file(file: &Path) -> impl FnOnce(io::Error) -> Self {
        let file = file.to_owned();
        move |source| Self::File { file, source }
    }

    /// Whether a node responded, but with an error or an unusable body.
    pub(crate) const fn is_error_response(&self) -> bool {
        matches!(
            self,
            Self::Rejected { .. }
                | Self::Sql(_)
                | Self::UnexpectedResponse(_)
                | Self::InvalidResponse { .. }
        )
    }
}

/// Lists the failures, with a general remedy unless one of them has its own.
fn describe_failures(failures: &[(String, ConnectionError)]) -> String {
    use ConnectionError::{Closed, Http, Unresponsive};
    let mut errors = failures.iter().map(|(_, error)| error);
    let needs_remedy = errors.all(|error| matches!(error, Closed | Http(_) | Unresponsive));
    let remedy = "start a node with `wallaby serve data`, or name a running one with --host";
    let failures = failures
        .iter()
        .map(|(url, error)| match wallaby_http_client::proxy_of(url) {
            Some(proxy) => format!("{url}, through the proxy {proxy} (see no_proxy): {error}"),
            None => format!("{url}: {error}"),
        });
    Vec::from_iter(failures.chain(needs_remedy.then(|| remedy.to_owned()))).join("; ")
}

/// ureq's text without the name of its variant.
fn describe_http(error: &ureq::Error) -> String {
    match error {
        ureq::Error::Io(error) => error.to_string(),
        ureq::Error::Timeout(ureq::Timeout::Connect) => "the connection timed out".to_owned(),
        other => other.to_string(),
    }
}

fn describe_rejection(url: &str, status: StatusCode, message: &str) -> String {
    // Nodes never send errors as HTML, so an HTML body is the error page of a proxy.
    let is_from_proxy = message.starts_with('<');
    match status {
        StatusCode::UNAUTHORIZED => {
            let reason = if message.is_empty() || is_from_proxy {
                "authentication required, or permission denied"
            } else {
                message
            };
            format!(
                "{url}: {reason}; log in with --user NAME, which asks for the password, or with \
                 WALLABY_USER=NAME:PASSWORD"
            )
        }
        StatusCode::PAYLOAD_TOO_LARGE if is_from_proxy => format!(
            "the proxy at {url} responded with {status}; raise its limit (client_max_body_size in \
             nginx), or connect to a node directly"
        ),
        _ if is_from_proxy => format!(
            "the proxy at {url} responded with {status}; check that the node behind it is running"
        ),
        _ if message.is_empty() => format!("{url} responded with {status}"),
        _ => message.to_owned(),
    }
}

const ADDITIVE_LOAD_HINT: &str = "\nThe database is unchanged. SQL is added to the existing data; \
                                  to replace the whole database instead, add --replace.";
const MAY_HAVE_COMMITTED: &str = "; a write may have committed";
