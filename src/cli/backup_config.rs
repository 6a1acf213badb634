//! Reads the configuration files of `--auto-backup` and `--auto-restore`, in rqlite's JSON format.
//!
//! `$NAME` and `${NAME}` expand to environment variables.
//!
//! | Field | Meaning |
//! |---|---|
//! | `version` | must be 1 |
//! | `type` | `s3`, `gcs` or `file` |
//! | `sub` | the location of the backup; its fields depend on `type` |
//! | `interval` | backup: the time between backups, such as `5m` |
//! | `no_compress` | backup: do not compress with gzip |
//! | `timestamp` | backup: prefix the object name with the time |
//! | `vacuum` | backup: compact the copy first |
//! | `continue_on_failure` | restore: start without the backup if it cannot be downloaded |
//!
//! rqlite's `timeout` and `project_id` are accepted, but not needed. Any other field is an error.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use wallaby_archive::BackupAddress;
use wallaby_ops::AutoBackupOptions;
use wallaby_ops::env_vars::{self, Syntax};
use wallaby_runtime::config::unknown_field::UnknownField;

use crate::cli::config_error::{ConfigError, ValueError};
use crate::cli::flag_values::{DurationError, parse_duration};

/// The reason a configuration file is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupConfigError {
    #[error("sub: endpoint must not contain credentials; use access_key_id and secret_access_key")]
    CredentialsInEndpoint,
    #[error("interval: {0}")]
    Interval(#[from] DurationError),
    #[error("interval: must be at least 1s")]
    IntervalTooShort,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("sub: {0} is missing")]
    MissingField(&'static str),
    #[error(transparent)]
    UnknownField(#[from] UnknownField),
    #[error("{0} must be {1}")]
    WrongType(String, &'static str),
    #[error("type: invalid value {0:?}; expected one of s3, gcs, file")]
    UnknownType(String),
    #[error("version must be 1")]
    UnsupportedVersion,
}

/// The source of a new cluster's initial data.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum RestoreFrom {
    /// The URL of an archive.
    Archive(String),
    /// A local backup file.
    File(PathBuf),
    /// A backup that a configuration file points to, and that file's `continue_on_failure`.
    BackupStore(BackupAddress, bool),
}

/// Reads the file of `--auto-backup`.
///
/// # Errors
///
/// The file cannot be read or is invalid.
pub(crate) fn backup(path: &Path) -> Result<AutoBackupOptions, ConfigError> {
    let reject = |source| invalid_file("auto-backup", path, source);
    let file = File::read(path).map_err(reject)?;
    let interval = parse_duration(&file.text("interval")).map_err(|error| reject(error.into()))?;
    if interval < Duration::from_secs(1) {
        return Err(reject(BackupConfigError::IntervalTooShort));
    }
    Ok(AutoBackupOptions {
        cluster_name: None,
        address: file.address().map_err(reject)?,
        interval,
        is_compressed: !file.is_on("no_compress"),
        is_timestamped: file.is_on("timestamp"),
        is_vacuumed: file.is_on("vacuum"),
    })
}

/// Interprets the value of `--auto-restore`: an archive URL, a backup, or a configuration file.
///
/// # Errors
///
/// The file exists but cannot be read, or it is an invalid configuration file.
pub(crate) fn restore(from: &str) -> Result<RestoreFrom, ConfigError> {
    if from.contains("://") {
        return Ok(RestoreFrom::Archive(from.to_owned()));
    }
    let path = Path::new(from);
    // A missing file is an error only on a new node, which is checked later.
    if !path.exists() {
        return Ok(RestoreFrom::File(path.to_owned()));
    }
    let reject = |source| invalid_file("auto-restore", path, source);
    let mut head = [0];
    let opened = fs::File::open(path);
    let read = opened.and_then(|mut file| std::io::Read::read(&mut file, &mut head));
    read.map_err(|error| reject(error.into()))?;
    if head != *b"{" {
        return Ok(RestoreFrom::File(path.to_owned()));
    }
    let file = File::read(path).map_err(reject)?;
    let address = file.address().map_err(reject)?;
    Ok(RestoreFrom::BackupStore(
        address,
        file.is_on("continue_on_failure"),
    ))
}

fn invalid_file(flag: &'static str, path: &Path, source: BackupConfigError) -> ConfigError {
    let path = path.to_owned();
    ConfigError::invalid(flag, ValueError::BackupConfig { path, source })
}

/// A parsed configuration file.
struct File(Value);

impl File {
    fn read(path: &Path) -> Result<Self, BackupConfigError> {
        let text = env_vars::expand(&fs::read_to_string(path)?, Syntax::Shell, |_| {});
        let file = Self(serde_json::from_str(&text)?);
        file.check_fields(&FIELDS)?;
        match file.0["version"].as_u64() {
            Some(1) => Ok(file),
            _ => Err(BackupConfigError::UnsupportedVersion),
        }
    }

    /// Checks that each field is `known`, and that its value would not be read as the default.
    fn check_fields(&self, known: &[&str]) -> Result<(), BackupConfigError> {
        for (name, value) in self.0.as_object().into_iter().flatten() {
            let (is_valid, expected) = match name.as_str() {
                name if !known.contains(&name) => {
                    return Err(UnknownField::new(name, known.iter().copied()).into());
                }
                "sub" | "timeout" | "version" => continue,
                "continue_on_failure"
                | "force_path_style"
                | "no_compress"
                | "timestamp"
                | "vacuum" => (value.is_boolean(), "true or false"),
                _ => (value.is_string(), "a string"),
            };
            if !is_valid && !value.is_null() {
                return Err(BackupConfigError::WrongType(name.clone(), expected));
            }
        }
        Ok(())
    }

    fn text(&self, name: &str) -> String {
        self.0[name].as_str().unwrap_or_default().to_owned()
    }

    fn is_on(&self, name: &str) -> bool {
        self.0[name].as_bool().unwrap_or(false)
    }

    fn address(&self) -> Result<BackupAddress, BackupConfigError> {
        let sub = Self(self.0["sub"].clone());
        let required = |name: &'static str| match sub.text(name) {
            text if text.is_empty() => Err(BackupConfigError::MissingField(name)),
            text => Ok(text),
        };
        let kind = self.text("type");
        if let Some((_, known)) = SUB_FIELDS.iter().find(|(name, _)| *name == kind) {
            sub.check_fields(known)?;
        }
        match kind.as_str() {
            "file" => Ok(BackupAddress::Directory {
                dir: required("dir")?.into(),
                name: required("name")?,
            }),
            "gcs" => Ok(BackupAddress::Gcs {
                bucket: required("bucket")?,
                name: required("name")?,
                credentials_path: sub.text("credentials_path"),
            }),
            // The credentials would appear in every error of the object store client.
            "s3" if sub.text("endpoint").contains('@') => {
                Err(BackupConfigError::CredentialsInEndpoint)
            }
            "s3" => Ok(BackupAddress::S3 {
                endpoint: with_scheme(sub.text("endpoint")),
                region: sub.text("region"),
                access_key_id: sub.text("access_key_id"),
                secret_access_key: sub.text("secret_access_key"),
                bucket: required("bucket")?,
                path: required("path")?,
                force_path_style: sub.is_on("force_path_style"),
            }),
            other => Err(BackupConfigError::UnknownType(other.to_owned())),
        }
    }
}

