//! Reads the configuration files of `--auto-backup` and `--auto-restore`, in rqlite's JSON format.
//!
//! `$NAME` and `${NAME}` expand to environment variables. Only an access key and the region may
//! have one that is not set, because they have other sources.
//!
//! | Field | Meaning |
//! |---|---|
//! | `version` | must be 1 |
//! | `type` | `s3`, `gcs` or `file` |
//! | `sub` | the location of the backup; its fields depend on `type` |
//! | `interval` | backup: the time between backups, such as `5m` |
//! | `generations` | backup: the number of earlier backups to keep, one for each day |
//! | `no_compress` | backup: do not compress with gzip |
//! | `timestamp` | backup: prefix the object name with the time |
//! | `vacuum` | backup: compact the copy first |
//! | `continue_on_failure` | restore: start without the backup if it cannot be downloaded |
//!
//! rqlite's `timeout` and `project_id` are accepted, but not needed. Any other field is an error.

use std::fs;
use std::io::{BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use wallaby_archive::{BackupAddress, S3Location};
use wallaby_ops::AutoBackupOptions;
use wallaby_ops::env_vars::{self, Syntax};
use wallaby_runtime::config::unknown_field::UnknownField;
use wallaby_text::TextReader;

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
    #[error("{0} uses the variable {1}, which is not set; set it, or correct the file")]
    UnsetVariable(String, String),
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
        generations: (file.0["generations"].as_u64())
            .map_or(GENERATIONS, |count| count.try_into().unwrap_or(u16::MAX)),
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
    let opened = fs::File::open(path).map_err(|error| reject(error.into()))?;
    let mut bytes = BufReader::new(TextReader::new(opened)).bytes();
    // The load reports a file that is no text, or cannot be read.
    let first = bytes.find(|byte| !byte.as_ref().is_ok_and(u8::is_ascii_whitespace));
    if !matches!(first, Some(Ok(b'{'))) {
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
        let mark = |name: &str| format!("{UNSET}{name}{UNSET}");
        let text = env_vars::expand(&wallaby_text::read(path)?, Syntax::Shell, mark);
        let mut file = Self(serde_json::from_str(&text)?);
        resolve_unset("", &mut file.0)?;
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
                "generations" => (value.is_u64(), "a number, such as 7"),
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
                kms_key_name: sub.text("kms_key_name"),
            }),
            // The credentials would appear in every error of the object store client.
            "s3" if sub.text("endpoint").contains('@') => {
                Err(BackupConfigError::CredentialsInEndpoint)
            }
            "s3" => Ok(BackupAddress::S3 {
                location: sub.s3_location(required("bucket")?)?,
                path: required("path")?,
            }),
            other => Err(BackupConfigError::UnknownType(other.to_owned())),
        }
    }

    fn s3_location(&self, bucket: String) -> Result<S3Location, BackupConfigError> {
        let optional = |name| Some(self.text(name)).filter(|text| !text.is_empty());
        let (algorithm, key) = (
            optional("server_side_encryption"),
            optional("sse_kms_key_id"),
        );
        match (algorithm.as_deref(), &key) {
            (None | Some("AES256"), None) | (Some("aws:kms" | "aws:kms:dsse"), _) => {}
            (_, key) => {
                let expected = match key {
                    Some(_) => "aws:kms or aws:kms:dsse, for sse_kms_key_id",
                    None => "AES256, aws:kms or aws:kms:dsse",
                };
                let name = "server_side_encryption".to_owned();
                return Err(BackupConfigError::WrongType(name, expected));
            }
        }
        Ok(S3Location {
            bucket,
            endpoint: optional("endpoint").map(with_scheme),
            region: optional("region"),
            key: optional("access_key_id").map(|id| (id, self.text("secret_access_key"))),
            is_path_style: self.0["force_path_style"].as_bool(),
            encryption: algorithm.map(|algorithm| (algorithm, key)),
        })
    }
}

/// Removes the marks of unset variables from the field `name`, or fails if it may have none.
fn resolve_unset(name: &str, value: &mut Value) -> Result<(), BackupConfigError> {
    match value {
        Value::Object(fields) => {
            let mut fields = fields.iter_mut();
            fields.try_for_each(|(name, value)| resolve_unset(name, value))
        }
        Value::String(text) => {
            let mut variables = text.split(UNSET).skip(1).step_by(2);
            if let Some(variable) = variables.find(|variable| !variable.is_empty())
                && !["access_key_id", "region", "secret_access_key"].contains(&name)
            {
                let variable = variable.to_owned();
                return Err(BackupConfigError::UnsetVariable(name.to_owned(), variable));
            }
            *text = text.split(UNSET).step_by(2).collect();
            Ok(())
        }
        _ => Ok(()),
    }
}

/// As in rqlite, an endpoint without a scheme means HTTPS.
fn with_scheme(endpoint: String) -> String {
    if endpoint.contains("://") {
        return endpoint;
    }
    format!("https://{endpoint}")
}

/// Encloses the name of an unset variable until the text is parsed. It is a private-use character.
const UNSET: char = '\u{e000}';
/// One week.
const GENERATIONS: u16 = 7;
/// One file may serve both flags.
const FIELDS: [&str; 10] = [
    "continue_on_failure",
    "generations",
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
    (
        "gcs",
        &[
            "bucket",
            "credentials_path",
            "kms_key_name",
            "name",
            "project_id",
        ],
    ),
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
            "server_side_encryption",
            "sse_kms_key_id",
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
            location: S3Location {
                bucket: "b".to_owned(),
                endpoint: Some("https://s3.here".to_owned()),
                region: Some("us".to_owned()),
                key: Some((std::env::var("HOME").unwrap() + "x", String::new())),
                ..S3Location::default()
            },
            path: "a/db.gz".to_owned(),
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
            (
                r#"{"version": 1, "sub": {"dir": "/a/$NOT_SET_ANYWHERE"}}"#,
                "dir uses the variable NOT_SET_ANYWHERE",
            ),
            (r#"{"version": 1, "generations": -1}"#, "must be a number"),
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
