//! Fakes of the key-value APIs of Consul and etcd.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls::ServerConfig;
use serde_json::{Value, json};
use wal_tests::certificates::CertificateAuthority;
use wal_tests::ports;

use crate::discovery::web::{self, Reply, Request};

/// The store to imitate.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Consul,
    Etcd,
}

/// A store with one user.
pub(crate) struct Store {
    kind: Kind,
    port: u16,
    keys: Arc<Mutex<Keys>>,
    tls: Option<Arc<ServerConfig>>,
    requires_basic_auth: bool,
}

/// Values with their creation and modification revisions.
#[derive(Default)]
struct Keys {
    revision: u64,
    by_name: BTreeMap<String, (Vec<u8>, u64, u64)>,
}

impl Keys {
    fn put(&mut self, name: &str, value: Vec<u8>) {
        self.revision += 1;
        let created = self
            .by_name
            .get(name)
            .map_or(self.revision, |(_, created, _)| *created);
        self.by_name
            .insert(name.to_owned(), (value, created, self.revision));
    }
}

/// The token or password that the stores require.
pub(crate) const SECRET: &str = "the right secret";
pub(crate) const NAME: &str = "root";

impl Store {
    /// Creates a store without starting it.
    pub(crate) fn new(kind: Kind) -> Self {
        Self {
            kind,
            port: ports::reserve(1)[0],
            keys: Arc::default(),
            tls: None,
            requires_basic_auth: false,
        }
    }

    /// Creates a store that requires TLS and a client certificate from `authority`.
    pub(crate) fn with_tls(kind: Kind, authority: &CertificateAuthority) -> Self {
        Self {
            tls: Some(authority.server()),
            ..Self::new(kind)
        }
    }

    /// Creates a Consul store behind a proxy that requires basic authentication.
    pub(crate) fn with_basic_auth() -> Self {
        Self {
            requires_basic_auth: true,
            ..Self::new(Kind::Consul)
        }
    }

    pub(crate) fn start(&self) {
        let (kind, keys) = (self.kind, Arc::clone(&self.keys));
        let requires_basic_auth = self.requires_basic_auth;
        let respond = move |request: &Request| match kind {
            Kind::Consul if requires_basic_auth => {
                let login = STANDARD.encode(format!("{NAME}:{SECRET}"));
                let given = request.headers.get("authorization");
                if given != Some(&format!("Basic {login}")) {
                    return (401, "who are you?".to_owned());
                }
                consul(&mut keys.lock().unwrap(), request)
            }
            Kind::Consul => consul(&mut keys.lock().unwrap(), request),
            Kind::Etcd => etcd(&mut keys.lock().unwrap(), request),
        };
        web::serve(self.port, self.tls.clone(), Arc::new(respond));
    }

    /// Returns `--disco-mode` and `--disco-config` with the correct or a wrong secret.
    pub(crate) fn flags(&self, secret_is_right: bool) -> [String; 4] {
        let secret = if secret_is_right {
            SECRET
        } else {
            "a wrong secret"
        };
        self.flags_with(|config| match self.kind {
            Kind::Consul => config["token"] = json!(secret),
            Kind::Etcd => config["password"] = json!(secret),
        })
    }

    /// Returns the flags with the correct secret, after `change` has edited the configuration.
    pub(crate) fn flags_with(&self, change: impl FnOnce(&mut Value)) -> [String; 4] {
        let address = format!("127.0.0.1:{}", self.port);
        let (mode, mut config) = match self.kind {
            Kind::Consul => (
                "consul-kv",
                json!({ "address": address, "token": SECRET, "datacenter": "dc1" }),
            ),
            Kind::Etcd => (
                "etcd-kv",
                // The first endpoint is unreachable.
                json!({
                    "endpoints": ["127.0.0.1:9", address],
                    "username": NAME,
                    "password": SECRET,
                }),
            ),
        };
        change(&mut config);
        ["-disco-mode", mode, "-disco-config", &config.to_string()].map(str::to_owned)
    }

    /// Returns the name of the leader key.
    pub(crate) fn key(&self) -> &'static str {
        match self.kind {
            Kind::Consul => "rqlite/leader",
            Kind::Etcd => "/rqlite/leader",
        }
    }

    /// Returns the value of the leader key.
    pub(crate) fn leader(&self) -> Option<Value> {
        let keys = self.keys.lock().unwrap();
        let (value, _, _) = keys.by_name.get(self.key())?;
        Some(serde_json::from_slice(value).unwrap())
    }

    /// Sets the leader key directly.
    pub(crate) fn set_leader(&self, value: &Value) {
        let value = value.to_string().into_bytes();
        self.keys.lock().unwrap().put(self.key(), value);
    }
}

