//! Change data capture on the writer: the events that reach the commit gate are exactly the changes
//! that the commit makes.
//!
//! Every test also applies the events to a mirror, and repeats its requests without capture.

mod audit;
mod cases;
mod fixture;
mod mirror;
mod random;
mod workload;
