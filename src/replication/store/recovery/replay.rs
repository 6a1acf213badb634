//! Replays the committed log entries after the checkpoint record during recovery.

use openraft::EntryPayload;

use crate::apply::applied_state::AppliedLogState;
use crate::apply::chunks::{StagedChunks, all_chunks, first_hash, pages_of};
use crate::recovery::commit_hint;
use crate::reply_cache::ReplyCache;
use crate::settings::SettingsStore;
use wallaby_pages::Redo;
use wallaby_raft_log::log::Log;
use wallaby_raft_log::{StoredMembership, position_of};
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::error::{Error, REBUILD};
use wallaby_wal::{Delta, FenceDecision, Position};

/// The state of a log replay.
pub(crate) struct Replay<'a> {
    /// The applied state reached so far.
    pub(crate) state: AppliedLogState,
    pub(crate) chunks: Option<StagedChunks>,
    /// Index of the last entry that the main file already contains.
    pub(crate) covered: u64,
    pub(crate) reply_cache: &'a ReplyCache,
    pub(crate) settings: &'a SettingsStore,
}

impl Replay<'_> {
    /// Replays every entry after the checkpoint record, up to the last known commit.
    pub(crate) fn run(
        &mut self,
        log: &Log,
        redo: &mut Redo,
        options: &DatabaseConfig,
    ) -> Result<(), Error> {
        // Entries in the main file are committed, even if the commit index was not yet saved.
        let committed = log.committed().map_or(0, |committed| committed.index);
        let last = log.last().filter(|_| options.is_salvaged);
        let committed = last.map_or(committed, |last| last.index);
        let hinted = commit_hint::index(&options.data_dir, log).unwrap_or(0);
        let upto = committed.max(self.covered).max(hinted);
        let applied = self.state.fence.last_applied;
        let mut next = applied.map_or(0, |applied| applied.index + 1);
        let mut redone = 0_u64;
        while next <= upto {
            let entries = log.read_blocking(next, upto, READ_BYTES)?;
            if entries.first().map(|entry| entry.log_id.index) != Some(next) {
                return Err(Error::Corrupt {
                    what: format!("entry {next} is committed, but not in the log"),
                    file: options.data_dir.join("log"),
                    advice: REBUILD,
                });
            }
            for entry in entries {
                next = entry.log_id.index + 1;
                redone += 1;
                let position = position_of(&entry.log_id);
                match entry.payload {
                    EntryPayload::Membership(membership) => {
                        let stored = StoredMembership::new(Some(entry.log_id), membership);
                        self.state.change(|state| {
                            state.fence.advance(position);
                            state.membership = stored;
                        });
                    }
                    EntryPayload::Normal(payload) if !payload.0.is_empty() => {
                        let delta = Delta::decode(payload.0).map_err(|error| Error::Corrupt {
                            what: format!("entry {position}: {error}"),
                            file: options.data_dir.join("log"),
                            advice: REBUILD,
                        })?;
                        self.redo(delta, position, redo, options)?;
                    }
                    EntryPayload::Blank | EntryPayload::Normal(_) => {
                        self.state.change(|state| state.fence.advance(position));
                    }
                }
            }
        }
        if redone > 0 {
            tracing::info!(entries = redone, upto, "replayed entries from the log");
        }
        Ok(())
    }

    fn redo(
        &mut self,
        delta: Delta,
        position: Position,
        redo: &mut Redo,
        options: &DatabaseConfig,
    ) -> Result<(), Error> {
        let spooling = Error::io("spool the chunks of a transaction");
        let verdict = self
            .state
            .change(|state| state.fence.evaluate(delta.header(), position));
        if verdict == FenceDecision::Accept {
            self.reply_cache.insert(position.index, delta.metadata());
            self.settings.apply(position.index, &delta);
        }
        match verdict {
            FenceDecision::Reject => self.chunks = None,
            FenceDecision::Stage => {
                if delta.header().chunk.is_first() {
                    let dir = options.data_dir.clone();
                    self.chunks = Some(StagedChunks::new(dir, options.spool_bytes_max));
                }
                let chunks = self
                    .chunks
                    .as_mut()
                    .expect("the fence stages chunk 1 first");
                chunks.push(delta).map_err(spooling)?;
            }
            FenceDecision::Accept if position.index <= self.covered => self.chunks = None,
            FenceDecision::Accept => {
                let earlier = self
                    .chunks
                    .take()
                    .filter(|_| !delta.header().chunk.is_first());
                let hash_before = first_hash(earlier.as_ref(), &delta)?;
                let mut change = redo.begin_change(hash_before, delta.header().page_count)?;
                for chunk in all_chunks(earlier.as_ref(), &delta) {
                    let old = |page, image: &mut [u8]| change.read_base(page, image);
                    for (page, image) in pages_of(&chunk?, old)? {
                        change.write(page, &image)?;
                    }
                }
                change.finish(delta.header().hash_after)?;
            }
        }
        Ok(())
    }
}

/// Maximum size of one log read.
pub const READ_BYTES: usize = 8 << 20;
