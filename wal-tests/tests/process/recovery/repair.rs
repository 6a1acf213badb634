//! Repairs of single tables, with `wallaby restore --tables`.

use std::process::Command;

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{self, execute, query};
use wal_tests::process::{binary, run};

use super::fixture::{Archive, assert_contains, printed};

const SHOP: &str = "
    CREATE TABLE orders(id INTEGER PRIMARY KEY AUTOINCREMENT, code TEXT UNIQUE, total);
    CREATE TABLE payments(order_id REFERENCES orders ON DELETE CASCADE);
    CREATE TABLE tags(name TEXT PRIMARY KEY, uses) WITHOUT ROWID;
    CREATE INDEX by_total ON orders(total);
    CREATE TRIGGER count AFTER INSERT ON orders BEGIN UPDATE tags SET uses = uses + 1; END;
    INSERT INTO tags VALUES('a', 0), ('b', 0);
    INSERT INTO orders(code, total) VALUES('a', 10), ('b', 20), ('c', 30);
    INSERT INTO payments VALUES(1)";

/// A database with the tables of [`SHOP`], reached through a follower if there is one.
struct Shop {
    cluster: ProcessCluster,
    archive: Archive,
    name: &'static str,
}

impl Shop {
    fn open(cluster: ProcessCluster, archive: Archive, name: &'static str) -> Self {
        let shop = Self {
            cluster,
            archive,
            name,
        };
        if name != "default" {
            databases::create(shop.address(), name);
        }
        shop.execute(SHOP);
        shop
    }

    fn without_archive(nodes: usize) -> Self {
        let cluster = ProcessCluster::start(nodes, &Formation::Join, &[]);
        Self::open(cluster, Archive::new(), "default")
    }

    fn address(&self) -> &str {
        self.cluster.address(self.cluster.size() - 1)
    }

    fn execute(&self, sql: &str) {
        execute(self.address(), self.name, sql);
    }

    fn query(&self, sql: &str) -> Value {
        query(self.address(), self.name, sql)
    }

    /// Runs a line of a shell in the test's directory.
    fn sh(&self, line: &str) -> Result<String, String> {
        let line = line.replace("wallaby ", &format!("{} ", binary().display()));
        let mut command = Command::new("sh");
        command
            .args(["-ec", &line])
            .current_dir(self.archive.path(""));
        command.env("WALLABY_HOST", self.address());
        command.env("WALLABY_DATABASE", self.name);
        printed(&command.output().unwrap())
    }
}

fn words(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}

#[test]
fn repair_counts_rows_spares_children_and_gives_no_id_out_twice() {
    let shop = Shop::without_archive(2);
    shop.sh("wallaby backup a.db; wallaby backup --sql a.sql")
        .unwrap();
    for (file, next) in [("a.db", 6), ("a.sql", 9)] {
        shop.execute(
            "INSERT INTO orders(code) VALUES('d'), ('e');
             INSERT INTO payments VALUES(last_insert_rowid());
             UPDATE orders SET total = 10.0 WHERE id = 1; DELETE FROM orders WHERE id = 2;
             ALTER TABLE orders ADD COLUMN note",
        );
        let before = shop.query("SELECT * FROM orders");
        let restore = format!("wallaby restore --tables orders,tags {file}");
        let question = shop.sh(&restore).unwrap_err();
        assert_contains(&words(&question), "TO REMOVE orders 1 1 2 tags 0 2 0");
        assert_contains(&question, "will lose the columns note");
        let orphans = shop.sh(&format!("{restore} --yes")).unwrap_err();
        assert_contains(&orphans, "1 row in table payments without a parent");
        assert_eq!(shop.query("SELECT * FROM orders"), before);

        let output = shop.sh(&format!("{restore} --yes --foreign-keys=false"));
        assert!(!output.unwrap().contains("To undo"));
        let totals = shop.query("SELECT total FROM orders ORDER BY id");
        assert_eq!(totals, json!([[10], [20], [30]]));
        shop.execute("INSERT INTO orders(code) VALUES('new')");
        let id = shop.query("SELECT id FROM orders WHERE code = 'new'");
        assert_eq!(id, json!([[next]]));
        shop.execute(
            "DELETE FROM orders WHERE id > 3; DELETE FROM payments WHERE order_id > 3;
             UPDATE tags SET uses = 3",
        );
    }
}

