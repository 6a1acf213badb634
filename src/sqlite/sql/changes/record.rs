//! The captured changes of a commit, and their encoding in the rows section of its deltas.
//!
//! The encoding is a sequence of records, which may be divided between deltas at any byte. Integers
//! are little-endian. Each record is a 4-byte length, followed by that many bytes: a 1-byte tag and
//! its fields.
//!
//! | Tag | Record | Fields |
//! |---|---|---|
//! | 1 | the start of a client's transaction | |
//! | 2 | a table, numbered from 0 in each commit | name; has rowid (1); columns; key |
//! | 3, 4, 5 | an insert, a delete, an update | table number (4); old image; new image |
//! | 6 | a schema change | [`ObjectKind`] (1); tables; SQL text |
//! | 7 | a reset | [`ResetReason`] (1); tables |
//!
//! A string is a 4-byte length and its bytes. A list is a 4-byte count and its items; those of the
//! key are 4-byte column numbers. An insert has no old image, and a delete has no new one. An image
//! is the 8-byte rowid, if the table has one, and a value for each column. A value is one byte with
//! SQLite's type code, followed by 8 bytes (1: integer, 2: real), a string (3: text, 4: blob), or
//! nothing (5: null).

use std::collections::VecDeque;
use std::sync::Arc;

use rusqlite::types::ValueRef;

use crate::values::Value;

/// The columns of a table at the time of a change.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TableLayout {
    /// The name of the table.
    pub name: String,
    /// The names of the stored columns. Virtual generated columns are omitted.
    pub columns: Vec<String>,
    /// The primary key, as indexes into `columns`. Empty if the table declares none.
    pub key: Vec<usize>,
    /// `false` for a WITHOUT ROWID table.
    pub has_rowid: bool,
}

/// The content of a row before or after a change.
#[derive(Clone, Debug, PartialEq)]
pub struct RowImage {
    /// `None` in a WITHOUT ROWID table.
    pub rowid: Option<i64>,
    /// One value for each of [`TableLayout::columns`].
    pub values: Vec<Value>,
}

/// One committed change.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// A row was inserted, updated or deleted.
    Row {
        /// The table of the row.
        table: Arc<TableLayout>,
        /// `None` for an insert.
        before: Option<RowImage>,
        /// `None` for a delete.
        after: Option<RowImage>,
    },
    /// An object was created, altered or dropped.
    Schema {
        /// The kind of the object.
        object: ObjectKind,
        /// The affected tables and views. After a rename, these include both names.
        tables: Vec<String>,
        /// A statement that repeats the change, without inserting rows.
        ddl: String,
    },
    /// Tables were changed in a way that has no row changes. A consumer must copy them again.
    Reset {
        /// The cause.
        reason: ResetReason,
        /// The affected tables. Empty for the whole database.
        tables: Vec<String>,
    },
}

impl Change {
    /// The memory that the values of a row occupy.
    #[must_use]
    pub fn values_bytes(&self) -> usize {
        let Self::Row { before, after, .. } = self else {
            return 0;
        };
        let values = before.iter().chain(after).flat_map(|row| &row.values);
        let bytes = values.map(|value| match value {
            Value::Blob(bytes) | Value::Text(bytes) => size_of::<Value>() + bytes.len(),
            Value::Integer(_) | Value::Null | Value::Real(_) => size_of::<Value>(),
        });
        bytes.sum()
    }
}

/// A kind of schema object. A change to one kind can also affect objects of the later kinds.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum ObjectKind {
    /// A virtual table. Its rows are not captured.
    VirtualTable = 0,
    /// An ordinary table.
    Table = 1,
    /// A view.
    View = 2,
    /// An index.
    Index = 3,
    /// A trigger.
    Trigger = 4,
}

impl ObjectKind {
    const ALL: [Self; 5] = [
        Self::VirtualTable,
        Self::Table,
        Self::View,
        Self::Index,
        Self::Trigger,
    ];

    /// The name that consumers see.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::VirtualTable => "virtual table",
            Self::Table => "table",
            Self::View => "view",
            Self::Index => "index",
            Self::Trigger => "trigger",
        }
    }
}

