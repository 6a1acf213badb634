//! Builds the release binary for a CPU architecture and C library.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use check::BoxError;
use check::programs;

/// A target CPU architecture.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Architecture {
    /// The Rust name.
    pub(crate) name: &'static str,
    /// The Debian name.
    pub(crate) debian: &'static str,
}

impl Architecture {
    /// Looks up an architecture by its Rust name.
    pub(crate) fn find(name: &str) -> Result<Self, BoxError> {
        let found = ALL
            .into_iter()
            .find(|architecture| architecture.name == name);
        found.ok_or_else(|| {
            let known = ALL.map(|architecture| architecture.name).join(", ");
            format!("unsupported architecture {name:?}; expected one of: {known}").into()
        })
    }

    /// Whether this machine has the architecture.
    pub(crate) fn is_native(self) -> bool {
        self.name == env::consts::ARCH
    }

    /// Returns a command that runs a binary of this architecture, emulated if necessary.
    pub(crate) fn command(self, binary: &Path) -> Command {
        if self.is_native() {
            return Command::new(binary);
        }
        let mut command = Command::new(format!("qemu-{}", self.name));
        command.arg("-L").arg(self.libraries()).arg(binary);
        command
    }

    /// Checks that this machine can run the binaries of this architecture.
    pub(crate) fn check_emulator(self) -> Result<(), BoxError> {
        let Self { name, debian } = self;
        let is_installed = || {
            let emulator = Command::new(format!("qemu-{name}"))
                .arg("-version")
                .output();
            emulator.is_ok() && self.libraries().join("lib/libc.so.6").exists()
        };
        if self.is_native() || is_installed() {
            return Ok(());
        }
        Err(format!(
            "cannot run {name} binaries for the smoke test; on Debian: apt-get install qemu-user \
             libc6-{debian}-cross"
        )
        .into())
    }

    /// The directory in which Debian installs the C library of a foreign architecture.
    fn libraries(self) -> PathBuf {
        format!("/usr/{}-linux-gnu", self.name).into()
    }
}

/// How the C library is linked.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Linkage {
    /// Static musl. The binary has no system dependencies but cannot load SQLite extensions.
    Static,
    /// The system's glibc, version [`LIBC`] or later.
    Dynamic,
}

/// Builds the binary with these flags for rustc, and returns its path.
///
/// zig is used as the C compiler and linker because it ships musl and old glibc versions for every
/// architecture. With the system toolchain, the binary would require a glibc at least as new as
/// that of the build machine. Rust's own linker brings a different C library, which is suspected of
/// slowing down inserts.
pub(crate) fn build(
    architecture: Architecture,
    linked: Linkage,
    flags: &[String],
) -> Result<PathBuf, BoxError> {
    let name = architecture.name;
    let (target, asked) = match linked {
        Linkage::Static => {
            let target = format!("{name}-unknown-linux-musl");
            (target.clone(), target)
        }
        Linkage::Dynamic => {
            let target = format!("{name}-unknown-linux-gnu");
            (target.clone(), format!("{target}.{LIBC}"))
        }
    };
    println!("== building for {asked} {}", flags.join(" "));
    let flags = [flags, &remap_path_flags()].concat();
    let status = programs::builder("cargo-zigbuild".as_ref())
        .args(["build", "--locked", "--profile=dist", "--target", &asked])
        .args(["--package", "wallaby"])
        // Cargo asks the linker to strip debug information, and zig then strips the symbols too.
        .env("CARGO_PROFILE_DIST_STRIP", "none")
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"))
        // zig's compiler claims to be GCC 4.2, for which SQLite checks each integer multiplication
        // with a division, and swaps bytes one at a time.
        .env(format!("CFLAGS_{target}"), "-fgnuc-version=5.4.0")
        .status();
    if !status.is_ok_and(|status| status.success()) {
        return Err(format!(
            "build failed; try `pip install cargo-zigbuild` and `rustup target add {target}`"
        )
        .into());
    }
    Ok(programs::root().join(format!("target/{target}/dist/wallaby")))
}

/// Returns flags that strip the cargo registry prefix from source paths, so that the binary does
/// not contain the home directory of the user who built it.
fn remap_path_flags() -> Vec<String> {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".cargo")));
    let sources = home.map(|home| home.join("registry/src"));
    let registries = sources.and_then(|sources| fs::read_dir(sources).ok());
    let registries = registries.into_iter().flatten().filter_map(Result::ok);
    let shorter = registries.map(|it| format!("--remap-path-prefix={}/=", it.path().display()));
    shorter.collect()
}

/// The supported architectures.
const ALL: [Architecture; 2] = [
    Architecture {
        name: "x86_64",
        debian: "amd64",
    },
    Architecture {
        name: "aarch64",
        debian: "arm64",
    },
];

/// The version of glibc in Debian 11 and Ubuntu 20.04.
pub(crate) const LIBC: &str = "2.31";
