//! The parts of a replica that serve requests.
//!
//! Each part owns its state, holds the parts that it uses, and does not know the whole. A part uses
//! only those listed before it:
//!
//! | Module | Part | Responsibility |
//! |---|---|---|
//! | `restore` | `Restore` | blocks clients until `-auto-restore` has loaded the database |
//! | `router` | `Router` | finds the leader and forwards requests |
//! | `reads` | `Reads` | runs reads at each consistency level |
//! | `settings_leader` | `SettingsLeader` | commits changes of the settings |
//! | `holder` | `Holder` | runs interactive transactions |
//! | `loads` | `Loads` | validates and commits uploads |
//! | `changes` | `Changes` | reads the log for feeds, and decides how long it is retained |
//! | `mounts` | `Mounts` | sends commits to mounts, and commits their pages |
//! | `maintenance` | `Maintenance` | checkpoints, and purges the log |
//! | `health` | `HealthMonitor` | evaluates the health checks |

mod backup_flags;
pub(crate) mod changes;
mod disk_usage;
pub(crate) mod forward_stream;
pub(crate) mod health;
pub(crate) mod holder;
pub(crate) mod loads;
pub(crate) mod maintenance;
pub(crate) mod mounts;
pub(crate) mod peer_error;
pub(crate) mod preparation;
pub(crate) mod reads;
pub(crate) mod restore;
pub(crate) mod router;
pub(crate) mod settings_leader;
