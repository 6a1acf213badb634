//! Exports the include directory of the bundled SQLite to the tests as `SQLITE_INCLUDE`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let include = std::env::var("DEP_SQLITE3_INCLUDE").expect("libsqlite3-sys sets this variable");
    println!("cargo::rustc-env=SQLITE_INCLUDE={include}");
}
