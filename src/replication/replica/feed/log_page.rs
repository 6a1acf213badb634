//! Reads a range of the applied log for a feed.
//!
//! A node that was filled by a snapshot lacks entries that other nodes still have.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::Changes;
use wallaby_raft_log::Entry;
use wallaby_raft_log::log::{Log, LogError};
use wallaby_runtime::peers::call::call;
use wallaby_runtime::request;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::tasks::blocking::blocking;

request!(LogPage, Bulk, PageRequest => LogPage);

/// Asks for the entries after one index, up to and including another.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct PageRequest {
    pub(crate) after: u64,
    pub(crate) upto: u64,
}

/// A contiguous range of applied entries.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct LogPage {
    /// The range starts after this index, which exceeds the requested one if entries were purged.
    pub(crate) after: u64,
    /// The last index of the range.
    pub(crate) last: u64,
    /// The encoded deltas with their indexes, including those that the fence rejected.
    pub(crate) deltas: Vec<(u64, Vec<u8>)>,
    /// The name of a member that may have the purged entries, but did not respond.
    #[serde(skip)]
    pub(crate) unreachable: Option<String>,
}

impl Changes {
    /// Reads a page of this node's log. Blocks.
    pub(crate) fn read_log_page(&self, request: PageRequest) -> Result<LogPage, RequestError> {
        let log = &self.log;
        let applied = self.applied_state.positions();
        let upto = request.upto.min(applied.index());
        let first = request.after.saturating_add(1);
        // Right after a snapshot is installed, the log may still end with uncommitted entries.
        let is_current = log.last() >= applied.applied;
        let entries = if first <= upto && is_current {
            read_intact(log, first, upto)
        } else {
            Ok(Vec::new())
        };
        let entries = entries.map_err(|error| RequestError::Failed(error.to_string()))?;
        let mut page = LogPage {
            after: upto.max(request.after),
            last: upto.max(request.after),
            deltas: Vec::new(),
            unreachable: None,
        };
        for entry in entries {
            let index = entry.log_id.index;
            page.after = page.after.min(index - 1);
            page.last = index;
            match entry.payload {
                EntryPayload::Normal(delta) if !delta.0.is_empty() => {
                    page.deltas.push((index, delta.0.into()));
                }
                _ => {}
            }
        }
        Ok(page)
    }

    /// Reads the page that starts closest to the requested index, from any member. The page has at
    /// least one entry or skips at least one, provided that this node has applied that index.
    pub(crate) async fn fetch_log_page(
        self: &Arc<Self>,
        request: PageRequest,
    ) -> Result<LogPage, RequestError> {
        let source = Arc::clone(self);
        let mut best = blocking(move || source.read_log_page(request)).await?;
        if best.after == request.after {
            return Ok(best);
        }
        // A peer's later entries are not needed, and this node may not have applied them.
        let request = PageRequest {
            upto: best.after,
            ..request
        };
        let own_id = self.consensus.raft_id();
        let mut unreachable = None;
        let mut members = self.consensus.known_members();
        members.retain(|member| member.raft_id != own_id);
        let peers = members.iter().map(|member| self.consensus.peer(member));
        let mut replies: FuturesUnordered<_> = peers
            .zip(&members)
            .map(
                |(peer, member)| async move { (member, call(&peer, &request, PEER_TIMEOUT).await) },
            )
            .collect();
        while best.after > request.after
            && let Some((member, reply)) = replies.next().await
        {
            match reply {
                Ok(page) if page.is_valid_for(request) && page.after < best.after => best = page,
                Ok(page) if page.is_valid_for(request) || page.after == request.upto => {}
                // A member that has not applied the entries yet may receive them soon.
                _ => unreachable = Some(member.name.clone()),
            }
        }
        Ok(LogPage {
            unreachable,
            ..best
        })
    }
}

/// Reads entries as if a corrupt segment had already been purged.
fn read_intact(log: &Log, mut first: u64, upto: u64) -> Result<Vec<Entry>, LogError> {
    loop {
        let read = log.read_blocking(first, upto, PAGE_BYTES);
        match log.corrupt_segment() {
            Some(segment) if read.is_err() && first <= segment.last_index => {
                first = segment.last_index + 1;
            }
            _ => return read,
        }
    }
}

impl LogPage {
    /// Whether a peer's page has entries, all within the requested range.
    const fn is_valid_for(&self, request: PageRequest) -> bool {
        request.after <= self.after && self.after < self.last && self.last <= request.upto
    }
}

/// The size of a page, unless its only entry is larger.
const PAGE_BYTES: usize = 512 << 10;
const PEER_TIMEOUT: Duration = Duration::from_secs(10);
