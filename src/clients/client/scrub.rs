//! `wallaby scrub`: verifies and repairs the replicas on all nodes, one database at a time.

use std::time::{Duration, Instant};

use indicatif::{HumanDuration, ProgressBar};
use serde_json::{Value, json};
use wallaby_api::health::Scrubs;
use wallaby_api::scrub::ScrubReport;

use crate::address;
use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::ClientError;
use crate::output::{note, print_line, report};

/// The flags of `wallaby scrub`.
#[derive(clap::Args)]
#[command(mut_arg("database", |flag| flag.help("Scrub only this database (default: all)")))]
#[command(mut_arg("token", |flag| flag.hide(true)))]
pub struct ScrubFlags {
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// Scrubs all databases or the selected one, and prints what was found.
///
/// # Errors
/// A request failed, or a replica could not be scrubbed or repaired.
pub fn run(flags: &ScrubFlags) -> Result<(), ClientError> {
    let cluster = Cluster::for_admin(&flags.cluster)?;
    let mut path = match flags.cluster.database_name()? {
        Some(name) => format!("/scrub?database={}", address::database_segment(&name)?),
        None => "/scrub".to_owned(),
    };
    let bar = ProgressBar::new_spinner().with_message("Scrubbing");
    bar.enable_steady_tick(Duration::from_millis(200));
    let mut noted_at = Instant::now();
    let mut totals = Totals::default();
    loop {
        let json = cluster.post_idempotent(&path, &json!({}))?;
        let scrub: ScrubReport = cluster.decode(&json)?;
        bar.suspend(|| totals.add(&scrub, json));
        if scrub.remaining == 0 {
            break;
        }
        path = format!("/scrub?after={}", scrub.id);
        let done = totals.databases;
        let all = done + scrub.remaining;
        bar.set_message(format!("Scrubbed {done} of {all} databases"));
        if bar.is_hidden() && noted_at.elapsed() > NOTE_INTERVAL {
            noted_at = Instant::now();
            note(bar.message());
        }
    }
    bar.finish_and_clear();
    totals.finish()
}

/// The line of `wallaby status` about the ages of the scrubs.
pub(crate) fn summary(scrubs: Option<&Scrubs>) -> String {
    let oldest = scrubs.and_then(|scrubs| scrubs.oldest_seconds);
    let oldest = oldest.map(|seconds| HumanDuration(Duration::from_secs(seconds)));
    let age = match (scrubs.map(|scrubs| scrubs.never_scrubbed), oldest) {
        (None, _) => "unknown, because a node has not reported its own".to_owned(),
        (Some(_), None) => "never".to_owned(),
        (Some(0), Some(age)) => format!("{age} ago"),
        (Some(count), Some(age)) => format!("{age} ago; replicas not yet scrubbed: {count}"),
    };
    format!("Oldest scrub: {age}")
}

#[derive(Default)]
struct Totals {
    databases: usize,
    intact: u64,
    repaired: u64,
    failed: u64,
    /// The responses that have a finding or an error.
    findings: Vec<Value>,
}

impl Totals {
    /// Counts the replicas of one database, and prints those that were not intact.
    fn add(&mut self, scrub: &ScrubReport, json: Value) {
        let database = &scrub.database;
        let before = self.repaired + self.failed;
        self.databases += usize::from(!database.is_empty());
        for (node, replica) in &scrub.replicas {
            if let Some(error) = &replica.error {
                self.failed += 1;
                print_line(format_args!("{database} on {node}: FAILED: {error}"));
            } else if replica.found.is_empty() {
                self.intact += 1;
            } else {
                self.repaired += 1;
                print_line(format_args!("{database} on {node}: repaired"));
            }
            for finding in &replica.found {
                print_line(format_args!("  {finding}"));
            }
        }
        if let Some(error) = &scrub.error {
            self.failed += 1;
            print_line(format_args!("{database}: FAILED: {error}"));
        }
        if self.repaired + self.failed > before {
            self.findings.push(json);
        }
    }

    fn finish(self) -> Result<(), ClientError> {
        let text = format!(
            "Databases: {}. Replicas: {} intact, {} repaired, {} failed.",
            self.databases, self.intact, self.repaired, self.failed
        );
        let json = json!({
            "databases": self.databases,
            "intact": self.intact,
            "repaired": self.repaired,
            "failed": self.failed,
            "findings": self.findings,
        });
        report(text, &json);
        (self.failed == 0)
            .then_some(())
            .ok_or(ClientError::ScrubIncomplete)
    }
}

/// How often progress is printed if stderr is not a terminal.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
