//! The right and the wrong ways in which the drill's operator runs `wallaby init`.

use super::note;
use crate::cluster::ProcessCluster;
use crate::process;

/// What `wallaby init` is told about the nodes. The source is always their own archive.
#[derive(Clone, Copy, Debug)]
pub enum Init {
    /// They are a new cluster.
    New,
    /// They replace a lost cluster.
    Recover,
    /// They are a copy of another cluster.
    Copy,
}

impl Init {
    /// Repeats the command until its output has one of `expected`, and returns that one. The drill
    /// polls the status itself, so the command does not wait for the nodes or for their health.
    fn run<'a>(self, cluster: &mut ProcessCluster, node: usize, expected: &[&'a str]) -> &'a str {
        let copy = format!("-copy={}", archive(cluster.arguments(node)));
        let flags: &[&str] = match self {
            Self::New => &[],
            Self::Recover => &["-recover", "-yes"],
            Self::Copy => &[&copy],
        };
        let found = cluster.wait(&format!("init {self:?} to print {expected:?}"), |cluster| {
            let command = ["init", "-wait-seconds=0", "-host", cluster.address(node)];
            let output = process::run(&[&command, flags].concat());
            let printed = [output.stdout, output.stderr].concat();
            let printed = String::from_utf8_lossy(&printed).into_owned();
            assert!(
                expected.contains(&RESTORING)
                    || !(printed.contains(RESTORING) || printed.contains(STARTED)),
                "WRONG START by init {self:?}:\n{printed}"
            );
            let found = expected.iter().find(|text| printed.contains(**text));
            found.copied().ok_or(printed)
        });
        note(&format!("init {self:?}: {found}"));
        found
    }

    /// Runs the command on a node whose cluster exists, and checks that it starts no other.
    pub(super) fn repeat(self, cluster: &mut ProcessCluster, node: usize) {
        let expected: &[&str] = match self {
            Self::New => &[EXISTS, UNHEALTHY, PENDING],
            // The cluster may have begun as a recovery.
            Self::Recover => &[EXISTS, UNHEALTHY, PENDING, OTHER_SOURCE],
            Self::Copy => &[OTHER_SOURCE],
        };
        self.run(cluster, node, expected);
    }
}

/// Starts the restore of a lost cluster. The operator tries the wrong kinds before and after it.
pub(super) fn recover(cluster: &mut ProcessCluster) {
    Init::New.run(cluster, 0, &[USED_ARCHIVE]);
    Init::Copy.run(cluster, 1, &[USED_ARCHIVE]);
    Init::Recover.run(cluster, 2, &[RESTORING]);
    for (node, init) in [Init::Recover, Init::New, Init::Copy].iter().enumerate() {
        init.repeat(cluster, node);
    }
}

/// Tries a recovery while the original cluster runs out of reach. Returns whether it was allowed,
/// which `init` cannot prevent if the original is idle.
pub(super) fn try_takeover(clone: &mut ProcessCluster) -> bool {
    Init::Recover.run(clone, 0, &[RESTORING, ORIGINAL_RUNS]) == RESTORING
}

/// The URL of the archive in a node's arguments.
pub(super) fn archive(arguments: &[String]) -> &str {
    let url = arguments.iter().find_map(|it| it.strip_prefix("-archive="));
    url.expect("the node has no archive")
}

const STARTED: &str = "has started";
const RESTORING: &str = "Restoring it";
const EXISTS: &str = "already exists";
const UNHEALTHY: &str = "the cluster needs attention";
const PENDING: &str = "the health of the cluster is not known yet";
const OTHER_SOURCE: &str = "was not started from this source";
const USED_ARCHIVE: &str = "has data. To replace the cluster that wrote it";
const ORIGINAL_RUNS: &str = "stop it, or make a copy with --copy";
