//! Builds the release packages in `target/packages`: `cargo run -p check --bin release`.
//!
//! * `wallaby-VERSION-ARCH.tar.gz`: the static binary, which runs on any Linux and in an empty
//!   container, with shell completions, man pages, licences and container files;
//! * `wallaby_VERSION_ARCH.deb`: the dynamically linked binary, which can load SQLite extensions,
//!   with a systemd unit, shell completions and man pages;
//! * `SHA256SUMS`: the checksums of all packages.
//!
//! Packages are built for the architectures given as arguments, as in `-- x86_64 aarch64`, or else
//! for the host's. Every binary must pass a smoke test, under `qemu-user` if it is not native.
//! A native binary is built twice, because its second build is guided by a [`profile`].
//!
//! This program is not in the `tools` package, because that would first compile the server's
//! libraries and the test harness.

mod archive;
mod binary;
mod debian;
mod files;
mod node;
mod profile;
mod smoke_test;

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use binary::{Architecture, Linkage};
use check::BoxError;
use check::programs;
use files::{copy, run};

fn main() -> ExitCode {
    match release(env::args().skip(1)) {
        Ok(packages) => {
            println!("{packages}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("release: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Builds all packages and returns their checksums, and the outcome of the advisory check.
fn release(named: impl Iterator<Item = String>) -> Result<String, BoxError> {
    let named = named.map(|name| Architecture::find(&name));
    let mut architectures = named.collect::<Result<Vec<_>, _>>()?;
    if architectures.is_empty() {
        architectures.push(Architecture::find(env::consts::ARCH)?);
    }
    // Fail before the builds, which take a long time.
    architectures
        .iter()
        .try_for_each(|it| it.check_emulator())?;
    if architectures.iter().any(|it| it.is_native()) {
        profile::check_tools()?;
    }
    let advisories = check::advisories::check()?;
    let directory = programs::root().join("target/packages");
    files::create(&directory)?;
    // Remove packages from earlier runs.
    files::remove(&directory)?;
    files::create(&directory)?;
    let mut packages = Vec::new();
    for architecture in architectures {
        let static_binary = build(architecture, Linkage::Static)?;
        let linked = build(architecture, Linkage::Dynamic)?;
        let pages = &GeneratedDocs::write(architecture, &static_binary, &directory.join("pages"))?;
        packages.push(archive::pack(
            &directory,
            architecture,
            &static_binary,
            pages,
        )?);
        packages.push(debian::pack(&directory, architecture, &linked, pages)?);
    }
    let mut sum = Command::new("sha256sum");
    let sums = run(sum.args(packages).current_dir(&directory))?;
    files::write(&directory.join("SHA256SUMS"), &sums)?;
    files::remove(&directory.join("pages"))?;
    Ok(format!("{}\n{advisories}", sums.trim_end()))
}

/// Builds and tests one binary, and returns its path.
fn build(architecture: Architecture, linkage: Linkage) -> Result<PathBuf, BoxError> {
    let mut flags = Vec::new();
    if architecture.is_native() {
        let instrumented = binary::build(architecture, linkage, &["-Cprofile-generate".into()])?;
        let profile = profile::record(&instrumented)?;
        flags.push(format!("-Cprofile-use={}", profile.display()));
    } else {
        // Emulation would distort the batches and timeouts of a cluster.
        let name = architecture.name;
        println!("== no profile for {name}; a build on such a machine gives faster packages");
    }
    let binary = binary::build(architecture, linkage, &flags)?;
    smoke_test::check(architecture, &binary)?;
    Ok(binary)
}

/// The directories of the documentation that the binary generates.
struct GeneratedDocs {
    /// Man pages.
    manual: PathBuf,
    /// Shell completion scripts.
    completions: PathBuf,
}

impl GeneratedDocs {
    fn write(
        architecture: Architecture,
        binary: &Path,
        directory: &Path,
    ) -> Result<Self, BoxError> {
        let (manual, completions) = (directory.join("man"), directory.join("completions"));
        files::create(&manual)?;
        files::create(&completions)?;
        run(architecture.command(binary).arg("man-pages").arg(&manual))?;
        for (shell, file) in SHELLS {
            let text = run(architecture.command(binary).args(["completions", shell]))?;
            files::write(&completions.join(file), &text)?;
        }
        Ok(Self {
            manual,
            completions,
        })
    }

    /// Copies one completion script to its install location.
    fn install(&self, file: &str, to: &Path) -> Result<(), BoxError> {
        copy(&self.completions.join(file), to, 0o644)
    }
}

/// Each shell and the file name of its completion script.
const SHELLS: [(&str, &str); 3] = [
    ("bash", "wallaby"),
    ("fish", "wallaby.fish"),
    ("zsh", "_wallaby"),
];

/// All packages of the workspace have the same version.
const VERSION: &str = env!("CARGO_PKG_VERSION");
