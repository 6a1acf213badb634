//! The benchmark workloads: their statements and the tables that they need.

use std::fmt::Write as _;

use bytes::Bytes;
use wal_tests::seed::Random;

use super::connection::{Connection, Request};
use super::orm::{self, Orm};
use super::transaction::Transaction;
use super::{hrana, tpcb};
use crate::BoxError;

/// A kind of request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Workload {
    /// Inserts one row with a parameterised statement.
    Insert,
    /// Inserts 100 rows in one transaction.
    Batch,
    /// Updates an unindexed column of a random row.
    Update,
    /// Updates an indexed column of a random row.
    UpdateIndexed,
    /// Reads a random row by its key.
    Read(Level),
    /// Reads every row with level `weak` and returns one sum.
    Scan,
    /// Nine reads with level `weak` for each update.
    Mixed,
    /// Inserts one row of 64 KiB.
    Large,
    /// Sends a transaction as literal SQL, without parameters.
    Sql(Transaction),
    /// Like [`Self::Insert`], over Hrana.
    HranaInsert,
    /// Like [`Self::Read`], over Hrana, where the credentials determine the level.
    HranaRead,
    /// pgbench's TPC-B-like transaction over Hrana. Its seven requests are measured as one.
    TpcbInteractive,
    /// pgbench's TPC-B-like transaction as one conditional batch of Hrana.
    TpcbBatch,
    /// An ORM's transaction that starts with BEGIN.
    Locked(Orm),
    /// The same with BEGIN CONCURRENT. Its retries are measured as part of it.
    Concurrent(Orm),
}

/// The read consistency level.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Level {
    /// Reads the local state of the node.
    None,
    /// Reads the local state if the node believes that it is the leader.
    Weak,
    /// Sees every write that committed before the read started.
    Linearizable,
    /// Goes through the Raft log, like a write.
    Strong,
}

impl Workload {
    /// All workloads with their names.
    pub const ALL: [(Self, &'static str); 31] = [
        (Self::Insert, "insert"),
        (Self::Batch, "batch"),
        (Self::Update, "update"),
        (Self::UpdateIndexed, "update-indexed"),
        (Self::Read(Level::None), "read-none"),
        (Self::Read(Level::Weak), "read-weak"),
        (Self::Read(Level::Linearizable), "read-linearizable"),
        (Self::Read(Level::Strong), "read-strong"),
        (Self::Scan, "scan"),
        (Self::Mixed, "mixed"),
        (Self::Large, "large"),
        (Self::HranaInsert, "hrana-insert"),
        (Self::HranaRead, "hrana-read"),
        (Self::TpcbInteractive, "tpcb-interactive"),
        (Self::TpcbBatch, "tpcb-batch"),
        (Self::Locked(Orm::Save), "save"),
        (Self::Concurrent(Orm::Save), "save-concurrent"),
        (Self::Locked(Orm::SaveUuid), "save-uuid"),
        (Self::Concurrent(Orm::SaveUuid), "save-uuid-concurrent"),
        (Self::Locked(Orm::Edit), "edit"),
        (Self::Concurrent(Orm::Edit), "edit-concurrent"),
        (Self::Locked(Orm::Transfer), "transfer"),
        (Self::Concurrent(Orm::Transfer), "transfer-concurrent"),
        (Self::Locked(Orm::HotRow), "hot-row"),
        (Self::Concurrent(Orm::HotRow), "hot-row-concurrent"),
        sql(0),
        sql(1),
        sql(2),
        sql(3),
        sql(4),
        sql(5),
    ];

    /// Looks up a workload by name.
    ///
    /// # Errors
    ///
    /// Fails if the name is unknown. The error lists the valid names.
    pub fn named(name: &str) -> Result<Self, BoxError> {
        let found = Self::ALL.iter().find(|(_, known)| *known == name);
        found.map(|(workload, _)| *workload).ok_or_else(|| {
            let names: Vec<&str> = Self::ALL.iter().map(|(_, name)| *name).collect();
            format!(
                "unknown workload {name:?}; expected one of: {}",
                names.join(", ")
            )
            .into()
        })
    }

    /// The name used on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        let found = Self::ALL.iter().find(|(workload, _)| *workload == self);
        found.expect("the table has every workload").1
    }

