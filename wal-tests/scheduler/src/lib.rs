//! Simulated time and a seeded thread schedule for the tests in `wal-tests`.
//!
//! This code runs at every thread switch of a simulation. It is a separate package so that
//! test builds optimize it, unlike the rest of the harness.

pub mod random;
#[cfg(target_os = "linux")]
pub mod system;
#[cfg(target_os = "linux")]
pub mod threads;
