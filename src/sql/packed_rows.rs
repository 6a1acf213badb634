//! Result rows in a compact encoding, which takes about as much memory as their JSON or less.
//!
//! A row is its number of values followed by the values, encoded with bincode. Serde sees a
//! `Vec<Vec<Value>>`, which is the wire and disk format. Rows are stored in blocks, so that a large
//! result is never copied as it grows, and is freed while it is sent.

use std::{fmt, iter, mem};

use bincode::config::standard;
use bincode::{BorrowDecode, Encode};
use serde::de::{SeqAccess, Visitor};
use serde::ser::SerializeSeq as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::values::Value;

/// A block ends with the row that reaches this size. Most rows fit into the remaining capacity.
const BLOCK_BYTES: usize = 56 << 10;
const BLOCK_CAPACITY_BYTES: usize = 64 << 10;

/// Processing a value takes about as long as processing this many bytes of text.
const VALUE_WEIGHT: usize = 32;

/// A borrowed [`Value`]. Both types have the same serialized form.
#[derive(BorrowDecode, Clone, Copy, Debug, Encode, PartialEq, Serialize)]
pub enum ValueRef<'a> {
    /// A BLOB.
    Blob(#[serde(serialize_with = "serialize_bytes")] &'a [u8]),
    /// A signed 64-bit integer.
    Integer(i64),
    /// SQL NULL.
    Null,
    /// An IEEE 754 double.
    Real(f64),
    /// Text as SQLite stores it, which is not necessarily valid UTF-8.
    Text(#[serde(serialize_with = "serialize_bytes")] &'a [u8]),
}

/// Copies all bytes at once. Serde's default is one call per byte, with the same result in bincode.
fn serialize_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

impl<'a> From<&'a Value> for ValueRef<'a> {
    fn from(value: &'a Value) -> Self {
        match value {
            Value::Blob(bytes) => Self::Blob(bytes),
            Value::Integer(value) => Self::Integer(*value),
            Value::Null => Self::Null,
            Value::Real(value) => Self::Real(*value),
            Value::Text(bytes) => Self::Text(bytes),
        }
    }
}

impl From<ValueRef<'_>> for Value {
    fn from(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Blob(bytes) => Self::Blob(bytes.to_vec()),
            ValueRef::Integer(value) => Self::Integer(value),
            ValueRef::Null => Self::Null,
            ValueRef::Real(value) => Self::Real(value),
            ValueRef::Text(bytes) => Self::Text(bytes.to_vec()),
        }
    }
}

/// The rows of a result.
#[derive(Clone, Default, Eq, PartialEq)]
pub struct PackedRows {
    /// The blocks before `last`. Each block holds whole rows.
    full: Vec<Vec<u8>>,
    last: Vec<u8>,
    rows: usize,
    values: usize,
    bytes: usize,
}

/// The position of a row within [`PackedRows`]. The default is the first row.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct RowPosition {
    index: usize,
    block: usize,
    offset: usize,
}

impl RowPosition {
    /// The number of rows before this position.
    #[must_use]
    pub const fn index(self) -> usize {
        self.index
    }
}

impl PackedRows {
    /// The number of rows.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.rows
    }

    /// Whether there are no rows.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.rows == 0
    }

    /// The size of the rows in memory and on the wire.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// A measure of the work to process the rows, in bytes of text.
    #[must_use]
    pub const fn weight(&self) -> usize {
        self.bytes + self.values * VALUE_WEIGHT
    }

    /// Starts a row, which must be followed by exactly `columns` calls of [`Self::push`].
    pub(crate) fn begin_row(&mut self, columns: usize) {
        if self.last.len() >= BLOCK_BYTES {
            let mut full = mem::replace(&mut self.last, Vec::with_capacity(BLOCK_CAPACITY_BYTES));
            full.shrink_to_fit();
            self.full.push(full);
        }
        self.rows += 1;
        self.values += columns;
        self.append(columns);
    }

    /// Appends a value to the current row.
    pub(crate) fn push(&mut self, value: ValueRef<'_>) {
        self.append(value);
    }

    fn append(&mut self, item: impl Encode) {
        let written = bincode::encode_into_std_write(item, &mut self.last, standard());
        self.bytes += written.expect("writing to a Vec cannot fail");
    }

    /// Replaces the content of `row` with the row at `position`, and advances `position`. Returns
    /// `false` after the last row.
    pub fn read<'a>(&'a self, position: &mut RowPosition, row: &mut Vec<ValueRef<'a>>) -> bool {
        if position.index >= self.rows {
            return false;
        }
        let block = self.full.get(position.block).unwrap_or(&self.last);
        let mut rest = &block[position.offset..];
        let columns: usize = take(&mut rest);
        row.clear();
        row.extend((0..columns).map(|_| take::<ValueRef<'a>>(&mut rest)));
        position.index += 1;
        (position.block, position.offset) = match rest {
            [] => (position.block + 1, 0),
            _ => (position.block, block.len() - rest.len()),
        };
        true
    }

    /// Frees the blocks before `position`. Earlier rows must not be read afterwards.
    pub fn free_before(&mut self, position: RowPosition) {
        let earlier = self.full.iter_mut().take(position.block).rev();
        for block in earlier.take_while(|block| !block.is_empty()) {
            *block = Vec::new();
        }
    }

    /// Iterates over copies of the rows.
    pub fn iter(&self) -> impl Iterator<Item = Vec<Value>> + '_ {
        let (mut position, mut row) = (RowPosition::default(), Vec::new());
        iter::from_fn(move || {
            let has_row = self.read(&mut position, &mut row);
            has_row.then(|| row.iter().copied().map(Value::from).collect())
        })
    }

    /// Returns copies of all rows.
    #[must_use]
    pub fn to_vec(&self) -> Vec<Vec<Value>> {
        self.iter().collect()
    }

    fn push_row(&mut self, row: &[Value]) {
        self.begin_row(row.len());
        for value in row {
            self.push(value.into());
        }
    }
}

