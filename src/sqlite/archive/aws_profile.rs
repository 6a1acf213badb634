//! The settings that `aws configure` writes to `~/.aws`.
//!
//! | File | Section |
//! |---|---|
//! | `credentials` | `[NAME]` |
//! | `config` | `[default]`, `[profile NAME]` |

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use object_store::aws::AwsCredential;

/// Why a profile cannot supply credentials. The machine's role must not stand in for it, because
/// that is another identity.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProfileError {
    #[error("{}: {source}", file.display())]
    File { file: PathBuf, source: io::Error },
    #[error(
        "AWS_PROFILE names {0:?}, which is in no file of ~/.aws; add it, or unset the variable"
    )]
    Missing(String),
    #[error(
        "the AWS profile {name:?} gets its credentials through `{setting}`, which Wallaby cannot \
         use; give it aws_access_key_id and aws_secret_access_key, or set AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY"
    )]
    Unsupported { name: String, setting: &'static str },
    #[error("the AWS profile {0:?} needs both aws_access_key_id and aws_secret_access_key")]
    Incomplete(String),
}

/// The selected profile.
pub(crate) struct Profile {
    pub(crate) name: String,
    settings: HashMap<String, String>,
    /// Why the profile may lack settings.
    defect: Option<ProfileError>,
}

impl Profile {
    pub(crate) fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let home = PathBuf::from(variable("HOME").unwrap_or_default()).join(".aws");
        let selected = variable("AWS_PROFILE");
        let name = selected.clone().unwrap_or_else(|| "default".to_owned());
        let mut settings = None;
        let mut defect = None;
        for (named_by, default) in [
            ("AWS_CONFIG_FILE", "config"),
            ("AWS_SHARED_CREDENTIALS_FILE", "credentials"),
        ] {
            let named = variable(named_by).map(PathBuf::from);
            let file = named.clone().unwrap_or_else(|| home.join(default));
            match read_section(&file, &name, &mut settings) {
                // A service often has no home directory, or may not enter the one that it names.
                Err(_) if named.is_none() && !file.exists() => {}
                Err(source) if source.kind() != io::ErrorKind::NotFound => {
                    defect = Some(ProfileError::File { file, source });
                }
                _ => {}
            }
        }
        let missing = selected.filter(|name| settings.is_none() && name != "default");
        Self {
            name,
            settings: settings.unwrap_or_default(),
            defect: defect.or(missing.map(ProfileError::Missing)),
        }
    }

    pub(crate) fn get(&self, setting: &str) -> Option<String> {
        self.settings.get(setting).cloned()
    }

    /// The access key, or `None` if the profile says nothing about credentials.
    pub(crate) fn into_key(self) -> Result<Option<AwsCredential>, ProfileError> {
        let key = ["aws_access_key_id", "aws_secret_access_key"].map(|name| self.get(name));
        let setting = OTHER_SOURCES.into_iter().find(|it| self.get(it).is_some());
        let token = self.get("aws_session_token");
        let name = self.name;
        match (key, setting) {
            ([Some(key_id), Some(secret_key)], _) => Ok(Some(AwsCredential {
                key_id,
                secret_key,
                token,
            })),
            (_, Some(setting)) => Err(ProfileError::Unsupported { name, setting }),
            ([None, None], None) => self.defect.map_or(Ok(None), Err),
            (_, None) => Err(ProfileError::Incomplete(name)),
        }
    }
}

/// Adds the settings of a profile in an INI file. They stay `None` if it has no such section.
fn read_section(
    file: &Path,
    profile: &str,
    found: &mut Option<HashMap<String, String>>,
) -> io::Result<()> {
    let mut is_selected = false;
    for line in wallaby_text::read(file)?.lines() {
        if let Some(heading) = line.trim().strip_prefix('[') {
            let heading = heading.split(']').next().unwrap_or_default();
            let words = Vec::from_iter(heading.split_whitespace());
            is_selected = words == [profile] || words == ["profile", profile];
        }
        if is_selected {
            let settings = found.get_or_insert_default();
            // Indented lines are nested settings.
            let setting = line.split_once('=');
            let setting = setting.filter(|_| !line.starts_with([' ', '\t', '#', ';']));
            settings.extend(setting.map(|(key, value)| {
                let value = value.split(" #").next().unwrap_or_default();
                (key.trim().to_ascii_lowercase(), value.trim().to_owned())
            }));
        }
    }
    Ok(())
}

const OTHER_SOURCES: [&str; 6] = [
    "credential_process",
    "login_session",
    "role_arn",
    "sso_session",
    "sso_start_url",
    "web_identity_token_file",
];
