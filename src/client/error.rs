//! Why something could not be done, in words that say what to do.

use std::io;
use std::path::{Path, PathBuf};

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The archive does not have what was asked for, or its store does not answer.
    #[error(transparent)]
    Archive(#[from] archive::Error),
    /// The recovery window has a gap or an unusable object; carries the first one.
    #[error("the recovery window has a problem: {0}; see `wallaby help recovery`")]
    ArchiveDefect(String),
    /// Statements of a shell that is no dialogue failed; each has said why.
    #[error("{0} of the statements failed")]
    Failed(usize),
    /// A file on this machine.
    #[error("{}: {source}", file.display())]
    File {
        /// Which one.
        file: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// A flag has a value that means nothing.
    #[error("{0}")]
    Flag(String),
    /// The command asks before it does this, and nobody agreed.
    #[error("{0}")]
    NotAgreed(String),
    /// A node refused.
    #[error("{0}")]
    Refused(String),
    /// The user has pressed Ctrl-C, and the node has ended what it did for him, or does not say so.
    #[error("ended by Ctrl-C{}", if *is_certain { "" } else { "; a write may be done" })]
    Stopped {
        /// Whether the node says so.
        is_certain: bool,
    },
    /// The connection was lost before the answer, and what was asked may have been done.
    #[error("{url} was asked, and did not answer: {why}; it may have been done all the same")]
    Unknown {
        /// The node.
        url: String,
        /// What failed.
        why: String,
    },
    /// No node could be asked; each with the reason.
    #[error(
        "no node answers: {}; start a node (wallaby serve data), or say where one is: -host \
         HOST:PORT, or WALLABY_HOST",
        .0.join("; ")
    )]
    Unreachable(Vec<String>),
    /// Something is wrong with the cluster; what, was printed.
    #[error("the cluster needs attention")]
    Unwell,
}

impl ClientError {
    /// What to do with an error of the system about this file.
    pub(crate) fn file(file: &Path) -> impl FnOnce(io::Error) -> Self {
        let file = file.to_owned();
        move |source| Self::File { file, source }
    }
}
