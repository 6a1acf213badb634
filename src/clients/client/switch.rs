//! Boolean flags in the syntax of Go's flag package: `--json`, or `--json=false`.

/// The value of a boolean flag is neither true nor false.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
#[error("expected true or false")]
pub struct InvalidSwitch;

/// Parses the value of a boolean flag, like Go's `strconv.ParseBool`.
///
/// # Errors
/// The value is not one of Go's spellings of true and false.
pub fn switch(text: &str) -> Result<bool, InvalidSwitch> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(InvalidSwitch),
    }
}
