//! Output for a SQLite WAL file: header, frames, transactions, and where and why the WAL ends.

use wallaby_wal::format::{FRAME_HEADER_BYTES, WAL_HEADER_BYTES, frame_bytes, frame_offset};
use wallaby_wal::{
    ByteOrder, Checksum, End, FrameHeader, PageHash, Salts, Stop, Transaction, WalError, WalHeader,
    Walker,
};

use super::error::{CommandResult, InspectError};
use super::output::{Printer, Row, Style, hex, hex128};
use super::page;
use super::source::Source;

/// An open WAL file.
pub(super) struct WalFile {
    pub(super) source: Source,
    /// The header, or the reason why SQLite would ignore the file.
    pub(super) header: Result<WalHeader, WalError>,
    /// The header fields, decoded on a best-effort basis even if the header is corrupt.
    salvaged: Option<WalHeader>,
}

/// How SQLite treats a frame.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    /// Part of a committed transaction.
    Committed,
    /// Valid, but not followed by a commit frame.
    Uncommitted,
    /// The first invalid frame, at which SQLite stops reading.
    Stopped(Stop),
    /// After the first invalid frame, with the current salts.
    Beyond,
    /// After the first invalid frame, left over from before the WAL was restarted.
    Stale,
    /// After the first invalid frame, never written.
    Blank,
    /// The file ends within the frame.
    Truncated,
}

impl State {
    const fn text(self) -> &'static str {
        match self {
            Self::Committed => "committed",
            Self::Uncommitted => "uncommitted",
            Self::Stopped(stop) => stop_text(stop),
            Self::Beyond => "beyond the end",
            Self::Stale => "stale",
            Self::Blank => "blank",
            Self::Truncated => "truncated",
        }
    }
}

/// Describes why SQLite stops reading the WAL.
pub(super) const fn stop_text(stop: Stop) -> &'static str {
    match stop {
        Stop::ChecksumMismatch => "checksum mismatch",
        Stop::EndOfBytes => "end of file",
        Stop::SaltMismatch => "salt mismatch: written before the WAL was restarted",
        Stop::ShortFrame => "truncated frame",
        Stop::ZeroPage => "page number 0: never written",
    }
}

impl WalFile {
    pub(super) fn open(source: Source) -> Result<Self, InspectError> {
        let head = source.read(0, WAL_HEADER_BYTES)?;
        Ok(Self {
            source,
            header: WalHeader::parse(&head),
            salvaged: WalHeader::salvage(&head),
        })
    }

    /// Reads and validates the frames one at a time, as SQLite's recovery does.
    pub(super) fn walk(
        &self,
        header: WalHeader,
        mut take: impl FnMut(Transaction),
    ) -> Result<End, InspectError> {
        let mut walker = Walker::new(header);
        loop {
            let bytes = self.frame(&header, walker.frame_next())?;
            match walker.push(&bytes) {
                Ok(Some(transaction)) => take(transaction),
                Ok(None) => {}
                Err(stop) => return Ok(walker.end(stop)),
            }
        }
    }

    fn frame(&self, header: &WalHeader, frame: u32) -> Result<Vec<u8>, InspectError> {
        let length = FRAME_HEADER_BYTES + header.page_size.len();
        self.source
            .read(frame_offset(frame, header.page_size), length)
    }

    /// The number of frames in the file, including a truncated last frame.
    fn frames(&self, header: &WalHeader) -> Result<u32, InspectError> {
        let bytes = self.source.bytes()?.saturating_sub(WAL_HEADER_BYTES as u64);
        let frames = bytes.div_ceil(frame_bytes(header.page_size));
        Ok(u32::try_from(frames).unwrap_or(u32::MAX))
    }

    /// Returns a header with which to read the frames, after reporting any header corruption.
    fn usable_header(&self, printer: &mut Printer<'_>) -> CommandResult<Option<WalHeader>> {
        if self.source.bytes()? == 0 {
            printer.note("the WAL is empty; all pages are in the database file")?;
            return Ok(None);
        }
        match self.header {
            Ok(header) => Ok(Some(header)),
            Err(error) => {
                printer.corruption(format!(
                    "{error}; SQLite ignores this WAL{}",
                    if self.salvaged.is_some() {
                        ". The frames below are decoded with the corrupt header"
                    } else {
                        ""
                    }
                ))?;
                Ok(self.salvaged)
            }
        }
    }

