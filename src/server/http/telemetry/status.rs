//! `GET /status`: the state of this node. Keys that clients read match rqlite's, and Wallaby's own
//! are under `wallaby`. `?key=store.raft.state` selects one section; an unknown key yields `{}`.
//!
//! Every value is a measurement or an effective setting. rqlite's keys without a counterpart are
//! omitted:
//!
//! | Omitted | Reason |
//! |---|---|
//! | `mux`, `network`, `http.cluster` | nodes use QUIC, without multiplexer or connection pools |
//! | `build.commit`, `build_time` | no time is recorded, and `wallaby version` has the commit |
//! | `runtime.num_goroutine`, `version` | there is no Go runtime |
//! | `store.raft.bolt`, `transport`, `protocol_version...` | specific to rqlite's Raft library |
//! | `store.trailing_logs` | log retention is measured in bytes |
//! | `store.sqlite3.mem_stats`, `ro_dsn`, `rw_dsn` | connections are not opened by DSN |
//! | `store.request_marshaler`, `observer`, `snapshot_cas` | these components do not exist |

use std::path::Path;
use std::time::{Duration, SystemTime};

use http::{Response, StatusCode};
use serde_json::{Value, json};

use wallaby_host::HostConfig;
use wallaby_runtime::auth::Permission;
use wallaby_runtime::auth::client::Client;
use wallaby_runtime::status::{ArchiveStatus, MemberStatus, NodeStatus, RepairStatus, SqliteInfo};

use crate::encoding::date::timestamp;
use crate::encoding::{duration, json};
use crate::handlers::{nodes, queued};
use crate::server::body::Body;
use crate::server::parameters::Parameters;
use crate::server::respond;
use crate::server::state::Server;
use crate::telemetry::{changes, health, mounts};

pub(crate) async fn handle(
    server: &Server,
    parameters: &Parameters,
    client: &Client,
) -> Response<Body> {
    // Only these sections need to wait for the other nodes.
    let section = parameters.text("key").and_then(|key| key.split('.').next());
    let shows_health = matches!(section, None | Some("health" | "databases"))
        && client.permits(&[Permission::Status]);
    server.database.monitor().refresh().await;
    let health = if shows_health {
        // Clients and the console request the whole status often, and the store bills each request.
        if section == Some("health") || parameters.flag("probe") {
            server.host.databases().probe_archive().await;
        }
        health::assess(server).await
    } else {
        server.database.monitor().health().into()
    };
    let status = server.status().await;
    let facts = server.database.monitor().sqlite_info().await;
    let mut tree = json!({
        "build": { "version": env!("CARGO_PKG_VERSION"), "compiler_toolchain": "rustc" },
        "changes": server.database.monitor().change_status().ok().as_ref().map(changes::section),
        "cluster": {
            "addr": status.raft_addr,
            "api_addr": status.http_addr,
            "https": server.options.tls.is_some().to_string(),
        },
        "extensions": { "names": server.database.config().extensions.names() },
        "health": health::section(&health),
        "http": {
            "allow_origin": server.options.allow_origin.as_deref().unwrap_or_default(),
            "auth": if server.host.users().has_credential_store() { "enabled" } else { "disabled" },
            "bind_addr": server.bind_addr,
            "queue": queued::report(&server.queue().status()),
            "tls": tls(server),
        },
        "memory": memory(server),
        "mounts": health.mounts.as_ref().map(mounts::section),
        "node": process(server),
        "os": operating_system(),
        "runtime": runtime(),
        "store": store(server, &status, &facts),
        "transactions": transactions(server),
        "wallaby": wallaby(server, &status),
    });
    if server.record.is_none() {
        for report in &server.options.reports {
            tree[report.key] = (report.value)();
        }
        if shows_health && let Some(summary) = server.host.databases().summary(&health) {
            tree["databases"] = json!(summary);
            for (name, status) in &health.named_mounts {
                tree["databases"]["mounts"][name.as_str()] = json!(mounts::section(status));
            }
        }
    }
    if !client.permits(&[Permission::Status]) {
        tree = for_tenant(&tree);
    }
    let selected = match parameters.text("key") {
        Some(key) => select(&tree, key),
        None => Some(&tree),
    };
    let mut body = Vec::new();
    match selected {
        Some(part) => json::tree(&mut body, part),
        None => body.extend_from_slice(b"{}"),
    }
    if parameters.flag("pretty") {
        body = json::indent(&body);
    }
    respond::json(StatusCode::OK, body)
}

