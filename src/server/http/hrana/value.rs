//! Hrana's JSON encoding of SQLite values.
//!
//! | Type | Encoding |
//! |---|---|
//! | `integer` | `value` is a decimal string; a JSON integer is accepted too |
//! | `float` | `value` is a number; infinity is `1e999`, as in SQLite's JSON functions |
//! | `text` | `value` is a string; bytes that are not UTF-8 become U+FFFD |
//! | `blob` | `base64` has no padding, which Go's client requires; padding is accepted |
//!
//! `POST /` has *plain* values: JSON's own, and a BLOB as an object with only `base64`.

use std::fmt;

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::general_purpose::NO_PAD;
use base64::engine::{DecodePaddingMode, GeneralPurpose};
use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserializer, MapAccess, Visitor};

use wallaby_sql::{Value, ValueRef};

use crate::encoding::json;
use crate::encoding::request::{self, ParseError};
use crate::encoding::rows::{ByteEncoding, LongValue};

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    NO_PAD.with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// A value that a client binds to a parameter.
#[derive(Debug, Deserialize)]
#[serde(try_from = "Tagged")]
pub(super) struct Argument(pub(super) Value);

#[derive(Deserialize)]
#[serde(expecting = "a value such as {\"type\":\"integer\",\"value\":\"1\"}")]
struct Tagged {
    #[serde(rename = "type")]
    kind: ValueType,
    value: Option<Scalar>,
    base64: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum ValueType {
    Blob,
    Float,
    Integer,
    Null,
    Text,
}

/// The content of the field `value`, which may precede the field `type`.
enum Scalar {
    Float(f64),
    Integer(i64),
    String(String),
}

/// The content of a value does not match its type.
#[derive(Debug, thiserror::Error)]
pub(super) enum ValueError {
    #[error("a blob needs a base64 string in `base64`")]
    Blob,
    #[error("a float needs a number in `value`")]
    Float,
    #[error("an integer needs a signed 64-bit decimal string in `value`")]
    Integer,
    #[error(transparent)]
    Number(#[from] ParseError),
    #[error("a text needs a string in `value`")]
    Text,
}

impl TryFrom<Tagged> for Argument {
    type Error = ValueError;

    fn try_from(tagged: Tagged) -> Result<Self, ValueError> {
        Ok(Self(match (tagged.kind, tagged.value) {
            (ValueType::Blob, _) => {
                let bytes = tagged.base64.and_then(|text| BASE64.decode(text).ok());
                Value::Blob(bytes.ok_or(ValueError::Blob)?)
            }
            (ValueType::Float, Some(Scalar::Float(value))) => Value::Real(value),
            (ValueType::Float, Some(Scalar::Integer(value))) => Value::Real(value as f64),
            (ValueType::Float, _) => return Err(ValueError::Float),
            (ValueType::Integer, Some(Scalar::Integer(value))) => Value::Integer(value),
            (ValueType::Integer, Some(Scalar::String(text))) => {
                Value::Integer(text.parse().map_err(|_| ValueError::Integer)?)
            }
            (ValueType::Integer, _) => return Err(ValueError::Integer),
            (ValueType::Null, _) => Value::Null,
            (ValueType::Text, Some(Scalar::String(text))) => Value::Text(text.into_bytes()),
            (ValueType::Text, _) => return Err(ValueError::Text),
        }))
    }
}

/// A plain value that a client binds to a parameter.
#[derive(Deserialize)]
#[serde(try_from = "serde_json::Value")]
pub(super) struct PlainArgument(pub(super) Argument);

impl TryFrom<serde_json::Value> for PlainArgument {
    type Error = ValueError;

    fn try_from(plain: serde_json::Value) -> Result<Self, ValueError> {
        Ok(Self(Argument(match plain {
            serde_json::Value::Null => Value::Null,
            serde_json::Value::Bool(value) => Value::Integer(value.into()),
            serde_json::Value::Number(number) => request::numeric(&number)?,
            serde_json::Value::String(text) => Value::Text(text.into_bytes()),
            other => {
                let bytes = other["base64"]
                    .as_str()
                    .and_then(|text| BASE64.decode(text).ok());
                Value::Blob(bytes.ok_or(ValueError::Blob)?)
            }
        })))
    }
}

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ScalarVisitor)
    }
}

struct ScalarVisitor;

impl<'de> Visitor<'de> for ScalarVisitor {
    type Value = Scalar;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string or a number")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Scalar, E> {
        Ok(Scalar::String(text.to_owned()))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Scalar, E> {
        Ok(Scalar::Integer(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Scalar, E> {
        Ok(i64::try_from(value).map_or(Scalar::Float(value as f64), Scalar::Integer))
    }

    /// With `arbitrary_precision`, `serde_json` presents every other number as a map.
    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Scalar, A::Error> {
        let number = serde_json::Number::deserialize(MapAccessDeserializer::new(map))?;
        let value = number.as_str().parse().map_err(de::Error::custom)?;
        Ok(Scalar::Float(value))
    }
}

/// Like [`write()`], for a plain value.
pub(super) fn write_plain<'a>(out: &mut Vec<u8>, value: ValueRef<'a>) -> Option<LongValue<'a>> {
    let long = |before, bytes, encoding, after| {
        Some(LongValue {
            before,
            bytes,
            encoding,
            after,
        })
    };
    match value {
        ValueRef::Blob(bytes) => {
            return long(
                r#"{"base64":""#,
                bytes,
                ByteEncoding::UnpaddedBase64,
                r#""}"#,
            );
        }
        ValueRef::Text(bytes) => return long("\"", bytes, ByteEncoding::Text, "\""),
        ValueRef::Integer(value) => json::integer(out, value),
        ValueRef::Real(value) if !value.is_nan() => json::number_or_infinity(out, value),
        ValueRef::Null | ValueRef::Real(_) => out.extend_from_slice(b"null"),
    }
    None
}

/// Appends a value, or returns it if it can be long.
pub(super) fn write<'a>(out: &mut Vec<u8>, value: ValueRef<'a>) -> Option<LongValue<'a>> {
    let long = |before, bytes, encoding| {
        Some(LongValue {
            before,
            bytes,
            encoding,
            after: r#""}"#,
        })
    };
    match value {
        ValueRef::Blob(bytes) => {
            return long(
                r#"{"type":"blob","base64":""#,
                bytes,
                ByteEncoding::UnpaddedBase64,
            );
        }
        ValueRef::Integer(value) => {
            out.extend_from_slice(br#"{"type":"integer","value":""#);
            json::integer(out, value);
            out.push(b'"');
        }
        ValueRef::Real(value) if !value.is_nan() => {
            out.extend_from_slice(br#"{"type":"float","value":"#);
            json::number_or_infinity(out, value);
        }
        // SQLite also turns NaN into NULL.
        ValueRef::Null | ValueRef::Real(_) => out.extend_from_slice(br#"{"type":"null""#),
        ValueRef::Text(bytes) => {
            return long(r#"{"type":"text","value":""#, bytes, ByteEncoding::Text);
        }
    }
    out.push(b'}');
    None
}
