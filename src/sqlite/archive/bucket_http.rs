//! Adapts the requests of `object_store` to the buckets that people use.
//!
//! * An upload to S3 carries `Content-MD5`. Object Lock needs some checksum, and Cloudflare R2
//!   rejects a part with SHA-256.
//! * If no region was given, a request is signed again for the one that the bucket names.
//! * A conditional write is repeated after status 409, with which nothing was stored.
//! * A response that no retry can change becomes [`Permanent`].

use std::sync::Arc;

use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::header::{AUTHORIZATION, IF_NONE_MATCH};
use http::{HeaderValue, Method, StatusCode};
use http_body_util::BodyExt as _;
use md5::{Digest as _, Md5};
use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use parking_lot::Mutex;

use crate::error::Permanent;
use crate::http::UreqConnector;

/// What the requests to one bucket need. It is also the connector of that bucket's client.
#[derive(Clone, Debug)]
pub(crate) enum Bucket {
    /// Google Cloud Storage, with the Cloud KMS key of new objects.
    Gcs(Option<HeaderValue>),
    S3(Arc<S3Bucket>),
}

#[derive(Debug)]
pub(crate) struct S3Bucket {
    pub(crate) credentials: AwsCredentialProvider,
    /// The region for which `object_store` addresses and signs its requests.
    pub(crate) region: String,
    /// The region that the bucket has named, unless one was given.
    pub(crate) found_region: Option<Mutex<String>>,
    pub(crate) sends_checksums: bool,
}

impl HttpConnector for Bucket {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Service {
            bucket: self.clone(),
            client: UreqConnector::new().connect(options)?,
        }))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the store has responded with 409 Conflict, because of a concurrent request")]
struct Conflict;

#[derive(Debug)]
struct Service {
    bucket: Bucket,
    client: HttpClient,
}

#[async_trait]
impl HttpService for Service {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_conditional = request.headers().contains_key(IF_NONE_MATCH);
        let response = match &self.bucket {
            Bucket::Gcs(key) => {
                if let Some(key) = key.clone().filter(|_| creates_object(&request)) {
                    request.headers_mut().insert(GCS_KEY, key);
                }
                self.client.execute(request).await?
            }
            Bucket::S3(bucket) => bucket.execute(&self.client, request).await?,
        };
        let status = response.status();
        if is_conditional && status == StatusCode::CONFLICT {
            // This kind is retried. `object_store` would report that the object exists.
            return Err(HttpError::new(HttpErrorKind::Request, Conflict));
        }
        if !PERMANENT.contains(&status) {
            return Ok(response);
        }
        let (parts, body) = response.into_parts();
        let bytes = body.bytes().await?;
        let body = String::from_utf8_lossy(&bytes).into_owned();
        if TRANSIENT_CODES.iter().any(|code| body.contains(code)) {
            return Ok(HttpResponse::from_parts(parts, bytes.into()));
        }
        let cause = Permanent { status, body };
        Err(HttpError::new(HttpErrorKind::Unknown, cause))
    }
}

impl S3Bucket {
    async fn execute(
        &self,
        client: &HttpClient,
        mut request: HttpRequest,
    ) -> Result<HttpResponse, HttpError> {
        let headers = request.headers();
        // Only `object_store` can sign for a session of S3 Express.
        if !headers.contains_key(AUTHORIZATION) || headers.contains_key("x-amz-s3session-token") {
            return client.execute(request).await;
        }
        if self.sends_checksums && request.method() == Method::PUT {
            let checksum = md5_of(&request).await?;
            request.headers_mut().insert("content-md5", checksum);
        }
        let Some(found) = &self.found_region else {
            return client
                .execute(self.sign(request, &self.region).await?)
                .await;
        };
        let tried = found.lock().clone();
        let response = client.execute(self.sign(request.clone(), &tried).await?);
        let response = response.await?;
        let Some(region) = named_region(&response).filter(|region| *region != tried) else {
            return Ok(response);
        };
        tracing::info!(region, "found the region of the bucket");
        region.clone_into(&mut found.lock());
        client.execute(self.sign(request, region).await?).await
    }

    /// Addresses the request to `region`, and signs it with all its headers.
    async fn sign(&self, mut request: HttpRequest, region: &str) -> Result<HttpRequest, HttpError> {
        let failed = |error| HttpError::new(HttpErrorKind::Unknown, error);
        let host = |region| format!(".{region}.amazonaws.com/");
        let url = request.uri().to_string();
        let url = url.replacen(&host(self.region.as_str()), &host(region), 1);
        *request.uri_mut() = url
            .parse()
            .expect("a region is a valid part of a host name");
        request.headers_mut().remove(AUTHORIZATION);
        let digest = payload_digest(&request);
        let credential = self.credentials.get_credential().await.map_err(failed)?;
        AwsAuthorizer::new(&credential, "s3", region)
            .with_sign_payload(digest.is_some())
            .try_authorize(&mut request, digest.as_deref())
            .map_err(failed)?;
        Ok(request)
    }
}

/// Whether the request starts an object, as opposed to adding a part.
fn creates_object(request: &HttpRequest) -> bool {
    match (request.method(), request.uri().query()) {
        (&Method::PUT, query) => query.is_none_or(str::is_empty),
        (&Method::POST, Some(query)) => query.starts_with("uploads"),
        _ => false,
    }
}

async fn md5_of(request: &HttpRequest) -> Result<HeaderValue, HttpError> {
    let mut body = request.body().clone();
    let mut md5 = Md5::new();
    while let Some(frame) = body.frame().await {
        md5.update(frame?.into_data().unwrap_or_default());
    }
    Ok(HeaderValue::try_from(BASE64_STANDARD.encode(md5.finalize())).expect("Base64 is ASCII"))
}

/// The SHA-256 of the body, which `object_store` has computed for its own signature.
fn payload_digest(request: &HttpRequest) -> Option<Vec<u8>> {
    let digits = request.headers().get("x-amz-content-sha256")?;
    let byte = |pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
    digits.as_bytes().chunks(2).map(byte).collect()
}

/// The region in the response to a request that was sent to, or signed for, another one.
fn named_region(response: &HttpResponse) -> Option<&str> {
    let region = response.headers().get("x-amz-bucket-region")?.to_str();
    let is_label = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    region
        .ok()
        .filter(|region| !response.status().is_success() && region.bytes().all(is_label))
}

const GCS_KEY: &str = "x-goog-encryption-kms-key-name";
/// `object_store` has errors of their own for 401, 403, 404, 409 and 412.
const PERMANENT: [StatusCode; 6] = [
    StatusCode::MOVED_PERMANENTLY,
    StatusCode::BAD_REQUEST,
    StatusCode::METHOD_NOT_ALLOWED,
    StatusCode::LENGTH_REQUIRED,
    StatusCode::PAYLOAD_TOO_LARGE,
    StatusCode::NOT_IMPLEMENTED,
];
/// The errors with status 400 that a bad connection or an old token causes.
const TRANSIENT_CODES: [&str; 6] = [
    "BadDigest",
    "ExpiredToken",
    "IncompleteBody",
    "RequestTimeout",
    "TokenRefreshRequired",
    "XAmzContentSHA256Mismatch",
];
