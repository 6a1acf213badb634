//! Starts three-node clusters of a `wallaby` or `rqlited` binary for `bench pair`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bench::BoxError;
use bench::tcp_delay;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::links::{self, Links};
use wal_tests::partition::prepare_behind_proxies;

pub(crate) struct ServerBinary {
    pub(crate) path: PathBuf,
    /// The program's name and version, such as `rqlited v10.2.7`.
    pub(crate) version: String,
}

impl ServerBinary {
    pub(crate) fn identify(path: &Path) -> Result<Self, BoxError> {
        let output = Command::new(path).arg("--version").output();
        let output = output.map_err(|error| format!("{}: {error}", path.display()))?;
        // rqlited prints its version to stderr.
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        let words: Vec<&str> = text.split_whitespace().take(2).collect();
        Ok(Self {
            path: path.to_owned(),
            version: words.join(" "),
        })
    }

    /// Starts a cluster with default flags and `rtt` added between its nodes. The links must
    /// outlive the cluster's use.
    pub(crate) fn start(
        &self,
        rtt: Option<Duration>,
    ) -> Result<(ProcessCluster, Option<Links>), BoxError> {
        let delay = rtt.map(|rtt| rtt / 2);
        let (mut cluster, links) = if self.version.starts_with("rqlited") {
            (self.prepare_rqlited(delay)?, None)
        } else {
            self.prepare_wallaby(delay, &[])
        };
        cluster.start_all(&Formation::Expect);
        Ok((cluster, links))
    }

    pub(crate) fn prepare_wallaby(
        &self,
        delay: Option<Duration>,
        flags: &[&str],
    ) -> (ProcessCluster, Option<Links>) {
        let (mut cluster, links) = if let Some(delay) = delay {
            let (cluster, links) = prepare_behind_proxies(NODES, &Formation::Expect, flags, 1);
            links.set_path(links::Path {
                delay,
                datagram_bytes_max: usize::MAX,
            });
            (cluster, Some(links))
        } else {
            let cluster = ProcessCluster::prepare(NODES, &Formation::Expect, flags);
            (cluster, None)
        };
        cluster.use_binary(&self.path);
        (cluster, links)
    }

    fn prepare_rqlited(&self, delay: Option<Duration>) -> Result<ProcessCluster, BoxError> {
        let mut cluster = ProcessCluster::prepare(NODES, &Formation::Expect, &[]);
        // The harness passes `serve -die-with-parent PID` first, which rqlited does not accept.
        let script = cluster.data_dir(0).with_file_name("rqlited.sh");
        fs::write(&script, "#!/bin/sh\nshift 3\nexec \"$RQLITED\" \"$@\"\n")?;
        fs::set_permissions(&script, Permissions::from_mode(0o755))?;
        cluster.set_variable("RQLITED", &self.path.to_string_lossy());
        cluster.use_binary(&script);
        let Some(delay) = delay else {
            return Ok(cluster);
        };
        let mut proxies = Vec::new();
        for node in 0..NODES {
            let target = cluster.flag(node, "-raft-addr").parse()?;
            proxies.push(tcp_delay::start(target, delay)?.to_string());
        }
        let join = proxies.join(",");
        for (node, proxy) in proxies.iter().enumerate() {
            // The flags precede the data directory, and the last `-join` takes effect.
            let flags = ["-raft-adv-addr", proxy, "-join", &join].map(str::to_owned);
            let arguments = cluster.arguments(node);
            let end = arguments.len() - 1;
            arguments.splice(end..end, flags);
        }
        Ok(cluster)
    }
}

const NODES: usize = 3;
