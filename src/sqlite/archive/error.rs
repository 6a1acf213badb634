//! Errors of archiving and restoring.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use serde::{Deserialize, Serialize};

/// An error of archiving or restoring. No variant contains credentials.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The archive URL is invalid.
    #[error(
        "{address}: {reason}; an archive is s3://BUCKET/PATH, gs://BUCKET/PATH, \
         az://CONTAINER/PATH or file:///DIRECTORY"
    )]
    Address {
        /// The redacted URL.
        address: String,
        /// What is wrong with the URL.
        reason: String,
    },
    /// Several timelines each have commits that the others lack. Carries their descriptions.
    #[error(
        "the archive has diverging timelines ({}). Make one the default with `wallaby archive \
         select [URL] --timeline N`, or pass --timeline N to `wallaby restore`", .0.join("; ")
    )]
    Ambiguous(Vec<String>),
    /// The object with this key is in a storage class that cannot be read, such as S3 Glacier.
    #[error("{0} is in cold storage; have the store restore it, and remove the lifecycle rule")]
    Cold(String),
    /// An object differs from what was stored.
    #[error("{object} is corrupt: {what}")]
    Corrupt {
        /// The object's key.
        object: String,
        /// The check that failed.
        what: String,
    },
    /// The URL holds no archived data.
    #[error("no archived database was found; check the URL")]
    Empty,
    /// Another writer has created the object with this key.
    #[error("{0} was created by another writer")]
    Exists(String),
    /// A local file operation failed.
    #[error("{}: {source}", file.display())]
    File {
        /// The file.
        file: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The restored database has the recorded hash, but fails SQLite's integrity check.
    #[error("integrity check of the restored database: {0}")]
    Integrity(#[from] wallaby_sql::IntegrityError),
    /// An object does not match the encryption key. A corrupt encryption header looks the same.
    #[error("cannot read {object}: {what}")]
    Key {
        /// The object's key in the store.
        object: String,
        /// The mismatch, and what to do.
        what: String,
    },
    /// The URL has only the page files that Litestream writes too.
    #[error(
        "this is a Litestream replica, not a Wallaby archive; to move its database here, run \
         `litestream restore -o app.db URL`, and then `wallaby import app.db`"
    )]
    Litestream,
    /// The object with this key does not exist.
    #[error("{0} is missing")]
    Missing(String),
    /// The archive or backup belongs to a cluster with another name.
    #[error(
        "the data belongs to the cluster named {recorded}, not to {}",
        own.as_deref().unwrap_or("one without a name")
    )]
    OtherCluster {
        /// The name that the archive or backup records.
        recorded: String,
        /// The name that was expected.
        own: Option<String>,
    },
    /// The archive does not contain the requested state.
    #[error("{0}")]
    OutOfReach(String),
    /// The archive URL has a parameter that would have no effect.
    #[error(
        "{address}: unknown parameter `{name}`; correct or remove it. Only s3:// has parameters, \
         which are `endpoint` and `region`"
    )]
    UnknownParameter {
        /// The redacted URL.
        address: String,
        /// The parameter's name. Its value may be a secret.
        name: String,
    },
    /// No database in the archive has this name.
    #[error("the archive has no database named {name}; it has {}", list_databases(.others))]
    UnknownDatabase {
        /// The name that was asked for.
        name: String,
        /// The named databases that the archive has.
        others: BTreeSet<String>,
    },
    /// Several databases have had the requested name. Carries their URLs.
    #[error(
        "several databases have had this name:\n  {}\nUse one of these URLs; `wallaby restore URL \
         --list` shows when each was written", .0.join("\n  ")
    )]
    ReusedName(Vec<String>),
    /// The settings of a store are invalid, or contradict the environment.
    #[error("{location}: {reason}")]
    Location {
        /// The redacted URL, the bucket or the directory.
        location: String,
        /// What is wrong, and what to do.
        reason: String,
    },
    /// The key file has no age identity, and the archive has no object that needs the file.
    #[error(
        "--archive-key is no age identity, which a new archive needs; create one with `wallaby \
         archive keygen FILE`, or save the output of `wallaby archive identity FILE` as the key"
    )]
    NoIdentity,
    /// A request to the store failed or timed out.
    #[error("{object}: {}", Vec::from_iter(source.to_string().split_whitespace()).join(" "))]
    Store {
        /// The key or prefix that was requested.
        object: String,
        /// The client's error.
        source: object_store::Error,
    },
}

/// The cause of an [`Error::Store`] from a store that cannot create objects conditionally.
#[derive(Debug, thiserror::Error)]
#[error("the store rejects conditional writes with status 501; set AWS_CONDITIONAL_PUT=disabled")]
pub(crate) struct NoConditionalPut;

/// The cause of an [`Error::Store`] that a retry would only repeat.
#[derive(Debug, thiserror::Error)]
#[error("the store has responded with {status}: {body}")]
pub(crate) struct Permanent {
    pub(crate) status: http::StatusCode,
    pub(crate) body: String,
}

/// What an operator can do about a failure that quotes an error response of the store.
#[must_use]
pub fn store_remedy(failure: &str) -> Option<&'static str> {
    let is_quoted = |codes: &str| codes.split(", ").any(|code| failure.contains(code));
    let found = STORE_REMEDIES.iter().find(|(codes, _)| is_quoted(codes));
    found.map(|(_, remedy)| *remedy)
}

