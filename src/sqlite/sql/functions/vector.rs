//! libSQL's vectors of 32-bit floats, and the SQL functions on them.
//!
//! | Form | Content |
//! |---|---|
//! | text | decimal numbers between `[` and `]`, separated by commas |
//! | BLOB of even length | IEEE 754 singles, little-endian |
//! | BLOB of odd length | elements, then a byte with their type: 1 for the above |
//!
//! [`index`] has the indexes and the search.

pub(crate) mod index;

use std::borrow::Cow;
use std::cell::RefCell;

use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{Null, ValueRef};
use rusqlite::{Connection, ffi};

use crate::failure::Failure;

/// The flags of a function that any schema may use.
pub(crate) const PURE: FunctionFlags = FunctionFlags::SQLITE_UTF8
    .union(FunctionFlags::SQLITE_DETERMINISTIC)
    .union(FunctionFlags::SQLITE_INNOCUOUS);

/// libSQL's limit.
const DIMENSIONS_MAX: usize = 65_536;
/// libSQL's other types, whose type bytes count from 2.
const OTHER_TYPES: [&str; 5] = ["vector64", "vector1bit", "vector8", "vector16", "vectorb16"];
/// The longest text whose vector a distance function keeps for its next call.
const KEPT_TEXT_BYTES_MAX: usize = 96 << 10;

/// A vector in its stored form.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct Vector<'a>(Cow<'a, [[u8; 4]]>);

/// Why a value is not a usable vector.
#[derive(Debug, thiserror::Error)]
pub enum VectorError {
    /// The value is NULL or a number.
    #[error("expected TEXT or BLOB, but got {0}")]
    Type(rusqlite::types::Type),
    /// The text is not enclosed in brackets.
    #[error("the text must have the form [1,2,3]")]
    Brackets,
    /// The element at this position, counted from 0, is not a decimal number.
    #[error("invalid number at position {0}")]
    Number(usize),
    /// A BLOB of this size does not consist of whole elements.
    #[error("a BLOB of {0} bytes is not a sequence of 32-bit floats")]
    Length(usize),
    /// The vector has too many elements.
    #[error("the limit is {DIMENSIONS_MAX} dimensions")]
    TooLong,
    /// The vector has this type of libSQL.
    #[error("the type {0} is not supported; use vector32() and F32_BLOB")]
    Unsupported(&'static str),
    /// The vector has the first number of dimensions, and needs the second.
    #[error("dimensions are different: {0} != {1}")]
    Dimensions(usize, usize),
}

impl From<VectorError> for Failure {
    fn from(error: VectorError) -> Self {
        Self::new(ffi::SQLITE_ERROR, format!("vector: {error}"))
    }
}

impl From<VectorError> for rusqlite::Error {
    fn from(error: VectorError) -> Self {
        Failure::from(error).into()
    }
}

impl<'a> Vector<'a> {
    /// Reads a vector in any of its forms.
    ///
    /// # Errors
    ///
    /// See [`VectorError`].
    pub fn parse(value: ValueRef<'a>) -> Result<Self, VectorError> {
        match value {
            ValueRef::Text(text) => Self::from_text(text),
            ValueRef::Blob(blob) => Self::from_blob(blob),
            other => Err(VectorError::Type(other.data_type())),
        }
    }

    fn from_text(text: &[u8]) -> Result<Self, VectorError> {
        let [b'[', list @ .., b']'] = text.trim_ascii() else {
            return Err(VectorError::Brackets);
        };
        if list.trim_ascii().is_empty() {
            return Ok(Self::default());
        }
        let element = |(position, item): (usize, &[u8])| {
            if position == DIMENSIONS_MAX {
                return Err(VectorError::TooLong);
            }
            // Rust would also accept `nan` and `inf`.
            let item = Some(item.trim_ascii()).filter(|item| item.iter().any(u8::is_ascii_digit));
            let number = item.and_then(|item| str::from_utf8(item).ok()?.parse().ok());
            number
                .map(f32::to_le_bytes)
                .ok_or(VectorError::Number(position))
        };
        let elements = list.split(|byte| *byte == b',').enumerate().map(element);
        elements.collect::<Result<_, _>>().map(Self)
    }

    fn from_blob(blob: &'a [u8]) -> Result<Self, VectorError> {
        match blob.as_chunks() {
            (_, [kind @ 2..=6] | [_, _, kind @ 2..=6]) => {
                Err(VectorError::Unsupported(OTHER_TYPES[usize::from(kind - 2)]))
            }
            (elements, _) if elements.len() > DIMENSIONS_MAX => Err(VectorError::TooLong),
            (elements, [] | [1]) => Ok(Self(elements.into())),
            _ => Err(VectorError::Length(blob.len())),
        }
    }

    /// The BLOB form.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_flattened()
    }

