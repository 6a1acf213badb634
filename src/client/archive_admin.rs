//! `wallaby archive`: maintenance of an archive and its keys.
//!
//! The commands write to the archive, not to a node. They therefore also work when the cluster is
//! lost, and a request survives a leader change.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use archive::{ArchiveKey, Catalog, Depth, Folder, Store, Tag, TagKind, Timeline, Window};
use serde_json::json;

use crate::archive_flags::{TimelineFlags, with_spinner};
use crate::error::{ClientError, UsageError};
use crate::output::{print_json, print_line, report};

/// The flags of `wallaby archive`.
#[derive(clap::Args)]
pub struct ArchiveFlags {
    /// The timeline.
    #[command(flatten)]
    pub source: TimelineFlags,
    /// The named database in the archive (default: the default database).
    #[arg(
        long,
        env = "WALLABY_DATABASE",
        hide_env_values = true,
        value_name = "NAME"
    )]
    pub database: Option<String>,
    /// How long `snapshot` waits for the upload.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    pub wait: u64,
    /// Action to perform.
    pub action: Action,
    /// The URL of the archive or, for `keygen` and `identity`, the key file.
    #[arg(value_name = "URL|FILE")]
    pub subject: String,
}

/// An action of `wallaby archive`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum Action {
    /// Have the leader upload a new snapshot, and wait for it.
    Snapshot,
    /// Make --timeline the default for restores. Deletes nothing.
    Select,
    /// Accept the gaps and corrupt objects that exist now, so that checks no longer fail on them.
    Acknowledge,
    /// Give the archive to the cluster with --cluster-name.
    Rename,
    /// Write a new key for -archive-key, which is an age identity file.
    Keygen,
    /// Print a key file as age identities, to decrypt with the `age` program.
    Identity,
}

/// Runs the action.
///
/// # Errors
/// The archive or the key file is not accessible, or the snapshot did not arrive in time.
pub fn run(flags: &ArchiveFlags) -> Result<(), ClientError> {
    let ArchiveFlags {
        source, subject, ..
    } = flags;
    let open = || source.open(subject, flags.database.as_deref());
    match flags.action {
        Action::Snapshot => {
            let timeout = Duration::from_secs(flags.wait);
            snapshot(open()?.choose(source.id())?, timeout)?;
        }
        Action::Select => {
            let id = source.id().ok_or(UsageError::MissingTimeline)?;
            open()?.select(id)?;
            let text = format!("Timeline {id} is now the default for restores.");
            report(text, &json!({ "timeline": id.0 }));
        }
        Action::Acknowledge => {
            let catalog = open()?;
            acknowledge(&catalog, catalog.choose(source.id())?)?;
        }
        Action::Rename => {
            let name = source
                .cluster_name
                .as_ref()
                .ok_or(UsageError::MissingClusterName)?;
            name.assign(&Store::open(subject)?)?;
            let text = format!("Only a cluster with -cluster-name {name} can now use the archive.");
            report(text, &json!({ "cluster_name": name.to_string() }));
        }
        Action::Keygen => {
            ArchiveKey::generate(Path::new(subject))?;
            let text = format!(
                "Wrote {subject}. Start every node with -archive-key {subject}, and keep a copy \
                 outside the cluster: the archive cannot be restored without it."
            );
            report(text, &json!({ "file": subject }));
        }
        Action::Identity => {
            let key = ArchiveKey::read(Path::new(subject))?;
            let identities: Vec<_> = key.identities().collect();
            report(identities.join("\n"), &json!({ "identities": identities }));
        }
    }
    Ok(())
}

fn acknowledge(catalog: &Catalog, timeline: &Timeline) -> Result<(), ClientError> {
    let windows = with_spinner(|progress| {
        progress("checking the recovery window");
        Window::of_lineage(catalog, timeline, Depth::Content)
    })?;
    if windows.last().is_some_and(Window::needs_snapshot) {
        return Err(ClientError::SnapshotRequired);
    }
    // The leader's audit only lists objects, so it can see a gap start later than it does.
    let listed = Window::of_lineage(catalog, timeline, Depth::Listing)?;
    let mut acknowledged = Vec::new();
    for (mut window, mut listed) in windows.into_iter().zip(listed) {
        listed
            .defects
            .retain(|defect| !window.defects.contains(defect));
        window.defects.extend(listed.defects);
        if window.defects.is_empty() {
            print_line(format_args!("Timeline {} has no defects.", window.timeline));
        }
        let store = &catalog.choose(Some(window.timeline))?.store;
        for defect in &window.defects {
            Tag::create(store, defect.index, TagKind::Acknowledged)?;
            print_line(format_args!(
                "Acknowledged on timeline {}: {}",
                window.timeline, defect.description
            ));
            acknowledged.push(json!({
                "timeline": window.timeline.0,
                "index": defect.index,
                "description": defect.description,
            }));
        }
    }
    print_json(&json!({ "acknowledged": acknowledged }));
    Ok(())
}

fn snapshot(timeline: &Timeline, timeout: Duration) -> Result<(), ClientError> {
    let store = &timeline.store;
    let started = Instant::now();
    let index = timeline.head.map_or(0, |head| head.index);
    Tag::create(store, index, TagKind::SnapshotRequest)?;
    let name = with_spinner(|progress| {
        loop {
            progress("waiting for the leader to upload a snapshot");
            if let Some(name) = store.list(Folder::Snapshots, index + 1..u64::MAX)?.pop() {
                return Ok(name);
            }
            if started.elapsed() >= timeout {
                let timeline = timeline.id();
                return Err(ClientError::SnapshotTimeout { timeout, timeline });
            }
            sleep(Duration::from_millis(500));
        }
    })?;
    let key = store.key_of(name);
    let json = json!({ "snapshot": key });
    report(format_args!("Uploaded the snapshot {key}."), &json);
    Ok(())
}