/// By the error codes of S3, and the statuses of HTTP. The more specific ones come first.
const STORE_REMEDIES: [(&str, &str); 8] = [
    (
        "InvalidAccessKeyId, SignatureDoesNotMatch, ExpiredToken, InvalidToken",
        "The store rejects the credentials. Give the nodes a valid access key for this endpoint.",
    ),
    (
        "RequestTimeTooSkewed",
        "Correct this node's clock, which is too far from the store's.",
    ),
    (
        "NoSuchBucket",
        "Create the bucket, or correct its name and the endpoint.",
    ),
    (
        "AuthorizationHeaderMalformed, InvalidRegion, 301 Moved",
        "The bucket is in another region. Name that one, or none.",
    ),
    (
        "<Code>KMS., kms:",
        "Allow the nodes to use the KMS key: kms:GenerateDataKey and kms:Decrypt.",
    ),
    (
        "AccessDenied, 403 Forbidden",
        "Check the credentials, and grant them the permissions that `wallaby help archive` lists \
         for this provider.",
    ),
    (
        "NotImplemented, 501 Not Implemented",
        "The store lacks a feature of S3 that the error names. Remove the setting that asks for \
         it, such as AWS_CHECKSUM_ALGORITHM or server_side_encryption.",
    ),
    (
        "400 Bad Request",
        "The store will keep rejecting this request. Check the region, and the bucket's rules for \
         encryption. With Object Lock, do not set AWS_REQUEST_CHECKSUM_CALCULATION.",
    ),
];

/// Why a node could not relay a request.
#[derive(Clone, Debug, Deserialize, Serialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RelayFailure {
    #[error("the object is missing")]
    Missing,
    #[error("the object is in cold storage")]
    Cold,
    #[error("{0}")]
    Corrupt(String),
    #[error("{0}")]
    Key(String),
    #[error("{0}")]
    Other(String),
}

/// The cause of a failed download of an object that is [cold](Error::Cold).
#[derive(Debug, thiserror::Error)]
#[error("the object is in cold storage")]
pub(crate) struct ColdObject;

impl Error {
    /// Whether the store has rejected a write because it does not implement conditions.
    #[must_use]
    pub fn lacks_conditional_put(&self) -> bool {
        has_cause::<NoConditionalPut>(self)
    }

    /// Whether the store has rejected a request because of a permission or, on Azure, a lock.
    pub(crate) const fn is_denied(&self) -> bool {
        use object_store::Error::{AlreadyExists, PermissionDenied};
        matches!(
            self,
            Self::Store {
                source: AlreadyExists { .. } | PermissionDenied { .. },
                ..
            }
        )
    }

    /// Whether one object is unusable. Other objects may substitute for it, but a retry cannot
    /// help.
    #[must_use]
    pub const fn is_defect(&self) -> bool {
        matches!(
            self,
            Self::Cold(_) | Self::Corrupt { .. } | Self::Key { .. } | Self::Missing(_)
        )
    }

    /// Whether a verification that fails with this error has found damage, and not merely failed
    /// to read the archive.
    #[must_use]
    pub const fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Ambiguous(_)
                | Self::Cold(_)
                | Self::Corrupt { .. }
                | Self::Integrity(wallaby_sql::IntegrityError::Corrupt(_))
                | Self::Missing(_)
                | Self::OutOfReach(_)
        )
    }

    pub(crate) fn file(file: &Path) -> impl FnOnce(io::Error) -> Self {
        let file = file.to_owned();
        move |source| Self::File { file, source }
    }

    pub(crate) fn corrupt(object: &str, what: &dyn fmt::Display) -> Self {
        Self::Corrupt {
            object: object.to_owned(),
            what: what.to_string(),
        }
    }

    /// Classifies the error of a request. A node that relays an object also reports its defects.
    pub(crate) fn store(object: String, source: object_store::Error) -> Self {
        let relayed = std::error::Error::source(&source).and_then(|cause| cause.downcast_ref());
        match relayed.cloned() {
            Some(RelayFailure::Corrupt(what)) => Self::Corrupt { object, what },
            Some(RelayFailure::Key(what)) => Self::Key { object, what },
            Some(RelayFailure::Cold) => Self::Cold(object),
            _ if has_cause::<ColdObject>(&source) => Self::Cold(object),
            _ => Self::Store { object, source },
        }
    }

    /// Classifies an error that occurred while an object was being downloaded and decoded.
    pub(crate) fn reading(object: &str, error: io::Error) -> Self {
        match error.downcast::<object_store::Error>() {
            Ok(source) => Self::store(object.to_owned(), source),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Self::corrupt(object, &"the object is truncated")
            }
            Err(error) => Self::corrupt(object, &error),
        }
    }
}

pub(crate) fn has_cause<T: std::error::Error + 'static>(error: &dyn std::error::Error) -> bool {
    std::iter::successors(error.source(), |error| error.source())
        .any(<dyn std::error::Error>::is::<T>)
}

/// Moves a [defect](Error::is_defect) into the inner result, so that `?` propagates only the rest.
pub(crate) fn catch_defect<T>(result: Result<T, Error>) -> Result<Result<T, Error>, Error> {
    match result {
        Err(error) if !error.is_defect() => Err(error),
        other => Ok(other),
    }
}

/// The first few names, since an archive can have thousands.
fn list_databases(named: &BTreeSet<String>) -> String {
    const SHOWN: usize = 10;
    let shown = named.iter().take(SHOWN).map(String::as_str);
    let list = Vec::from_iter(std::iter::once("default").chain(shown)).join(", ");
    match named.len().saturating_sub(SHOWN) {
        0 => list,
        more => format!("{list} and {more} more"),
    }
}
