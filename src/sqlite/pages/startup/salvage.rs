//! Finds the newest state in the files of a database whose log is lost.
//!
//! Recovery normally discards the WAL, because the log has the same commits. Without the log, the
//! WAL is their only copy. It never has a page of an undecided transaction, so all of it is kept.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::Path;
use std::time::Duration;

use wallaby_wal::format::{FRAME_HEADER_BYTES, WAL_HEADER_BYTES};
use wallaby_wal::{DatabaseHash, FrameHeader, PageHash, Position, Stop, WalHeader, Walker};

use crate::checkpoint::overlay::Overlay;
use crate::checkpoint::record::CheckpointRecord;
use crate::error::Error;
use crate::startup::install::hashes_of;
use crate::startup::start_lock::StartLock;
use crate::verification::page_hashes::PageHashes;

/// A verified checkpoint, and the commits that follow it in the WAL.
pub struct Salvage {
    lock: StartLock,
    record: CheckpointRecord,
    tail: Option<Tail>,
}

struct Tail {
    wal: File,
    overlay: Overlay,
    hashes: PageHashes,
    commits: u64,
    /// The database hashes before the last commits.
    earlier: VecDeque<DatabaseHash>,
}

impl Salvage {
    /// Reads every page in `dir`, and changes nothing. Returns `None` if there is no database.
    ///
    /// # Errors
    ///
    /// Returns `Corrupt` if the files do not match their checkpoint record, and `Io` or `InUse` if
    /// they cannot be read.
    pub fn read(dir: &Path) -> Result<Option<Self>, Error> {
        let has_file = dir.join(StartLock::FILE_NAME).exists();
        let Some(record) = CheckpointRecord::load(dir)?.filter(|_| has_file) else {
            return Ok(None);
        };
        let lock = StartLock::acquire(dir, Duration::ZERO)?;
        let hashes = hashes_of(&lock, record.page_size)?;
        let is_main_recorded = hashes.sum() == record.hash;
        let path = lock.wal_path();
        let tail = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            wal => wal.and_then(|wal| Tail::read(wal, &record, hashes)),
        };
        let tail = tail.map_err(|error| Error::io("read", &path, error))?;
        if tail.is_none() && !is_main_recorded {
            let what = "the file does not match its checkpoint record";
            return Err(Error::corrupt(what, lock.path(), 0));
        }
        let tail = tail.filter(|tail| tail.commits > 0);
        Ok(Some(Self { lock, record, tail }))
    }

    /// A lower bound of the last applied entry. The WAL does not show the entries without pages.
    #[must_use]
    pub fn applied(&self) -> Position {
        let commits = self.tail.as_ref().map_or(0, |tail| tail.commits);
        Position {
            index: self.record.applied.index + commits,
            ..self.record.applied
        }
    }

    /// The last commit, with the same bound, and the database hash after it.
    #[must_use]
    pub fn last_commit(&self) -> Option<(Position, DatabaseHash)> {
        match &self.tail {
            Some(tail) => Some((self.applied(), tail.hashes.sum())),
            None => Some((self.record.data?, self.record.hash)),
        }
    }

    /// States that the database has left behind, which a lower bound alone could not show.
    pub fn earlier_hashes(&self) -> impl Iterator<Item = DatabaseHash> {
        self.tail
            .iter()
            .flat_map(|tail| tail.earlier.iter().copied())
    }

    /// Extends the checkpoint record over the whole WAL, so that recovery keeps its commits.
    ///
    /// # Errors
    ///
    /// Returns `Io` if a write or sync fails.
    pub fn save(self) -> Result<(), Error> {
        let applied = self.applied();
        let Some(mut tail) = self.tail else {
            return Ok(());
        };
        CheckpointRecord::save_with_overlay(
            &self.lock,
            (&tail.wal, tail.overlay),
            &mut tail.hashes,
            applied,
            Some(applied),
            &self.record.membership,
        )
        .map(drop)
    }
}

impl Tail {
    /// Applies the WAL to the `hashes` of the main file. Returns `None` unless that provably passes
    /// through the state of `record`.
    fn read(
        wal: File,
        record: &CheckpointRecord,
        mut hashes: PageHashes,
    ) -> io::Result<Option<Self>> {
        let mut reader = BufReader::new(&wal);
        let mut head = [0; WAL_HEADER_BYTES];
        fill(&mut reader, &mut head)?;
        let header = WalHeader::parse(&head).ok();
        let Some(header) = header.filter(|header| header.page_size == record.page_size) else {
            return Ok(None);
        };
        let mut walker = Walker::new(header);
        let mut frame = vec![0; FRAME_HEADER_BYTES + record.page_size.len()];
        let mut commits = (hashes.sum() == record.hash).then_some(0);
        let mut has_passed_record = false;
        let mut earlier = VecDeque::new();
        let mut changed = Vec::new();
        while fill(&mut reader, &mut frame)?
            && walker.push(&frame).is_ok()
            && let Ok(FrameHeader { page, commit, .. }) = FrameHeader::parse(&frame)
        {
            changed.push((page, PageHash::of(page, &frame[FRAME_HEADER_BYTES..])));
            let Some(page_count) = commit else { continue };
            earlier.truncate(EARLIER_MAX);
            earlier.push_front(hashes.sum());
            hashes.resize(page_count);
            for (page, hash) in changed
                .drain(..)
                .filter(|(page, _)| page_count.contains(*page))
            {
                hashes.replace(page, hash);
            }
            commits = commits.map(|commits| commits + 1);
            if hashes.sum() == record.hash {
                (commits, has_passed_record) = (Some(0), true);
            }
        }
        // A WAL with a hole may be what is left of one that was checkpointed. Its first commits
        // would then put old pages into a newer database.
        while !has_passed_record && fill(&mut reader, &mut frame)? {
            if FrameHeader::parse(&frame).is_ok_and(|later| later.salts == header.salts) {
                return Ok(None);
            }
        }
        let end = walker.end(Stop::EndOfBytes);
        let overlay = Overlay {
            salts: header.salts,
            frames: end.frame_committed,
            checksum: end.checksum,
        };
        Ok(commits.map(|commits| Self {
            wal,
            overlay,
            hashes,
            commits,
            earlier,
        }))
    }
}

/// Returns `false` if the file ends before `buffer` is full.
fn fill(reader: &mut impl Read, buffer: &mut [u8]) -> io::Result<bool> {
    match reader.read_exact(buffer) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

/// By default, a checkpoint follows this many log entries.
const EARLIER_MAX: usize = 8192;
