//! The flags of `wallaby serve` for named databases.

use std::num::NonZeroUsize;
use std::time::Duration;

use wallaby_host::DatabasesConfig;

use crate::cli::flag_values::parse_timeout;

/// The placement and the sleep of named databases.
#[derive(clap::Args)]
pub(crate) struct DatabasesFlags {
    /// This node's failure domain. The replicas of a named database are put in different ones.
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// The number of voters that hold each named database. Use the same value on all nodes.
    #[arg(long, value_name = "NUMBER", default_value = "3")]
    database_replicas: NonZeroUsize,
    /// How long a named database stays awake after its last request.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    database_sleep_after: Duration,
    /// How many named databases may be awake on this node. The default follows from the memory
    /// limit and the limit on open files.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(1..))]
    database_max_open: Option<u16>,
}

impl DatabasesFlags {
    /// Copies the flags into the node's options.
    pub(crate) fn apply(&self, config: &mut DatabasesConfig) {
        config.zone = self.zone.clone().filter(|zone| !zone.is_empty());
        config.replicas = self.database_replicas.get();
        config.sleep_after = self.database_sleep_after;
        config.open_max = self.database_max_open.map(usize::from);
    }
}