/// The cause of a [`Change::Reset`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ResetReason {
    /// A SQLite file was loaded.
    Load = 0,
    /// VACUUM renumbered rowids.
    Vacuum = 1,
    /// The changes could not be captured.
    Other = 2,
    /// A table was renamed, and the consumer cannot repeat that.
    Rename,
    /// A table was dropped, and the consumer receives no schema changes.
    Drop,
}

impl ResetReason {
    /// The other reasons depend on the consumer, and are never encoded.
    const STORED: [Self; 3] = [Self::Load, Self::Vacuum, Self::Other];

    /// The name that consumers see.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Load => "load",
            Self::Vacuum => "vacuum",
            Self::Other => "other",
            Self::Rename => "rename",
            Self::Drop => "drop",
        }
    }
}

/// Appends one record to a buffer. The record is complete when the writer is dropped.
pub(crate) struct RecordWriter<'a> {
    bytes: &'a mut Vec<u8>,
    start: usize,
}

impl<'a> RecordWriter<'a> {
    fn new(bytes: &'a mut Vec<u8>, tag: u8) -> Self {
        let start = bytes.len();
        bytes.extend_from_slice(&[0, 0, 0, 0, tag]);
        Self { bytes, start }
    }

    /// Writes the start of a transaction.
    pub(crate) fn begin(bytes: &'a mut Vec<u8>) {
        Self::new(bytes, BEGIN);
    }

    /// Writes the definition of the next table number.
    pub(crate) fn table(bytes: &'a mut Vec<u8>, table: &TableLayout) {
        let mut record = Self::new(bytes, TABLE);
        record.string(table.name.as_bytes());
        record.bytes.push(table.has_rowid.into());
        record.names(&table.columns);
        record.number(table.key.len());
        for column in &table.key {
            record.number(*column);
        }
    }

    /// Starts a row change. The caller adds the images that it announces here.
    pub(crate) fn row(bytes: &'a mut Vec<u8>, table: usize, has_old: bool, has_new: bool) -> Self {
        let tag = match (has_old, has_new) {
            (false, _) => INSERT,
            (true, false) => DELETE,
            (true, true) => UPDATE,
        };
        let mut record = Self::new(bytes, tag);
        record.number(table);
        record
    }

    /// Writes a schema change.
    pub(crate) fn schema(bytes: &'a mut Vec<u8>, object: ObjectKind, tables: &[String], ddl: &str) {
        let mut record = Self::new(bytes, SCHEMA);
        record.bytes.push(object as u8);
        record.names(tables);
        record.string(ddl.as_bytes());
    }

    /// Writes a reset.
    pub(crate) fn reset(bytes: &'a mut Vec<u8>, reason: ResetReason, tables: &[String]) {
        let mut record = Self::new(bytes, RESET);
        record.bytes.push(reason as u8);
        record.names(tables);
    }

    /// Adds the rowid of an image.
    pub(crate) fn rowid(&mut self, rowid: i64) {
        self.bytes.extend_from_slice(&rowid.to_le_bytes());
    }

    /// Adds a value of an image.
    pub(crate) fn value(&mut self, value: ValueRef<'_>) {
        match value {
            ValueRef::Integer(integer) => {
                self.bytes.push(INTEGER);
                self.bytes.extend_from_slice(&integer.to_le_bytes());
            }
            ValueRef::Real(real) => {
                self.bytes.push(REAL);
                self.bytes.extend_from_slice(&real.to_le_bytes());
            }
            ValueRef::Text(text) => {
                self.bytes.push(TEXT);
                self.string(text);
            }
            ValueRef::Blob(blob) => {
                self.bytes.push(BLOB);
                self.string(blob);
            }
            ValueRef::Null => self.bytes.push(NULL),
        }
    }

    fn number(&mut self, number: usize) {
        self.bytes.extend_from_slice(&encode_number(number));
    }

    fn string(&mut self, string: &[u8]) {
        self.number(string.len());
        if self.bytes.capacity() - self.bytes.len() < string.len() {
            // With room for a second image, a long value is not copied when the buffer grows.
            self.bytes.reserve(string.len() * 9 / 4);
        }
        self.bytes.extend_from_slice(string);
    }

    fn names(&mut self, names: &[String]) {
        self.number(names.len());
        for name in names {
            self.string(name.as_bytes());
        }
    }
}

