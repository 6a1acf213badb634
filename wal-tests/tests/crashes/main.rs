//! Crash tests at every system call that modifies a file. The calls are recorded by interposing the
//! C library's functions, which is why these tests need their own binary.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod crash_points;
