//! Resolves the endpoint, the region and the credentials of an S3 bucket, for the archive and for
//! automatic backups alike.
//!
//! | Setting | Its sources, of which the first one counts |
//! |---|---|
//! | endpoint | the location, `AWS_ENDPOINT_URL_S3`, `AWS_ENDPOINT_URL`, the profile, Amazon |
//! | region | the location, `AWS_REGION`, `AWS_DEFAULT_REGION`, the profile, the bucket |
//! | credentials | the location, the environment, the profile, the machine's role |

use std::fmt;
use std::sync::Arc;

use object_store::StaticCredentialProvider;
use object_store::aws::{
    AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider,
};
use parking_lot::Mutex;
use url::{Host, Url};

use crate::address::without_user;
use crate::aws_profile::{Profile, ProfileError};
use crate::bucket_http::{Bucket, S3Bucket};
use crate::http::UreqConnector;
use crate::providers::retries;
use crate::rotation::rotating;

/// What a URL or the file of `--auto-backup` says about a bucket.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct S3Location {
    /// The name of the bucket.
    pub bucket: String,
    /// The URL of an S3-compatible store.
    pub endpoint: Option<String>,
    /// The region.
    pub region: Option<String>,
    /// The ID and the secret of an access key.
    pub key: Option<(String, String)>,
    /// Whether the bucket's name is in the path, or in the host name. By default it is in the
    /// host name only at Amazon.
    pub is_path_style: Option<bool>,
    /// The server-side encryption of new objects, and its KMS key.
    pub encryption: Option<(String, Option<String>)>,
}

/// Why a location and the environment do not lead to one bucket.
#[derive(Debug, thiserror::Error)]
pub(crate) enum S3Error {
    #[error(
        "it names the endpoint {given}, but {variable} is {other}; remove the one that is wrong. \
         Version 0.6.0 has preferred only AWS_ENDPOINT_URL_S3 to the location"
    )]
    Conflict {
        given: String,
        variable: &'static str,
        other: String,
    },
    #[error(
        "it has its own access key and names no endpoint, but {variable} is {other}; name that \
         endpoint, or unset the variable to use Amazon S3, as version 0.6.0 has done"
    )]
    Unnamed {
        variable: &'static str,
        other: String,
    },
    #[error("the AWS profile has `services`, which Wallaby does not read; name the endpoint")]
    Services,
    #[error("the endpoint {0} must be an http:// or https:// URL")]
    Endpoint(String),
    #[error(transparent)]
    Profile(#[from] ProfileError),
    #[error(transparent)]
    Client(#[from] object_store::Error),
}

/// Returns the current access key of a source, unless that has none at the moment.
pub(crate) type KeySource = Arc<dyn Fn() -> Option<AwsCredential> + Send + Sync>;

/// A location with all that the environment adds to it.
pub(crate) struct Resolved {
    location: S3Location,
    endpoint: Option<Url>,
    region: Option<String>,
    credentials: Credentials,
    sends_checksums: bool,
}

enum Credentials {
    Given(AwsCredential),
    Environment,
    Profile(String, AwsCredential),
    Role,
}

impl S3Location {
    pub(crate) fn access_key(&self) -> Option<AwsCredential> {
        let (key_id, secret_key) = self.key.clone()?;
        Some(AwsCredential {
            key_id,
            secret_key,
            token: None,
        })
    }

    /// Completes the location from the process's environment and profile.
    pub(crate) fn resolve(&self) -> Result<Resolved, S3Error> {
        self.resolve_with(variable)
    }

    fn resolve_with(&self, variable: impl Fn(&str) -> Option<String>) -> Result<Resolved, S3Error> {
        let profile = Profile::read(&variable);
        let first = |names: &[&'static str]| {
            let mut names = names.iter();
            names.find_map(|name| Some((*name, variable(name)?)))
        };
        let set = first(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]);
        // A key belongs to one store, which need not be that of the environment's key.
        if let (Some(_), None, Some((variable, other))) = (&self.key, &self.endpoint, &set) {
            let other = without_user(other);
            return Err(S3Error::Unnamed { variable, other });
        }
        let endpoint = (self.endpoint.clone())
            .or_else(|| Some(set.clone()?.1))
            .or_else(|| profile.get("endpoint_url").filter(|_| self.key.is_none()));
        if endpoint.is_none() && self.key.is_none() && profile.get("services").is_some() {
            return Err(S3Error::Services);
        }
        let endpoint = endpoint.as_deref().map(parse_endpoint).transpose()?;
        if let (Some(given), Some((variable, other))) = (&endpoint, set)
            && parse_endpoint(&other).ok().as_ref() != Some(given)
        {
            return Err(S3Error::Conflict {
                given: text_of(given),
                variable,
                other: without_user(&other),
            });
        }
        let region = (self.region.clone())
            .or_else(|| Some(first(&["AWS_REGION", "AWS_DEFAULT_REGION"])?.1))
            .or_else(|| profile.get("region"));
        let checksums = variable("AWS_REQUEST_CHECKSUM_CALCULATION")
            .or_else(|| profile.get("request_checksum_calculation"));
        let credentials = match self.access_key() {
            Some(key) => Credentials::Given(key),
            None if first(&["AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE"]).is_some() => {
                Credentials::Environment
            }
            None => {
                let name = profile.name.clone();
                let key = profile.into_key()?;
                key.map_or(Credentials::Role, |key| Credentials::Profile(name, key))
            }
        };
        Ok(Resolved {
            location: self.clone(),
            endpoint,
            region,
            credentials,
            sends_checksums: !checksums.is_some_and(|it| it.eq_ignore_ascii_case("when_required")),
        })
    }
}