/// `/v1/kv/...` with `cas`.
fn consul(keys: &mut Keys, request: &Request) -> Reply {
    if request.headers.get("x-consul-token").map(String::as_str) != Some(SECRET) {
        return (403, "ACL not found".to_owned());
    }
    if request.query.get("dc").map(String::as_str) != Some("dc1") {
        return (500, "No path to datacenter".to_owned());
    }
    let Some(name) = request.path.strip_prefix("/v1/kv/") else {
        return (404, String::new());
    };
    let found = keys.by_name.get(name);
    match request.method.as_str() {
        "GET" => match found {
            None => (404, String::new()),
            Some((value, created, changed)) => {
                let pair = json!([{
                    "LockIndex": 0, "Key": name, "Flags": 0, "Value": STANDARD.encode(value),
                    "CreateIndex": created, "ModifyIndex": changed,
                }]);
                (200, pair.to_string())
            }
        },
        "PUT" => {
            // `cas=0` requires a missing key; any other value must equal the modification index.
            let wanted = request
                .query
                .get("cas")
                .map(|cas| cas.parse::<u64>().unwrap());
            let changed = found.map_or(0, |(_, _, changed)| *changed);
            if wanted.is_some_and(|wanted| wanted != changed) {
                return (200, "false\n".to_owned());
            }
            keys.put(name, request.body.clone());
            (200, "true\n".to_owned())
        }
        _ => (405, String::new()),
    }
}

/// Builds an etcd error response with a gRPC status code.
fn etcd_error(status: u16, error: &str, code: u32) -> Reply {
    let body = json!({ "error": error, "code": code, "message": error });
    (status, body.to_string())
}

/// The JSON gateway of etcd's v3 API: keys and values are base64, numbers are strings, and false or
/// zero fields are omitted.
fn etcd(keys: &mut Keys, request: &Request) -> Reply {
    let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
    let header = json!({ "cluster_id": "1", "member_id": "1", "raft_term": "2" });
    if request.path == "/v3/auth/authenticate" {
        if body["name"] != NAME || body["password"] != SECRET {
            let error = "etcdserver: authentication failed, invalid user ID or password";
            return etcd_error(400, error, 3);
        }
        return (
            200,
            json!({ "header": header, "token": "token.1" }).to_string(),
        );
    }
    if request.headers.get("authorization").map(String::as_str) != Some("token.1") {
        return etcd_error(401, "etcdserver: invalid auth token", 16);
    }
    let text = |value: &Value| {
        let decoded = STANDARD.decode(value.as_str().unwrap_or_default());
        String::from_utf8(decoded.unwrap()).unwrap()
    };
    let put = |keys: &mut Keys, put: &Value| {
        keys.put(&text(&put["key"]), text(&put["value"]).into_bytes());
    };
    match request.path.as_str() {
        "/v3/kv/range" => {
            let name = text(&body["key"]);
            let Some((value, created, changed)) = keys.by_name.get(&name) else {
                return (200, json!({ "header": header }).to_string());
            };
            let found = json!({
                "header": header, "count": "1",
                "kvs": [{
                    "key": STANDARD.encode(name), "value": STANDARD.encode(value),
                    "create_revision": created.to_string(), "mod_revision": changed.to_string(),
                }],
            });
            (200, found.to_string())
        }
        "/v3/kv/put" => {
            put(keys, &body);
            (200, json!({ "header": header }).to_string())
        }
        "/v3/kv/txn" => {
            let compare = &body["compare"][0];
            assert_eq!(
                (
                    &compare["target"],
                    body["compare"].as_array().unwrap().len()
                ),
                (&json!("CREATE"), 1),
                "this fake supports only a single CREATE comparison"
            );
            let created = keys
                .by_name
                .get(&text(&compare["key"]))
                .map_or(0, |(_, created, _)| *created);
            if compare["createRevision"].as_str().unwrap_or("0") != created.to_string() {
                return (200, json!({ "header": header }).to_string());
            }
            for operation in body["success"].as_array().unwrap() {
                put(keys, &operation["requestPut"]);
            }
            (
                200,
                json!({ "header": header, "succeeded": true }).to_string(),
            )
        }
        _ => etcd_error(404, "Not Found", 5),
    }
}
