//! The idle connections of the reader pool, and the number that fit into memory.
//!
//! Each connection holds a parsed copy of the schema. Parsing it again is slow, so the connections
//! leave most of SQLite's heap free, and are rarely closed to relieve it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::guard::limits::Limits;
use crate::readers::reader::Reader;

pub(crate) struct Connections {
    /// The most recently used connection is last. Its caches are the most useful.
    idle: Mutex<VecDeque<Reader>>,
    /// The latest measurement by any connection.
    schema_bytes: AtomicU64,
    /// What the idle connections may hold of a scarce heap.
    idle_bytes_max: u64,
}

impl Connections {
    pub(super) fn new(limits: &Limits) -> Self {
        Self {
            idle: Mutex::default(),
            schema_bytes: AtomicU64::new(0),
            idle_bytes_max: if limits.is_heap_shared {
                (limits.cache_bytes_max as u64).saturating_mul(2)
            } else {
                u64::MAX
            },
        }
    }

    /// Takes an idle connection.
    pub(crate) fn take(&self) -> Option<Reader> {
        loop {
            let reader = self.idle.lock().pop_back()?;
            if !reader.heap().must_release() {
                reader.heap().set_idle(false);
                return Some(reader);
            }
        }
    }

    /// Whether the idle connection that would be taken next has a property.
    pub(super) fn is_next(&self, property: impl FnOnce(&Reader) -> bool) -> bool {
        self.idle.lock().back().is_some_and(property)
    }

    /// Keeps a connection for another request, unless it would show that request a stale snapshot
    /// or slow it down. Closes the least recently used ones if there are too many.
    pub(crate) fn put_back(&self, mut reader: Reader) {
        if !reader.is_autocommit() || reader.has_leftovers() || reader.heap().should_shrink() {
            return;
        }
        self.measure(&mut reader);
        let bytes_max = bytes_max();
        let mut surplus = Vec::new();
        let idle_bytes_max = bytes_max.min(self.idle_bytes_max);
        let is_too_large = |idle: &VecDeque<Reader>| {
            idle.len() > 1 && idle.iter().map(Reader::heap_bytes).sum::<u64>() > idle_bytes_max
        };
        let is_scarce = wallaby_pages::heap_bytes() > bytes_max;
        let mut idle = self.idle.lock();
        reader.heap().set_idle(true);
        idle.push_back(reader);
        while idle.len() > IDLE_MAX || (is_scarce && is_too_large(&idle)) {
            surplus.extend(idle.pop_front());
        }
        // Closing takes time, and other threads need the lock.
        drop(idle);
    }

    /// Notes the size of the schema if `reader` may have parsed it again.
    pub(super) fn measure(&self, reader: &mut Reader) {
        if let Some(bytes) = reader.measure_schema() {
            self.schema_bytes.store(bytes, Ordering::Relaxed);
        }
    }

    /// The size of one parsed copy of the schema.
    pub(super) fn schema_bytes(&self) -> u64 {
        self.schema_bytes.load(Ordering::Relaxed)
    }

    /// The number of connections that may be in use at a time.
    pub(crate) fn capacity(&self) -> usize {
        let copies = bytes_max() / self.schema_bytes().max(1);
        usize::try_from(copies).map_or(usize::MAX, |copies| copies.max(CAPACITY_MIN))
    }

    /// Closes the idle connections whose memory another one needs.
    pub(super) fn release_memory(&self) {
        let mut idle = self.idle.lock();
        let (closed, kept) = idle
            .drain(..)
            .partition(|reader| reader.heap().must_release());
        *idle = kept;
        drop(idle);
        drop::<VecDeque<_>>(closed);
    }

    /// Closes the idle connections.
    pub(super) fn clear(&self) {
        self.idle.lock().clear();
    }
}

/// The part of SQLite's heap for the schemas and caches of the pool.
fn bytes_max() -> u64 {
    wallaby_pages::heap_bytes_max().map_or(u64::MAX, |heap_bytes| heap_bytes / 8)
}

/// One connection for a long query, and one for the short ones.
const CAPACITY_MIN: usize = 2;
const IDLE_MAX: usize = 16;
