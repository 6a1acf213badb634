//! Runs SeaweedFS, a real S3 server, with one bucket named `bucket` that has Object Lock.
//!
//! SeaweedFS enforces signatures, policies and locks. It has no cold storage, does not insist on a
//! checksum and reads its keys only once, so nginx stands in front of it and gives Amazon's
//! responses for those cases.

use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::cluster::ProcessCluster;
use crate::nginx::Nginx;
use crate::ports;
use crate::s3::Server;
use crate::third_party::{NO_PROXIES, Setup};

/// A running server. Each access key has the secret `secret`, and anonymous requests may do
/// anything.
pub struct Seaweed {
    _server: Server,
    proxy: Nginx,
    /// The bucket's URL, without nginx.
    bucket: String,
    agent: ureq::Agent,
    ports: Vec<u16>,
    setup: Setup,
}

impl Seaweed {
    /// Starts the server with the keys `operator`, `node` and `successor`. `None` means that the
    /// test is skipped.
    ///
    /// # Panics
    ///
    /// If the server does not start.
    #[must_use]
    pub fn start(cluster: &mut ProcessCluster) -> Option<Self> {
        let setup = Setup::new("SeaweedFS");
        if !setup.has(&[&["weed", "version"]]) || !Nginx::is_installed() {
            return None;
        }
        write_keys(&setup);
        let ports = ports::reserve(8);
        let mut command = Command::new("weed");
        command.current_dir(setup.path("")).args(FLAGS.split(' '));
        for (service, ports) in SERVICES.iter().zip(ports.chunks(2)) {
            command.arg(format!("-{service}.port={}", ports[0]));
            command.arg(format!("-{service}.port.grpc={}", ports[1]));
        }
        let child = command
            .envs(NO_PROXIES)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let server = Server(child.expect("SeaweedFS is installed"));
        let (port, dir) = (ports[0], setup.path("").display().to_string());
        let proxy = Nginx::start_with(cluster, |address| {
            format!(
                "server {{ listen {address}; client_max_body_size 0;
                   set $upload $request_method$http_content_md5$http_x_amz_checksum_sha256;
                   if ($upload = PUT) {{ return 400 '<Error><Code>InvalidRequest</Code></Error>'; }}
                   if ($http_authorization ~ 'Credential=([a-z]+)') {{ set $key $1; }}
                   if (-f {dir}/revoked-$key) {{
                     return 403 '<Error><Code>InvalidAccessKeyId</Code></Error>'; }}
                   if (-f {dir}/cold/$request_method$uri) {{
                     return 403 '<Error><Code>InvalidObjectState</Code></Error>'; }}
                   location / {{ proxy_pass http://127.0.0.1:{port}; proxy_buffering off;
                     proxy_http_version 1.1; proxy_set_header Host $http_host; }} }}"
            )
        });
        let this = Self {
            _server: server,
            proxy,
            bucket: format!("http://127.0.0.1:{port}/bucket"),
            agent: ureq::Agent::config_builder().proxy(None).build().into(),
            ports,
            setup,
        };
        let started = Instant::now();
        let create = || this.agent.put(&this.bucket).header(LOCK_HEADER, "true");
        while let Err(error) = create().send_empty() {
            assert!(started.elapsed() < Duration::from_secs(120), "{error}");
            std::thread::sleep(Duration::from_millis(100));
        }
        this.configure("object-lock", LOCK);
        Some(this)
    }

    /// The URL of the S3 API.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.proxy.address())
    }

    /// Revokes an access key.
    ///
    /// # Panics
    ///
    /// If that fails.
    pub fn revoke(&self, id: &str) {
        fs::write(self.setup.path(&format!("revoked-{id}")), "").expect("failed to revoke");
    }

    /// Denies an action, such as `DeleteObject`, on a pattern of keys. Earlier denials end.
    /// SeaweedFS does not apply them to bulk deletions.
    pub fn deny(&self, denials: &[(&str, &str)]) {
        let statement = |(action, keys): &(&str, &str)| {
            json!({"Effect": "Deny", "Principal": "*", "Action": format!("s3:{action}"),
                   "Resource": format!("arn:aws:s3:::bucket/{keys}")})
        };
        let statements = Vec::from_iter(denials.iter().map(statement));
        let policy = json!({"Version": "2012-10-17", "Statement": statements});
        self.configure("policy", &policy.to_string());
    }

    /// The keys of up to 1,000 current objects with this prefix.
    ///
    /// # Panics
    ///
    /// If the request fails.
    #[must_use]
    pub fn list(&self, prefix: &str) -> Vec<String> {
        let url = format!("{}?list-type=2&prefix={prefix}", self.bucket);
        let response = self.agent.get(url).call().expect("failed to list");
        let text = response
            .into_body()
            .read_to_string()
            .expect("failed to list");
        let keys = text.split("<Key>").skip(1);
        keys.filter_map(|rest| Some(rest.split_once('<')?.0.to_owned()))
            .collect()
    }

    /// Hides an object behind a delete marker, as the expiry of a lifecycle rule does.
    ///
    /// # Panics
    ///
    /// If that fails.
    pub fn expire(&self, key: &str) {
        let request = self.agent.delete(format!("{}/{key}", self.bucket));
        request.call().expect("failed to delete");
    }

    /// Makes downloads of a key fail as they do in Glacier. Listings and metadata stay as they are.
    ///
    /// # Panics
    ///
    /// If that fails.
    pub fn freeze(&self, key: &str) {
        let file = self.setup.path("cold/GET/bucket").join(key);
        fs::create_dir_all(file.parent().expect("the path has folders")).expect("failed to freeze");
        fs::write(file, "").expect("failed to freeze");
    }

    fn configure(&self, what: &str, body: &str) {
        let request = self.agent.put(format!("{}?{what}", self.bucket));
        request.send(body).expect("failed to configure the bucket");
    }
}

impl Drop for Seaweed {
    /// Removes the sockets, whose place cannot be configured.
    fn drop(&mut self) {
        for (service, ports) in SERVICES.iter().zip(self.ports.chunks(2)) {
            for name in [format!("{}", ports[0]), format!("grpc-{}", ports[1])] {
                drop(fs::remove_file(format!(
                    "/tmp/seaweedfs-{service}-{name}.sock"
                )));
            }
        }
    }
}

fn write_keys(setup: &Setup) {
    let user = |id: &str| {
        let credentials = json!([{"accessKey": id, "secretKey": "secret"}]);
        json!({"name": id, "credentials": credentials, "actions": ["Read", "Write", "List"]})
    };
    let anonymous = json!({"name": "anonymous", "actions": ["Admin"]});
    let keys =
        json!({"identities": [anonymous, user("operator"), user("node"), user("successor")]});
    fs::write(setup.path("keys.json"), keys.to_string()).expect("failed to write the keys");
}

const SERVICES: [&str; 4] = ["s3", "master", "volume", "filer"];
const FLAGS: &str = "server -dir=. -ip=127.0.0.1 -master.peers=none -master.telemetry=false \
    -master.volumeSizeLimitMB=64 -volume.max=50 -volume.minFreeSpace=0 -s3 -s3.port.iceberg=0 \
    -s3.config=keys.json";
const LOCK_HEADER: &str = "x-amz-bucket-object-lock-enabled";
const LOCK: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>\
    <DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>\
    </ObjectLockConfiguration>";