/// The parts that rqlite's clients need in order to connect. None concerns another database.
fn for_tenant(tree: &Value) -> Value {
    let (store, sqlite) = (&tree["store"], &tree["store"]["sqlite3"]);
    json!({
        "build": tree["build"],
        "store": {
            "leader": store["leader"],
            "node_id": store["node_id"],
            "ready": store["ready"],
            "sqlite3": { "db_size": sqlite["db_size"], "version": sqlite["version"] },
        },
    })
}

/// Returns the subtree at a dot-separated path.
fn select<'a>(tree: &'a Value, key: &str) -> Option<&'a Value> {
    key.split('.').try_fold(tree, |part, name| part.get(name))
}

/// The TLS settings, with rqlite's keys and values.
fn tls(server: &Server) -> Value {
    let Some(tls) = &server.options.tls else {
        return json!({ "enabled": "false" });
    };
    let options = tls.options();
    let client_auth = if options.verify_client {
        "RequireAndVerifyClientCert"
    } else {
        "NoClientCert"
    };
    let authorities = options.client_ca.as_deref();
    json!({
        "ca_file": authorities.unwrap_or_else(|| Path::new("")).to_string_lossy(),
        "cert_file": options.certificate.to_string_lossy(),
        "client_auth": client_auth,
        "enabled": "true",
        "key_file": options.key.to_string_lossy(),
        "next_protos": ["h2", "http/1.1"],
    })
}

/// The interactive transactions that this node holds.
fn memory(server: &Server) -> Value {
    let usage = wallaby_runtime::memory::MemoryUsage::now();
    json!({
        "limit_bytes": server.host.config().memory.bytes(),
        "resident_bytes": usage.resident_bytes,
        "sqlite_bytes": usage.sqlite_bytes,
        "spill_memory_bytes": usage.spill.memory_bytes,
        "spill_disk_bytes": usage.spill.disk_bytes,
    })
}

fn transactions(server: &Server) -> Value {
    let stats = server.database.monitor().transaction_stats();
    json!({
        "oldest": duration::format(stats.oldest),
        "reading": stats.reading,
        "waiting": stats.waiting,
        "writing": stats.writing,
    })
}

fn process(server: &Server) -> Value {
    let now = SystemTime::now();
    let uptime = now.duration_since(server.started).unwrap_or_default();
    json!({
        "current_time": timestamp(now),
        "start_time": timestamp(server.started),
        "uptime": duration::format(uptime),
    })
}

fn operating_system() -> Value {
    let executable = std::env::current_exe().unwrap_or_default();
    json!({
        "executable": executable.to_string_lossy(),
        "hostname": rustix::system::uname().nodename().to_string_lossy(),
        "page_size": rustix::param::page_size(),
        "pid": std::process::id(),
        "ppid": std::os::unix::process::parent_id(),
    })
}

/// The platform under Go's names, which rqlite's clients expect.
fn runtime() -> Value {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    json!({
        "GOARCH": architecture,
        "GOMAXPROCS": cpus,
        "GOOS": wallaby_platform::GO_OS_NAME,
        "kubernetes_hint": std::env::var_os("KUBERNETES_SERVICE_HOST").is_some(),
        "num_cpu": cpus,
    })
}

