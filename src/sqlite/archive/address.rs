//! Archive URLs: selecting the storage backend, and removing credentials for display.

use std::path::PathBuf;

use object_store::path::Path;
use percent_encoding::percent_decode_str;
use url::Url;

use crate::error::Error;
use crate::objects::ObjectClient;
use crate::providers;
use crate::s3::{S3Error, S3Location};

/// The kind of store behind an archive URL.
#[derive(Clone, Debug, serde::Deserialize, Eq, PartialEq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Backend {
    Azure,
    Directory(PathBuf),
    Gcs,
    S3,
}

/// Creates the client for a URL, without sending a request. Also returns the archive's key prefix.
pub(crate) fn connect(address: &str) -> Result<(Backend, ObjectClient, Path), Error> {
    let invalid = |reason: &dyn ToString| Error::Address {
        address: redact(address),
        reason: reason.to_string(),
    };
    let url = Url::parse(address);
    if split_user(address).is_some() && !url.as_ref().is_ok_and(|url| url.password().is_some()) {
        let reason =
            "credentials have the form KEY:SECRET@, with special characters percent-encoded";
        return Err(invalid(&reason));
    }
    let url = url.map_err(|error| match error {
        url::ParseError::RelativeUrlWithoutBase => invalid(&"not a URL"),
        error => invalid(&error),
    })?;
    let bucket = format!("{}://{}", url.scheme(), url.host_str().unwrap_or_default());
    let (backend, objects) = match url.scheme() {
        "s3" => {
            let unusable = |reason: S3Error| Error::Location {
                location: redact(address),
                reason: reason.to_string(),
            };
            let resolved = s3_location(&url).resolve().map_err(unusable)?;
            let client = resolved.client(None, false).map_err(unusable)?;
            (Backend::S3, Ok(ObjectClient::s3(client, &resolved)))
        }
        "gs" => {
            let built = providers::gcs(None, |builder| builder.with_url(bucket));
            (Backend::Gcs, built.map(ObjectClient::cloud))
        }
        "az" => {
            let built = providers::azure().with_url(bucket).build();
            (Backend::Azure, built.map(ObjectClient::azure))
        }
        "file" => {
            let reason = "a directory needs three slashes and an absolute path";
            let path = url.to_file_path().map_err(|()| invalid(&reason))?;
            // The object store's own error omits the cause.
            if let Err(source) = path.metadata() {
                return Err(Error::File { file: path, source });
            }
            let objects = ObjectClient::directory(&path);
            (Backend::Directory(path), objects)
        }
        other => return Err(invalid(&format!("unsupported scheme {other}://"))),
    };
    let prefix = match backend {
        Backend::Directory(_) => Path::default(),
        _ => Path::parse(url.path()).map_err(|error| invalid(&error))?,
    };
    Ok((backend, objects.map_err(|error| invalid(&error))?, prefix))
}

fn s3_location(url: &Url) -> S3Location {
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let secret = url.password().map(decode);
    S3Location {
        bucket: url.host_str().unwrap_or_default().to_owned(),
        endpoint: parameter(url, "endpoint"),
        region: parameter(url, "region"),
        key: secret.map(|secret| (decode(url.username()), secret)),
        is_path_style: Some(true),
        encryption: None,
    }
}

fn parameter(url: &Url, wanted: &str) -> Option<String> {
    let found = url.query_pairs().filter(|(name, _)| name == wanted).last();
    found.map(|(_, value)| value.into_owned())
}

/// Checks that each parameter of a URL has an effect. Ignoring one could drop an encryption.
///
/// # Errors
///
/// Returns [`Error::UnknownParameter`] otherwise. A malformed URL is rejected when it is opened.
pub fn check_parameters(address: &str) -> Result<(), Error> {
    let Ok(url) = Url::parse(address) else {
        return Ok(());
    };
    let is_known = |name: &str| url.scheme() == "s3" && S3_PARAMETERS.contains(&name);
    let unknown = url.query_pairs().find(|(name, _)| !is_known(name));
    unknown.map_or(Ok(()), |(name, _)| {
        Err(Error::UnknownParameter {
            address: redact(address),
            name: name.into_owned(),
        })
    })
}

/// Returns an archive URL without credentials and without parameters that Wallaby does not use.
/// Also accepts malformed URLs, because error messages quote those.
#[must_use]
pub fn redact(address: &str) -> String {
    let address = without_user(address);
    let (location, query) = address.split_once('?').unwrap_or((&address, ""));
    let mut kept: Vec<String> = url::form_urlencoded::parse(query.as_bytes())
        .filter(|(name, _)| S3_PARAMETERS.contains(&&**name))
        .map(|(name, value)| format!("{name}={}", without_user(&value)))
        .collect();
    kept.sort();
    let separator = if kept.is_empty() { "" } else { "?" };
    let location = location.trim_end_matches('/');
    format!("{location}{separator}{}", kept.join("&"))
}

pub(crate) fn without_user(url: &str) -> String {
    split_user(url).map_or_else(|| url.to_owned(), |(scheme, rest)| [scheme, rest].concat())
}

/// Returns the text before and after `USER:PASSWORD@`. AWS secrets often contain an unescaped `/`.
fn split_user(url: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |at| at + 3));
    let at = rest.split('?').next()?.rfind('@')?;
    let authority = rest.split('/').next()?;
    let has_user = authority.contains([':', '@']);
    has_user.then(|| (scheme, &rest[at + 1..]))
}

const S3_PARAMETERS: [&str; 2] = ["endpoint", "region"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_removed_from_urls_and_errors() {
        for (given, shown) in [
            ("s3://key:secret@b/p/", "s3://b/p"),
            ("s3://key:secret/x@b/p", "s3://b/p"),
            ("s3://key:12/secret@b/p", "s3://b/p"),
            ("ftp://key:secret@b/p", "ftp://b/p"),
            ("az://b/p?sig=secret", "az://b/p"),
            (
                "s3://b?endpoint=http://u:secret@h:1",
                "s3://b?endpoint=http://h:1",
            ),
            (
                "s3://b?endpoint=http://u%3Asecret%40h",
                "s3://b?endpoint=http://h",
            ),
            ("s3://b/a@b", "s3://b/a@b"),
            ("file:///a@b", "file:///a@b"),
        ] {
            assert_eq!(redact(given), shown);
            let visible = connect(given).map_or_else(
                |error| error.to_string(),
                |connected| connected.2.to_string(),
            );
            assert!(!visible.contains("secret"), "{visible}");
        }
    }
}
