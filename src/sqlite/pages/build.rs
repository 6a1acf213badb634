//! Compiles the SQLite source of `libsqlite3-sys` with the features that Wallaby promises.
//!
//! That crate takes extra compile options only from the environment, which a package cannot set for
//! `cargo install --git`. Its own library is therefore built without optimization (see the profiles
//! in `Cargo.toml`), and is never used: this one comes first on the linker's command line, and
//! defines every symbol.

use std::env;

/// The options of `libsqlite3-sys`, followed by ours.
const OPTIONS: [&str; 22] = [
    "HAVE_ISNAN",
    "HAVE_LOCALTIME_R",
    "HAVE_USLEEP",
    "SQLITE_CORE",
    "SQLITE_DEFAULT_FOREIGN_KEYS",
    "SQLITE_ENABLE_API_ARMOR",
    "SQLITE_ENABLE_COLUMN_METADATA",
    "SQLITE_ENABLE_DBSTAT_VTAB",
    "SQLITE_ENABLE_FTS3",
    "SQLITE_ENABLE_FTS3_PARENTHESIS",
    "SQLITE_ENABLE_FTS5",
    "SQLITE_ENABLE_JSON1",
    "SQLITE_ENABLE_LOAD_EXTENSION",
    "SQLITE_ENABLE_RTREE",
    "SQLITE_ENABLE_STAT4",
    "SQLITE_SOUNDEX",
    "SQLITE_THREADSAFE",
    "SQLITE_USE_URI",
    "SQLITE_ENABLE_GEOPOLY",
    "SQLITE_ENABLE_MATH_FUNCTIONS",
    "SQLITE_ENABLE_PERCENTILE",
    "SQLITE_ENABLE_PREUPDATE_HOOK",
];

fn main() {
    println!("cargo::rerun-if-changed=sqlite.c");
    let Some(include) = env::var_os("DEP_SQLITE3_INCLUDE") else {
        println!(
            "cargo::error=Wallaby requires its bundled SQLite. Unset \
             LIBSQLITE3_SYS_USE_PKG_CONFIG and build again."
        );
        return;
    };
    let mut build = cc::Build::new();
    for option in OPTIONS {
        build.define(option, "1");
    }
    // The demo loads a sample database, which is too slow without any optimization.
    if env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        build.opt_level(1);
    }
    build
        .include(include)
        .file("sqlite.c")
        .warnings(false)
        .link_lib_modifier("+whole-archive")
        .compile("wallaby_sqlite3");
}
