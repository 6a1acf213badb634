//! Client builders for S3, Google Cloud Storage and Azure. Like the providers' own tools, they take
//! credentials from the environment, from configuration files or from the instance metadata
//! service.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{BackoffConfig, RetryConfig};

use crate::http::UreqConnector;

pub(crate) fn gcs() -> GoogleCloudStorageBuilder {
    let builder = GoogleCloudStorageBuilder::from_env();
    builder
        .with_http_connector(UreqConnector)
        .with_retry(retries())
}

pub(crate) fn azure() -> MicrosoftAzureBuilder {
    let builder = MicrosoftAzureBuilder::from_env();
    builder
        .with_http_connector(UreqConnector)
        .with_retry(retries())
}

/// A builder for S3 or a compatible store. `credentials` is an access key id and its secret; `None`
/// discovers them.
pub(crate) fn s3(credentials: Option<(&str, &str)>) -> AmazonS3Builder {
    let builder = match credentials {
        None => AmazonS3Builder::from_env(),
        // Skip the environment: a session token there would belong to a different key.
        Some((id, secret)) => AmazonS3Builder::new()
            .with_access_key_id(id)
            .with_secret_access_key(secret),
    };
    // A web identity role takes precedence over the profile files.
    let has_role = env::var_os("AWS_WEB_IDENTITY_TOKEN_FILE").is_some();
    let has_credentials = credentials.is_some() || has_role;
    let builder = with_profile(builder, has_credentials, |name| env::var(name).ok());
    builder
        .with_http_connector(UreqConnector)
        .with_retry(retries())
}

/// Ten retries within three seconds, so that health checks learn of a failure promptly. There is no
/// overall timeout, because it would also stop a long download from resuming.
fn retries() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            max_backoff: Duration::from_millis(300),
            ..BackoffConfig::default()
        },
        retry_timeout: Duration::from_secs(24 * 3600),
        ..RetryConfig::default()
    }
}

/// Adds the settings that `aws configure` writes to `~/.aws`. The environment takes precedence.
///
/// | File | Section | Settings read |
/// |---|---|---|
/// | `credentials` | `[NAME]` | `aws_access_key_id`, `aws_secret_access_key`, `aws_session_token` |
/// | `config` | `[default]`, `[profile NAME]` | the same, `region`, `endpoint_url` |
fn with_profile(
    mut builder: AmazonS3Builder,
    has_credentials: bool,
    variable: impl Fn(&str) -> Option<String>,
) -> AmazonS3Builder {
    let home = PathBuf::from(variable("HOME").unwrap_or_default()).join(".aws");
    let file =
        |name, default_name| variable(name).map_or_else(|| home.join(default_name), PathBuf::from);
    let profile = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
    let profile_heading = format!("profile {profile}");
    let mut found = section(
        &file("AWS_CONFIG_FILE", "config"),
        &[&profile, &profile_heading],
    );
    let credentials = file("AWS_SHARED_CREDENTIALS_FILE", "credentials");
    found.extend(section(&credentials, &[&profile]));
    let mut take = |key: &str| found.remove(key);
    let credentials = take("aws_access_key_id").zip(take("aws_secret_access_key"));
    let has_credentials = has_credentials || variable("AWS_ACCESS_KEY_ID").is_some();
    if let Some((id, secret)) = credentials.filter(|_| !has_credentials) {
        builder = builder
            .with_access_key_id(id)
            .with_secret_access_key(secret);
        if let Some(token) = take("aws_session_token") {
            builder = builder.with_token(token);
        }
    }
    let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
    if let Some(region) = region.or_else(|| take("region")) {
        builder = builder.with_region(region);
    }
    if let Some(mode) = variable("AWS_CONDITIONAL_PUT") {
        builder = builder.with_config(AmazonS3ConfigKey::ConditionalPut, mode);
    }
    let endpoint = variable("AWS_ENDPOINT_URL").or_else(|| take("endpoint_url"));
    if let Some(endpoint) = endpoint {
        builder = builder
            .with_allow_http(endpoint.starts_with("http:"))
            .with_endpoint(endpoint);
    }
    builder
}

/// The settings in the INI sections with these headings. A missing file has none.
fn section(file: &Path, headings: &[&str]) -> HashMap<String, String> {
    let text = fs::read_to_string(file).unwrap_or_default();
    let mut found = HashMap::new();
    let mut is_selected = false;
    for line in text.lines() {
        if let Some(heading) = line.trim().strip_prefix('[') {
            let heading = heading.split(']').next().unwrap_or_default();
            let heading: Vec<_> = heading.split_whitespace().collect();
            is_selected = headings.contains(&heading.join(" ").as_str());
        } else if let Some((key, value)) = line.split_once('=')
            // Indented lines are nested settings.
            && is_selected
            && !line.starts_with([' ', '\t', '#', ';'])
        {
            found.insert(key.trim().to_owned(), value.trim().to_owned());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use object_store::aws::AmazonS3ConfigKey::{AccessKeyId, Endpoint, Region, Token};

    use super::*;

    #[test]
    fn aws_profile_files_are_read() {
        let home = tempfile::tempdir().unwrap();
        let aws = home.path().join(".aws");
        fs::create_dir(&aws).unwrap();
        let config = "[default]\nregion = eu-west-1\n[profile backup]\nregion=eu-north-1\n\
                      s3 =\n  region = none\nendpoint_url = https://s3.here\n";
        let credentials = "# mine\n[default]\naws_access_key_id = A\naws_secret_access_key = B\n\
                           [backup]\naws_access_key_id=C\naws_secret_access_key=D=\n\
                           aws_session_token=E\n";
        fs::write(aws.join("config"), config).unwrap();
        fs::write(aws.join("credentials"), credentials).unwrap();
        let home = [("HOME", home.path().to_str().unwrap())];
        let found = |set: &[(&str, &str)]| {
            let builder = with_profile(AmazonS3Builder::new(), false, |name| {
                let set = set.iter().chain(&home);
                let mut values = set.filter(|(set, _)| *set == name);
                values.next().map(|(_, value)| (*value).to_owned())
            });
            let keys = [AccessKeyId, Token, Region, Endpoint];
            keys.map(|key| builder.get_config_value(&key).unwrap_or_default())
        };
        assert_eq!(found(&[]), ["A", "", "eu-west-1", ""]);
        let backup = ("AWS_PROFILE", "backup");
        assert_eq!(
            found(&[backup]),
            ["C", "E", "eu-north-1", "https://s3.here"]
        );
        let from_env = [backup, ("AWS_ACCESS_KEY_ID", "F"), ("AWS_REGION", "x")];
        assert_eq!(found(&from_env), ["", "", "x", "https://s3.here"]);
    }
}