#[test]
fn counter_survives_a_backup_from_before_the_first_row() {
    let shop = Shop::without_archive(1);
    shop.execute("CREATE TABLE Events(id INTEGER PRIMARY KEY AUTOINCREMENT)");
    shop.sh("wallaby backup a.db").unwrap();
    shop.execute("INSERT INTO events VALUES(NULL), (NULL)");
    shop.sh("wallaby import --replace --tables EVENTS a.db")
        .unwrap();
    shop.execute("INSERT INTO events VALUES(NULL)");
    assert_eq!(shop.query("SELECT * FROM events"), json!([[3]]));
}

#[test]
fn copy_beside_the_table_changes_nothing_else() {
    let shop = Shop::without_archive(1);
    shop.execute(
        r#"CREATE TABLE "odd ""one"(a ANY, b INT AS (length(a)), rowid TEXT) STRICT;
           INSERT INTO "odd ""one"(_rowid_, a) VALUES(7, '007');
           CREATE VIRTUAL TABLE words USING fts5(w); INSERT INTO words(rowid, w) VALUES(5, 'x')"#,
    );
    shop.sh("wallaby backup a.db; wallaby backup --sql --compress a.sql.gz")
        .unwrap();
    let others = "SELECT sql FROM sqlite_schema WHERE tbl_name NOT LIKE 'old%' \
        UNION ALL SELECT seq FROM sqlite_sequence UNION ALL SELECT uses FROM tags \
        UNION ALL SELECT * FROM payments";
    let before = shop.query(others);
    for file in ["a.db", "a.sql.gz"] {
        let tables = r#"'orders,tags,odd "one,words'"#;
        let restore = format!("wallaby restore --tables {tables} --as old1,old2,old3,old4 {file}");
        shop.sh(&restore).unwrap();
        assert_eq!(shop.query(others), before);
        for (copy, table) in [("old1", "orders"), ("old2", "tags")] {
            let all = |table| shop.query(&format!("SELECT * FROM {table}"));
            assert_eq!(all(copy), all(table));
        }
        let odd = shop.query("SELECT _rowid_, * FROM old3");
        assert_eq!(odd, json!([[7, "007", 3, null]]));
        assert_eq!(shop.query("SELECT rowid, * FROM old4"), json!([[5, "x"]]));
        let again = shop.sh(&format!("{restore} --yes")).unwrap_err();
        assert_contains(&again, "--as overwrites nothing");
        shop.execute("DROP TABLE old1; DROP TABLE old2; DROP TABLE old3; DROP TABLE old4");
    }
    shop.execute("CREATE TABLE down(k INTEGER PRIMARY KEY DESC); INSERT INTO down VALUES('a')");
    shop.sh("wallaby backup b.db; wallaby restore --tables down --as old b.db")
        .unwrap();
    assert_eq!(shop.query("SELECT * FROM old"), json!([["a"]]));
    let uneven = shop.sh("wallaby restore --tables orders,tags --as old a.db");
    assert_contains(&uneven.unwrap_err(), "one new name for each");
}

