//! The backup flags that a node publishes to its peers and to `wallaby members add`.

use std::ffi::OsString;

use wallaby_archive::redact;
use wallaby_runtime::health::report::{BackupSetting, BackupSettings};

/// The value of `-archive` and `-auto-backup` that disables the backup deliberately.
pub(crate) const OFF: &str = "off";

/// Extracts the settings from arguments of the form `--name=value`. Unlike the parsed flags, the
/// arguments have no defaults filled in and keep the operator's spelling.
pub(crate) fn from_arguments(arguments: &[OsString]) -> BackupSettings {
    let mut settings = BackupSettings {
        archive: setting(arguments, "archive", redact),
        auto_backup: setting(arguments, "auto-backup", str::to_owned),
    };
    let mut names = arguments
        .iter()
        .filter_map(|argument| argument.to_str()?.strip_prefix("--cluster-name="));
    // The name applies to both, and must appear only once in their combined arguments.
    if let Some(name) = names.next_back()
        && let (BackupSetting::On { arguments, .. }, _) | (_, BackupSetting::On { arguments, .. }) =
            (&mut settings.archive, &mut settings.auto_backup)
    {
        arguments.extend(["-cluster-name".to_owned(), name.to_owned()]);
    }
    settings
}

fn setting(arguments: &[OsString], flag: &str, publish: fn(&str) -> String) -> BackupSetting {
    let flags = arguments
        .iter()
        .filter_map(|argument| argument.to_str()?.strip_prefix("--")?.split_once('='));
    let value = match flags.clone().rfind(|(name, _)| *name == flag) {
        None | Some((_, "")) => return BackupSetting::Unset,
        Some((_, OFF)) => return BackupSetting::Off,
        Some((_, value)) => publish(value),
    };
    let mut arguments = vec![format!("-{flag}"), value.clone()];
    for (name, value) in flags
        .clone()
        .filter(|(name, _)| name.starts_with(&format!("{flag}-")))
    {
        arguments.extend([format!("-{name}"), value.to_owned()]);
    }
    if flag == "archive"
        && flags
            .clone()
            .any(|(name, url)| name == "auto-restore" && publish(url) == value)
    {
        arguments.extend(["-auto-restore".to_owned(), value.clone()]);
    }
    BackupSetting::On { value, arguments }
}