    /// The text form, with six significant digits as in libSQL.
    #[must_use]
    pub fn to_text(&self) -> String {
        let numbers = self
            .0
            .iter()
            .map(|bytes| format_number(f32::from_le_bytes(*bytes)));
        format!("[{}]", Vec::from_iter(numbers).join(","))
    }

    fn check_dimensions(&self, expected: usize) -> Result<(), VectorError> {
        match self.0.len() {
            found if found == expected => Ok(()),
            found => Err(VectorError::Dimensions(found, expected)),
        }
    }

    /// Adds up `term` of each pair of elements. Separate sums let the compiler use SIMD.
    fn sum(&self, other: &Self, term: impl Fn(f32, f32) -> f32) -> f64 {
        const LANES: usize = 16;
        let mut sums = [0.0; LANES];
        let mut add = |left: &[[u8; 4]], right: &[[u8; 4]]| {
            for ((sum, left), right) in sums.iter_mut().zip(left).zip(right) {
                *sum += term(f32::from_le_bytes(*left), f32::from_le_bytes(*right));
            }
        };
        let (left, left_rest) = self.0.as_chunks::<LANES>();
        let (right, right_rest) = other.0.as_chunks::<LANES>();
        for (left, right) in left.iter().zip(right) {
            add(left, right);
        }
        add(left_rest, right_rest);
        sums.into_iter().map(f64::from).sum()
    }
}

/// Formats a number like `%g` of SQLite's `printf`, which rounds halves away from zero.
fn format_number(number: f32) -> String {
    if number == 0.0 {
        return "0".to_owned();
    }
    let scientific = format!("{:.5e}", f64::from(number) * (1.0 + f64::EPSILON));
    let Some((digits, exponent)) = scientific.split_once('e') else {
        return scientific.replace("inf", "Inf");
    };
    let shortest = |text: &str| text.parse::<f64>().expect("the number was just formatted");
    match exponent.parse().expect("an exponent is an integer") {
        -4..6_i32 => shortest(&scientific).to_string(),
        exponent => format!("{}e{exponent:+03}", shortest(digits)),
    }
}

/// How the distance between two vectors is measured.
#[derive(Clone, Copy, Debug)]
enum Metric {
    Cosine,
    Euclidean,
}

impl Metric {
    const fn function(self) -> &'static str {
        match self {
            Self::Cosine => "vector_distance_cos",
            Self::Euclidean => "vector_distance_l2",
        }
    }

    /// The cosine distance from a vector of zeros is NaN, which SQLite turns into NULL.
    #[expect(clippy::cast_possible_truncation, reason = "libSQL returns singles")]
    fn distance<'a>(self, left: &Vector<'a>, right: &Vector<'a>) -> Result<f32, VectorError> {
        left.check_dimensions(right.0.len())?;
        let dot = |left: &Vector<'a>, right| left.sum(right, |left, right| left * right);
        let distance = match self {
            Self::Cosine => 1.0 - dot(left, right) / (dot(left, left) * dot(right, right)).sqrt(),
            Self::Euclidean => left.sum(right, |left, right| (left - right).powi(2)).sqrt(),
        };
        Ok(distance as f32)
    }
}

/// The last text that a function has parsed. A scan passes the same one for each row.
#[derive(Default)]
struct ParsedText(Vec<u8>, Vector<'static>);

impl ParsedText {
    fn parse<'a>(&'a mut self, value: ValueRef<'a>) -> Result<Vector<'a>, VectorError> {
        match value {
            ValueRef::Text(text) if (1..=KEPT_TEXT_BYTES_MAX).contains(&text.len()) => {
                if self.0 != text {
                    *self = Self(text.to_vec(), Vector::from_text(text)?);
                }
                Ok(Vector(Cow::Borrowed(&self.1.0)))
            }
            other => Vector::parse(other),
        }
    }
}

/// Defines the functions on a connection.
pub(crate) fn install(connection: &Connection) -> Result<(), Failure> {
    for name in ["vector", "vector32"] {
        connection.create_scalar_function(name, 1, PURE, |call| {
            Ok(Vector::parse(call.get_raw(0))?.as_bytes().to_vec())
        })?;
    }
    connection.create_scalar_function("vector_extract", 1, PURE, |call| {
        Ok(Vector::parse(call.get_raw(0))?.to_text())
    })?;
    for name in OTHER_TYPES {
        let reject =
            move |_: &mut Context<'_>| Err::<Null, _>(VectorError::Unsupported(name).into());
        connection.create_scalar_function(name, 1, PURE, reject)?;
    }
    for metric in [Metric::Cosine, Metric::Euclidean] {
        let parsed = RefCell::<[ParsedText; 2]>::default();
        connection.create_scalar_function(metric.function(), 2, PURE, move |call| {
            let [left, right] = &mut *parsed.borrow_mut();
            let left = left.parse(call.get_raw(0))?;
            Ok(metric.distance(&left, &right.parse(call.get_raw(1))?)?)
        })?;
    }
    index::install(connection)
}
