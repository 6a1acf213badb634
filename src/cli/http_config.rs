//! Validates the HTTP flags, and loads the files that they name into the server's options.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use wallaby_http::auth::users::{self, Users, UsersError};
use wallaby_http::{HttpOptions, Report, Tls, TlsError, TlsOptions};
use wallaby_runtime::auth::{CredentialStore as _, Credentials, Permission};

use crate::cli::backup_settings::OFF;
use crate::cli::config_error::{ConfigError, ValueError, check_duration};
use crate::cli::generated_users::{self, GeneratedUsersError};
use crate::cli::http_flags::HttpFlags;

/// The validated HTTP flags. No file has been read yet.
#[derive(Clone, Debug)]
pub(crate) struct HttpConfig {
    auth: Option<PathBuf>,
    /// Whether `auth` is yet to be set to the file of `--auth-generate`.
    generates_users: bool,
    /// Whether `--auth` is explicitly `off`.
    pub(crate) is_auth_off: bool,
    join_as: Option<String>,
    join_as_password_file: Option<PathBuf>,
    tls: Option<TlsOptions>,
    /// The CA certificates for verifying HTTPS targets in `--join`.
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) options: HttpOptions,
}

/// The HTTP configuration with all of its files loaded.
pub(crate) struct LoadedHttpConfig {
    pub(crate) options: HttpOptions,
    /// The credentials for joining a cluster.
    pub(crate) join_as: Option<Credentials>,
}

