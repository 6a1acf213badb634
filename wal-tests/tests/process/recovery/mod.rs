//! Disaster recovery after operator mistakes, tested with real processes and the command line.

mod changes;
mod clock;
mod defects;
mod fixture;
mod formats;
mod names;
mod random;
mod runbook;
mod store_failures;
mod timelines;
