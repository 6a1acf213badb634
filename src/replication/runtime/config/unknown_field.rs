//! The error for a field that a configuration file must not have. Ignoring the field could drop a
//! restriction or an encryption without a word.

use std::fmt::Display;

/// A misspelled or unsupported field.
#[derive(Debug, thiserror::Error)]
#[error("unknown field `{name}`; correct or remove it (the nearest known field is `{nearest}`)")]
pub struct UnknownField {
    name: String,
    nearest: String,
}

impl UnknownField {
    /// The error for the field `name` of an object that may have the fields `known`.
    pub fn new<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Self {
        let lower = name.to_lowercase();
        let similarity = |known: &str| strsim::jaro_winkler(&lower, known);
        let nearest = known
            .into_iter()
            .max_by(|a, b| similarity(a).total_cmp(&similarity(b)));
        Self {
            name: name.to_owned(),
            nearest: nearest.unwrap_or_default().to_owned(),
        }
    }

    /// Recognizes the error of serde's `deny_unknown_fields`, which has the names only in its text.
    pub fn of(error: &impl Display) -> Option<Self> {
        let text = error.to_string();
        let (name, known) = text
            .strip_prefix("unknown field `")?
            .rsplit_once("`, expected")?;
        Some(Self::new(name, known.split('`').skip(1).step_by(2)))
    }

    /// The message for any error of serde.
    pub fn explain(error: &impl Display) -> String {
        Self::of(error).map_or_else(|| error.to_string(), |field| field.to_string())
    }
}