fn store(server: &Server, status: &NodeStatus, facts: &SqliteInfo) -> Value {
    let config = server.database.config();
    let leader = status.leader.as_ref();
    let nodes: Vec<_> = status
        .members
        .iter()
        .map(|member| {
            json!({
                "addr": member.raft_addr,
                "id": member.name,
                "suffrage": if member.voter { "Voter" } else { "Nonvoter" },
            })
        })
        .collect();
    let mut store = json!({
        "addr": status.raft_addr,
        "db_applied_index": status.data_index,
        "db_conf": { "fk_constraints": status.foreign_keys },
        "departed_voters": server.database.group().departed_voters(),
        "dir": status.data_dir,
        "dir_size": status.disk_usage.dir_bytes,
        "election_timeout": duration::format(config.election_timeout()),
        "fsm_index": status.applied_index,
        "fsm_term": status.applied_term,
        "heartbeat_timeout": duration::format(config.heartbeat()),
        "intended_size": server.database.group().intended_size(),
        "leader": {
            "addr": leader.map_or("", |leader| leader.raft_addr.as_str()),
            "node_id": leader.map_or("", |leader| leader.name.as_str()),
        },
        "node_id": status.name,
        "nodes": nodes,
        "open": status.out_of_service.is_none(),
        "raft": raft(status),
        "raft_id": status.raft_id.to_string(),
        "ready": status.ready,
        "reap_read_only_timeout": duration::format(config.reap_replicas),
        "reap_timeout": duration::format(config.reap_voters),
        "snapshot_interval": duration::format(config.checkpoint_interval),
        "snapshot_store": snapshot_store(status),
        "snapshot_threshold": config.checkpoint_entries,
        "sqlite3": sqlite(server.host.config(), status, facts),
    });
    if let Some(applied_at) = status.applied_at {
        store["fsm_update_time"] = json!(timestamp(applied_at));
    }
    store
}

/// The database file is the snapshot, so one snapshot exists after the first checkpoint.
fn snapshot_store(status: &NodeStatus) -> Value {
    let term = status.checkpoint_term;
    let index = status.checkpoint_index;
    let newest = (index > 0).then(|| format!("{term}-{index}"));
    json!({ "dir": status.data_dir, "snapshots": newest.as_slice() })
}

/// `db_size` is the size of the database. `size` is that of the main file, without the WAL.
fn sqlite(options: &HostConfig, status: &NodeStatus, facts: &SqliteInfo) -> Value {
    let mut sqlite = json!({
        "compile_options": facts.compile_options,
        "conn_pool_stats": {
            "ro": { "max_open_connections": options.readers },
            "rw": { "max_open_connections": 1 },
        },
        "db_size": u64::from(status.page_count) * u64::from(status.page_size),
        "path": status.database_path,
        "pragmas": { "ro": pragmas(&facts.readers), "rw": pragmas(&facts.writer) },
        "size": status.disk_usage.database_bytes,
        "version": facts.version,
        "wal_size": status.wal_bytes,
    });
    if let Some(modified) = status.disk_usage.modified {
        sqlite["last_modified"] = json!(timestamp(modified));
    }
    sqlite
}

fn pragmas(pragmas: &[(String, String)]) -> Value {
    pragmas
        .iter()
        .map(|(name, value)| (name.clone(), json!(value)))
        .collect::<serde_json::Map<_, _>>()
        .into()
}

/// The Raft state. Numbers are strings, as in rqlite's Raft library.
fn raft(status: &NodeStatus) -> Value {
    let voters = status.members.iter().filter(|member| member.voter).count();
    let votes = status
        .members
        .iter()
        .any(|me| me.raft_id == status.raft_id && me.voter);
    json!({
        "applied_index": status.applied_index.to_string(),
        "commit_index": status.committed_index.to_string(),
        "last_log_index": status.last_log_index.to_string(),
        "last_snapshot_index": status.checkpoint_index.to_string(),
        "last_snapshot_term": status.checkpoint_term.to_string(),
        "latest_configuration_index": status.membership_index.to_string(),
        "log_size": status.log_bytes,
        "num_peers": voters.saturating_sub(usize::from(votes)).to_string(),
        "state": status.state,
        "term": status.term.to_string(),
        "voter": votes,
    })
}

/// The last known state of a member. The member is not contacted.
fn member(member: &MemberStatus) -> Value {
    let mut report = json!(nodes::details(member));
    report["id"] = json!(member.name);
    report
}

fn repair(repair: &RepairStatus) -> Value {
    let mut value = json!({
        "corrupt_pages": repair.corrupt_pages,
        "found": repair.found,
        "repaired": repair.repaired,
        "scrub": {
            "bytes_per_second": repair.scrub_rate,
            "pages": repair.scrub_pages,
            "pages_done": repair.scrubbed_pages,
        },
    });
    if let Some(completed) = repair.scrub_completed_at {
        value["scrub"]["last_complete"] = json!(timestamp(completed));
    }
    value
}

