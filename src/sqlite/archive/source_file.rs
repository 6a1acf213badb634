//! Reads a local file that is to be loaded, with the commits that are only in its WAL.
//!
//! SQLite is not used, because it would recover or checkpoint the source, and create files beside
//! it. Without its locks, a concurrent checkpoint can only be detected, which fails the read.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use wallaby_wal::format::{FRAME_HEADER_BYTES, WAL_HEADER_BYTES};
use wallaby_wal::{FrameHeader, WalError, WalHeader, Walker};

/// Why a file does not have one committed state.
#[derive(Debug, thiserror::Error)]
enum SourceError {
    #[error("the file changed while it was read; stop the program that writes it, and try again")]
    Changed,
    #[error(
        "its -journal file has an unfinished transaction; stop the program that writes the \
         database, and run any query on it with sqlite3, which rolls the transaction back"
    )]
    HotJournal,
    #[error("its -wal file is unusable ({0}); move that file away to load without its commits")]
    CorruptWal(WalError),
    #[error("its -wal file belongs to another database; move that file away")]
    ForeignWal,
    #[error(
        "its -wal file is changing, or corrupt at frame {0}; stop the program that writes it, and \
         try again. If the error remains, sqlite3's .backup copies the commits before that frame"
    )]
    CorruptFrame(u32),
    #[error("the file lacks pages that its -wal file relies on; copy both files again")]
    Truncated,
    #[error(
        "the compressed file may lack what is in the {0} file beside it; load the uncompressed \
         database, or rename the compressed file if it is a complete backup"
    )]
    Compressed(&'static str),
}

impl From<SourceError> for io::Error {
    fn from(error: SourceError) -> Self {
        Self::new(ErrorKind::InvalidData, error)
    }
}

/// A SQLite file as a checkpoint would leave it, or any other file as it is.
pub struct SourceFile {
    main: File,
    opened: Metadata,
    /// False for a pipe, and on a mount, where an open file keeps its state across commits.
    may_change: bool,
    wal: Option<Wal>,
    offset: u64,
}

/// The committed part of a WAL.
struct Wal {
    file: File,
    header: WalHeader,
    /// The offset of each page's last image in the WAL, by its offset in the database.
    images: BTreeMap<u64, u64>,
    database_bytes: u64,
}

impl SourceFile {
    /// Opens `path`, and indexes its WAL. Blocks.
    ///
    /// # Errors
    ///
    /// A file cannot be read, the WAL is unusable, or a rollback journal is in use.
    pub fn open(path: &Path) -> io::Result<Self> {
        let main = File::open(path)?;
        let opened = main.metadata()?;
        let mut wal = None;
        let may_change =
            opened.is_file() && !path.canonicalize().is_ok_and(|path| is_mounted(&path));
        if may_change {
            check_compressed(path)?;
            if is_in_use(path, "-journal")? {
                return Err(SourceError::HotJournal.into());
            }
            wal = open_sibling(path, "-wal")?.map_or(Ok(None), |file| Wal::index(file, &main))?;
        }
        Ok(Self {
            main,
            opened,
            may_change,
            wal,
            offset: 0,
        })
    }

    /// The number of bytes that reading yields.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.wal
            .as_ref()
            .map_or(self.opened.len(), |wal| wal.database_bytes)
    }

    /// Whether some commits are only in the WAL.
    #[must_use]
    pub const fn has_wal(&self) -> bool {
        self.wal.is_some()
    }

    /// Confirms what has been read since the file was opened.
    ///
    /// # Errors
    ///
    /// The file has changed, or cannot be read.
    pub fn check_unchanged(&self) -> io::Result<()> {
        let unchanged = self.is_unchanged()?.then_some(());
        Ok(unchanged.ok_or(SourceError::Changed)?)
    }

    /// Commits that were only appended to the WAL leave the indexed state intact.
    fn is_unchanged(&self) -> io::Result<bool> {
        if let Some(wal) = &self.wal
            && head::<WAL_HEADER_BYTES>(&wal.file)? != wal.header.encode()
        {
            return Ok(false);
        }
        let stamp = |metadata: &Metadata| (metadata.len(), metadata.modified().ok());
        Ok(!self.may_change || stamp(&self.main.metadata()?) == stamp(&self.opened))
    }
}

impl Read for SourceFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = match &self.wal {
            Some(wal) => wal.read_at(&self.main, buffer, self.offset)?,
            None => self.main.read(buffer)?,
        };
        self.offset += count as u64;
        if count == 0 {
            self.check_unchanged()?;
        }
        Ok(count)
    }
}