/// As in rqlite, an endpoint without a scheme means HTTPS.
fn with_scheme(endpoint: String) -> String {
    if endpoint.is_empty() || endpoint.contains("://") {
        return endpoint;
    }
    format!("https://{endpoint}")
}

/// One file may serve both flags.
const FIELDS: [&str; 9] = [
    "continue_on_failure",
    "interval",
    "no_compress",
    "sub",
    "timeout",
    "timestamp",
    "type",
    "vacuum",
    "version",
];
const SUB_FIELDS: [(&str, &[&str]); 3] = [
    ("file", &["dir", "name"]),
    ("gcs", &["bucket", "credentials_path", "name", "project_id"]),
    (
        "s3",
        &[
            "access_key_id",
            "bucket",
            "endpoint",
            "force_path_style",
            "path",
            "region",
            "secret_access_key",
        ],
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn temp_file(text: &str) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        file
    }

    #[test]
    fn parses_example_from_rqlite_documentation() {
        let file = temp_file(
            r#"{"version": 1, "type": "s3", "interval": "5m", "vacuum": false, "sub": {
                "access_key_id": "${HOME}x", "secret_access_key": "$NOT_SET_ANYWHERE",
                "endpoint": "s3.here", "region": "us", "bucket": "b", "path": "a/db.gz"}}"#,
        );
        let options = backup(file.path()).unwrap();
        assert_eq!(options.interval, Duration::from_secs(300));
        assert!(options.is_compressed && !options.is_timestamped && !options.is_vacuumed);
        let expected = BackupAddress::S3 {
            endpoint: "https://s3.here".to_owned(),
            region: "us".to_owned(),
            access_key_id: format!("{}x", std::env::var("HOME").unwrap()),
            secret_access_key: String::new(),
            bucket: "b".to_owned(),
            path: "a/db.gz".to_owned(),
            force_path_style: false,
        };
        assert_eq!(options.address, expected);
    }

    #[test]
    fn errors_name_the_invalid_field() {
        for (text, expected) in [
            ("{", "EOF"),
            (
                r#"{"version": 1, "interval": "1m", "type": "s3", "sub": {"endpoint": "a:b@c"}}"#,
                "must not contain credentials",
            ),
            (r#"{"version": 1, "vaccum": true}"#, "field is `vacuum`"),
            (r#"{"version": 1, "vacuum": "yes"}"#, "true or false"),
            (
                r#"{"version": 1, "interval": "1m", "type": "s3", "sub": {"encryption": {}}}"#,
                "unknown field `encryption`",
            ),
            (r#"{"version": 2}"#, "version"),
            (r#"{"version": 1, "interval": "soon"}"#, "interval"),
            (r#"{"version": 1, "interval": "1m", "type": "ftp"}"#, "ftp"),
            (
                r#"{"version": 1, "interval": "1m", "type": "file"}"#,
                "dir is missing",
            ),
        ] {
            let error = backup(temp_file(text).path()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
