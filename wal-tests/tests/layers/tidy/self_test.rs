//! Self-tests of the tidy rules: each rule must detect a violation and ignore similar valid code.

use super::rules;
use super::source::Source;

fn at(path: &str, raw: &str) -> Source {
    Source::new(path, raw)
}

/// Asserts that `rule` reports exactly one finding for `bad` and none for `good`.
fn assert_detects(rule: fn(&Source) -> Vec<String>, path: &str, bad: &str, good: &str) {
    let found = rule(&at(path, bad));
    assert_eq!(found.len(), 1, "{bad:?}: {found:?}");
    assert_eq!(rule(&at(path, good)), Vec::<String>::new(), "{good:?}");
}

#[test]
fn detects_use_of_a_higher_folder() {
    let manifests = [
        ("src/clients/mount", "wallaby-wal.workspace = true"),
        ("src/replication/raft_log", "wallaby-mount-protocol = {}"),
        ("src/sqlite/wal", "wallaby-raft-log.workspace = true"),
        ("src/attic", ""),
    ];
    let manifests = manifests.map(|(dir, text)| (format!("{dir}/Cargo.toml"), text.to_owned()));
    let found = rules::folders(&manifests);
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].contains("src/attic"));
    assert_eq!(found[1], "folders: wal uses raft_log, which is above it");
}

#[test]
fn detects_layer_violation_in_every_import_form() {
    let good = "use crate::restore::Level; use super::gate::Gate;\n// use crate::slot::Lane;\n\
                const S: &str = \"crate::health\";";
    let forms = [
        "use crate::health::Cluster;",
        "use crate::{restore::Level, health::{Cluster, Other}};",
        "fn f() { crate::health::open(); }",
        "use super::super::health::Cluster;",
        "use\n    crate\n    ::health;",
        "impl From<crate::slot::Error> for E {}",
    ];
    for bad in forms {
        assert_detects(
            rules::layers,
            "src/replication/replica/mounts/write.rs",
            bad,
            good,
        );
    }
    assert_eq!(
        rules::layers(&at("src/replication/replica/attic.rs", "")),
        ["layers: src/replication/replica/attic.rs: attic is not a known layer"]
    );
}

#[test]
fn detects_large_dependency_cycle() {
    let ring = |count: usize| -> Vec<Source> {
        let module = |number: usize| {
            let next = (number + 1) % count;
            at(
                &format!("src/replication/replica/m{number}.rs"),
                &format!("use super::m{next}::Name;"),
            )
        };
        (0..count).map(module).collect()
    };
    assert_eq!(rules::cycles(&ring(4)), [""; 0]);
    assert_eq!(
        rules::cycles(&ring(5)),
        ["dependency cycle: replica::m0, replica::m1, replica::m2, replica::m3, replica::m4"]
    );
}

#[test]
fn detects_cycle_through_the_crate_root() {
    let exports = "pub use a::A; pub use b::B; pub use c::C; pub use d::D;";
    let modules =
        ["a", "b", "c", "d"].map(|name| at(&format!("src/sqlite/sql/{name}.rs"), "use crate::A;"));
    let sources: Vec<_> = modules
        .into_iter()
        .chain([at("src/sqlite/sql/lib.rs", exports)])
        .collect();
    assert_eq!(rules::cycles(&sources).len(), 1);
}

#[test]
fn detects_vague_owner() {
    for bad in [
        "struct Inner {}",
        "enum Shared<T> {}",
        "struct A(OnceLock<Weak<B>>);",
    ] {
        assert_detects(
            rules::vague_owners,
            "src/sqlite/sql/a.rs",
            bad,
            "struct SharedNode;",
        );
    }
}

#[test]
fn detects_held_watch_borrow() {
    assert_detects(
        rules::watches,
        "src/replication/replica/database/write.rs",
        "let seen = self.watch.borrow();",
        "let seen = *self.watch.borrow();\nlet other = self.watch.borrow().clone();",
    );
}

#[test]
fn detects_system_dependent_code_outside_the_platform_crate() {
    let good = "use rustix::fs::statvfs; use std::os::unix::fs::FileExt; // /proc/locks";
    for bad in [
        "use rustix::fs::{fsync, statvfs};",
        "use rustix::fs;",
        "fn f() { libc::prctl(); }",
        "use std::os::linux::fs::MetadataExt;",
        "fn f() { read(\"/proc/self/stat\"); }",
        "#[cfg(target_os = \"linux\")] fn f() {}",
    ] {
        assert_detects(rules::portable, "src/sqlite/pages/vfs/shim.rs", bad, good);
        assert_detects(rules::portable, "tools/inspect/src/image.rs", bad, good);
        assert!(rules::portable(&at("src/support/platform/linux.rs", bad)).is_empty());
    }
}

