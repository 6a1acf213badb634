//! Errors in the flags of `wallaby serve`.

use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use crate::cli::address::AddressError;
use crate::cli::backup_config::BackupConfigError;
use crate::cli::usage_hint::UsageHint;

/// The reason the flags do not form a valid configuration. The process exits with status 2.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    /// Flags contradict each other, or one needs another. Carries the violated rule, in rqlite's
    /// wording where rqlite has the same rule.
    #[error("{0}")]
    Conflict(&'static str),
    /// The data directory is a regular file.
    #[error(transparent)]
    DataDir(UsageHint),
    /// The value of a single flag is invalid.
    #[error("--{flag}: {source}")]
    InvalidValue {
        flag: &'static str,
        source: ValueError,
    },
    /// No data directory was given.
    #[error("data directory path is required, as in `wallaby serve data`")]
    MissingDataDir,
    /// Several flags are missing, each for its own reason.
    #[error("{}", Vec::from_iter(.0.iter().map(Self::to_string)).join("\n"))]
    Several(Vec<Self>),
    /// An advertised address is a wildcard address, such as 0.0.0.0.
    #[error("advertised {protocol} address is not routable ({host}), specify it via --{flag}")]
    NotRoutable {
        /// `HTTP` or `Raft`.
        protocol: &'static str,
        /// The address without its port.
        host: String,
        /// The flags that set the address.
        flag: &'static str,
    },
}

/// The reason the value of a flag is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    #[error("the cgroup or the machine has only {} MiB; lower or remove the flag", .0 >> 20)]
    AboveAvailableMemory(u64),
    #[error(
        "must be below the memory limit of {} MiB; lower it, or raise --memory-limit",
        .0 >> 20
    )]
    AboveMemoryLimit(u64),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("{}: {source}", path.display())]
    BackupConfig {
        path: PathBuf,
        source: BackupConfigError,
    },
    #[error("must be between {min:?} and {max:?}")]
    DurationOutOfRange { min: Duration, max: Duration },
    #[error("must not be empty")]
    Empty,
    #[error("{target} is an invalid join address: {source}")]
    JoinAddress {
        target: String,
        source: AddressError,
    },
    #[error("must be 1 to 255 bytes without control characters")]
    NodeId,
    #[error("invalid value `{value}`; expected one of {expected}")]
    NotOneOf {
        value: String,
        expected: &'static str,
    },
    #[error("{0:?} is not an origin; expected * or a URL without a path, like https://app.example")]
    Origin(String),
    #[error("must be between {min} and {max}, got {value}")]
    OutOfRange { value: u64, min: u64, max: u64 },
    #[error("the static build cannot load extensions; see `wallaby help install`")]
    StaticBuild,
    #[error("must be at least {}MiB", wallaby_runtime::memory::MemoryLimit::MIN_BYTES >> 20)]
    TooLittleMemory,
    #[error("must be at least {0:?}")]
    TooShort(Duration),
    #[error("must be at least {0:?}, or 0 to disable")]
    TooShortUnlessZero(Duration),
    #[error("cannot resolve {addr}: {source}")]
    Unresolvable { addr: String, source: io::Error },
    #[error(transparent)]
    Webhook(#[from] wallaby_ops::WebhookConfigError),
}

impl ConfigError {
    /// Reports an invalid value of `flag`, which is named without its dash.
    pub(crate) fn invalid(flag: &'static str, source: impl Into<ValueError>) -> Self {
        let source = source.into();
        Self::InvalidValue { flag, source }
    }

    /// Reports that `value` is not in the comma-separated list `expected`.
    pub(crate) fn not_one_of(flag: &'static str, value: &str, expected: &'static str) -> Self {
        let value = value.to_owned();
        Self::invalid(flag, ValueError::NotOneOf { value, expected })
    }
}

/// Checks that the value of `flag` is within `min..=max`.
pub(crate) fn check_range(
    flag: &'static str,
    value: u64,
    min: u64,
    max: u64,
) -> Result<(), ConfigError> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    let source = ValueError::OutOfRange { value, min, max };
    Err(ConfigError::invalid(flag, source))
}

/// Checks that the duration in `flag` is within `range`.
pub(crate) fn check_duration(
    flag: &'static str,
    value: Duration,
    range: RangeInclusive<Duration>,
) -> Result<(), ConfigError> {
    if range.contains(&value) {
        return Ok(());
    }
    let (min, max) = range.into_inner();
    let source = ValueError::DurationOutOfRange { min, max };
    Err(ConfigError::invalid(flag, source))
}
