//! Output for a SQLite WAL-index: header, read marks, checkpoint progress and the mapping from
//! frames to pages.

use wallaby_wal::index::{
    BACKFILL_ATTEMPTED_OFFSET, BACKFILL_OFFSET, INDEX_HEADER_BYTES, READ_MARK_UNUSED, READ_MARKS,
    READ_MARKS_OFFSET, REGION_BYTES, Region, lookup, region_of_frame,
};
use wallaby_wal::{IndexHeader, PageNumber, PageSize, WalHeader};

use super::error::{CommandResult, InspectError};
use super::output::{Printer, Row, Style, Value};
use super::source::Source;
use super::wal_file::{WalFile, checksum_text, salts_text};

/// A WAL-index file that has been read into memory.
pub(super) struct WalIndex {
    source: Source,
    bytes: Vec<u8>,
}

impl WalIndex {
    pub(super) fn open(source: Source) -> Result<Self, InspectError> {
        let bytes = source.read_all()?;
        Ok(Self { source, bytes })
    }

    pub(super) fn summary(&self, printer: &mut Printer<'_>) -> CommandResult<()> {
        let copies = [0, INDEX_HEADER_BYTES].map(|offset| {
            let copy = self.bytes.get(offset..).unwrap_or_default();
            IndexHeader::parse(copy)
        });
        let settled = IndexHeader::parse_copies(&self.bytes);
        let header = copies[0].or(copies[1]);
        let marks = (0..READ_MARKS).map(|mark| {
            let word = self.word(READ_MARKS_OFFSET + 4 * mark);
            word.filter(|mark| *mark != READ_MARK_UNUSED)
        });
        let marks: Vec<Value> = marks.map(Value::from).collect();
        let header = header.ok();
        printer.details(
            &Row::new("wal_index")
                .with("file", self.source.path().display().to_string())
                .with("bytes", self.bytes.len())
                .with("regions", self.bytes.len() / REGION_BYTES)
                .with("change_counter", header.map(|header| header.change))
                .with(
                    "page_size",
                    header
                        .and_then(|header| header.page_size)
                        .map(PageSize::bytes),
                )
                .with("last_frame", header.map(|header| header.frame_max))
                .with("database_pages", header.map(|header| header.page_count.0))
                .with("salts", header.map(|header| salts_text(header.salts)))
                .with(
                    "frame_checksum",
                    header.map(|header| checksum_text(header.frame_checksum)),
                )
                .with("frames_backfilled", self.word(BACKFILL_OFFSET))
                .with("backfill_attempted", self.word(BACKFILL_ATTEMPTED_OFFSET))
                .with("read_marks", Value::List(marks)),
        )?;
        if self.bytes.is_empty() {
            return printer.note("the WAL-index is empty; SQLite builds it on the next open");
        }
        match settled {
            Ok(_) => Ok(()),
            Err(error) => printer.corruption(format!(
                "{error} (copy 1: {}; copy 2: {}); SQLite rebuilds the WAL-index from the WAL",
                header_status(copies[0].err()),
                header_status(copies[1].err())
            )),
        }
    }

    /// Lists each frame with its page number and whether a hash table lookup finds it.
    pub(super) fn list(&self, printer: &mut Printer<'_>) -> CommandResult<()> {
        let mut wrong = 0_u32;
        for frame in 1..=self.frames() {
            let Some((region, region_index)) = self.region(frame) else {
                printer.corruption(format!("the WAL-index is truncated before frame {frame}"))?;
                break;
            };
            let page = self.page_of_frame(frame);
            let found = page.map(|page| lookup(region, region_index, page, frame));
            let is_found = found == Some(Ok(Some(frame)));
            wrong += u32::from(!is_found);
            printer.row(
                Row::new("entry")
                    .with("frame", frame)
                    .with("region", region_index)
                    .with("page", page.map(PageNumber::number))
                    .with("found", is_found)
                    .styled(if is_found { Style::Plain } else { Style::Bad }),
            )?;
        }
        if wrong > 0 {
            printer.corruption(format!("WAL-index lookup fails for {wrong} frames"))?;
        }
        Ok(())
    }

