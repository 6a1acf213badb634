//! Random sequences of operator actions. After each action and a new write, a restore must return
//! exactly the model's rows, or a check that belongs to an unrepaired fault must fail. After the
//! documented repair, the restore must be exact and the cluster healthy.
//!
//! `WAL_SEQUENCES=200` runs that many sequences instead of 3. Sequence `n` uses the seed plus `n`.

use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use wal_tests::cluster::ProcessCluster;
use wal_tests::seed::{Random, seed};

use super::fixture::{
    Archive, Clock, flip_bit, insert, kill_all, problems, rows, start, timeline, wait_healthy,
    wait_problem, write_peers_file,
};

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Action {
    WipeAll,
    Clone,
    PeersFile,
    Restore,
    ClockJump,
    Corrupt,
    Outage,
    OmitFlag,
}

const ACTIONS: [Action; 8] = [
    Action::WipeAll,
    Action::Clone,
    Action::PeersFile,
    Action::Restore,
    Action::ClockJump,
    Action::Corrupt,
    Action::Outage,
    Action::OmitFlag,
];
const STEPS: usize = 5;
const THREADS: u64 = 6;

struct Sequence {
    seed: u64,
    random: Random,
    cluster: ProcessCluster,
    clock: Option<Clock>,
    archive: Archive,
    model: Vec<i64>,
    next_row: i64,
    /// The actions whose effects have not been repaired.
    faults: BTreeSet<Action>,
    /// The flags that restore an earlier state, and that state's rows.
    earlier: Option<([String; 2], Vec<i64>)>,
}

#[test]
fn random_operator_actions_never_break_the_backup_silently() {
    let count = std::env::var("WAL_SEQUENCES").map_or(3, |count| count.parse().unwrap());
    let (first, next, failed) = (seed(), AtomicU64::new(0), AtomicU64::new(0));
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                for seed in numbers
                    .take_while(|number| *number < count)
                    .map(|it| first + it)
                {
                    let thread = thread::Builder::new().name(format!("WAL_SEED={seed}"));
                    let result = thread
                        .spawn(move || Sequence::new(seed).run())
                        .unwrap()
                        .join();
                    failed.fetch_add(u64::from(result.is_err()), Ordering::Relaxed);
                }
            });
        }
    });
    assert_eq!(failed.into_inner(), 0, "failed sequences of {count}");
}

impl Sequence {
    fn new(seed: u64) -> Self {
        let (mut random, archive) = (Random::new(seed), Archive::new());
        let flags = [
            random.pick(&["-archive-pages-int=1s", "-archive-pages-int=3s"]),
            random.pick(&["-archive-copy-int=4s", "-archive-copy-int=1d"]),
        ];
        let mut cluster = archive.prepare(random.pick(&[1, 1, 3]), &flags);
        let clock = Clock::install(&mut cluster, archive.path("clock"));
        start(&mut cluster);
        Self {
            seed,
            random,
            cluster,
            clock,
            archive,
            model: Vec::new(),
            next_row: 1,
            faults: BTreeSet::new(),
            earlier: None,
        }
    }

    fn run(mut self) {
        self.write_and_check();
        for step in 1..=STEPS {
            let action = self.random.pick(&ACTIONS);
            println!("{}: {action:?}, unrepaired: {:?}", self.seed, self.faults);
            self.act(action);
            self.write_and_check();
            if self.random.chance(40) || step == STEPS {
                println!("{}: repair", self.seed);
                self.repair();
            }
        }
        self.cluster.assert_healthy_logs();
    }

    fn act(&mut self, action: Action) {
        // A node does not start while a file is in the place of its archive directory.
        if !matches!(action, Action::ClockJump | Action::Outage) {
            self.end_outage();
        }
        match action {
            Action::WipeAll => self.wipe_all(),
            Action::Clone => self.run_clone(),
            Action::PeersFile => self.recover_first_node(),
            Action::Restore => self.restore_earlier_state(),
            Action::ClockJump => {
                let offset = self.random.pick(&["+365d", "-365d", "+5m", "-1h"]);
                self.clock.iter().for_each(|clock| clock.set(offset));
            }
            Action::Corrupt => self.corrupt(),
            Action::Outage if self.faults.insert(action) => self.archive.toggle_outage(),
            Action::Outage => {}
            Action::OmitFlag => {
                self.faults.insert(action);
                self.restart_with_archive("");
            }
        }
    }

    fn write_and_check(&mut self) {
        insert(&mut self.cluster, self.next_row);
        self.model.push(self.next_row);
        self.next_row += 1;
        let Self {
            archive,
            faults,
            model,
            ..
        } = self;
        let exact = self
            .cluster
            .wait("an exact restore or a failing check", |cluster| {
                let restored = match archive.restore(&[]) {
                    Ok((rows, output)) if rows == *model => return Ok(Some(output)),
                    other => other,
                };
                let problems = problems(cluster)?;
                let fails = |check: &str| problems.iter().any(|(name, _)| name == check);
                let is_named = faults.iter().any(|fault| match fault {
                    Action::Clone => fails("archive_timeline"),
                    Action::Corrupt => archive.run(&["verify"]).is_err(),
                    Action::Outage => fails("archive"),
                    // Recoveries that the archive has missed can leave no provable common history.
                    Action::OmitFlag => fails("archive_config") || fails("archive_timeline"),
                    _ => false,
                });
                is_named
                    .then_some(None)
                    .ok_or(format!("{model:?}, {restored:?}, {problems:?}"))
            });
        let is_kept = self.random.chance(50) || self.earlier.is_none();
        if let Some(output) = exact.filter(|_| is_kept) {
            let flags = ["timeline", "index"].map(|name| {
                let value = output
                    .split_once(&format!(" {name} "))
                    .unwrap()
                    .1
                    .split(',')
                    .next();
                format!("--{name}={}", value.unwrap())
            });
            self.earlier = Some((flags, self.model.clone()));
        }
    }

