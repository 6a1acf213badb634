//! The files of `-auto-backup` and `-auto-restore`, as rqlite reads them: JSON, in which `$NAME`
//! and `${NAME}` are variables of the environment.
//!
//! | Field | Meaning |
//! |---|---|
//! | `version` | 1 |
//! | `type` | `s3`, `gcs` or `file` |
//! | `sub` | where that is, see [`PlaceAddress`] |
//! | `interval` | of backups, such as `5m` |
//! | `no_compress` | of backups: without gzip |
//! | `timestamp` | of backups: the name begins with the time |
//! | `vacuum` | of backups: compacted first |
//! | `continue_on_failure` | of restores: start without a backup if there is none |

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use archive::PlaceAddress;
use ops::AutoBackupOptions;
use serde_json::Value;

use crate::cli::flag_values::{ConfigError, span};

/// Where a new database comes from.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum RestoreFrom {
    /// The address of an archive.
    Archive(String),
    /// A backup here.
    File(PathBuf),
    /// A backup in a store; and whether the node starts without it if it is not there.
    Place(PlaceAddress, bool),
}

/// Reads the file of `-auto-backup`.
///
/// # Errors
///
/// What is wrong with it.
pub(crate) fn backup(path: &Path) -> Result<AutoBackupOptions, ConfigError> {
    let refuse = |problem: String| refusal("auto-backup", path, &problem);
    let file = File::read(path).map_err(refuse)?;
    let interval = span(&file.text("interval"));
    let interval = interval.map_err(|why| refuse(format!("interval: {why}")))?;
    if interval < Duration::from_secs(1) {
        return Err(refuse("interval: at least 1s".to_owned()));
    }
    Ok(AutoBackupOptions {
        address: file.address().map_err(refuse)?,
        interval,
        is_compressed: !file.is_on("no_compress"),
        has_stamp: file.is_on("timestamp"),
        is_vacuumed: file.is_on("vacuum"),
    })
}

/// Understands the value of `-auto-restore`.
///
/// # Errors
///
/// What is wrong with it.
pub(crate) fn restore(from: &str) -> Result<RestoreFrom, ConfigError> {
    if from.contains("://") {
        return Ok(RestoreFrom::Archive(from.to_owned()));
    }
    let path = Path::new(from);
    // Only a new node misses it.
    if !path.exists() {
        return Ok(RestoreFrom::File(path.to_owned()));
    }
    let refuse = |problem: String| refusal("auto-restore", path, &problem);
    let mut head = [0];
    let opened = fs::File::open(path);
    let read = opened.and_then(|mut file| std::io::Read::read(&mut file, &mut head));
    read.map_err(|error| refuse(error.to_string()))?;
    if head != *b"{" {
        return Ok(RestoreFrom::File(path.to_owned()));
    }
    let file = File::read(path).map_err(refuse)?;
    let address = file.address().map_err(refuse)?;
    Ok(RestoreFrom::Place(
        address,
        file.is_on("continue_on_failure"),
    ))
}

fn refusal(flag: &'static str, path: &Path, problem: &str) -> ConfigError {
    ConfigError::Flag {
        flag,
        problem: format!("{}: {problem}", path.display()),
    }
}

/// What stands in such a file.
struct File(Value);

impl File {
    fn read(path: &Path) -> Result<Self, String> {
        let text = fs::read_to_string(path).map_err(|error| error.to_string())?;
        let value: Value = serde_json::from_str(&expand(&text)).map_err(|it| it.to_string())?;
        match value["version"].as_u64() {
            Some(1) => Ok(Self(value)),
            _ => Err("its version is not 1".to_owned()),
        }
    }

    fn text(&self, name: &str) -> String {
        self.0[name].as_str().unwrap_or_default().to_owned()
    }

    fn is_on(&self, name: &str) -> bool {
        self.0[name].as_bool().unwrap_or(false)
    }

