//! Client builders for S3, Google Cloud Storage and Azure. Like the providers' own tools, they take
//! credentials from the environment, from configuration files or from the instance metadata
//! service.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, Checksum};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::{GoogleCloudStorage, GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{BackoffConfig, Result, RetryConfig, StaticCredentialProvider};

use crate::http::UreqConnector;
use crate::rotation::rotating;

/// A client for Google Cloud Storage. `configure` names the bucket.
pub(crate) fn gcs(
    configure: impl FnOnce(GoogleCloudStorageBuilder) -> GoogleCloudStorageBuilder,
) -> Result<GoogleCloudStorage> {
    let builder = configure(GoogleCloudStorageBuilder::from_env())
        .with_http_connector(UreqConnector::new())
        .with_retry(retries());
    let file = builder
        .get_config_value(&GoogleConfigKey::ServiceAccount)
        .or_else(|| builder.get_config_value(&GoogleConfigKey::ApplicationCredentials));
    let home = PathBuf::from(env::var_os("HOME").unwrap_or_default());
    let file = file.map_or_else(|| home.join(GCLOUD_FILE), PathBuf::from);
    let read = move || fs::read(&file).map_err(|error| format!("{}: {error}", file.display()));
    let template = builder.clone();
    let build = move || Ok(Arc::clone(template.clone().build()?.credentials()));
    let credentials = rotating(read(), build()?, read, move |content| {
        content.as_ref().map_err(String::clone)?;
        build().map_err(|error: object_store::Error| error.to_string())
    });
    builder.with_credentials(credentials).build()
}

pub(crate) fn azure() -> MicrosoftAzureBuilder {
    let builder = MicrosoftAzureBuilder::from_env();
    builder
        .with_http_connector(UreqConnector::new())
        .with_retry(retries())
}

/// Returns the current access key of a source, unless that has none at the moment.
pub(crate) type KeySource = Box<dyn Fn() -> Option<AwsCredential> + Send + Sync>;

/// An access key without a session token.
pub(crate) fn access_key(id: &str, secret: &str) -> AwsCredential {
    AwsCredential {
        key_id: id.to_owned(),
        secret_key: secret.to_owned(),
        token: None,
    }
}

/// A client for S3 or a compatible store. `configure` names the bucket. Without a `key` the
/// credentials are discovered. With one, `rotated` may supply its successors.
pub(crate) fn s3(
    key: Option<AwsCredential>,
    rotated: Option<KeySource>,
    configure: impl FnOnce(AmazonS3Builder) -> AmazonS3Builder,
) -> Result<AmazonS3> {
    let variable = |name: &str| env::var(name).ok();
    // These take precedence over the profile files.
    let is_in_environment = ["AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE"]
        .iter()
        .any(|name| variable(name).is_some());
    let (builder, key, source) = match key {
        // Skip the environment: a session token there would belong to a different key.
        Some(key) => (AmazonS3Builder::new(), Some(key), rotated),
        None if is_in_environment => (AmazonS3Builder::from_env(), None, None),
        None => {
            let source: KeySource = Box::new(move || profile_key(variable));
            (AmazonS3Builder::from_env(), source(), Some(source))
        }
    };
    let builder = configure(with_profile(builder, variable))
        .with_http_connector(UreqConnector::new())
        .with_retry(retries());
    let provider = |key: &AwsCredential| {
        let copy = AwsCredential {
            token: key.token.clone(),
            ..access_key(&key.key_id, &key.secret_key)
        };
        Arc::new(StaticCredentialProvider::new(copy)) as _
    };
    let mut credentials = match &key {
        Some(key) => provider(key),
        None => Arc::clone(builder.clone().build()?.credentials()),
    };
    if let Some(source) = source {
        credentials = rotating(key, credentials, source, move |key| {
            let lack = || "it has no access key for this store".to_owned();
            key.as_ref().map(provider).ok_or_else(lack)
        });
    }
    builder.with_credentials(credentials).build()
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

/// The settings that `aws configure` writes to `~/.aws`.
///
/// | File | Section | Settings read |
/// |---|---|---|
/// | `credentials` | `[NAME]` | `aws_access_key_id`, `aws_secret_access_key`, `aws_session_token` |
/// | `config` | `[default]`, `[profile NAME]` | the same, and those of [`with_profile`] |
fn profile(variable: impl Fn(&str) -> Option<String>) -> HashMap<String, String> {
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
    found
}

fn profile_key(variable: impl Fn(&str) -> Option<String>) -> Option<AwsCredential> {
    let mut found = profile(variable);
    Some(AwsCredential {
        key_id: found.remove("aws_access_key_id")?,
        secret_key: found.remove("aws_secret_access_key")?,
        token: found.remove("aws_session_token"),
    })
}

/// Adds the other settings of the profile. The environment takes precedence.
fn with_profile(
    mut builder: AmazonS3Builder,
    variable: impl Fn(&str) -> Option<String>,
) -> AmazonS3Builder {
    let mut found = profile(&variable);
    let mut take = |key: &str| found.remove(key);
    let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
    if let Some(region) = region.or_else(|| take("region")) {
        builder = builder.with_region(region);
    }
    if let Some(mode) = variable("AWS_CONDITIONAL_PUT") {
        builder = builder.with_config(AmazonS3ConfigKey::ConditionalPut, mode);
    }
    // Object Lock requires a checksum. SHA-256 is free, because the signature needs it anyway.
    let checksums = variable("AWS_REQUEST_CHECKSUM_CALCULATION")
        .or_else(|| take("request_checksum_calculation"));
    if !checksums.is_some_and(|mode| mode.eq_ignore_ascii_case("when_required"))
        && builder
            .get_config_value(&AmazonS3ConfigKey::Checksum)
            .is_none()
    {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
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

/// Where `gcloud` stores the default credentials, below the home directory.
const GCLOUD_FILE: &str = ".config/gcloud/application_default_credentials.json";

#[cfg(test)]
mod tests {
    use object_store::aws::AmazonS3ConfigKey::{Endpoint, Region};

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
            let variable = |name: &str| {
                let set = set.iter().chain(&home);
                let mut values = set.filter(|(set, _)| *set == name);
                values.next().map(|(_, value)| (*value).to_owned())
            };
            let builder = with_profile(AmazonS3Builder::new(), variable);
            let [region, endpoint] = [Region, Endpoint].map(|key| builder.get_config_value(&key));
            let key = profile_key(variable).unwrap();
            [Some(key.key_id), key.token, region, endpoint].map(Option::unwrap_or_default)
        };
        assert_eq!(found(&[]), ["A", "", "eu-west-1", ""]);
        let backup = ("AWS_PROFILE", "backup");
        assert_eq!(
            found(&[backup]),
            ["C", "E", "eu-north-1", "https://s3.here"]
        );
        let from_env = [backup, ("AWS_REGION", "x")];
        assert_eq!(found(&from_env), ["C", "E", "x", "https://s3.here"]);
    }
}
