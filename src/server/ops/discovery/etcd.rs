//! Stores the leader key in etcd as `/<disco-key>/leader`, using the JSON gateway of the v3 API.
//!
//! | Field | Default | Notes |
//! |---|---|---|
//! | `endpoints` | `["localhost:2379"]` | tried in order until one responds |
//! | `username`, `password` | none | also as `"auth": {"username", "password"}` |
//! | `tls_config` | none | `ca_file`, `cert_file`, `key_file`, `insecure_skip_verify` |
//!
//! An endpoint without an `http://` or `https://` prefix uses HTTPS if `tls_config` is set, and
//! HTTP otherwise.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::config::{self, Credentials, Tls};
use super::error::{DiscoveryError, StoreError};
use super::http_client::{HttpClient, Response, unexpected_response};
use super::registry::{Entry, Store};

#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Config {
    endpoints: Vec<String>,
    username: Option<String>,
    password: Option<String>,
    auth: Option<Credentials>,
    tls_config: Option<Tls>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            endpoints: vec!["localhost:2379".to_owned()],
            username: None,
            password: None,
            auth: None,
            tls_config: None,
        }
    }
}

/// An etcd client.
pub(super) struct Etcd {
    client: HttpClient,
    endpoints: Vec<String>,
    /// The leader key, base64-encoded.
    key: String,
    credentials: Option<Credentials>,
    /// The cached authentication token.
    token: Mutex<Option<String>>,
}

/// Omits the credentials.
impl std::fmt::Debug for Etcd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Etcd")
            .field("endpoints", &self.endpoints)
            .finish_non_exhaustive()
    }
}

impl Etcd {
    pub(super) fn new(text: &str, key: &str) -> Result<Self, DiscoveryError> {
        let config: Config = config::parse(text)?;
        if config.endpoints.is_empty() {
            return Err(DiscoveryError::NoEndpoints);
        }
        let scheme = if config.tls_config.is_some() {
            "https"
        } else {
            "http"
        };
        let url = |endpoint: &String| {
            let endpoint = endpoint.trim_end_matches('/');
            if endpoint.contains("://") {
                endpoint.to_owned()
            } else {
                format!("{scheme}://{endpoint}")
            }
        };
        let credentials = config.auth.or_else(|| {
            config.username.map(|username| Credentials {
                username,
                password: config.password.unwrap_or_default(),
            })
        });
        let key = format!("/{}/leader", key.trim_matches('/'));
        Ok(Self {
            client: HttpClient::new(config.tls_config.as_ref())?,
            endpoints: config.endpoints.iter().map(url).collect(),
            key: STANDARD.encode(key),
            credentials: credentials.filter(|credentials| !credentials.username.is_empty()),
            token: Mutex::default(),
        })
    }

    /// Sends a request to the first endpoint that responds, authenticating as needed.
    fn post(&self, path: &'static str, request: &Value) -> Result<Value, StoreError> {
        let mut response = self.send(path, request, self.token()?.as_deref())?;
        // Tokens expire after a few minutes, or when the issuing etcd server restarts.
        if self.credentials.is_some() && response.0 == 401 {
            *self.cached_token() = None;
            response = self.send(path, request, self.token()?.as_deref())?;
        }
        if response.0 != 200 {
            return Err(unexpected_response(path, &response));
        }
        serde_json::from_slice(&response.1).map_err(|source| StoreError::InvalidJson {
            request: path,
            source,
        })
    }

    fn send(
        &self,
        path: &str,
        request: &Value,
        token: Option<&str>,
    ) -> Result<Response, StoreError> {
        let mut headers = vec![("Content-Type", "application/json".to_owned())];
        headers.extend(token.map(|token| ("Authorization", token.to_owned())));
        let mut failure = StoreError::NoEndpoints;
        for endpoint in &self.endpoints {
            let url = format!("{endpoint}{path}");
            match self
                .client
                .request("POST", &url, &headers, request.to_string().into_bytes())
            {
                Ok(response) => return Ok(response),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    fn token(&self) -> Result<Option<String>, StoreError> {
        let Some(credentials) = &self.credentials else {
            return Ok(None);
        };
        if let Some(token) = &*self.cached_token() {
            return Ok(Some(token.clone()));
        }
        let request = json!({ "name": credentials.username, "password": credentials.password });
        let response = self.send("/v3/auth/authenticate", &request, None)?;
        let body: Value = serde_json::from_slice(&response.1).unwrap_or_default();
        match body["token"].as_str().filter(|_| response.0 == 200) {
            Some(token) => {
                *self.cached_token() = Some(token.to_owned());
                Ok(Some(token.to_owned()))
            }
            None => Err(unexpected_response("authentication", &response)),
        }
    }

    fn cached_token(&self) -> parking_lot::MutexGuard<'_, Option<String>> {
        self.token.lock()
    }

    fn put(&self, entry: &Entry) -> Value {
        json!({ "key": self.key, "value": STANDARD.encode(entry.to_json()) })
    }
}

impl Store for Etcd {
    fn mode(&self) -> &'static str {
        "etcd-kv"
    }

    fn get(&self) -> Result<Option<Entry>, StoreError> {
        let body = self.post("/v3/kv/range", &json!({ "key": self.key }))?;
        let Some(value) = body["kvs"][0]["value"].as_str() else {
            return Ok(None);
        };
        let value = STANDARD.decode(value)?;
        Entry::from_json(&value).map(Some)
    }

    fn create(&self, entry: &Entry) -> Result<bool, StoreError> {
        // A create revision of 0 means that the key does not exist.
        let request = json!({
            "compare": [{ "key": self.key, "target": "CREATE", "createRevision": "0" }],
            "success": [{ "requestPut": self.put(entry) }],
        });
        let body = self.post("/v3/kv/txn", &request)?;
        Ok(body["succeeded"] == true)
    }

    fn set(&self, entry: &Entry) -> Result<(), StoreError> {
        self.post("/v3/kv/put", &self.put(entry)).map(drop)
    }
}