    pub(super) fn summary(&self, printer: &mut Printer<'_>) -> CommandResult<()> {
        let Some(header) = self.usable_header(printer)? else {
            return Ok(());
        };
        let mut transactions = 0_u64;
        let mut pages = std::collections::BTreeSet::new();
        let end = self.walk(header, |transaction| {
            transactions += 1;
            pages.extend(transaction.frames.iter().map(|frame| frame.page));
        })?;
        let order = match header.order {
            ByteOrder::Big => "big-endian",
            ByteOrder::Little => "little-endian",
        };
        let frames = self.frames(&header)?;
        printer.details(
            &Row::new("wal")
                .with("file", self.source.path().display().to_string())
                .with("bytes", self.source.bytes()?)
                .with("page_size", header.page_size.bytes())
                .with("checksums", order)
                .with("checkpoint_sequence", header.checkpoint_sequence)
                .with("salts", salts_text(header.salts))
                .with("header_checksum", checksum_text(header.checksum()))
                .with("frames", frames)
                .with("transactions", transactions)
                .with("frames_committed", end.frame_committed)
                .with("frames_uncommitted", end.frames_open)
                .with(
                    "frames_ignored",
                    frames - end.frame_committed - end.frames_open,
                )
                .with("pages", pages.len())
                .with("database_pages", end.page_count.map(|count| count.0))
                .with("end_frame", end.frame_committed + end.frames_open + 1)
                .with("end_reason", stop_text(end.stop)),
        )?;
        self.check_tail(printer, &header, &end)
    }

    /// Classifies the end of the WAL. A torn last frame is normal, but an invalid frame followed by
    /// frames with the current salts is corruption.
    fn check_tail(
        &self,
        printer: &mut Printer<'_>,
        header: &WalHeader,
        end: &End,
    ) -> CommandResult<()> {
        let stopped = end.frame_committed + end.frames_open + 1;
        if end.frames_open > 0 {
            printer.note(format!(
                "uncommitted frames after frame {}: {}; SQLite ignores them (the transaction is \
                 in progress or was interrupted by a crash)",
                end.frame_committed, end.frames_open
            ))?;
        }
        if !matches!(end.stop, Stop::ChecksumMismatch | Stop::ZeroPage) {
            return Ok(());
        }
        let mut later = 0_u32;
        for frame in stopped.saturating_add(1)..=self.frames(header)? {
            let offset = frame_offset(frame, header.page_size);
            let bytes = self.source.read(offset, FRAME_HEADER_BYTES)?;
            let same = FrameHeader::parse(&bytes).is_ok_and(|head| head.salts == header.salts);
            later += u32::from(same);
        }
        let message = format!("frame {stopped}: {}", stop_text(end.stop));
        if later > 0 {
            printer.corruption(format!(
                "{message}; later frames with the same salts that SQLite cannot recover: {later}"
            ))
        } else if end.stop == Stop::ChecksumMismatch {
            printer.note(format!(
                "{message}; the frame is being written or was torn by a crash"
            ))
        } else {
            Ok(())
        }
    }

    /// Reports problems without printing a summary.
    pub(super) fn verify(&self, printer: &mut Printer<'_>) -> CommandResult<()> {
        let Some(header) = self.usable_header(printer)? else {
            return Ok(());
        };
        let end = self.walk(header, drop)?;
        self.check_tail(printer, &header, &end)
    }

