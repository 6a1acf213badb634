//! Disaster recovery after operator mistakes, tested with real processes and the command line.

#[cfg(target_os = "linux")]
mod buckets;
mod changes;
mod clock;
mod console;
#[cfg(target_os = "linux")]
mod databases;
mod defects;
mod deleted_rows;
mod encryption;
mod fixture;
mod generations;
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
mod repair;
mod runbook;
mod saved_files;
mod settings;
#[cfg(target_os = "linux")]
mod stale_survivor;
#[cfg(target_os = "linux")]
mod start;
mod store_failures;
#[cfg(target_os = "linux")]
mod stores;
mod timelines;
mod upgrade;
