//! One test in a process of its own, and what it leaves behind.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::programs::Program;
use crate::scratch::Scratch;

/// A test of a program.
#[derive(Clone, Debug)]
pub struct Test {
    /// The name that the program knows it by.
    pub name: String,
    /// The program.
    pub program: Program,
}

/// What became of a test.
#[derive(Clone, Debug)]
pub struct Ended {
    /// Program and test.
    pub name: String,
    /// How long it took.
    pub seconds: f64,
    /// How long it and its processes computed.
    pub processor_seconds: f64,
    /// Why it failed, and what it printed.
    pub failure: Option<String>,
    /// What it has left out on this machine, in its words.
    pub skipped: Vec<String>,
    /// The seeds with which it has passed and how to replay them, in its words.
    pub seeds: Vec<String>,
}

impl Test {
    /// The tests of a program, also those that `cargo test` ignores, unless their names end in
    /// `_by_hand`.
    ///
    /// # Errors
    ///
    /// When the program does not say.
    pub fn all_of(program: &Program) -> Result<Vec<Self>, String> {
        let listed = program
            .command()
            .args(["--list", "--format", "terse"])
            .output();
        let listed = listed.map_err(|error| error.to_string())?.stdout;
        let listed = String::from_utf8_lossy(&listed);
        let named = listed
            .lines()
            .filter_map(|line| line.strip_suffix(": test"));
        let named = named.filter(|name| !name.ends_with("_by_hand"));
        Ok(named
            .map(|name| Self {
                name: name.to_owned(),
                program: program.clone(),
            })
            .collect())
    }

    /// Program and test, as a filter finds them.
    #[must_use]
    pub fn title(&self) -> String {
        format!("{} {}", self.program.name, self.name)
    }

    /// Runs it. `scratch` goes with the test; of one that failed, what it left there stays. Processes
    /// that survive it are ended, and it has failed, as has one that takes longer than `patience`.
    #[must_use]
    pub fn run(&self, scratch: &Scratch, settings: &[(&str, &str)], patience: Duration) -> Ended {
        let begun = Instant::now();
        let mut processor_seconds = 0.0;
        let run = self.try_run(scratch, settings, patience, &mut processor_seconds);
        let (failure, output) = match run {
            Ok(output) => (None, output),
            Err(why) => (Some(why), String::new()),
        };
        let lines = |start: &str| {
            let lines = output.lines().filter(|line| line.starts_with(start));
            lines.map(str::to_owned).collect()
        };
        let seconds = begun.elapsed().as_secs_f64();
        let failure = if failure.is_some() || std::env::var_os("WAL_KEEP").is_some() {
            let kept = scratch.keep();
            failure.map(|why| why + &kept)
        } else {
            let error = scratch.remove().err();
            error.map(|error| format!("{scratch:?} stays: {error}"))
        };
        Ended {
            name: self.title(),
            seconds,
            processor_seconds,
            failure,
            skipped: lines("skipped: "),
            seeds: lines("seed "),
        }
    }

    fn try_run(
        &self,
        scratch: &Scratch,
        settings: &[(&str, &str)],
        patience: Duration,
        processor_seconds: &mut f64,
    ) -> Result<String, String> {
        let text = |error: std::io::Error| error.to_string();
        // A file and no pipe: whoever survives the test would hold the pipe open.
        let said = scratch.disk.join("output");
        let out = File::create(&said).map_err(text)?;
        let mut command = self.program.command();
        scratch.give(&mut command);
        let mut child = command
            .args(["--show-output", "--include-ignored", "--exact", &self.name])
            .envs(settings.iter().copied())
            .stdin(Stdio::null())
            .stdout(out.try_clone().map_err(text)?)
            .stderr(out)
            .spawn()
            .map_err(text)?;
        let begun = Instant::now();
        let ended = loop {
            // Before it is asked whether it has ended: after that nobody knows any more.
            if let Some(seconds) = computed(child.id()) {
                *processor_seconds = seconds;
            }
            if let Some(status) = child.try_wait().map_err(text)? {
                break if status.success() {
                    Ok(())
                } else {
                    Err(status.to_string())
                };
            }
            if begun.elapsed() > patience {
                // It may have ended in this moment.
                drop(child.kill());
                drop(child.wait());
                break Err(format!("it has not ended after {patience:?}"));
            }
            // Most are over in a moment, and to the others a moment makes no difference.
            thread::sleep((begun.elapsed() / 20).clamp(POLL / 4, POLL * 10));
        };
        let ended = ended.and(end_survivors(&scratch.mark()));
        let output = fs::read(&said).map_err(text)?;
        fs::remove_file(&said).map_err(text)?;
        let output = String::from_utf8_lossy(&output);
        ended.map_err(|why| format!("{output}\n{why}"))?;
        Ok(output.into_owned())
    }
}

/// The processor time of a process and of those that it has started and seen end, in seconds.
fn computed(process: u32) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The name before the bracket may have spaces; utime to cstime are the fields 14 to 17.
    let fields = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(4);
    let ticks: u64 = fields.filter_map(|field| field.parse::<u64>().ok()).sum();
    // What Linux shows to programs is always in hundredths.
    Some(ticks as f64 / 100.0)
}

/// Ends the processes that a test has started and not ended.
fn end_survivors(mark: &str) -> Result<(), String> {
    let begun = Instant::now();
    loop {
        let survivors = marked(mark);
        if survivors.is_empty() {
            return Ok(());
        }
        // Nodes that die with their parent need a moment for it.
        if begun.elapsed() < GRACE {
            thread::sleep(POLL);
            continue;
        }
        let mut names = Vec::new();
        for process in survivors {
            let name = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
            names.push(name.replace('\0', " "));
            let id = process.file_name().unwrap_or_default();
            // One that has ended meanwhile needs no signal.
            let kill = ["-c", "kill -9 \"$0\""];
            drop(Command::new("sh").args(kill).arg(id).output());
        }
        return Err(format!("it left processes behind: {}", names.join("; ")));
    }
}

/// The directories in `/proc` of the processes whose environment has this.
fn marked(mark: &str) -> Vec<PathBuf> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let is_marked = |process: &PathBuf| {
        fs::read(process.join("environ")).is_ok_and(|environ| {
            String::from_utf8_lossy(&environ)
                .split('\0')
                .any(|it| it.starts_with(mark))
        })
    };
    processes
        .map(|entry| entry.path())
        .filter(is_marked)
        .collect()
}

const GRACE: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(20);
