//! What a restore must know about the cluster that last wrote an archive.
//!
//! The unencrypted object `timelines/origin` has an [`Origin`] as JSON.

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::store::Store;

/// The configuration of the cluster whose data a restore returns.
#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Origin {
    /// The cluster's `--archive`, without the options that only say how to reach the store.
    location: String,
    /// Whether the cluster had `--auth`.
    pub requires_login: bool,
}

impl Origin {
    /// The origin of an archive, if it has a valid one.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the request fails.
    pub fn of(store: &Store) -> Result<Option<Self>, Error> {
        match store.get_at(&store.shared_path(FILE)) {
            Err(Error::Missing(_)) => Ok(None),
            // These are the answers that make a restore ask the operator.
            Err(Error::Cold(_)) => Ok(Some(Self {
                location: String::new(),
                requires_login: true,
            })),
            bytes => Ok(serde_json::from_slice(&bytes?).ok()),
        }
    }

    /// Records the caller's cluster as the origin.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if a request fails.
    pub fn record(store: &Store, requires_login: bool) -> Result<(), Error> {
        let own = Self {
            location: location(store).to_owned(),
            requires_login,
        };
        if Self::of(store)?.as_ref() == Some(&own) {
            return Ok(());
        }
        let json = serde_json::to_vec(&own).expect("a string and a flag are valid JSON");
        store.replace_at(&store.shared_path(FILE), json)
    }

    /// Whether the objects were copied to `store` from the archive that the cluster wrote.
    #[must_use]
    pub fn is_copied_to(&self, store: &Store) -> bool {
        self.location != location(store)
    }
}

fn location(store: &Store) -> &str {
    let url = store.url();
    url.split_once('?').map_or(url, |(location, _)| location)
}

const FILE: &str = "origin";