impl Wal {
    /// Returns `None` if the WAL has no commit.
    fn index(file: File, main: &File) -> io::Result<Option<Self>> {
        let mut start = [0; WAL_HEADER_BYTES];
        let mut reader = BufReader::new(&file);
        // The copy of a mounted WAL has only zeros.
        if !fill(&mut reader, &mut start)? || start == [0; WAL_HEADER_BYTES] {
            return Ok(None);
        }
        let header = WalHeader::parse(&start).map_err(SourceError::CorruptWal)?;
        let page_size = header.page_size;
        let [magic @ .., high, low] = head::<18>(main)?;
        // The database header stores 65,536 as 1.
        let size_field = u16::try_from(page_size.bytes()).unwrap_or(1);
        if magic[..] != wallaby_sql::MAGIC[..] || [high, low] != size_field.to_be_bytes() {
            return Err(SourceError::ForeignWal.into());
        }
        let mut walker = Walker::new(header);
        let mut frame = vec![0; FRAME_HEADER_BYTES + page_size.len()];
        let mut images = BTreeMap::new();
        let mut database_bytes = None;
        while fill(&mut reader, &mut frame)? {
            let Ok(commit) = walker.push(&frame) else {
                if has_later_commit(header, &mut frame, &mut reader)? {
                    return Err(SourceError::CorruptFrame(walker.frame_next()).into());
                }
                break;
            };
            let Some(commit) = commit else { continue };
            database_bytes = Some(commit.page_count.file_bytes(page_size));
            for frame in commit.frames {
                let image = frame.offset + FRAME_HEADER_BYTES as u64;
                images.insert(frame.page.offset(page_size), image);
            }
        }
        Ok(database_bytes.map(|database_bytes| Self {
            file,
            header,
            images,
            database_bytes,
        }))
    }

    /// Reads the database from `offset`, at most up to the end of that page.
    fn read_at(&self, main: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let page_size = self.header.page_size;
        let page_bytes = u64::from(page_size.bytes());
        let start = offset - offset % page_bytes;
        let left = (start + page_bytes).min(self.database_bytes) - offset;
        let count = buffer
            .len()
            .min(usize::try_from(left).unwrap_or(usize::MAX));
        let buffer = &mut buffer[..count];
        if let Some(image) = self.images.get(&start) {
            self.file.read_exact_at(buffer, image + (offset - start))?;
            return Ok(count);
        }
        match main.read_at(buffer, offset)? {
            // SQLite never writes the lock-byte page.
            0 if count == 0 || start == page_size.lock_byte_page().offset(page_size) => {
                buffer.fill(0);
                Ok(count)
            }
            0 => Err(SourceError::Truncated.into()),
            read => Ok(read),
        }
    }
}

/// Rejects `app.db.gz` if `app.db` has a WAL or a journal in use, which `gzip` leaves behind.
fn check_compressed(path: &Path) -> io::Result<()> {
    if path.extension().is_some_and(|extension| extension == "gz") {
        for suffix in ["-wal", "-journal"] {
            if is_in_use(&path.with_extension(""), suffix)? {
                return Err(SourceError::Compressed(suffix).into());
            }
        }
    }
    Ok(())
}

/// SQLite deletes or empties a log that it no longer needs, or zeroes its header.
fn is_in_use(database: &Path, suffix: &str) -> io::Result<bool> {
    open_sibling(database, suffix)?.map_or(Ok(false), |file| Ok(head::<1>(&file)? != [0]))
}

fn is_mounted(file: &Path) -> bool {
    let mut types = file
        .ancestors()
        .take(2)
        .filter_map(wallaby_platform::mounted_type);
    types.any(|name| name == "fuse.wallaby")
}

/// Whether a whole transaction of this WAL follows the one that the invalid `frame` is part of.
fn has_later_commit(header: WalHeader, frame: &mut [u8], rest: &mut impl Read) -> io::Result<bool> {
    let mut commits = 0;
    loop {
        let is_commit = |found: FrameHeader| found.salts == header.salts && found.commit.is_some();
        commits += u8::from(FrameHeader::parse(frame).is_ok_and(is_commit));
        if commits == 2 || !fill(rest, frame)? {
            return Ok(commits == 2);
        }
    }
}

/// Opens the file whose name is that of the database plus `suffix`. SQLite puts it beside the
/// target of a symbolic link, but a user may have linked both files.
fn open_sibling(database: &Path, suffix: &str) -> io::Result<Option<File>> {
    for base in database
        .canonicalize()
        .into_iter()
        .chain([database.to_owned()])
    {
        let mut path = base.into_os_string();
        path.push(suffix);
        match File::open(&path) {
            Ok(file) => return Ok(Some(file)),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                let message = format!("{}: {error}", PathBuf::from(path).display());
                return Err(io::Error::new(error.kind(), message));
            }
        }
    }
    Ok(None)
}

/// The first bytes of a file, padded with zeros.
fn head<const N: usize>(file: &File) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_at(&mut bytes, 0).map(|_| bytes)
}

/// Fills `buffer`, or returns `false` if the input ends first.
fn fill(reader: &mut impl Read, buffer: &mut [u8]) -> io::Result<bool> {
    match reader.read_exact(buffer) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}