/// Decodes an item, and removes it from the start of `bytes`.
fn take<'a, T: BorrowDecode<'a, ()>>(bytes: &mut &'a [u8]) -> T {
    let all = *bytes;
    let decoded = bincode::borrow_decode_from_slice(all, standard());
    let (item, length) = decoded.expect("a block holds only what this module encoded");
    *bytes = &all[length..];
    item
}

impl FromIterator<Vec<Value>> for PackedRows {
    fn from_iter<I: IntoIterator<Item = Vec<Value>>>(rows: I) -> Self {
        let mut packed = Self::default();
        for row in rows {
            packed.push_row(&row);
        }
        packed
    }
}

impl<const ROWS: usize, const COLUMNS: usize> PartialEq<[[Value; COLUMNS]; ROWS]> for PackedRows {
    fn eq(&self, other: &[[Value; COLUMNS]; ROWS]) -> bool {
        self.rows == ROWS && self.to_vec() == *other
    }
}

impl fmt::Debug for PackedRows {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Freed blocks cannot be decoded.
        if self.full.first().is_some_and(Vec::is_empty) {
            return write!(formatter, "{} rows, partly freed", self.rows);
        }
        formatter.debug_list().entries(self.iter()).finish()
    }
}

impl Serialize for PackedRows {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut sequence = serializer.serialize_seq(Some(self.rows))?;
        let (mut position, mut row) = (RowPosition::default(), Vec::new());
        while self.read(&mut position, &mut row) {
            sequence.serialize_element(&row)?;
        }
        sequence.end()
    }
}

impl<'de> Deserialize<'de> for PackedRows {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(RowsVisitor)
    }
}

/// Packs each row as it is deserialized.
struct RowsVisitor;

impl<'de> Visitor<'de> for RowsVisitor {
    type Value = PackedRows;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a sequence of rows")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut rows: A) -> Result<PackedRows, A::Error> {
        iter::from_fn(|| rows.next_element::<Vec<Value>>().transpose()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rows of every storage class and of different lengths, in many blocks.
    fn rows() -> Vec<Vec<Value>> {
        let row = |number: usize| {
            let mut row = vec![
                Value::Integer(i64::MIN >> (number % 64)),
                Value::Text(vec![0xff; number]),
                Value::Null,
                Value::Real(number as f64 / 3.0),
                Value::Blob(vec![0; if number % 200 == 4 { 200_000 } else { 0 }]),
            ];
            row.truncate(1 + number % 5);
            row
        };
        (0..1000).map(row).chain([Vec::new()]).collect()
    }

    /// Nodes of version 0.1 exchange and store `Vec<Vec<Value>>`.
    #[test]
    fn serialized_form_is_that_of_nested_vectors() {
        let packed: PackedRows = rows().into_iter().collect();
        let nested = bincode::serde::encode_to_vec(rows(), standard()).unwrap();
        assert!(bincode::serde::encode_to_vec(&packed, standard()).unwrap() == nested);
        assert_eq!(
            packed.bytes() + 3,
            nested.len(),
            "only the row count differs"
        );
        let (decoded, _): (PackedRows, _) =
            bincode::serde::decode_from_slice(&nested, standard()).unwrap();
        assert!(decoded.to_vec() == rows());
    }

    #[test]
    fn rows_are_freed_as_they_are_read() {
        let mut packed: PackedRows = rows().into_iter().collect();
        assert!(packed.full.len() > 5);
        let mut position = RowPosition::default();
        for expected in rows() {
            let mut row = Vec::new();
            assert!(packed.read(&mut position, &mut row));
            assert!(row.into_iter().map(Value::from).eq(expected));
            packed.free_before(position);
        }
        assert!(!packed.read(&mut position, &mut Vec::new()));
        assert!(packed.full.iter().all(|block| block.capacity() == 0));
    }
}
