//! Fails the build if SQLite would lack a feature that Wallaby promises.
//!
//! `libsqlite3-sys` takes extra compile options only from the environment. `.cargo/config.toml`
//! sets them, but Cargo ignores that file for `cargo install --git`, for builds started in another
//! directory, and if the variable is already set.

use std::env;

const FLAGS_VARIABLE: &str = "LIBSQLITE3_FLAGS";
const SYSTEM_LIBRARY_VARIABLE: &str = "LIBSQLITE3_SYS_USE_PKG_CONFIG";
const REQUIRED_FLAGS: [&str; 4] = [
    "SQLITE_ENABLE_MATH_FUNCTIONS",
    "SQLITE_ENABLE_GEOPOLY",
    "SQLITE_ENABLE_PREUPDATE_HOOK",
    "SQLITE_ENABLE_PERCENTILE",
];

fn main() {
    println!("cargo::rerun-if-env-changed={FLAGS_VARIABLE}");
    println!("cargo::rerun-if-env-changed={SYSTEM_LIBRARY_VARIABLE}");
    let flags = env::var(FLAGS_VARIABLE).unwrap_or_default();
    let is_set = |required: &&str| {
        let mut names = flags.split_whitespace();
        names.any(|flag| flag.trim_start_matches("-D").trim_end_matches("=1") == *required)
    };
    if !REQUIRED_FLAGS.iter().all(is_set) {
        println!(
            "cargo::error=SQLite would be built without required features. Add them to the \
             environment and build again: export {FLAGS_VARIABLE}=\"${FLAGS_VARIABLE} {}\"",
            REQUIRED_FLAGS.join(" ")
        );
    }
    if env::var_os(SYSTEM_LIBRARY_VARIABLE).is_some_and(|value| value != "0") {
        println!(
            "cargo::error=Wallaby requires its bundled SQLite. Unset {SYSTEM_LIBRARY_VARIABLE} and \
             build again."
        );
    }
}