    /// Rows that one request writes or reads.
    #[must_use]
    pub fn rows(self) -> u64 {
        if self == Self::Batch { BATCH_ROWS } else { 1 }
    }

    /// Creates and populates the workload's tables if necessary.
    ///
    /// # Errors
    ///
    /// Fails if a request fails.
    pub async fn prepare(self, connection: &mut Connection, rows: u64) -> Result<(), BoxError> {
        let sql = match self {
            Self::Insert | Self::Batch | Self::HranaInsert => CREATE_LOG,
            Self::Large => {
                "CREATE TABLE IF NOT EXISTS bench_large(id INTEGER PRIMARY KEY, name TEXT)"
            }
            Self::Locked(_) | Self::Concurrent(_) => return orm::prepare(connection, rows).await,
            Self::Sql(_) => return prepare_accounts(connection, rows).await,
            Self::TpcbInteractive | Self::TpcbBatch => {
                return tpcb::prepare(connection, rows).await;
            }
            _ => return prepare_rows(connection, rows).await,
        };
        execute(connection, sql).await
    }

    /// Generates the next request, or all requests of the next interactive transaction.
    #[must_use]
    pub fn next(self, random: &mut Random, rows: u64) -> Vec<Request> {
        let row = 1 + random.number_below(rows.max(1));
        let value = random.number_below(1_000_000);
        let (path, body) = match self {
            Self::Insert => (EXECUTE, format!("[{}]", insertion(value))),
            Self::Batch => {
                let mut body = String::with_capacity(8 << 10);
                for index in 0..BATCH_ROWS {
                    let start = if index == 0 { '[' } else { ',' };
                    body.push(start);
                    body.push_str(&insertion(value + index));
                }
                body.push(']');
                (EXECUTE_TRANSACTION, body)
            }
            Self::Sql(transaction) => {
                let statements = transaction.statements(random, rows);
                let path = if statements.len() == 1 {
                    EXECUTE
                } else {
                    EXECUTE_TRANSACTION
                };
                (path, serde_json::json!(statements).to_string())
            }
            Self::Update => (EXECUTE, update("n", row, value)),
            Self::UpdateIndexed => (EXECUTE, update("k", row, value)),
            Self::Read(level) => (level.path(), selection(row)),
            Self::Scan => (Level::Weak.path(), format!(r#"["{SCAN}"]"#)),
            Self::Mixed if value.is_multiple_of(10) => (EXECUTE, update("n", row, value)),
            Self::Mixed => (Level::Weak.path(), selection(row)),
            Self::Large => {
                let mut text = String::with_capacity(LARGE_BYTES + 16);
                while text.len() < LARGE_BYTES {
                    write!(text, "{:016x}", random.bits())
                        .expect("writing to a String cannot fail");
                }
                let body = format!(r#"[["INSERT INTO bench_large(name) VALUES(?)","{text}"]]"#);
                (EXECUTE, body)
            }
            Self::HranaInsert => {
                let name = hrana::text(&format!("customer number {value}"));
                return vec![hrana::autocommit(INSERT, &[name, hrana::integer(value)])];
            }
            Self::HranaRead => return vec![hrana::autocommit(SELECT, &[hrana::integer(row)])],
            Self::Locked(orm) => return orm.requests("BEGIN", random, rows),
            Self::Concurrent(orm) => return orm.requests("BEGIN CONCURRENT", random, rows),
            Self::TpcbInteractive => {
                return hrana::interactive(hrana::BEGIN, &tpcb::statements(random, rows));
            }
            Self::TpcbBatch => return vec![hrana::batch(&tpcb::statements(random, rows))],
        };
        let body = Bytes::from(body);
        vec![Request { path, body }]
    }
}

const fn sql(index: usize) -> (Workload, &'static str) {
    let (transaction, name, _) = Transaction::ALL[index];
    (Workload::Sql(transaction), name)
}

impl Level {
    fn path(self) -> &'static str {
        match self {
            Self::None => "/db/query?level=none",
            Self::Weak => "/db/query?level=weak",
            Self::Linearizable => "/db/query?level=linearizable",
            Self::Strong => "/db/query?level=strong",
        }
    }
}

fn insertion(value: u64) -> String {
    format!(r#"["{INSERT}","customer number {value}",{value}]"#)
}

fn update(column: &str, row: u64, value: u64) -> String {
    format!(r#"[["UPDATE bench_rows SET {column} = ? WHERE id = ?",{value},{row}]]"#)
}

fn selection(row: u64) -> String {
    format!(r#"[["{SELECT}",{row}]]"#)
}

pub(super) async fn prepare_rows(connection: &mut Connection, rows: u64) -> Result<(), BoxError> {
    execute(connection, CREATE_ROWS).await?;
    let mut have = count(connection, "bench_rows").await?;
    if have < rows {
        // Build the index afterwards; an existing index would be filled in random order.
        execute(connection, "DROP INDEX IF EXISTS bench_rows_k").await?;
    }
    while have < rows {
        let upto = rows.min(have + CHUNK_ROWS);
        let sql = insert_rows(have + 1, upto, "'customer number ' || i");
        execute(connection, &sql).await?;
        have = upto;
    }
    execute(connection, CREATE_INDEX).await
}

/// Returns a statement that inserts the rows `first` to `last` of `bench_rows`. `name` is the SQL
/// expression for the text column of row `i`.
#[must_use]
pub fn insert_rows(first: u64, last: u64, name: &str) -> String {
    format!(
        "INSERT INTO bench_rows WITH RECURSIVE s(i) AS (SELECT {first} UNION ALL \
         SELECT i + 1 FROM s WHERE i < {last}) \
         SELECT i, i, (i * 7919) % 1000003, {name} FROM s"
    )
}

async fn prepare_accounts(connection: &mut Connection, rows: u64) -> Result<(), BoxError> {
    for sql in Transaction::schema() {
        execute(connection, sql).await?;
    }
    let mut have = count(connection, "bench_accounts").await?;
    while have < rows {
        let upto = rows.min(have + CHUNK_ROWS);
        for sql in Transaction::populate(have + 1, upto) {
            execute(connection, &sql).await?;
        }
        have = upto;
    }
    Ok(())
}

/// Executes one statement with a long timeout.
///
/// # Errors
///
/// Fails if the request or the statement fails.
pub async fn execute(connection: &mut Connection, sql: &str) -> Result<(), BoxError> {
    let body = Bytes::from(serde_json::json!([sql]).to_string());
    let path = "/db/execute?timeout=120s";
    connection.send(Request { path, body }).await.map(drop)
}

/// Counts the rows of a table whose IDs run from 1 without gaps.
pub(super) async fn count(connection: &mut Connection, table: &str) -> Result<u64, BoxError> {
    let sql = format!("SELECT coalesce(max(rowid), 0) FROM {table}");
    let request = Request {
        path: "/db/query?level=strong&timeout=120s",
        body: Bytes::from(serde_json::json!([sql]).to_string()),
    };
    let response = connection.send(request).await?;
    let parsed: serde_json::Value = serde_json::from_slice(&response)?;
    let rows = parsed["results"][0]["values"][0][0].as_u64();
    rows.ok_or_else(|| format!("expected a row count, got {parsed}").into())
}

/// Creates the table that the workloads read and update.
pub const CREATE_ROWS: &str = "CREATE TABLE IF NOT EXISTS bench_rows(id INTEGER PRIMARY KEY, \
     n INTEGER, k INTEGER, name TEXT)";
/// Creates the index that [`Workload::UpdateIndexed`] maintains.
pub const CREATE_INDEX: &str = "CREATE INDEX IF NOT EXISTS bench_rows_k ON bench_rows(k)";
/// The query of [`Workload::Scan`].
pub const SCAN: &str = "SELECT sum(n + length(name)) FROM bench_rows";
pub(super) const CREATE_LOG: &str =
    "CREATE TABLE IF NOT EXISTS bench_log(id INTEGER PRIMARY KEY, name TEXT, n INTEGER)";
pub(super) const INSERT: &str = "INSERT INTO bench_log(name, n) VALUES(?, ?)";
pub(super) const SELECT: &str = "SELECT n, name FROM bench_rows WHERE id = ?";
const EXECUTE: &str = "/db/execute";
const EXECUTE_TRANSACTION: &str = "/db/execute?transaction";
const BATCH_ROWS: u64 = 100;
const LARGE_BYTES: usize = 64 << 10;
/// Rows inserted per statement while a table is populated.
const CHUNK_ROWS: u64 = 50_000;
