//! Whole clusters inside one process: on simulated time, and joined by links that the test controls;
//! and one of real processes.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod closing;
mod errands;
mod fence;
mod flight;
mod formation;
mod health;
mod keys;
mod load_permits;
mod members;
mod partition;
mod parts;
mod reads;
mod settings;
mod simulation;
mod smoke;
mod storm;
mod strangers;
mod vacancy;
mod writers;

wal_tests::take_over!();