    pub(super) fn list(&self, printer: &mut Printer<'_>) -> CommandResult<()> {
        let Some(header) = self.usable_header(printer)? else {
            return Ok(());
        };
        let mut ends = Vec::new();
        let end = self.walk(header, |transaction| {
            ends.push(transaction.frame_first as usize + transaction.frames.len() - 1);
        })?;
        for frame in 1..=self.frames(&header)? {
            let bytes = self.frame(&header, frame)?;
            let state = state(&header, &end, frame, &bytes);
            let head = FrameHeader::parse(&bytes).ok();
            let transaction = ends.partition_point(|last| *last < frame as usize) + 1;
            let is_committed = state == State::Committed;
            let style = match state {
                State::Committed => Style::Plain,
                State::Stopped(Stop::ChecksumMismatch | Stop::ShortFrame) => Style::Bad,
                _ => Style::Faint,
            };
            let commit = head.and_then(|head| head.commit);
            printer.row(
                Row::new("frame")
                    .with("frame", frame)
                    .with("offset", frame_offset(frame, header.page_size))
                    .with("transaction", is_committed.then_some(transaction))
                    .with("page", head.map(|head| head.page.number()))
                    .with("commit", commit.map(|count| count.0))
                    .with("salts", head.map(|head| salts_text(head.salts)))
                    .with("checksum", head.map(|head| checksum_text(head.checksum)))
                    .with("contents", frame_contents(&header, head, &bytes))
                    .with("state", state.text())
                    .styled(style),
            )?;
        }
        self.check_tail(printer, &header, &end)
    }

    pub(super) fn show(&self, printer: &mut Printer<'_>, frame: u32) -> CommandResult<()> {
        let Some(header) = self.usable_header(printer)? else {
            return Err(InspectError::NoFrames.into());
        };
        let frames = self.frames(&header)?;
        if frame == 0 || frame > frames {
            return Err(InspectError::FrameNotFound { frame, frames }.into());
        }
        let end = self.walk(header, drop)?;
        let bytes = self.frame(&header, frame)?;
        let state = state(&header, &end, frame, &bytes);
        let head = FrameHeader::parse(&bytes).ok();
        let image = bytes.get(FRAME_HEADER_BYTES..).unwrap_or_default();
        let hash = head.map(|head| hex128(PageHash::of(head.page, image).0));
        printer.details(
            &Row::new("frame")
                .with("frame", frame)
                .with("offset", frame_offset(frame, header.page_size))
                .with(
                    "header",
                    hex(bytes.get(..FRAME_HEADER_BYTES).unwrap_or(&bytes)),
                )
                .with("page", head.map(|head| head.page.number()))
                .with(
                    "commit",
                    head.and_then(|head| head.commit).map(|count| count.0),
                )
                .with("salts", head.map(|head| salts_text(head.salts)))
                .with("checksum", head.map(|head| checksum_text(head.checksum)))
                .with("page_hash", hash)
                .with("state", state.text()),
        )?;
        if let State::Stopped(Stop::ChecksumMismatch | Stop::ShortFrame) = state {
            printer.corruption(format!("frame {frame}: {}", state.text()))?;
        }
        match head {
            Some(head) if image.len() == header.page_size.len() => {
                page::show(printer, head.page, image, None)
            }
            _ => Ok(()),
        }
    }
}

fn state(header: &WalHeader, end: &End, frame: u32, bytes: &[u8]) -> State {
    let valid = end.frame_committed + end.frames_open;
    if frame <= end.frame_committed {
        return State::Committed;
    } else if frame <= valid {
        return State::Uncommitted;
    } else if frame == valid + 1 {
        return State::Stopped(end.stop);
    }
    if (bytes.len() as u64) < frame_bytes(header.page_size) {
        return State::Truncated;
    }
    match FrameHeader::parse(bytes) {
        Ok(head) if head.salts == header.salts => State::Beyond,
        Ok(_) => State::Stale,
        Err(_) => State::Blank,
    }
}

fn frame_contents(header: &WalHeader, head: Option<FrameHeader>, bytes: &[u8]) -> Option<String> {
    let image = bytes.get(FRAME_HEADER_BYTES..)?;
    (image.len() == header.page_size.len()).then(|| page::describe(head?.page, image))?
}

pub(super) fn salts_text(salts: Salts) -> String {
    hex(&salts.0)
}

pub(super) fn checksum_text(checksum: Checksum) -> String {
    format!("{:08x}{:08x}", checksum.s0, checksum.s1)
}
