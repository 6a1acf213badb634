//! Crash tests at every system call that modifies a file. The calls are recorded by interposing the
//! C library's functions, which is why these tests need their own binary.

// Interposing relies on ELF symbol resolution and on Linux's system calls.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod crash_points;