impl Resolved {
    /// Creates a client. `rotated` supplies the successors of a key that the location has. With
    /// `has_slash`, all object keys begin with a slash, which `object_store` would drop.
    pub(crate) fn client(
        &self,
        rotated: Option<KeySource>,
        has_slash: bool,
    ) -> Result<AmazonS3, S3Error> {
        let region = self.region.as_deref().unwrap_or(FIRST_REGION);
        let mut builder = self.addressed(has_slash).with_region(region);
        if let Some((algorithm, key)) = self.location.encryption.clone() {
            builder = builder.with_config("server_side_encryption".parse()?, algorithm);
            if let Some(key) = key {
                builder = builder.with_config("sse_kms_key_id".parse()?, key);
            }
        }
        let credentials = self.credentials(&builder, rotated)?;
        let bucket = Bucket::S3(Arc::new(S3Bucket {
            credentials: Arc::clone(&credentials),
            region: region.to_owned(),
            found_region: self.region.is_none().then(|| Mutex::new(region.to_owned())),
            sends_checksums: self.sends_checksums,
        }));
        let builder = builder.with_http_connector(bucket);
        Ok(builder.with_credentials(credentials).build()?)
    }

    fn addressed(&self, has_slash: bool) -> AmazonS3Builder {
        let S3Location {
            bucket,
            is_path_style,
            ..
        } = &self.location;
        let slash = if has_slash { "/" } else { "" };
        let builder = AmazonS3Builder::from_env()
            .with_retry(retries())
            .with_bucket_name(format!("{bucket}{slash}"));
        // A certificate for `*.HOST` does not cover a name with dots.
        let is_label = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        let can_be_host = bucket.bytes().all(is_label);
        let Some(endpoint) = &self.endpoint else {
            let is_in_host = can_be_host && !has_slash && *is_path_style != Some(true);
            return builder.with_virtual_hosted_style_request(is_in_host);
        };
        let is_in_host = can_be_host
            && *is_path_style == Some(false)
            && matches!(endpoint.host(), Some(Host::Domain(_)));
        let mut url = text_of(endpoint);
        if is_in_host {
            url = url.replacen("://", &format!("://{bucket}."), 1) + slash;
        }
        builder
            .with_allow_http(endpoint.scheme() == "http")
            .with_virtual_hosted_style_request(is_in_host)
            .with_config(AmazonS3ConfigKey::S3Endpoint, url)
    }

    fn credentials(
        &self,
        builder: &AmazonS3Builder,
        rotated: Option<KeySource>,
    ) -> Result<AwsCredentialProvider, S3Error> {
        let of_profile: KeySource = Arc::new(|| Profile::read(variable).into_key().ok()?);
        let (key, source) = match &self.credentials {
            Credentials::Given(key) => (Some(key), rotated),
            Credentials::Environment => (None, None),
            Credentials::Profile(_, key) => (Some(key), Some(of_profile)),
            Credentials::Role => (None, Some(of_profile)),
        };
        let initial = match key {
            Some(key) => provider(key),
            None => {
                let builder = builder.clone().with_http_connector(UreqConnector::new());
                Arc::clone(builder.build()?.credentials())
            }
        };
        let Some(source) = source else {
            return Ok(initial);
        };
        let lack = || "it has no access key for this store".to_owned();
        let build = move |key: &Option<AwsCredential>| key.as_ref().map(provider).ok_or_else(lack);
        Ok(rotating(key.map(copy), initial, move || source(), build))
    }
}

