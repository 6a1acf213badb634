//! An application with a standby on two mounts of the default database, and the faults of its hosts.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::client::Client;
use crate::mount::Mount;
use crate::torture::disks::Disks;

/// A fault of the application's hosts.
#[derive(Clone, Copy, Debug)]
pub enum HostFault {
    /// The application opens a bind mount of only the main file.
    SingleFile,
    /// The application is restarted with the path of a local database.
    LocalFile,
    /// The disk of the holder's cache is full.
    HolderCacheFills,
    /// The disk of the standby's cache is full.
    StandbyCacheFills,
    /// The standby has lost the application's program.
    ProgramMissing,
}

impl HostFault {
    pub(super) const ALL: [Self; 5] = [
        Self::SingleFile,
        Self::LocalFile,
        Self::HolderCacheFills,
        Self::StandbyCacheFills,
        Self::ProgramMissing,
    ];
}

/// Logs each commit, and continues after errors as a server would. Only a write to the local
/// database does not have to reach the cluster.
const PROGRAM: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
while sleep 0.2; do
    id=$(date +%s%N) file=$(readlink app.db)
    sqlite3 -cmd '.timeout 10000' "$file" "CREATE TABLE IF NOT EXISTS application(id, padding);
        INSERT INTO application VALUES($id, zeroblob(4000))" &&
        [ "$file" != local.db ] && echo "committed $id"
done"#;
const REPAIR: &str = "ln -sfn mnt/default.db app.db; chmod +x program; umount -l single.db || true";

pub(super) struct Application {
    caches: Disks,
    hosts: [Mount; 2],
}

impl Application {
    /// Returns `None` if this process cannot mount what the faults need.
    pub(super) fn start(addresses: &[String]) -> Option<Self> {
        Mount::is_available().then_some(())?;
        let hosts = [(); 2].map(|()| {
            let mut host = Mount::prepare(addresses, &[], &["program"]);
            let program = host.dir().join("program");
            std::fs::write(&program, PROGRAM).expect("failed to write the program");
            // The program may open this file just after its bind mount has been removed, and would
            // commit to an empty one.
            let covered = host.dir().join("single.db");
            std::fs::write(covered, "not a database").expect("failed to write the mount point");
            host.command_line.pop();
            host.command_line.push(program.display().to_string());
            host
        });
        let caches = Disks::mount_on(hosts.iter().map(Mount::cache));
        let mut application = caches.exist().then_some(Self { caches, hosts })?;
        application.end_faults();
        Some(application)
    }

    fn commits(&self, host: usize) -> Vec<i64> {
        let log = self.hosts[host].log_text();
        log.lines()
            .filter_map(|line| line.strip_prefix("committed ")?.parse().ok())
            .collect()
    }

    /// The host with the latest commit.
    fn holder(&self) -> usize {
        usize::from(self.commits(1).last() > self.commits(0).last())
    }

    pub(super) fn inject(&mut self, fault: HostFault) {
        let holder = self.holder();
        let run = |host: &Mount, script| drop(host.run_script(script).expect("failed to inject"));
        match fault {
            HostFault::SingleFile => run(
                &self.hosts[holder],
                "mount --bind mnt/default.db single.db; ln -sfn single.db app.db",
            ),
            HostFault::LocalFile => {
                run(&self.hosts[1 - holder], "ln -sfn local.db app.db");
                self.hosts[holder].stop();
            }
            HostFault::HolderCacheFills => self.caches.leave_free(holder, 0),
            HostFault::StandbyCacheFills => self.caches.leave_free(1 - holder, 0),
            HostFault::ProgramMissing => run(&self.hosts[1 - holder], "chmod -x program"),
        }
    }

    pub(super) fn destroy_holder(&mut self) {
        self.hosts[self.holder()].kill();
    }

    /// Repairs the hosts, and starts those that are down.
    pub(super) fn end_faults(&mut self) {
        for (index, host) in self.hosts.iter_mut().enumerate() {
            self.caches.enlarge(index);
            host.run_script(REPAIR).expect("failed to repair a host");
            if host.has_ended() {
                host.spawn();
                host.wait_ready();
            }
        }
    }

    /// Checks that the application commits again within `time`, and that the cluster has every
    /// commit. Returns the violations.
    pub(super) fn check(&self, address: &str, time: Duration) -> Vec<String> {
        let commits = || [self.commits(0), self.commits(1)].concat();
        let (before, started) = (commits().len(), Instant::now());
        // One commit may already have been on its way to the log.
        while commits().len() < before + 2 {
            if started.elapsed() > time {
                return vec![format!("the application has not committed for {time:?}")];
            }
            sleep(Duration::from_millis(50));
        }
        let acknowledged = commits();
        let stored: BTreeSet<_> =
            match Client::new(time).query(address, "linearizable", "SELECT id FROM application") {
                Ok(rows) => rows.iter().filter_map(|row| row[0].as_i64()).collect(),
                Err(error) => return vec![format!("cannot read the application's rows: {error}")],
            };
        let lost = acknowledged.iter().filter(|id| !stored.contains(id));
        lost.map(|id| format!("the application's commit {id} is not in the cluster"))
            .collect()
    }
}
