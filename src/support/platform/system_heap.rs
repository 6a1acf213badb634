//! Keeps the heap of the C library small. Only glibc's needs that.

#![cfg_attr(
    target_env = "gnu",
    expect(unsafe_code, reason = "glibc's allocator has no safe wrapper")
)]

/// Makes all threads share few arenas, and has large blocks unmapped as soon as they are free.
pub fn configure() {
    #[cfg(target_env = "gnu")]
    for (parameter, value) in [(libc::M_ARENA_MAX, 2), (libc::M_MMAP_THRESHOLD, 128 << 10)] {
        // SAFETY: the function takes no pointers and does its own locking.
        unsafe { libc::mallopt(parameter, value) };
    }
}

/// Returns the free pages to the operating system.
pub fn trim() {
    // SAFETY: the function takes no pointers and does its own locking.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}