    fn address(&self) -> Result<PlaceAddress, String> {
        let sub = Self(self.0["sub"].clone());
        let needed = |name: &str| match sub.text(name) {
            text if text.is_empty() => Err(format!("sub: {name} is missing")),
            text => Ok(text),
        };
        match self.text("type").as_str() {
            "file" => Ok(PlaceAddress::Directory {
                dir: needed("dir")?.into(),
                name: needed("name")?,
            }),
            "gcs" => Ok(PlaceAddress::Gcs {
                bucket: needed("bucket")?,
                name: needed("name")?,
                credentials_path: sub.text("credentials_path"),
            }),
            // It would appear in every error of the store client.
            "s3" if sub.text("endpoint").contains('@') => Err(
                "sub: endpoint must not contain credentials; use access_key_id and \
                 secret_access_key"
                    .to_owned(),
            ),
            "s3" => Ok(PlaceAddress::S3 {
                endpoint: with_protocol(sub.text("endpoint")),
                region: sub.text("region"),
                access_key_id: sub.text("access_key_id"),
                secret_access_key: sub.text("secret_access_key"),
                bucket: needed("bucket")?,
                path: needed("path")?,
                force_path_style: sub.is_on("force_path_style"),
            }),
            other => Err(format!("type: {other:?} is none of s3, gcs, file")),
        }
    }
}

/// rqlite takes an endpoint without one, and means HTTPS.
fn with_protocol(endpoint: String) -> String {
    if endpoint.is_empty() || endpoint.contains("://") {
        return endpoint;
    }
    format!("https://{endpoint}")
}

/// Puts variables of the environment in place of their names; one that is not set is empty.
fn expand(text: &str) -> String {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        let braced = after
            .strip_prefix('{')
            .and_then(|name| name.split_once('}'));
        let is_part = |it: char| it.is_ascii_alphanumeric() || it == '_';
        let end = after.find(|it| !is_part(it)).unwrap_or(after.len());
        let (name, behind) = braced.unwrap_or_else(|| after.split_at(end));
        expanded.push_str(&env::var(name).unwrap_or_default());
        rest = behind;
    }
    expanded + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(text: &str) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        file
    }

    #[test]
    fn the_file_of_rqlites_documentation_is_understood() {
        let file = written(
            r#"{"version": 1, "type": "s3", "interval": "5m", "vacuum": false, "sub": {
                "access_key_id": "${HOME}x", "secret_access_key": "$NOT_SET_ANYWHERE",
                "endpoint": "s3.here", "region": "us", "bucket": "b", "path": "a/db.gz"}}"#,
        );
        let options = backup(file.path()).unwrap();
        assert_eq!(options.interval, Duration::from_secs(300));
        assert!(options.is_compressed && !options.has_stamp && !options.is_vacuumed);
        let expected = PlaceAddress::S3 {
            endpoint: "https://s3.here".to_owned(),
            region: "us".to_owned(),
            access_key_id: format!("{}x", env::var("HOME").unwrap()),
            secret_access_key: String::new(),
            bucket: "b".to_owned(),
            path: "a/db.gz".to_owned(),
            force_path_style: false,
        };
        assert_eq!(options.address, expected);
    }

    #[test]
    fn what_is_wrong_is_named() {
        for (text, said) in [
            ("{", "EOF"),
            (
                r#"{"version": 1, "interval": "1m", "type": "s3", "sub": {"endpoint": "a:b@c"}}"#,
                "must not contain credentials",
            ),
            (r#"{"version": 2}"#, "version"),
            (r#"{"version": 1, "interval": "soon"}"#, "interval"),
            (r#"{"version": 1, "interval": "1m", "type": "ftp"}"#, "ftp"),
            (
                r#"{"version": 1, "interval": "1m", "type": "file"}"#,
                "dir is missing",
            ),
        ] {
            let refused = backup(written(text).path()).unwrap_err().to_string();
            assert!(refused.contains(said), "{refused}");
        }
    }
}
