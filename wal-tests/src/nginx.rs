//! nginx as a reverse proxy or a round-robin load balancer in front of nodes.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command};

use crate::cluster::ProcessCluster;
use crate::third_party::Setup;
use crate::{ports, scratch};

/// A running nginx, which is killed on drop.
pub struct Nginx {
    process: Child,
    address: String,
    _dir: scratch::Dir,
}

impl Nginx {
    /// Starts nginx with a bare `proxy_pass`, which sends requests to each of `upstreams` in turn.
    ///
    /// # Panics
    ///
    /// If nginx is not installed or does not start.
    #[must_use]
    pub fn start(cluster: &mut ProcessCluster, upstreams: &[String]) -> Self {
        // `max_fails=0` puts a restarted node back into rotation at once.
        let servers = upstreams.join(" max_fails=0; server ");
        // Without temporary files nginx reads no faster than its client.
        Self::start_with(cluster, |address| {
            format!(
                "proxy_max_temp_file_size 0; upstream nodes {{ server {servers} max_fails=0; }}
                 server {{ listen {address} sndbuf=16k;
                   location / {{ proxy_pass http://nodes; }} }}"
            )
        })
    }

    /// Starts nginx with the content of the `http` block that `http` returns for a free address.
    ///
    /// # Panics
    ///
    /// If nginx is not installed or does not start.
    #[must_use]
    pub fn start_with(cluster: &mut ProcessCluster, http: impl FnOnce(&str) -> String) -> Self {
        let (dir, port) = (scratch::on_disk(), ports::reserve(1)[0]);
        let address = format!("127.0.0.1:{port}");
        let config = format!(
            "daemon off; master_process off; pid pid; error_log stderr crit; events {{}}
             http {{ access_log off; client_body_temp_path t; proxy_temp_path t;
               fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t; {} }}",
            http(&address)
        );
        std::fs::write(dir.path().join("nginx.conf"), config).expect("failed to write nginx.conf");
        let mut command = Command::new(Self::program());
        command.arg("-p").arg(dir.path()).args(["-c", "nginx.conf"]);
        let nginx = Self {
            process: command.spawn().expect("failed to start nginx"),
            address,
            _dir: dir,
        };
        cluster.wait("nginx", |_| {
            TcpStream::connect(&nginx.address).map_err(|error| error.to_string())
        });
        nginx
    }

    /// Returns whether nginx is installed. If not, prints why the test is skipped.
    #[must_use]
    pub fn is_installed() -> bool {
        Setup::new("nginx").has(&[&[Self::program(), "-v"]])
    }

    /// The program, which Debian installs outside the `PATH` of ordinary users.
    #[must_use]
    pub fn program() -> &'static str {
        let installed = Some("/usr/sbin/nginx").filter(|path| Path::new(path).exists());
        installed.unwrap_or("nginx")
    }

    /// The address that nginx listens on.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