/// The reason a file named by an HTTP flag is unusable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpFileError {
    #[error(transparent)]
    GeneratedUsers(#[from] GeneratedUsersError),
    #[error("--join-as: a password is required, from --auth or --join-as-password-file")]
    NoJoinPassword,
    #[error("--join-as: {}: {source}", file.display())]
    PasswordFile {
        file: PathBuf,
        source: std::io::Error,
    },
    #[error("--join-as: no user {username:?} in {}", file.display())]
    UnknownJoinUser { username: String, file: PathBuf },
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The TLS files for the OpenTelemetry collector are unusable.
    #[error(transparent)]
    OtlpTls(#[from] wallaby_tls::ClientTlsError),
    #[error("--auth: {0}")]
    Users(#[from] UsersError),
}

impl HttpConfig {
    /// Validates the flags. The host name in the listen address `http_addr` becomes an allowed
    /// host.
    pub(crate) fn from_flags(mut flags: HttpFlags, http_addr: &str) -> Result<Self, ConfigError> {
        let generates_users = flags.auth_generate && flags.auth.is_none();
        let is_auth_off = flags.auth.take_if(|file| file.as_os_str() == OFF).is_some();
        check_timeouts(&flags)?;
        let tls = tls_options(&flags)?;
        let otlp = flags.otlp.options()?;
        if flags.join_as.is_some() && flags.auth.is_none() && flags.join_as_password_file.is_none()
        {
            return Err(ConfigError::Conflict(
                "--join-as needs the password of that user, from --auth or --join-as-password-file",
            ));
        }
        if flags.join_as.is_none() && flags.join_as_password_file.is_some() {
            return Err(ConfigError::Conflict(
                "--join-as-password-file needs --join-as",
            ));
        }
        if let Some(origin) = &flags.http_allow_origin {
            check_origin(origin)?;
        }
        let mut allow_hosts = flags.http_allow_host;
        allow_hosts.push(http_addr.to_owned());
        Ok(Self {
            auth: flags.auth,
            generates_users,
            is_auth_off,
            join_as: flags.join_as,
            join_as_password_file: flags.join_as_password_file,
            tls,
            ca_file: flags.http_ca_cert,
            options: HttpOptions {
                allow_hosts,
                allow_origin: flags.http_allow_origin,
                database_domain: flags.database_domain,
                header_timeout: flags.http_header_timeout,
                idle_timeout: flags.http_idle_timeout,
                double_quoted_strings: flags.double_quoted_strings,
                libsql_double_quoted_strings: flags.libsql_double_quoted_strings,
                libsql_extended_codes: flags.libsql_extended_codes,
                libsql_timeout: flags.libsql_timeout,
                otlp,
                logs_slow_literals: flags.log_slow_literals,
                slow_request_threshold: Some(flags.log_slow).filter(|slow| !slow.is_zero()),
                timeout_max: flags.http_max_timeout,
                ..HttpOptions::default()
            },
        })
    }

    /// Adds the flags that a new node needs to `/status`, for `wallaby members add`.
    pub(crate) fn publish_flags(&mut self, flags: Vec<String>) {
        let report = Report::new("shared_flags", move || flags.clone().into());
        self.options.reports.push(report);
    }

    /// Selects the users file of `--auth-generate`. Creates it for a new node, unless
    /// `only_checks`.
    pub(crate) fn provide_users(
        &mut self,
        data_dir: &Path,
        only_checks: bool,
    ) -> Result<(), HttpFileError> {
        if std::mem::take(&mut self.generates_users) {
            self.auth = match generated_users::find(data_dir)? {
                None if !only_checks => Some(generated_users::create(data_dir)?),
                found => found,
            };
        }
        Ok(())
    }

    /// Loads the users file, the certificates and the join password.
    ///
    /// # Errors
    ///
    /// Returns the error for the first unusable file.
    pub(crate) fn load(&self) -> Result<LoadedHttpConfig, HttpFileError> {
        let users = self.auth.as_deref().map(Users::open).transpose()?;
        let tls = self.tls.clone().map(Tls::open).transpose()?;
        if let Some(tls) = self
            .options
            .otlp
            .as_ref()
            .and_then(|otlp| otlp.tls.as_ref())
        {
            tls.config()?;
        }
        let join_as = match &self.join_as {
            None => None,
            Some(username) => Some(Credentials {
                username: username.clone(),
                password: self.password(username)?,
            }),
        };
        Ok(LoadedHttpConfig {
            options: HttpOptions {
                tls,
                users,
                ..self.options.clone()
            },
            join_as,
        })
    }

    fn password(&self, username: &str) -> Result<String, HttpFileError> {
        if let Some(file) = &self.join_as_password_file {
            let read = File::open(file)
                .and_then(|open| wallaby_text::read_limited(open, PASSWORD_BYTES_MAX));
            let text = read.map_err(|source| HttpFileError::PasswordFile {
                file: file.clone(),
                source,
            })?;
            return Ok(text.trim_end_matches(['\r', '\n']).to_owned());
        }
        let Some(auth) = &self.auth else {
            return Err(HttpFileError::NoJoinPassword);
        };
        users::password_of(auth, username)?.ok_or_else(|| HttpFileError::UnknownJoinUser {
            username: username.to_owned(),
            file: auth.clone(),
        })
    }
}

impl LoadedHttpConfig {
    /// Returns a warning if the HTTP API lacks encryption or authentication.
    pub(crate) fn security_warning(&self) -> Option<&'static str> {
        let users = self.options.users.as_deref();
        let allows_anonymous_writes =
            users.is_none_or(|users| users.permits(None, &[Permission::Execute]));
        let tls = self.options.tls.as_deref();
        let is_mutual = tls.is_some_and(Tls::verifies_clients);
        match (tls.is_some(), allows_anonymous_writes && !is_mutual) {
            (false, true) => Some(
                "HTTP is neither encrypted nor authenticated; anyone who can reach this address \
                 can read and change the database",
            ),
            (true, true) => Some(
                "HTTP is encrypted but not authenticated; anyone who can reach this address can \
                 read and change the database",
            ),
            (false, false) => {
                Some("HTTP is not encrypted; passwords and data can be read in transit")
            }
            (true, false) => None,
        }
    }
}

fn tls_options(flags: &HttpFlags) -> Result<Option<TlsOptions>, ConfigError> {
    let reject = |rule| Err(ConfigError::Conflict(rule));
    let has_name = !flags.http_verify_common_name.is_empty();
    if flags.http_verify_client && flags.http_ca_cert.is_none() {
        return reject("--http-verify-client needs --http-ca-cert with the CAs to trust");
    }
    if has_name && !flags.http_verify_client {
        return reject("--http-verify-common-name needs --http-verify-client");
    }
    match (&flags.http_cert, &flags.http_key) {
        (Some(certificate), Some(key)) => Ok(Some(TlsOptions {
            certificate: certificate.clone(),
            key: key.clone(),
            client_ca: flags.http_ca_cert.clone(),
            verify_client: flags.http_verify_client,
            client_common_name: flags.http_verify_common_name.clone(),
        })),
        (None, None) if flags.http_verify_client => {
            reject("--http-verify-client needs --http-cert and --http-key")
        }
        (None, None) => Ok(None),
        _ => reject("either both --http-cert and --http-key must be set, or neither"),
    }
}

/// Checks that `origin` has the form that browsers send. Any other value could never match.
fn check_origin(origin: &str) -> Result<(), ConfigError> {
    let site = origin
        .split_once("://")
        .map(|(_, site)| site)
        .filter(|site| !site.is_empty() && !site.contains(['/', ' ', ',', '*']))
        .filter(|site| site.bytes().all(|byte| byte.is_ascii_graphic()));
    if origin == "*" || site.is_some() {
        return Ok(());
    }
    let source = ValueError::Origin(origin.to_owned());
    Err(ConfigError::invalid("http-allow-origin", source))
}

fn check_timeouts(flags: &HttpFlags) -> Result<(), ConfigError> {
    for (flag, value) in [
        ("http-header-timeout", flags.http_header_timeout),
        ("http-idle-timeout", flags.http_idle_timeout),
    ] {
        check_duration(
            flag,
            value,
            Duration::from_millis(100)..=Duration::from_secs(86_400),
        )?;
    }
    let range = Duration::from_millis(1)..=TIMEOUT_LIMIT;
    check_duration("libsql-timeout", flags.libsql_timeout, range.clone())?;
    check_duration("http-max-timeout", flags.http_max_timeout, range)
}

/// The largest allowed `--http-max-timeout`: one year.
const TIMEOUT_LIMIT: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The maximum number of bytes read from `--join-as-password-file`.
const PASSWORD_BYTES_MAX: u64 = 4096;

/// Returns the users file as the node's credential store.
pub(crate) fn credential_store(
    options: &HttpOptions,
) -> Option<Arc<dyn wallaby_runtime::auth::CredentialStore>> {
    let users = options.users.clone()?;
    Some(users)
}
