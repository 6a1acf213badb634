//! The binary, built for a processor and a C library.

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use check::programs;

/// What it runs on.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Processor {
    /// As Rust calls it.
    pub(crate) name: &'static str,
    /// As Debian does.
    pub(crate) debian: &'static str,
}

impl Processor {
    /// The one of this name.
    pub(crate) fn find(name: &str) -> Result<Self, String> {
        let found = ALL.into_iter().find(|processor| processor.name == name);
        found.ok_or_else(|| {
            let known = ALL.map(|processor| processor.name).join(", ");
            format!("{name:?} is none of the processors that it is made for: {known}")
        })
    }
}

/// Which C library it uses.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Linked {
    /// The one that it contains. Then it needs nothing of the system, and cannot load extensions.
    Statically,
    /// Any that is as old as [`LIBC`] or younger.
    ToTheSystem,
}

/// Builds it and returns the file.
///
/// zig is the C compiler and the linker: it has both libraries, also in old versions, for every
/// processor. With the system's own tools, the binary would only run where the C library is as
/// young as here. Rust's own linker brings another C library, which is suspected of making inserts
/// slower.
pub(crate) fn build(processor: Processor, linked: Linked) -> Result<PathBuf, String> {
    let name = processor.name;
    let (target, asked) = match linked {
        Linked::Statically => {
            let target = format!("{name}-unknown-linux-musl");
            (target.clone(), target)
        }
        Linked::ToTheSystem => {
            let target = format!("{name}-unknown-linux-gnu");
            (target.clone(), format!("{target}.{LIBC}"))
        }
    };
    println!("== building for {asked}");
    let status = programs::builder("cargo-zigbuild".as_ref())
        .args(["build", "--locked", "--release", "--target", &asked])
        .env("WALLABY_COMMIT", commit())
        .env("RUSTFLAGS", shorter_paths())
        .status();
    if !status.is_ok_and(|status| status.success()) {
        return Err(format!(
            "that needs `pip install cargo-zigbuild` and `rustup target add {target}`"
        ));
    }
    Ok(programs::root().join(format!("target/{target}/release/wallaby")))
}

/// Has messages name the files of dependencies without the place where cargo keeps them: that is a
/// tenth of a megabyte, and the name of whoever builds.
fn shorter_paths() -> String {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".cargo")));
    let sources = home.map(|home| home.join("registry/src"));
    let registries = sources.and_then(|sources| fs::read_dir(sources).ok());
    let registries = registries.into_iter().flatten().filter_map(Result::ok);
    let shorter = registries.map(|it| format!("--remap-path-prefix={}/=", it.path().display()));
    shorter.collect::<Vec<_>>().join(" ")
}

/// What `wallaby version` says it was made of; marked if files have been changed since.
fn commit() -> String {
    let described = Command::new("git")
        .args([
            "describe",
            "--always",
            "--dirty",
            "--exclude",
            "*",
            "--abbrev=12",
        ])
        .current_dir(programs::root())
        .output();
    let text = described.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    // An archive of the source has no history.
    text.ok()
        .filter(|text| !text.is_empty())
        .unwrap_or_else(|| "unknown".to_owned())
}

/// What it is made for.
const ALL: [Processor; 2] = [
    Processor {
        name: "x86_64",
        debian: "amd64",
    },
    Processor {
        name: "aarch64",
        debian: "arm64",
    },
];

/// The version of glibc in Debian 11 and Ubuntu 20.04.
pub(crate) const LIBC: &str = "2.31";
