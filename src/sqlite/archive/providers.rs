//! Client builders for Google Cloud Storage and Azure. Like the providers' own tools, they take
//! credentials from the environment, from configuration files or from the instance metadata
//! service.

use std::env;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::{GoogleCloudStorage, GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{BackoffConfig, Result, RetryConfig};

use crate::bucket_http::Bucket;
use crate::http::UreqConnector;
use crate::rotation::rotating;

/// A client for Google Cloud Storage. `configure` names the bucket, and `kms_key` encrypts new
/// objects.
pub(crate) fn gcs(
    kms_key: Option<HeaderValue>,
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
    let read =
        move || wallaby_text::read(&file).map_err(|error| format!("{}: {error}", file.display()));
    let template = builder.clone();
    let build = move || Ok(Arc::clone(template.clone().build()?.credentials()));
    let credentials = rotating(read(), build()?, read, move |content| {
        content.as_ref().map_err(String::clone)?;
        build().map_err(|error: object_store::Error| error.to_string())
    });
    let builder = builder.with_http_connector(Bucket::Gcs(kms_key));
    builder.with_credentials(credentials).build()
}

pub(crate) fn azure() -> MicrosoftAzureBuilder {
    let builder = MicrosoftAzureBuilder::from_env();
    builder
        .with_http_connector(UreqConnector::new())
        .with_retry(retries())
}

/// Ten retries within three seconds, so that health checks learn of a failure promptly. There is no
/// overall timeout, because it would also stop a long download from resuming.
pub(crate) fn retries() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            max_backoff: Duration::from_millis(300),
            ..BackoffConfig::default()
        },
        retry_timeout: Duration::from_secs(24 * 3600),
        ..RetryConfig::default()
    }
}

/// Where `gcloud` stores the default credentials, below the home directory.
const GCLOUD_FILE: &str = ".config/gcloud/application_default_credentials.json";