impl Drop for RecordWriter<'_> {
    fn drop(&mut self) {
        let (length, body) = self.bytes[self.start..].split_at_mut(LENGTH_BYTES);
        length.copy_from_slice(&encode_number(body.len()));
    }
}

/// SQLite limits a row to 1 GB, so even a record with two images has a length that fits.
fn encode_number(number: usize) -> [u8; LENGTH_BYTES] {
    u32::try_from(number).unwrap_or(u32::MAX).to_le_bytes()
}

/// The encoded changes of a commit violate their format.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the captured changes of a commit are malformed")]
pub struct MalformedChanges;

/// Decodes the changes of one commit incrementally. Input is freed as it is decoded, so a large row
/// is in memory only once.
#[derive(Debug, Default)]
pub struct ChangeDecoder {
    input: Input,
    /// The bytes of a skipped record that have not been pushed yet.
    skipped_bytes: usize,
    tables: Vec<Arc<TableLayout>>,
    transaction: u32,
}

impl ChangeDecoder {
    /// Appends the next bytes of the encoding.
    pub fn push(&mut self, bytes: impl Into<Vec<u8>>) {
        let bytes = bytes.into();
        let skipped = self.skipped_bytes.min(bytes.len());
        self.skipped_bytes -= skipped;
        self.input.len += bytes.len();
        self.input.pieces.push_back(bytes);
        self.input.take(skipped, |_| {});
    }

    /// The memory that the input occupies once its first record is complete.
    #[must_use]
    pub fn capacity(&self) -> usize {
        let pushed: usize = self.input.pieces.iter().map(Vec::capacity).sum();
        pushed + self.record_bytes().unwrap_or(0).saturating_sub(self.len())
    }

    /// The number of bytes that have been pushed but not decoded.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.input.len
    }

    /// Whether all input has been decoded. This must hold at the end of a commit.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0 && self.skipped_bytes == 0
    }

    /// The transaction and the table of the next record, if its start shows that it is a row.
    #[must_use]
    pub fn next_row(&self) -> Option<(u32, &TableLayout)> {
        let [_, _, _, _, INSERT | DELETE | UPDATE, table @ ..] = self.input.peek::<9>()? else {
            return None;
        };
        let table = self.tables.get(u32::from_le_bytes(table) as usize)?;
        Some((self.transaction, table))
    }

    /// Discards the record that [`Self::next_row`] describes, and the rest of it when it is pushed.
    pub fn skip_row(&mut self) {
        let bytes = self.record_bytes().unwrap_or(0);
        self.skipped_bytes = bytes.saturating_sub(self.len());
        self.input.take(bytes - self.skipped_bytes, |_| {});
    }

    /// The size of the next record, including its length.
    fn record_bytes(&self) -> Option<usize> {
        Some(LENGTH_BYTES + u32::from_le_bytes(self.input.peek()?) as usize)
    }

    /// Returns the next change with the number of its transaction, counted from 1, or `None` if
    /// more input is needed.
    ///
    /// # Errors
    ///
    /// A complete record is invalid.
    pub fn next_change(&mut self) -> Result<Option<(u32, Change)>, MalformedChanges> {
        while let Some(left) = self.record_bytes().filter(|bytes| *bytes <= self.len()) {
            let input = &mut self.input;
            let mut fields = Fields { input, left };
            let [_, _, _, _, tag] = fields.array().ok_or(MalformedChanges)?;
            let change = match tag {
                BEGIN => {
                    self.transaction = self.transaction.saturating_add(1);
                    None
                }
                TABLE => {
                    let table = fields.table().ok_or(MalformedChanges)?;
                    self.tables.push(Arc::new(table));
                    None
                }
                tag => Some(fields.change(tag, &self.tables).ok_or(MalformedChanges)?),
            };
            if fields.left > 0 {
                return Err(MalformedChanges);
            }
            if let Some(change) = change {
                return Ok(Some((self.transaction, change)));
            }
        }
        Ok(None)
    }
}

/// The undecoded bytes, in the pieces in which they were pushed.
#[derive(Debug, Default)]
struct Input {
    pieces: VecDeque<Vec<u8>>,
    /// The bytes of the first piece that have been taken.
    offset: usize,
    len: usize,
}

