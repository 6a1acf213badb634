//! The archive's [marks](Mark) as the leader of the default database knows them, and the checks
//! that they fail.

use wallaby_archive::{Mark, TimelineTree, timestamp};

use super::context::{ArchiveError, Context, Findings};
use wallaby_runtime::health::checks::{Check, Problem};

impl Context {
    /// Changes the findings, and reports the check.
    pub(super) fn update_findings<T>(&self, change: impl FnOnce(&mut Findings) -> T) {
        let mut findings = self.findings.lock();
        change(&mut findings);
        let marks = findings.marks.iter();
        let count = marks
            .filter(|mark| matches!(mark, Mark::Damaged(_)))
            .count();
        let marked = (count > 0).then(|| {
            let cause = format!(
                "the archive of {count} of the databases was missing or failed verification"
            );
            Problem::critical(cause, self.damage_remedy())
        });
        let monitor = self.database.monitor();
        monitor.report(Check::ArchiveVerification, findings.own.clone().or(marked));
    }

    pub(super) fn has_mark(&self, mark: &Mark) -> bool {
        self.findings.lock().marks.contains(mark)
    }

    pub(super) fn damage_remedy(&self) -> String {
        let database = self.database_flag().unwrap_or_default();
        let keys = if self.store.key_fingerprints().is_empty() {
            ""
        } else {
            " If a key was dropped from --archive-key, put it back instead."
        };
        format!(
            "The leader takes a new snapshot if one is needed. Run `wallaby verify{database}` to \
             see what can be restored, and find the cause, such as a lifecycle rule of the bucket. \
             Then run `wallaby archive acknowledge{database}`, and verify again.{keys}"
        )
    }
}

/// Records that the store may have lost objects of the default database. The named databases
/// would not notice that they have lost theirs too.
pub(super) fn record_loss(context: &Context, tree: &TimelineTree) -> Result<(), ArchiveError> {
    let settings = context.database.archiving().applied_state()?.settings;
    if context.store.is_default() && settings.catalog.is_some() && loss_problem(tree).is_none() {
        Mark::Lost(timestamp::now().0).create(&context.store)?;
    }
    Ok(())
}

/// Records a loss if this node has dropped a key, on which a sleeping database may depend. Each
/// node does so, because only the review after the last restart proves that none needs the key.
/// The file `archive-keys` has the fingerprints of the node's last keys, one on each line. A new
/// node takes those in the archive.
pub(super) fn follow_keys(context: &Context) -> Result<(), ArchiveError> {
    let store = &context.store;
    let path = context.database.config().data_dir.join("archive-keys");
    let saved = std::fs::read_to_string(&path).unwrap_or_default();
    let mut known = Vec::from_iter(saved.lines().map(str::to_owned));
    let keys = Vec::from_iter(store.key_fingerprints().iter().map(u32::to_string));
    if known == keys {
        return Ok(());
    } else if known.is_empty() {
        known = store.recorded_keys()?;
    }
    let may_have_dropped = known.is_empty() || known.iter().any(|old| !keys.contains(old));
    if may_have_dropped && !store.database_ids()?.is_empty() {
        Mark::Lost(timestamp::now().0).create(store)?;
    }
    for key in keys.iter().filter(|key| !known.contains(key)) {
        store.record_key(key)?;
    }
    // Without the file, the next start at worst repeats the review.
    drop(std::fs::write(path, keys.join("\n")));
    Ok(())
}

/// Reports a problem until all databases have been reviewed after a loss.
pub(super) fn loss_problem(tree: &TimelineTree) -> Option<Problem> {
    let mut marks = tree.marks().iter();
    marks.any(|mark| matches!(mark, Mark::Lost(_) | Mark::Selected(_))).then(|| {
        Problem::critical(
            "the archive is new, has lost objects, or has other keys or timelines than before, and \
             may lack named databases",
            "Wait while the cluster wakes each database and uploads what is missing. The log of \
             this node names those that fail.",
        )
    })
}