    /// Follows the remedies that the health checks give.
    fn repair(&mut self) {
        self.end_outage();
        self.clock.iter().for_each(|clock| clock.set("+0"));
        if self.faults.contains(&Action::OmitFlag) {
            self.restart_with_archive(&self.archive.url.clone());
        }
        self.write_and_check();
        let Self {
            archive,
            faults,
            model,
            ..
        } = self;
        self.cluster.wait("the repair", |cluster| {
            let health = cluster
                .client()
                .json(cluster.address(0), "/status?key=health")?;
            let own = format!("--timeline={}", health["archive"]["timeline"]);
            if !faults.is_empty() {
                archive.run(&["archive", "select", &own])?;
            }
            if faults.contains(&Action::Corrupt) || faults.contains(&Action::OmitFlag) {
                archive.run(&["archive", "snapshot", "--wait=15"])?;
                archive.run(&["archive", "acknowledge"])?;
            }
            let (rows, output) = archive.restore(&[])?;
            (rows == *model).then_some(()).ok_or(output)
        });
        self.faults.clear();
        wait_healthy(&mut self.cluster);
        self.archive.run(&["verify"]).unwrap();
    }

    /// Replaces all data directories. The new cluster must have exactly the rows that the archive
    /// restores, or else wait and report the reason, in which case the old directories are put
    /// back.
    fn wipe_all(&mut self) {
        if self.faults.is_empty() {
            self.archive.wait_rows(&mut self.cluster, &[], &self.model);
        }
        kill_all(&mut self.cluster);
        let dirs: Vec<_> = (0..self.cluster.size())
            .map(|node| self.cluster.data_dir(node).to_owned())
            .collect();
        let aside = self.next_row.to_string();
        dirs.iter()
            .for_each(|dir| fs::rename(dir, dir.with_extension(&aside)).unwrap());
        self.set_archive(&self.archive.url.clone());
        self.faults.remove(&Action::OmitFlag);
        if let Ok((archived, _)) = self.archive.restore(&[]) {
            start(&mut self.cluster);
            insert(&mut self.cluster, self.next_row);
            assert_eq!(
                rows(&mut self.cluster),
                [&*archived, &[self.next_row]].concat()
            );
            self.model = archived;
            return;
        }
        (0..dirs.len()).for_each(|node| self.cluster.start_node(node));
        wait_problem(&mut self.cluster, "auto_restore", "failed");
        kill_all(&mut self.cluster);
        for dir in dirs {
            fs::remove_dir_all(&dir).unwrap();
            fs::rename(dir.with_extension(&aside), dir).unwrap();
        }
        start(&mut self.cluster);
    }

    fn run_clone(&mut self) {
        self.faults.insert(Action::Clone);
        self.cluster.wait_converged();
        self.cluster.pause(0);
        let mut clone = self
            .archive
            .clone_of(&self.cluster, &["-archive-pages-int=1s"]);
        self.cluster.resume(0);
        if self.cluster.size() > 1 {
            write_peers_file(&clone);
        }
        start(&mut clone);
        insert(&mut clone, -self.next_row);
        timeline(&mut clone);
        assert!(clone.stop(0).success());
    }

    fn recover_first_node(&mut self) {
        self.cluster.wait_converged();
        kill_all(&mut self.cluster);
        if self.cluster.size() == 1 {
            self.cluster.move_node(0);
        }
        write_peers_file(&self.cluster);
        for node in 0..self.cluster.size() {
            if node > 0 {
                fs::remove_dir_all(self.cluster.data_dir(node)).unwrap();
            }
            self.cluster.start_node(node);
            self.cluster.wait_ready(node);
        }
    }

    fn restore_earlier_state(&mut self) {
        let Some(([timeline, index], earlier)) = self.earlier.take() else {
            return;
        };
        self.cluster.wait("a restore into the cluster", |cluster| {
            self.archive.run(&[
                "restore",
                &timeline,
                &index,
                "--yes",
                "-host",
                cluster.address(0),
            ])
        });
        assert_eq!(rows(&mut self.cluster), earlier);
        self.model = earlier;
    }

    fn corrupt(&mut self) {
        self.faults.insert(Action::Corrupt);
        self.earlier = None;
        let objects = self.archive.objects("");
        let object = &objects[self.random.below(objects.len())];
        let (kind, offset) = (self.random.below(3), self.random.below(1 << 20));
        println!("{}: corruption {kind} of {}", self.seed, object.display());
        let bytes = fs::read(object).unwrap();
        match kind {
            0 if !bytes.is_empty() => flip_bit(object, offset),
            1 if !bytes.is_empty() => fs::write(object, &bytes[..offset % bytes.len()]).unwrap(),
            _ => fs::remove_file(object).unwrap(),
        }
    }

    fn end_outage(&mut self) {
        if self.faults.remove(&Action::Outage) {
            self.archive.toggle_outage();
        }
    }

    fn restart_with_archive(&mut self, url: &str) {
        kill_all(&mut self.cluster);
        self.set_archive(url);
        start(&mut self.cluster);
    }

    fn set_archive(&mut self, url: &str) {
        for node in 0..self.cluster.size() {
            let arguments = self.cluster.arguments(node);
            let flag = arguments.iter().position(|it| it == "-archive").unwrap();
            url.clone_into(&mut arguments[flag + 1]);
        }
    }
}