impl Input {
    fn peek<const N: usize>(&self) -> Option<[u8; N]> {
        let mut pieces = self.pieces.iter();
        let first = pieces.next().filter(|_| self.len >= N)?;
        let mut bytes = first[self.offset..].iter().chain(pieces.flatten());
        Some([0; N].map(|_| bytes.next().copied().unwrap_or(0)))
    }

    /// Removes `bytes` bytes, and passes them to `each` in parts.
    fn take(&mut self, mut bytes: usize, mut each: impl FnMut(&[u8])) {
        while let Some(piece) = self.pieces.front() {
            let part = bytes.min(piece.len() - self.offset);
            each(&piece[self.offset..][..part]);
            self.offset += part;
            self.len -= part;
            bytes -= part;
            if self.offset < piece.len() {
                return;
            }
            self.pieces.pop_front();
            self.offset = 0;
        }
    }
}

/// The unread fields of a complete record. Each method returns `None` if its field is invalid.
struct Fields<'a> {
    input: &'a mut Input,
    left: usize,
}

impl Fields<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.left = self.left.checked_sub(N)?;
        let array = self.input.peek();
        self.input.take(N, |_| {});
        array
    }

    fn byte(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    fn number(&mut self) -> Option<usize> {
        Some(u32::from_le_bytes(self.array()?) as usize)
    }

    fn string(&mut self) -> Option<Vec<u8>> {
        let length = self.number()?;
        self.left = self.left.checked_sub(length)?;
        let mut string = Vec::with_capacity(length);
        self.input
            .take(length, |bytes| string.extend_from_slice(bytes));
        Some(string)
    }

    fn name(&mut self) -> Option<String> {
        String::from_utf8(self.string()?).ok()
    }

    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.number()?).map(|_| item(self)).collect()
    }

    fn table(&mut self) -> Option<TableLayout> {
        let table = TableLayout {
            name: self.name()?,
            has_rowid: self.byte()? != 0,
            columns: self.list(Self::name)?,
            key: self.list(Self::number)?,
        };
        let is_valid = table.key.iter().all(|column| *column < table.columns.len());
        is_valid.then_some(table)
    }

    fn change(&mut self, tag: u8, tables: &[Arc<TableLayout>]) -> Option<Change> {
        Some(match tag {
            INSERT | DELETE | UPDATE => {
                let table = Arc::clone(tables.get(self.number()?)?);
                let mut before = None;
                let mut after = None;
                if tag != INSERT {
                    before = Some(self.image(&table)?);
                }
                if tag != DELETE {
                    after = Some(self.image(&table)?);
                }
                Change::Row {
                    table,
                    before,
                    after,
                }
            }
            SCHEMA => Change::Schema {
                object: *ObjectKind::ALL.get(usize::from(self.byte()?))?,
                tables: self.list(Self::name)?,
                ddl: self.name()?,
            },
            RESET => Change::Reset {
                reason: *ResetReason::STORED.get(usize::from(self.byte()?))?,
                tables: self.list(Self::name)?,
            },
            _ => return None,
        })
    }

    fn image(&mut self, table: &TableLayout) -> Option<RowImage> {
        let rowid = if table.has_rowid {
            Some(i64::from_le_bytes(self.array()?))
        } else {
            None
        };
        let values = table.columns.iter().map(|_| self.value());
        Some(RowImage {
            rowid,
            values: values.collect::<Option<_>>()?,
        })
    }

    fn value(&mut self) -> Option<Value> {
        Some(match self.byte()? {
            INTEGER => Value::Integer(i64::from_le_bytes(self.array()?)),
            REAL => Value::Real(f64::from_le_bytes(self.array()?)),
            TEXT => Value::Text(self.string()?),
            BLOB => Value::Blob(self.string()?),
            NULL => Value::Null,
            _ => return None,
        })
    }
}

const LENGTH_BYTES: usize = 4;

const BEGIN: u8 = 1;
const TABLE: u8 = 2;
const INSERT: u8 = 3;
const DELETE: u8 = 4;
const UPDATE: u8 = 5;
const SCHEMA: u8 = 6;
const RESET: u8 = 7;

const INTEGER: u8 = 1;
const REAL: u8 = 2;
const TEXT: u8 = 3;
const BLOB: u8 = 4;
const NULL: u8 = 5;
