//! The encoding of captured changes, which logs of earlier versions contain.

use std::sync::Arc;

use wallaby_sql::{
    Change, ChangeDecoder, MalformedChanges, ObjectKind, ResetReason, RowImage, TableLayout, Value,
};

use super::delta::golden_of;

#[test]
fn golden_changes_decode_in_chunks_of_any_size() {
    let golden = golden_of("v3", "changes.hex");
    for chunk_bytes in 1..=golden.len() {
        assert_eq!(decode(&golden, chunk_bytes), Ok((golden_changes(), true)));
    }
}

#[test]
fn truncated_changes_yield_a_prefix() {
    let golden = golden_of("v3", "changes.hex");
    let mut boundaries = 0;
    for length in 1..golden.len() {
        let (changes, is_complete) = decode(&golden[..length], length).unwrap();
        assert!(golden_changes().starts_with(&changes));
        boundaries += usize::from(is_complete);
    }
    assert_eq!(boundaries, 8, "only the end of a record looks complete");
}

#[test]
fn malformed_changes_are_rejected() {
    for (offset, byte, description) in [
        (0, 0, "a record without a tag"),
        (0, 2, "trailing bytes in a record"),
        (4, 8, "an unknown tag"),
        (14, 0xff, "a name that is not UTF-8"),
        (19, 0xff, "more columns than the record has bytes"),
        (34, 2, "a key column that does not exist"),
        (43, 1, "an undefined table"),
        (55, 6, "an unknown value type"),
    ] {
        let mut malformed = golden_of("v3", "changes.hex").to_vec();
        malformed[offset] = byte;
        let result = decode(&malformed, malformed.len());
        assert_eq!(result, Err(MalformedChanges), "{description}");
    }
}

/// Returns the changes, and whether the input ended with a complete record.
fn decode(bytes: &[u8], chunk_bytes: usize) -> Result<(Changes, bool), MalformedChanges> {
    let (mut decoder, mut changes) = (ChangeDecoder::default(), Vec::new());
    for chunk in bytes.chunks(chunk_bytes) {
        decoder.push(chunk);
        while let Some(change) = decoder.next_change()? {
            changes.push(change);
        }
    }
    Ok((changes, decoder.is_empty()))
}

type Changes = Vec<(u32, Change)>;

fn golden_changes() -> Changes {
    let row = |name: &str, columns: &[&str], has_rowid, before, after| Change::Row {
        table: Arc::new(TableLayout {
            name: name.to_owned(),
            columns: columns.iter().map(ToString::to_string).collect(),
            key: vec![columns.len() - 1],
            has_rowid,
        }),
        before,
        after,
    };
    let image = |rowid, values| Some(RowImage { rowid, values });
    let old = image(Some(7), vec![Value::Integer(-2), Value::Real(1.5)]);
    let new = image(Some(8), vec![Value::Null, Value::Text(vec![b'x', 0xff])]);
    let deleted = image(None, vec![Value::Blob(vec![0])]);
    let schema = Change::Schema {
        object: ObjectKind::View,
        tables: vec!["v".to_owned()],
        ddl: "DROP VIEW v".to_owned(),
    };
    let reset = Change::Reset {
        reason: ResetReason::Vacuum,
        tables: vec!["t".to_owned()],
    };
    vec![
        (1, row("t", &["a", "b"], true, None, old.clone())),
        (1, row("t", &["a", "b"], true, old, new)),
        (2, row("w", &["k"], false, deleted, None)),
        (2, schema),
        (2, reset),
    ]
}