    /// Verifies that the WAL-index is internally consistent and matches the WAL.
    pub(super) fn verify(
        &self,
        printer: &mut Printer<'_>,
        wal: Option<&WalFile>,
    ) -> CommandResult<()> {
        let header = match IndexHeader::parse_copies(&self.bytes) {
            Ok(header) => header,
            Err(_) if self.bytes.is_empty() => return Ok(()),
            Err(error) => {
                return printer.corruption(format!("{}: {error}", self.source.path().display()));
            }
        };
        let mut wrong = 0_u32;
        for frame in 1..=header.frame_max {
            let region_index = self.region(frame);
            let found = region_index.and_then(|(region, region_index)| {
                let page = self.page_of_frame(frame)?;
                lookup(region, region_index, page, frame).ok()?
            });
            if region_index.is_none() {
                printer.corruption(format!("the WAL-index is truncated before frame {frame}"))?;
                break;
            }
            wrong += u32::from(found != Some(frame));
        }
        if wrong > 0 {
            printer.corruption(format!("WAL-index lookup fails for {wrong} frames"))?;
        }
        let Some((wal, of_wal)) = wal.and_then(|wal| Some((wal, *wal.header.as_ref().ok()?)))
        else {
            return Ok(());
        };
        self.compare(printer, &header, wal, of_wal)
    }

    fn compare(
        &self,
        printer: &mut Printer<'_>,
        header: &IndexHeader,
        wal: &WalFile,
        of_wal: WalHeader,
    ) -> CommandResult<()> {
        if header.frame_max == 0 || header.salts != of_wal.salts {
            return printer.note(
                "the WAL-index and the WAL are from different generations: the WAL is about to \
                 be restarted, or the files were copied at different times",
            );
        }
        let mut frame = 0_u32;
        let mut wrong = None;
        let end = wal.walk(of_wal, |transaction| {
            for found in transaction.frames {
                frame += 1;
                if frame <= header.frame_max && self.page_of_frame(frame) != Some(found.page) {
                    wrong = wrong.or(Some(frame));
                }
            }
        })?;
        if let Some(wrong) = wrong {
            printer.corruption(format!(
                "the WAL-index has the wrong page for frame {wrong}"
            ))?;
        }
        if end.frame_committed < header.frame_max {
            printer.corruption(format!(
                "the WAL-index lists {} frames, but the WAL has {}",
                header.frame_max, end.frame_committed
            ))?;
        }
        Ok(())
    }

    fn frames(&self) -> u32 {
        let header = IndexHeader::parse(&self.bytes).or_else(|_| {
            let second = self.bytes.get(INDEX_HEADER_BYTES..).unwrap_or_default();
            IndexHeader::parse(second)
        });
        header.map_or(0, |header| header.frame_max)
    }

    fn region(&self, frame: u32) -> Option<(&Region, u32)> {
        let region = region_of_frame(frame).region;
        let begin = (region as usize).checked_mul(REGION_BYTES)?;
        Some((self.bytes.get(begin..)?.first_chunk()?, region))
    }

    fn page_of_frame(&self, frame: u32) -> Option<PageNumber> {
        let (region, _) = self.region(frame)?;
        let bytes = region.get(region_of_frame(frame).page_offset()..)?;
        PageNumber::new(u32::from_le_bytes(*bytes.first_chunk()?))
    }

    fn word(&self, offset: usize) -> Option<u32> {
        let bytes = self.bytes.get(offset..)?.first_chunk()?;
        Some(u32::from_le_bytes(*bytes))
    }
}

fn header_status(error: Option<wallaby_wal::WalError>) -> String {
    error.map_or_else(|| "valid".to_owned(), |error| error.to_string())
}