#[test]
fn top_names_the_commit_of_a_mistake_and_the_repair_can_be_undone() {
    let archive = Archive::new();
    let mut shop = Shop::open(archive.start(1, &[]), archive, "shop");
    shop.sh("wallaby shell 'BEGIN' 'UPDATE orders SET total = 0' 'COMMIT'")
        .unwrap();
    shop.execute("INSERT INTO orders(code) VALUES('d'); UPDATE orders SET total = 0 WHERE 0");
    shop.execute("DROP TABLE tags");
    let top = shop.sh("wallaby top --sort last --json").unwrap();
    let top: Value = serde_json::from_str(&top).unwrap();
    assert_eq!(top["statements"][0]["sql"], "DROP TABLE tags");
    let mut statements = top["statements"].as_array().unwrap().iter();
    let update = statements.find(|it| it["sql"] == "UPDATE orders SET total = ?");
    let index = update.unwrap()["last_write"]["raft_index"]
        .as_u64()
        .unwrap();
    assert_contains(&shop.sh("wallaby top").unwrap(), &format!("index {index}]"));

    let when_archived = |shop: &mut Shop, line: &str| {
        shop.sh("wallaby status --wait").unwrap();
        let wait = "for i in $(seq 100); do LINE && exit; sleep 0.2; done; exit 1";
        shop.sh(&wait.replace("LINE", line)).unwrap()
    };
    let totals = "SELECT total FROM orders ORDER BY id";
    let restore = |index| format!("wallaby restore --yes --index {index} --tables orders,tags");
    let output = when_archived(&mut shop, &restore(index - 1));
    assert_eq!(shop.query(totals), json!([[10], [20], [30]]));
    let undo = output.lines().filter(|line| line.starts_with("wallaby "));
    for line in undo {
        shop.sh(&line.replace("restore", "restore --yes")).unwrap();
    }
    assert_eq!(shop.query(totals), json!([[0], [0], [0], [null]]));
    let tags = shop.query("SELECT count(*) FROM sqlite_schema WHERE name = 'tags'");
    assert_eq!(tags, json!([[0]]));
    when_archived(&mut shop, &restore(index));
    assert_eq!(shop.query(totals), json!([[0], [0], [0]]));
}

#[test]
fn top_names_the_user_of_a_write_and_only_a_reader_gets_counts() {
    let archive = Archive::new();
    let [users, file] = ["users", "a.db"].map(|name| archive.path(name).display().to_string());
    let all = r#"[{"username": "*", "perms": ["ready"]},
        {"username": "ann", "password": "a", "perms": ["all"]},
        {"username": "bob", "password": "b", "perms": ["load"]}]"#;
    std::fs::write(&users, all).unwrap();
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-auth", &users]);
    cluster.start_node(0);
    cluster.wait_ready(0);
    let command = |user, arguments: &[&str]| {
        let flags = ["-host", cluster.address(0), "-user", user];
        printed(&run(&[arguments, &flags].concat())).unwrap()
    };
    command("ann:a", &["shell", "CREATE TABLE t AS SELECT 1 AS v"]);
    assert_contains(&command("ann:a", &["top"]), "Z by ann, index ");
    command("ann:a", &["backup", &file]);
    let output = command("bob:b", &["restore", "-yes", "-tables=t", &file]);
    assert_contains(&output, "cannot count the rows");
}

#[test]
fn partial_dump_cannot_replace_a_database() {
    let shop = Shop::without_archive(1);
    shop.sh("wallaby backup --tables orders a.sql; gzip -k a.sql")
        .unwrap();
    for command in ["restore --yes a.sql", "import --replace a.sql.gz"] {
        let error = shop.sh(&format!("wallaby {command}")).unwrap_err();
        assert_contains(&error, "partial dump");
        assert_contains(&error, "--tables orders");
    }
    assert_eq!(shop.query("SELECT * FROM payments"), json!([[1]]));
    shop.sh("wallaby restore --yes --tables orders a.sql")
        .unwrap();
    databases::create(shop.address(), "new");
    shop.sh("wallaby restore --yes --database new a.sql")
        .unwrap();
    let count = query(shop.address(), "new", "SELECT count(*) FROM orders");
    assert_eq!(count, json!([[3]]));
}
