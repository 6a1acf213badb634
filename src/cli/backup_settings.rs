//! The backup flags that a node publishes to its peers and to `wallaby members add`.

use std::ffi::OsString;

use url::{Position, Url};
use wallaby::node::{BackupSetting, BackupSettings};

/// The value of `-archive` and `-auto-backup` that disables the backup deliberately.
pub(crate) const OFF: &str = "off";

/// Extracts the settings from arguments of the form `--name=value`. Unlike the parsed flags, the
/// arguments have no defaults filled in and keep the operator's spelling.
pub(crate) fn from_arguments(arguments: &[OsString]) -> BackupSettings {
    BackupSettings {
        archive: setting(arguments, "archive", canonical_url),
        auto_backup: setting(arguments, "auto-backup", str::to_owned),
    }
}

fn setting(arguments: &[OsString], flag: &str, publish: fn(&str) -> String) -> BackupSetting {
    let flags = arguments
        .iter()
        .filter_map(|it| it.to_str()?.strip_prefix("--")?.split_once('='));
    let value = match flags.clone().rfind(|(name, _)| *name == flag) {
        None | Some((_, "")) => return BackupSetting::Unset,
        Some((_, OFF)) => return BackupSetting::Off,
        Some((_, value)) => publish(value),
    };
    let mut arguments = vec![format!("-{flag}"), value.clone()];
    for (name, value) in flags.filter(|(name, _)| name.starts_with(&format!("{flag}-"))) {
        arguments.extend([format!("-{name}"), value.to_owned()]);
    }
    BackupSetting::On { value, arguments }
}

/// Keeps only the parts of a URL that locate the archive, in a fixed order. The result has no
/// credentials, can be compared between nodes, and is still a valid value for `-archive`.
fn canonical_url(address: &str) -> String {
    // Without a scheme, `user:password@host` would parse as a scheme and a path.
    let Some(url) = Url::parse(address).ok().filter(Url::has_authority) else {
        return "INVALID-URL".to_owned();
    };
    let mut parameters: Vec<_> = url
        .query_pairs()
        .filter_map(|(key, value)| match &*key {
            "endpoint" => Some(format!("endpoint={}", canonical_url(&value))),
            "region" => Some(format!("region={value}")),
            _ => None,
        })
        .collect();
    parameters.sort();
    let location = url[Position::BeforeHost..Position::AfterPath].trim_end_matches('/');
    let separator = if parameters.is_empty() { "" } else { "?" };
    format!(
        "{}://{location}{separator}{}",
        url.scheme(),
        parameters.join("&")
    )
}
