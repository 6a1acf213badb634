//! Transactions as an ORM sends them, with one request for each statement.

use wal_tests::seed::Random;

use super::connection::{Connection, Request};
use super::hrana::{integer, interactive, statement, text};
use super::transaction::uuid;
use super::workload::{CREATE_LOG, execute, prepare_rows};
use crate::BoxError;

/// What a transaction does.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Orm {
    /// Inserts a row, and returns its automatic id.
    Save,
    /// Inserts a row with a UUID as its key.
    SaveUuid,
    /// Reads a random account, and then updates it.
    Edit,
    /// Reads one account, updates two, and inserts a row with a UUID as its key.
    Transfer,
    /// Reads and then updates the same row as all other clients.
    HotRow,
}

/// The tables beside those of the other workloads, in SQL that PostgreSQL accepts too.
pub const TABLES: [&str; 4] = [
    "CREATE TABLE IF NOT EXISTS bench_uuids(id TEXT PRIMARY KEY, n BIGINT)",
    "CREATE TABLE IF NOT EXISTS bench_transfers(id TEXT PRIMARY KEY, source BIGINT, \
     target BIGINT)",
    "CREATE TABLE IF NOT EXISTS bench_hot(n BIGINT)",
    "INSERT INTO bench_hot SELECT 0 WHERE NOT EXISTS (SELECT * FROM bench_hot)",
];

impl Orm {
    /// The statements between BEGIN and COMMIT. `:a` and `:b` are random accounts, and `:uuid` is
    /// a new key.
    #[must_use]
    pub const fn statements(self) -> &'static [&'static str] {
        match self {
            Self::Save => &["INSERT INTO bench_log(name, n) VALUES('saved', :a) RETURNING id"],
            Self::SaveUuid => &["INSERT INTO bench_uuids VALUES(:uuid, :a)"],
            Self::Edit => &[
                "SELECT n FROM bench_rows WHERE id = :a",
                "UPDATE bench_rows SET n = n + 1 WHERE id = :a",
            ],
            Self::Transfer => &[
                "SELECT n FROM bench_rows WHERE id = :a",
                "UPDATE bench_rows SET n = n - 1 WHERE id = :a",
                "UPDATE bench_rows SET n = n + 1 WHERE id = :b",
                "INSERT INTO bench_transfers VALUES(:uuid, :a, :b)",
            ],
            Self::HotRow => &["SELECT n FROM bench_hot", "UPDATE bench_hot SET n = n + 1"],
        }
    }

    /// A query for the number of committed transactions, which is wrong after a partial one.
    #[must_use]
    pub const fn count_query(self) -> &'static str {
        match self {
            Self::Save => "SELECT count(*) FROM bench_log",
            Self::SaveUuid => "SELECT count(*) FROM bench_uuids",
            Self::Edit => "SELECT sum(n - id) FROM bench_rows",
            Self::Transfer => {
                "SELECT count(*) + (SELECT sum(n - id) FROM bench_rows) FROM bench_transfers"
            }
            Self::HotRow => "SELECT n FROM bench_hot",
        }
    }

    pub(super) fn requests(self, begin: &str, random: &mut Random, rows: u64) -> Vec<Request> {
        let [a, b] = [(); 2].map(|()| integer(1 + random.number_below(rows.max(1))));
        let values = [(":uuid", text(&uuid(random))), (":a", a), (":b", b)];
        let encode = |sql: &&str| {
            let used = values.iter().filter(|(name, _)| sql.contains(name));
            statement(sql, &Vec::from_iter(used.map(|(_, value)| value.clone())))
        };
        interactive(begin, &Vec::from_iter(self.statements().iter().map(encode)))
    }
}

pub(super) async fn prepare(connection: &mut Connection, rows: u64) -> Result<(), BoxError> {
    execute(connection, CREATE_LOG).await?;
    prepare_rows(connection, rows).await?;
    for sql in TABLES {
        execute(connection, sql).await?;
    }
    Ok(())
}