fn wallaby(server: &Server, status: &NodeStatus) -> Value {
    let mut members: Vec<_> = status.members.iter().collect();
    members.sort_by(|one, other| one.name.cmp(&other.name));
    let stages: serde_json::Map<_, _> = status
        .stages
        .iter()
        .map(|stage| (stage.name.to_owned(), json!(stage.value)))
        .collect();
    json!({
        "archive": status.archive.as_ref().map(archive),
        "checkpoint": checkpoint(server, status),
        "cluster_id": status.cluster_id,
        "data_index": status.data_index,
        "database_hash": status.database_hash,
        "lag_bytes": status.progress.as_ref().map(|progress| progress.lag_bytes),
        "lag_entries": status.progress.as_ref().map(|progress| progress.lag_entries),
        "log_bytes": status.log_bytes,
        "log_truncated_entries": status.log_cut_off,
        "log_written": status.log_written,
        "nodes": members.into_iter().map(member).collect::<Vec<_>>(),
        "out_of_service": status.out_of_service,
        "page_count": status.page_count,
        "page_size": status.page_size,
        "purged_index": status.purged_index,
        "removed": status.removed,
        "repair": repair(&status.repair),
        "replication": counted(server, "replication"),
        "role": status.role.name(),
        "low_disk_space": status.low_disk_space,
        "snapshots": snapshots(server, status),
        "stages": stages,
        "wal_bytes": status.wal_bytes,
    })
}

/// The state of the archive. Only the leader, which writes the archive, reports `complete_at`.
fn archive(archive: &ArchiveStatus) -> Value {
    let verification = archive.verification.as_ref().map(|verification| {
        let (index, duration) = verification.result.as_ref().copied().unwrap_or_default();
        json!({
            "at": timestamp(verification.at),
            "duration": duration::format(duration),
            "failure": verification.result.as_ref().err().map(ToString::to_string),
            "index": index,
        })
    });
    json!({
        "complete_at": archive.complete_at.map(timestamp),
        "failure": archive.failure,
        "gap_after": archive.gap_after,
        "index": archive.index,
        "verification": verification,
    })
}

/// The state of checkpointing. `index` is the log entry from which recovery resumes. `longest_us`
/// is the longest time that a checkpoint step has blocked writes.
fn checkpoint(server: &Server, status: &NodeStatus) -> Value {
    let mut value = json!({
        "blocked": status.checkpoint_blocked,
        "index": status.checkpoint_index,
        "longest_us": micros(status.checkpoint_longest),
    });
    for count in server.database.counters().all() {
        match count.name {
            "checkpoints" => value["completed"] = json!(count.value),
            "checkpoint_pieces" => value["chunks"] = json!(count.value),
            _ => {}
        }
    }
    value
}

/// Snapshot transfers from and to this node.
fn snapshots(server: &Server, status: &NodeStatus) -> Value {
    let name = |peer: u64| {
        let mut members = status.members.iter();
        let member = members.find(|member| member.raft_id == peer);
        member.map_or_else(|| peer.to_string(), |member| member.name.clone())
    };
    let transfers: Vec<_> = status
        .transfers
        .iter()
        .map(|transfer| {
            json!({
                "bytes": transfer.bytes,
                "bytes_per_second": transfer.bytes_per_second,
                "direction": if transfer.is_sending { "send" } else { "receive" },
                "index": transfer.index,
                "peer": name(transfer.peer),
                "percent": transfer.percent,
                "phase": transfer.phase,
            })
        })
        .collect();
    let mut value = counted(server, "snapshots");
    value["longest_freeze_us"] = json!(micros(status.freeze_longest));
    value["transfers"] = json!(transfers);
    value
}

/// The counters of one map.
fn counted(server: &Server, map: &str) -> Value {
    let mut value = json!({});
    let counts = server.database.counters().all().into_iter();
    for count in counts.filter(|count| count.map == map) {
        value[count.name] = json!(count.value);
    }
    value
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
