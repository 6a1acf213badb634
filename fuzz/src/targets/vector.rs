//! The text and BLOB forms of vectors. The oracle for text is a JSON parser.

use rusqlite::types::ValueRef;
use wallaby_sql::Vector;

use crate::{Sample, Verdict};

/// Parses the input in both forms.
pub fn vector(input: &[u8]) -> Verdict {
    if let Ok(vector) = Vector::parse(ValueRef::Blob(input)) {
        assert_eq!(vector.as_bytes(), &input[..input.len() & !1]);
        check_text_form(&vector);
    }
    let parsed = Vector::parse(ValueRef::Text(input));
    if let Ok(expected) = serde_json::from_slice::<Vec<f32>>(input) {
        assert_close(parsed.as_ref().expect("JSON is accepted"), &expected);
    }
    Verdict::accepted(parsed.inspect(check_text_form).is_ok())
}

fn numbers(vector: &Vector<'_>) -> Vec<f32> {
    let (elements, _) = vector.as_bytes().as_chunks();
    elements.iter().copied().map(f32::from_le_bytes).collect()
}

fn check_text_form(vector: &Vector<'_>) {
    let text = vector.to_text();
    if numbers(vector).into_iter().all(f32::is_finite) {
        let printed: Vec<f32> = serde_json::from_str(&text).expect("the text is JSON");
        assert_close(vector, &printed);
    }
}

fn assert_close(vector: &Vector<'_>, expected: &[f32]) {
    let found = numbers(vector);
    assert_eq!(found.len(), expected.len());
    for (found, expected) in found.into_iter().zip(expected) {
        let tolerance = (expected.abs() * 1e-5).max(f32::MIN_POSITIVE);
        assert!(
            found == *expected || (found - expected).abs() <= tolerance,
            "{found} {expected}"
        );
    }
}

pub(crate) fn samples() -> Vec<Sample> {
    vec![
        Sample::new("json", b"[1, -2.5e-7,123456.5, 3e20,0]".to_vec()),
        Sample::new("lenient", b" [+1,.5,5.,1e400] ".to_vec()),
        Sample::new("blob", b"\0\0\x80\x3f\0\0\xc0\x7f\x01".to_vec()),
    ]
}
