//! Six kinds of transaction as literal SQL, for comparing replicated bytes with the size of the SQL
//! text.

use std::fmt::Write as _;

use wal_tests::seed::Random;

/// A kind of transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Transaction {
    /// Appends a row.
    Append,
    /// Updates an unindexed integer in a random row.
    Integer,
    /// Updates unindexed text in a random row.
    Text,
    /// Updates an indexed integer in a random row.
    Indexed,
    /// Inserts a row with a random UUID as its key.
    Uuid,
    /// Inserts an order with three items and updates the product and customer balances.
    Order,
}

impl Transaction {
    /// All kinds, each with its workload name and a description.
    pub const ALL: [(Self, &'static str, &'static str); 6] = [
        (Self::Append, "sql-append", "sequential insert"),
        (Self::Integer, "sql-integer", "random integer update"),
        (Self::Text, "sql-text", "random text update"),
        (Self::Indexed, "sql-indexed", "random indexed update"),
        (Self::Uuid, "sql-uuid", "insert under a UUID"),
        (Self::Order, "sql-order", "order, 7 statements"),
    ];

    /// The statements that create the required tables.
    #[must_use]
    pub fn schema() -> &'static [&'static str] {
        &[
            "CREATE TABLE IF NOT EXISTS bench_events(id INTEGER PRIMARY KEY, kind TEXT, \
             device TEXT, message TEXT)",
            "CREATE TABLE IF NOT EXISTS bench_accounts(id INTEGER PRIMARY KEY, balance INTEGER, \
             score INTEGER, owner TEXT)",
            "CREATE TABLE IF NOT EXISTS bench_documents(id TEXT PRIMARY KEY, title TEXT) \
             WITHOUT ROWID",
            "CREATE TABLE IF NOT EXISTS bench_orders(id INTEGER PRIMARY KEY, customer INTEGER, \
             total INTEGER)",
            "CREATE TABLE IF NOT EXISTS bench_items(id INTEGER PRIMARY KEY, product INTEGER, \
             quantity INTEGER)",
            // Created up front so that it fills in random order, like an index in production.
            "CREATE INDEX IF NOT EXISTS bench_accounts_score ON bench_accounts(score)",
        ]
    }

    /// The statements that populate the tables with rows `first` to `last`.
    #[must_use]
    pub fn populate(first: u64, last: u64) -> [String; 2] {
        let numbers = format!(
            "WITH RECURSIVE s(i) AS (SELECT {first} UNION ALL SELECT i + 1 FROM s WHERE i < {last})"
        );
        let uuid = "hex(randomblob(4)) || '-' || hex(randomblob(2)) || '-4' || \
             substr(hex(randomblob(2)), 2) || '-8' || substr(hex(randomblob(2)), 2) || '-' || \
             hex(randomblob(6))";
        [
            format!(
                "INSERT INTO bench_accounts {numbers} SELECT i, (i * 7907) % 1000003, \
                 (i * 7919) % 1000003, lower(hex(randomblob(16))) FROM s"
            ),
            format!(
                "INSERT INTO bench_documents {numbers} SELECT lower({uuid}), \
                 'a document with number ' || i FROM s WHERE i % 10 = 0"
            ),
        ]
    }

    /// Generates the statements of one transaction, assuming that rows 1 to `rows` exist.
    #[must_use]
    pub fn statements(self, random: &mut Random, rows: u64) -> Vec<String> {
        let row = 1 + random.number_below(rows.max(1));
        let value = random.number_below(1_000_000);
        let one = match self {
            Self::Append => format!(
                "INSERT INTO bench_events(kind, device, message) VALUES('measured', \
                 'device-{value:06}', 'temperature {} degrees, battery {} %')",
                row % 40,
                value % 100
            ),
            Self::Integer => {
                format!("UPDATE bench_accounts SET balance = {value} WHERE id = {row}")
            }
            Self::Text => format!(
                "UPDATE bench_accounts SET owner = '{:016x}{:016x}' WHERE id = {row}",
                random.bits(),
                random.bits()
            ),
            Self::Indexed => format!("UPDATE bench_accounts SET score = {value} WHERE id = {row}"),
            Self::Uuid => format!(
                "INSERT INTO bench_documents(id, title) VALUES('{}', 'a document with number \
                 {value}')",
                uuid(random)
            ),
            Self::Order => return order(random, row, value),
        };
        vec![one]
    }
}

pub(super) fn uuid(random: &mut Random) -> String {
    let (high, low) = (random.bits(), random.bits());
    format!(
        "{:08x}-{:04x}-4{:03x}-8{:03x}-{:012x}",
        high >> 32,
        high >> 16 & 0xffff,
        high & 0xfff,
        low >> 52,
        low & 0xffff_ffff_ffff
    )
}

fn order(random: &mut Random, row: u64, value: u64) -> Vec<String> {
    let mut items = Vec::new();
    let mut taken = String::new();
    for index in 0..3 {
        let product = 1 + random.number_below(1000);
        items.push(format!(
            "INSERT INTO bench_items(product, quantity) VALUES({product}, {})",
            1 + value % 9
        ));
        let comma = if index == 0 { "" } else { ", " };
        write!(taken, "{comma}{product}").expect("writing to a String cannot fail");
    }
    let mut statements = vec![format!(
        "INSERT INTO bench_orders(customer, total) VALUES({row}, {value})"
    )];
    statements.extend(items);
    statements.push(format!(
        "UPDATE bench_accounts SET balance = balance - 1 WHERE id IN ({taken})"
    ));
    statements.push(format!(
        "UPDATE bench_accounts SET balance = balance + {value} WHERE id = {row}"
    ));
    let last = "SELECT max(id) FROM bench_orders";
    statements.push(format!(
        "UPDATE bench_orders SET total = total + 5 WHERE id = ({last})"
    ));
    statements
}
