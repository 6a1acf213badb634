//! Result rows in a compact encoding, which takes about as much memory as their JSON or less.
//!
//! A row is its number of values followed by the values, encoded with bincode. Serde sees a
//! `Vec<Vec<Value>>`, which is the wire and disk format. Rows are stored in blocks of whole rows,
//! so that a large result can be read from its spill file one block at a time.

use std::collections::VecDeque;
use std::convert::identity;
use std::sync::Arc;
use std::{fmt, io, iter, mem};

use bincode::config::standard;
use bincode::error::EncodeError;
use bincode::{BorrowDecode, Encode};
use serde::de::{SeqAccess, Visitor};
use serde::ser::{self, SerializeSeq as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use wallaby_pages::SpillFile;

use crate::values::Value;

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
#[derive(Clone, Default)]
pub struct PackedRows {
    rows: usize,
    /// The only block of a small result.
    inline: Vec<u8>,
    spilled: Option<Box<SpilledBlocks>>,
}

/// Consecutive blocks in the spill file of a request.
#[derive(Clone, Debug)]
pub(crate) struct SpilledBlocks {
    pub(crate) file: Arc<SpillFile>,
    /// The offset of the first block.
    pub(crate) start: u64,
    pub(crate) block_bytes: VecDeque<usize>,
    /// The memory that is reserved in `file` for this result's column names.
    pub(crate) overhead_bytes: u64,
}

impl PackedRows {
    pub(crate) const fn inline(rows: usize, block: Vec<u8>) -> Self {
        Self {
            rows,
            inline: block,
            spilled: None,
        }
    }

    pub(crate) fn spilled(rows: usize, blocks: SpilledBlocks) -> Self {
        Self {
            rows,
            inline: Vec::new(),
            spilled: Some(Box::new(blocks)),
        }
    }

    /// Takes the rows if they are spilled, and returns their number and their blocks.
    pub(crate) fn take_spilled(&mut self) -> Option<(usize, SpilledBlocks)> {
        let blocks = self.spilled.take()?;
        Some((mem::take(&mut self.rows), *blocks))
    }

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

    /// Whether the rows are in a spill file, whose budgets cover them.
    #[must_use]
    pub const fn is_spilled(&self) -> bool {
        self.spilled.is_some()
    }

    /// Whether [`Self::take_block`] needs no disk access.
    #[must_use]
    pub fn is_in_memory(&self) -> bool {
        self.spilled
            .iter()
            .all(|spilled| spilled.file.is_in_memory())
    }

    /// The memory that reading the rows takes: the size of the largest block.
    #[must_use]
    pub fn block_bytes_max(&self) -> usize {
        let spilled = self.spilled.iter().flat_map(|spilled| &spilled.block_bytes);
        spilled.copied().max().unwrap_or(self.inline.len())
    }

    /// Removes the next block, for [`decode_row`]. [`Self::len`] does not change.
    ///
    /// # Errors
    ///
    /// The spill file cannot be read.
    pub fn take_block(&mut self) -> io::Result<Option<Vec<u8>>> {
        let Some(spilled) = &mut self.spilled else {
            return Ok(Some(mem::take(&mut self.inline)).filter(|block| !block.is_empty()));
        };
        let Some(bytes) = spilled.block_bytes.pop_front() else {
            return Ok(None);
        };
        let mut block = vec![0; bytes];
        spilled.file.read_at(&mut block, spilled.start)?;
        spilled.start += bytes as u64;
        Ok(Some(block))
    }

    /// Calls `visit` with each row, until it fails.
    fn try_for_each<E>(
        &self,
        unreadable: impl Fn(io::Error) -> E,
        mut visit: impl FnMut(&[ValueRef<'_>]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut unread = self.clone();
        while let Some(block) = unread.take_block().map_err(&unreadable)? {
            let mut rest = &block[..];
            let mut row = Vec::new();
            while !rest.is_empty() {
                decode_row(&mut rest, &mut row).map_err(&unreadable)?;
                visit(&row)?;
            }
        }
        Ok(())
    }

    /// Returns copies of all rows, for a result that is known to be small.
    ///
    /// # Panics
    ///
    /// If the rows were spilled to a disk that fails.
    #[must_use]
    pub fn to_vec(&self) -> Vec<Vec<Value>> {
        let mut rows = Vec::new();
        let copied = self.try_for_each(identity, |row| {
            rows.push(row.iter().copied().map(Value::from).collect());
            Ok(())
        });
        copied.expect("a small result is in memory");
        rows
    }

    /// Iterates over the result of [`Self::to_vec`].
    pub fn iter(&self) -> impl Iterator<Item = Vec<Value>> + use<> {
        self.to_vec().into_iter()
    }
}

/// Replaces the content of `row` with the first row of `block`, and removes it from `block`.
///
/// # Errors
///
/// The block is malformed. It may come from a disk or from another node.
pub fn decode_row<'a>(block: &mut &'a [u8], row: &mut Vec<ValueRef<'a>>) -> io::Result<()> {
    row.clear();
    let columns: usize = take(block)?;
    for _ in 0..columns {
        row.push(take(block)?);
    }
    Ok(())
}

/// Decodes an item, and removes it from the start of `bytes`.
fn take<'a, T: BorrowDecode<'a, ()>>(bytes: &mut &'a [u8]) -> io::Result<T> {
    let all = *bytes;
    let decoded = bincode::borrow_decode_from_slice(all, standard());
    let (item, length) = decoded.map_err(io::Error::other)?;
    *bytes = &all[length..];
    Ok(item)
}

/// Encodes the number of values that starts a row, or one value. Returns the number of bytes.
pub(crate) fn encode(item: impl Encode, block: &mut impl io::Write) -> io::Result<usize> {
    bincode::encode_into_std_write(item, block, standard()).map_err(|error| match error {
        EncodeError::Io { inner, .. } => inner,
        other => io::Error::other(other),
    })
}

impl FromIterator<Vec<Value>> for PackedRows {
    fn from_iter<I: IntoIterator<Item = Vec<Value>>>(rows: I) -> Self {
        let mut packed = Self::default();
        for row in rows {
            let row: Vec<_> = row.iter().map(ValueRef::from).collect();
            encode(row, &mut packed.inline).expect("writing to a Vec cannot fail");
            packed.rows += 1;
        }
        packed
    }
}

impl PartialEq for PackedRows {
    fn eq(&self, other: &Self) -> bool {
        if self.is_spilled() || other.is_spilled() {
            self.to_vec() == other.to_vec()
        } else {
            self.inline == other.inline
        }
    }
}

impl<const ROWS: usize, const COLUMNS: usize> PartialEq<[[Value; COLUMNS]; ROWS]> for PackedRows {
    fn eq(&self, other: &[[Value; COLUMNS]; ROWS]) -> bool {
        self.rows == ROWS && self.to_vec() == *other
    }
}

impl fmt::Debug for PackedRows {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_spilled() {
            return write!(formatter, "{} spilled rows", self.rows);
        }
        let mut list = formatter.debug_list();
        let add = |row: &[ValueRef<'_>]| {
            list.entry(&row.iter().copied().map(Value::from).collect::<Vec<_>>());
            Ok(())
        };
        self.try_for_each(|_| fmt::Error, add)?;
        list.finish()
    }
}

impl Serialize for PackedRows {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut sequence = serializer.serialize_seq(Some(self.rows))?;
        self.try_for_each(ser::Error::custom, |row| sequence.serialize_element(row))?;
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

    /// Rows of every storage class and of different lengths.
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

    /// Cached replies on disk have `Vec<Vec<Value>>`.
    #[test]
    fn serialized_form_is_that_of_nested_vectors() {
        let packed: PackedRows = rows().into_iter().collect();
        let nested = bincode::serde::encode_to_vec(rows(), standard()).unwrap();
        assert!(bincode::serde::encode_to_vec(&packed, standard()).unwrap() == nested);
        let (decoded, _): (PackedRows, _) =
            bincode::serde::decode_from_slice(&nested, standard()).unwrap();
        assert!(decoded.to_vec() == rows());
    }

    #[test]
    fn truncated_block_is_an_error() {
        let mut packed: PackedRows = rows().into_iter().skip(9).take(1).collect();
        let block = packed.take_block().unwrap().unwrap();
        for length in 0..block.len() {
            assert!(decode_row(&mut &block[..length], &mut Vec::new()).is_err());
        }
    }
}