/// Names no secret.
impl fmt::Display for Resolved {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.endpoint {
            Some(endpoint) => write!(out, "endpoint {}", text_of(endpoint))?,
            None => out.write_str("Amazon S3")?,
        }
        match &self.region {
            Some(region) => write!(out, ", region {region}")?,
            None => out.write_str(", the bucket's region")?,
        }
        match &self.credentials {
            Credentials::Given(_) => out.write_str(", the access key of the location"),
            Credentials::Environment => out.write_str(", credentials from the environment"),
            Credentials::Profile(name, _) => write!(out, ", credentials of the profile {name}"),
            Credentials::Role => out.write_str(", the machine's role"),
        }
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Drops a password, which would only leak into error messages, because requests are signed.
fn parse_endpoint(text: &str) -> Result<Url, S3Error> {
    let text = without_user(text);
    let url = Url::parse(text.trim_end_matches('/')).ok();
    let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
    url.ok_or(S3Error::Endpoint(text))
}

fn text_of(endpoint: &Url) -> String {
    endpoint.as_str().trim_end_matches('/').to_owned()
}

fn copy(key: &AwsCredential) -> AwsCredential {
    AwsCredential {
        key_id: key.key_id.clone(),
        secret_key: key.secret_key.clone(),
        token: key.token.clone(),
    }
}

fn provider(key: &AwsCredential) -> AwsCredentialProvider {
    Arc::new(StaticCredentialProvider::new(copy(key)))
}

/// The region to try first. Amazon names the right one there, and most other stores accept it.
const FIRST_REGION: &str = "us-east-1";

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn each_setting_has_one_source() {
        let home = tempfile::tempdir().unwrap();
        let aws = home.path().join(".aws");
        fs::create_dir(&aws).unwrap();
        let config = "\u{feff}[default]\r\nregion = eu-west-1\r\n\
            [profile backup]\nREGION=eu-north-1 # near\ns3 =\n  region = none\n\
            endpoint_url = https://s3.here\n[profile sso]\nsso_session = a\n[profile bare]\n";
        let credentials = "# mine\n[default]\naws_access_key_id = A\naws_secret_access_key = B\n\
            [backup]\naws_access_key_id=C\naws_secret_access_key=D=\n\
            [half]\naws_access_key_id=E\n";
        fs::write(aws.join("config"), config).unwrap();
        fs::write(aws.join("credentials"), credentials).unwrap();
        let (s3, any) = (
            "AWS_ENDPOINT_URL_S3=https://a",
            "AWS_ENDPOINT_URL=https://b",
        );
        let both = &*format!("{s3} {any}");
        for (endpoint, variables, expected) in [
            (
                "",
                "",
                "S3, region eu-west-1, credentials of the profile def",
            ),
            ("", "AWS_PROFILE=backup", "//s3.here, region eu-north-1,"),
            (
                "",
                "AWS_REGION=x AWS_ACCESS_KEY_ID=a",
                "x, credentials from",
            ),
            (
                "",
                "AWS_PROFILE=bare",
                "bucket's region, the machine's role",
            ),
            ("", "AWS_PROFILE=sso", "through `sso_session`"),
            ("", "AWS_PROFILE=typo", "is in no file"),
            ("", "AWS_PROFILE=half", "needs both"),
            ("", both, "endpoint https://a,"),
            ("https://A:443/", both, "endpoint https://a,"),
            ("https://c", "AWS_PROFILE=backup", "endpoint https://c,"),
            ("https://c", s3, "c, but AWS_ENDPOINT_URL_S3 is https://a"),
            ("https://c", any, "c, but AWS_ENDPOINT_URL is https://b"),
        ] {
            let variables = format!("{variables} HOME={}", home.path().display());
            let variable = |name: &str| {
                let mut pairs = variables.split(' ').filter_map(|it| it.split_once('='));
                pairs.find(|it| it.0 == name).map(|it| it.1.to_owned())
            };
            let location = S3Location {
                endpoint: Some(endpoint.to_owned()).filter(|it| !it.is_empty()),
                ..S3Location::default()
            };
            let resolved = location.resolve_with(variable);
            let shown = resolved.map_or_else(|error| error.to_string(), |it| it.to_string());
            assert!(shown.contains(expected), "{variables}: {shown}");
        }
    }

    #[test]
    fn own_key_is_not_sent_to_the_endpoint_of_the_environment() {
        let location = S3Location {
            key: Some(Default::default()),
            ..S3Location::default()
        };
        let variable = |name: &str| (name == "AWS_ENDPOINT_URL_S3").then(|| "https://a".into());
        let resolved = location.resolve_with(variable);
        assert!(matches!(resolved, Err(S3Error::Unnamed { .. })));
    }
}
