//! The flags of `wallaby serve` that limit memory. `--memory-limit` sets the defaults of the
//! others.

use wallaby_host::HostConfig;
use wallaby_http::HttpOptions;
use wallaby_runtime::memory::MemoryLimit;

use crate::cli::config_error::{ConfigError, ValueError, check_range};
use crate::cli::flag_values::parse_size;

/// The memory of the process, and of its largest consumers.
#[derive(clap::Args)]
pub(crate) struct MemoryFlags {
    /// Memory that this process may use, such as 256MiB. The other memory limits are derived from
    /// it (default: the limit of the cgroup, otherwise the machine's RAM).
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<u64>)]
    memory_limit: Option<u64>,
    /// Maximum number of read-only database connections, each with its own thread; 0 selects the
    /// limit of 256. More than 4 are used only while slow queries occupy the others (default: from
    /// --memory-limit, at most 64).
    #[arg(long, value_name = "N")]
    db_max_ro_conns: Option<usize>,
    /// Memory limit for SQLite. Near it, the statement that holds the most fails (default: from
    /// --memory-limit).
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<u64>)]
    db_max_heap: Option<u64>,
    /// Amount of a large transaction that is kept in memory until it commits. The rest is spilled
    /// to a spool file (default: from --memory-limit, at most 64MiB).
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<u64>)]
    spool_bytes: Option<u64>,
    /// Maximum size of an HTTP request body (default: from --memory-limit, at most 32MiB).
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<usize>)]
    http_max_body: Option<usize>,
    /// Maximum total size of the HTTP bodies in memory. Above it, requests are rejected with 503,
    /// starting with the client that holds the most (default: from --memory-limit, at most 256MiB).
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<usize>)]
    http_max_bodies: Option<usize>,
    /// Maximum number of HTTP connections. At the limit, idle connections or long-running reads are
    /// closed to admit new ones (default: from --memory-limit, at most 4096).
    #[arg(long, value_name = "N")]
    http_max_connections: Option<usize>,
    /// Maximum size of the rows that one request returns. Above it, the statement fails. Text and
    /// BLOBs count by their length, and other values as 1 to 10 bytes.
    #[arg(long, value_name = "SIZE", default_value = "1GiB", value_parser = parse_size::<usize>)]
    http_max_response: usize,
    /// Maximum disk space for large results, sorts and statement journals. They never use more than
    /// two thirds of the free space, and none of the space that the log needs.
    #[arg(long, value_name = "SIZE", default_value = "16GiB", value_parser = parse_size::<u64>)]
    max_spill_bytes: u64,
}

impl MemoryFlags {
    /// Validates the flags, and sets the limits in the options of the node and its HTTP server.
    pub(crate) fn apply(
        &self,
        host: &mut HostConfig,
        http: &mut HttpOptions,
    ) -> Result<(), ConfigError> {
        let memory = self.limit()?.unwrap_or(host.memory);
        host.memory = memory;
        host.database.memory = memory;
        host.readers = match self.db_max_ro_conns {
            Some(0) => READERS_MAX,
            readers => readers.unwrap_or(memory.readers()),
        };
        let heap_bytes_max = self.db_max_heap.filter(|bytes| *bytes > 0);
        host.heap_bytes_max = heap_bytes_max.unwrap_or(memory.heap_bytes());
        host.database.spool_bytes_max = self.spool_bytes.unwrap_or(memory.spool_bytes());
        host.spill_bytes_max = self.max_spill_bytes;
        host.database.result_bytes_max = self.http_max_response;
        http.body_bytes_max = self.http_max_body.unwrap_or(memory.body_bytes());
        let bodies_bytes = memory.bodies_bytes().max(http.body_bytes_max);
        http.body_bytes_total_max = self.http_max_bodies.unwrap_or(bodies_bytes);
        http.connections_max = self.http_max_connections.unwrap_or(memory.connections());

        let body = http.body_bytes_max as u64;
        let bodies = http.body_bytes_total_max as u64;
        for (flag, value, min, max) in [
            (
                "db-max-ro-conns",
                host.readers as u64,
                0,
                READERS_MAX as u64,
            ),
            (
                "http-max-connections",
                http.connections_max as u64,
                1,
                1 << 20,
            ),
            (
                "http-max-response",
                host.database.result_bytes_max as u64,
                1024,
                1 << 40,
            ),
            ("db-max-heap", host.heap_bytes_max, 16 << 20, 1 << 50),
            (
                "spool-bytes",
                host.database.spool_bytes_max,
                64 << 10,
                1 << 40,
            ),
            ("http-max-body", body, 1024, 4 << 30),
            ("http-max-bodies", bodies, body, 1 << 40),
        ] {
            check_range(flag, value, min, max)?;
        }
        for (flag, bytes) in [
            ("db-max-heap", host.heap_bytes_max),
            ("spool-bytes", host.database.spool_bytes_max),
            ("http-max-body", body),
            ("http-max-bodies", bodies),
        ] {
            if bytes >= memory.bytes() {
                let source = ValueError::AboveMemoryLimit(memory.bytes());
                return Err(ConfigError::invalid(flag, source));
            }
        }
        Ok(())
    }

    /// The given limit, or else the one of the system, if it is known.
    fn limit(&self) -> Result<Option<MemoryLimit>, ConfigError> {
        let available = wallaby_platform::memory_limit_bytes();
        let source = match (self.memory_limit, available) {
            (Some(bytes), _) if bytes < MemoryLimit::MIN_BYTES => ValueError::TooLittleMemory,
            (Some(bytes), Some(available)) if bytes > available => {
                ValueError::AboveAvailableMemory(available)
            }
            (given, _) => return Ok(given.or(available).map(MemoryLimit::new)),
        };
        Err(ConfigError::invalid("memory-limit", source))
    }
}

/// Each reader is a thread with its own connection and page cache.
const READERS_MAX: usize = 256;
