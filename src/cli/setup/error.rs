//! The errors of `wallaby setup`.

use std::path::PathBuf;

use wallaby_http::auth::users::UsersError;
use wallaby_transport::TransportError;

use super::host::Host;
use crate::cli::password::HashError;
use crate::cli::private_file::FileError;

/// The reason a run has stopped. No message quotes a secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SetupError {
    #[error(transparent)]
    Archive(#[from] wallaby_archive::Error),
    #[error("cannot create a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error(transparent)]
    ClusterKey(#[from] TransportError),
    #[error(
        "{} differs from its original, {}; copy the right one over the other, and run the command \
         again",
        copy.display(),
        original.display()
    )]
    Differs { copy: PathBuf, original: PathBuf },
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{} {}; correct it, or restore it from a backup", .0.display(), .1)]
    Invalid(PathBuf, &'static str),
    #[error(
        "{} is missing, and a new one would not fit the cluster; restore it from a backup, or copy \
         it from a node",
        .0.display()
    )]
    Lost(PathBuf),
    #[error(
        "cannot issue {} without ca.crt and ca.key; restore those, or put your own http.crt and \
         http.key into that folder",
        .0.display()
    )]
    NoAuthority(PathBuf),
    #[error(
        "the cluster has no host; name the machines, as in `wallaby setup --out DIR db1 db2 db3`"
    )]
    NoHosts,
    #[error(
        "{} has another cluster name than {}; use another --out for another cluster, or correct \
         cluster-name in that file",
        .0.display(),
        .1
    )]
    OtherName(PathBuf, String),
    #[error(transparent)]
    Password(#[from] HashError),
    #[error("{0} and {1} would share a folder; give one of them another name or port")]
    SameFolder(Host, Host),
    #[error("--remove: {} has no host {}", .0.display(), .1)]
    UnknownHost(PathBuf, Host),
    #[error(transparent)]
    Users(#[from] UsersError),
}
