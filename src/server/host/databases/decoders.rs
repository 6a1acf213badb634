//! Entry points for fuzzing the messages between hosts. Only tests use this module.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Result;
use crate::lifecycle::sleep::{Answer, Decision, Proposal};
use crate::peers::messages::{Evidence, Report, Request, Survivor, decode, encode};
use crate::statistics::Listing;
use wallaby_replica::decoders::{AnyError, Decoder};

/// The decoders of the messages between hosts. The names are also file names in the fuzz corpus.
pub const DECODERS: [(&str, Decoder); 10] = [
    ("host request", round_trip::<Request>),
    ("host response", round_trip::<Result<Option<String>>>),
    ("host report", round_trip::<Result<Report>>),
    ("host survivor", round_trip::<Result<Option<Survivor>>>),
    ("sleep proposal", round_trip::<Proposal>),
    ("sleep answer", round_trip::<Answer>),
    ("sleep decision", round_trip::<Decision>),
    ("statistics request", round_trip::<Request>),
    ("statistics listing", round_trip::<Result<Listing>>),
    ("host evidence", round_trip::<Result<Evidence>>),
];

fn round_trip<T: DeserializeOwned + Serialize>(bytes: &[u8]) -> Result<Vec<u8>, AnyError> {
    Ok(encode(&decode::<T>(bytes)?).to_vec())
}
