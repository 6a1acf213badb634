//! A whole database that has arrived, on its way into this node's.

use std::collections::BTreeSet;
use std::path::Path;

use tokio::sync::OwnedMutexGuard;

use super::image::FrozenImage;
use super::manifest::Manifest;
use super::spool::{Incoming, Spool};
use crate::api::error::Error;
use pages::Image;
use wal::PageNumber;

/// Own pages that turned out not to be what their hashes say.
pub(crate) type Suspects = BTreeSet<PageNumber>;

/// A complete, verified database: received pages, and a frozen image that has the others.
pub(crate) struct Arrival {
    pub(crate) manifest: Manifest,
    pub(crate) pages: Incoming,
    pub(crate) base: Option<FrozenImage>,
    /// Whoever holds it may touch the spool.
    pub(crate) place: OwnedMutexGuard<Suspects>,
}

impl Arrival {
    /// Adds the pages that a start-up after a crash could not find in the main file, and makes the
    /// whole part of the durable state. `now` is the database as it is; nothing changes it any
    /// more. Blocks.
    pub(crate) fn adopt(self, dir: &Path, now: Option<&Image>) -> Result<Spool, Error> {
        let Self {
            manifest,
            mut pages,
            base,
            mut place,
        } = self;
        if let Some((base, now)) = base.as_ref().zip(now) {
            let size = manifest.page_size;
            let failed = |source| Error::io("read the database")(source);
            let mut image = vec![0; size.len()];
            for number in 1..=manifest.page_count.0.min(base.page_count().0) {
                let page = PageNumber::new(number).expect("from 1 on");
                if page == size.lock_byte_page() || pages.hash(page).is_some() {
                    continue;
                }
                let [wanted] = base.hashes(number..=number).map_err(failed)?[..] else {
                    unreachable!("one hash for one page");
                };
                // Changed by an entry that was applied meanwhile, or not in the main file yet.
                if now.page_hash(page) == Some(wanted) && !now.is_in_wal(page) {
                    continue;
                }
                if base.page(page, &mut image).map_err(failed)?.is_none() {
                    let what = format!("page {page} is damaged");
                    return Err(failed(std::io::Error::other(what)));
                }
                pages.put(page, &image)?;
            }
        }
        drop(base);
        let spool = pages.adopt(dir, manifest)?;
        place.clear();
        Ok(spool)
    }
}