#[test]
fn detects_io_in_wal_crate() {
    let good = "use std::fmt; // std::time\nlet time = page.time;";
    for bad in [
        "use std::fs;",
        "use std::{fmt, time::Instant};",
        "std::net::lookup()",
    ] {
        assert_detects(rules::wal_is_pure, "src/sqlite/wal/page.rs", bad, good);
    }
}

#[test]
fn detects_size_and_ascii_violations() {
    assert_detects(
        rules::sizes,
        "src/a.rs",
        &"\n".repeat(1001),
        &"\n".repeat(1000),
    );
    assert_detects(rules::sizes, "src/a.rs", &"x".repeat(101), &"x".repeat(100));
    assert_detects(
        rules::sizes,
        "wal-tests/a.rs",
        "// caf\u{e9}",
        &"x".repeat(101),
    );
}

#[test]
fn detects_forbidden_constructs() {
    let good = "fn f() { g().unwrap_or(1); print(2); } // println! and .unwrap() and unsafe";
    let unfinished = concat!("// TO", "DO: later");
    for bad in [
        "println!(1);",
        "dbg!(x);",
        "todo!()",
        "g().unwrap();",
        "unsafe { g() }",
        unfinished,
    ] {
        assert_detects(
            rules::forbidden_constructs,
            "src/replication/replica/lib.rs",
            bad,
            good,
        );
    }
    assert_detects(
        rules::forbidden_constructs,
        "src/cli.rs",
        "dbg!(1)",
        "println!(1)",
    );
    assert_detects(
        rules::forbidden_constructs,
        "src/sqlite/pages/vfs.rs",
        "x.unwrap()",
        "unsafe { g() }",
    );
    let apart = "#[cfg(test)]\nmod tests;\n";
    assert_detects(
        rules::forbidden_constructs,
        "src/a.rs",
        &format!("{apart} fn h() {{ g().unwrap() }}"),
        apart,
    );
    assert_detects(
        rules::forbidden_constructs,
        "src/a/tests.rs",
        "dbg!(1)",
        "fn f() { g().unwrap() }",
    );
    let tested = "#[cfg(test)]\nmod tests {\n fn f() { if a { g().unwrap() } }\n}\n";
    assert_detects(
        rules::forbidden_constructs,
        "src/a.rs",
        &format!("{tested} fn h() {{ g().unwrap() }}"),
        tested,
    );
}

#[test]
fn detects_undeclared_file() {
    let sources = [
        at("src/lib.rs", "pub use wal;\n// mod lost;"),
        at("src/main.rs", "mod cli;"),
        at("src/cli.rs", ""),
        at("src/sqlite/wal/lib.rs", "mod page; mod tests { }"),
        at("src/sqlite/wal/page.rs", "mod inner;"),
        at("src/sqlite/wal/page/inner.rs", ""),
        at("src/sqlite/wal/lost.rs", ""),
        at("wal-tests/src/other.rs", ""),
    ];
    let found = rules::reachable(&sources);
    assert_eq!(
        found,
        ["undeclared file: src/sqlite/wal/lost.rs: no module declares it"]
    );
}

#[test]
fn detects_missing_or_duplicate_title() {
    let good = "# Title\n\n```sh\n# comment\n```\n## Section\n";
    assert!(rules::one_title("a.md", good).is_empty());
    assert_eq!(rules::one_title("a.md", "no title").len(), 1);
    assert_eq!(rules::one_title("a.md", "# One\n# Two\n").len(), 1);
}

#[test]
fn detects_changed_or_unlisted_golden_file() {
    let readme = "| `a.hex` | `352441c2` | three letters |";
    assert!(rules::golden(readme, "v1/a.hex", b"abc").is_empty());
    assert_eq!(rules::golden(readme, "v1/a.hex", b"abd").len(), 1);
    assert_eq!(rules::golden(readme, "v1/b.hex", b"abc").len(), 1);
}

#[test]
fn detects_dependency_without_comment() {
    let good = "[dependencies]\n# Why.\nserde = \"1\"\n[lints]\nworkspace = true\n";
    assert!(rules::dependencies_have_comments("Cargo.toml", good).is_empty());
    let bad = "[dev-dependencies]\n# Why.\nserde.workspace = true\nbytes = \"1\"\n";
    let found = rules::dependencies_have_comments("Cargo.toml", bad);
    assert_eq!(found, ["dependency without a comment: Cargo.toml: bytes"]);
}

#[test]
fn blanking_comments_and_literals_preserves_lines() {
    let raw = "a /* x /* y */ z */ \"q\\\"// r\" r#\"s\"\n\"# 'u' '\\'' 'life b\"v\" // w\nend";
    let source = at("src/a.rs", raw);
    assert_eq!(source.code.len(), raw.len());
    let left: Vec<&str> = source.code.split_whitespace().collect();
    assert_eq!(left, ["a", "'life", "b", "end"]);
    assert_eq!(source.line_at(raw.len()), 3);
}
