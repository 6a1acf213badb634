//! Fuzzes the decoder of captured changes: its memory is bounded, each row matches its table, and
//! the result does not depend on how the input is divided into chunks.
//!
//! The first byte selects the chunk size.

use wallaby_sql::{Change, ChangeDecoder, MalformedChanges, Value};

use crate::memory::{Bound, bounded};
use crate::{Sample, Verdict};

/// Decodes `data` as the changes of one commit.
///
/// # Panics
/// If a row does not match its table, or the chunk size changes the result.
pub fn changes(data: &[u8]) -> Verdict {
    let (chunk_bytes, bytes) = data.split_first().unwrap_or((&0, &[]));
    // One byte can encode a value. A list that doubles briefly has three times its size.
    let bound = Bound::PLAIN.and(3 * size_of::<Value>() * bytes.len());
    let result = bounded(bound, bytes.len(), || decode(bytes, usize::MAX, check));
    // The debug format is compared because NaN does not equal itself.
    let [whole, chunked] = [usize::MAX, usize::from(*chunk_bytes) + 1].map(|chunk_bytes| {
        let mut changes = Vec::new();
        let result = decode(bytes, chunk_bytes, |change| changes.push(change.clone()));
        format!("{result:?} {changes:?}")
    });
    assert_eq!(whole, chunked);
    Verdict::accepted(result == Ok(true))
}

/// Returns whether the input ends with a complete record.
fn decode(
    bytes: &[u8],
    chunk_bytes: usize,
    mut visit: impl FnMut(&(u32, Change)),
) -> Result<bool, MalformedChanges> {
    let mut decoder = ChangeDecoder::default();
    for chunk in bytes.chunks(chunk_bytes) {
        decoder.push(chunk);
        while let Some(change) = decoder.next_change()? {
            visit(&change);
        }
    }
    Ok(decoder.is_empty())
}

/// Asserts what consumers rely on when they index a row by its table's columns.
fn check((_, change): &(u32, Change)) {
    let Change::Row {
        table,
        before,
        after,
    } = change
    else {
        return;
    };
    assert!(before.is_some() || after.is_some());
    assert!(table.key.iter().all(|column| *column < table.columns.len()));
    for image in before.iter().chain(after) {
        assert_eq!(image.values.len(), table.columns.len());
        assert_eq!(image.rowid.is_some(), table.has_rowid);
    }
}

pub(crate) fn samples() -> Vec<Sample> {
    let string = |bytes: &[u8]| {
        let length = u32::try_from(bytes.len()).expect("a short string");
        [&length.to_le_bytes(), bytes].concat()
    };
    let (zero, one, two) = ([0; 4], [1, 0, 0, 0], [2, 0, 0, 0]);
    let (name, number) = (string(b"t"), [7; 8]);
    let numbers = [&number[..], &[1], &number, &[2], &number].concat();
    let strings = [&number[..], &[3], &name, &[4], &name].concat();
    // See the table in `wallaby_sql::changes::record`.
    let records: [&[&[u8]]; 7] = [
        &[&[1]],
        &[&[2], &name, &[1], &two, &name, &name, &one, &one],
        &[&[3], &zero, &numbers],
        &[&[5], &zero, &numbers, &strings],
        &[&[4], &zero, &number, &[5, 5]],
        &[&[6, 1], &one, &name, &string(b"DROP TABLE t")],
        &[&[7, 0], &zero],
    ];
    let mut bytes = vec![6];
    bytes.extend(records.iter().flat_map(|fields| string(&fields.concat())));
    vec![
        Sample::new("cut", bytes[..bytes.len() - 1].to_vec()),
        Sample::new("all-records", bytes),
    ]
}
