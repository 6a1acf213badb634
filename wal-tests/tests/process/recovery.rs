//! Disaster recovery after operator mistakes, tested with real processes and the command line.

#[cfg(target_os = "linux")]
mod buckets;
mod changes;
mod clock;
mod console;
#[cfg(target_os = "linux")]
mod databases;
mod defects;
mod encryption;
mod fixture;
#[cfg(target_os = "linux")]
mod init;
mod mistakes;
mod names;
#[cfg(target_os = "linux")]
mod old_snapshots;
mod random;
#[cfg(target_os = "linux")]
mod recover;
mod relay;
mod runbook;
mod settings;
#[cfg(target_os = "linux")]
mod stale_survivor;
mod store_failures;
mod timelines;
mod upgrade;
