//! The table in which the kernel finds the threads that wait for a lock or a condition.
//!
//! Recent kernels give each process a table of its own, with about four slots per CPU. Every open
//! replica has threads that wait, so each wake-up would search hundreds of them.

#![expect(unsafe_code, reason = "this `prctl` has no safe wrapper")]

use std::ffi::{c_int, c_ulong};

// These two are from `linux/prctl.h`.
const PR_FUTEX_HASH: c_int = 78;
const PR_FUTEX_HASH_SET_SLOTS: c_ulong = 1;
/// Must be a power of two. Each slot takes a cache line of the kernel's memory.
const SLOTS: c_ulong = 4096;

pub(crate) fn prepare_for_many_threads() {
    // An older kernel rejects the request, and has a large table for all processes.
    futex_hash(PR_FUTEX_HASH_SET_SLOTS, SLOTS);
}

fn futex_hash(operation: c_ulong, argument: c_ulong) -> c_int {
    let unused: c_ulong = 0;
    // SAFETY: no operation of this option takes a pointer.
    unsafe { libc::prctl(PR_FUTEX_HASH, operation, argument, unused, unused) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PR_FUTEX_HASH_GET_SLOTS: c_ulong = 2;

    #[test]
    fn table_grows_if_the_process_has_one() {
        prepare_for_many_threads();
        if let Ok(slots) = c_ulong::try_from(futex_hash(PR_FUTEX_HASH_GET_SLOTS, 0))
            && slots > 0
        {
            assert_eq!(slots, SLOTS);
        }
    }
}
