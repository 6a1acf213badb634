//! Makes what users install, in `target/packages`: `cargo run -p check --bin release`.
//!
//! * `wallaby-VERSION-PROCESSOR.tar.gz`: the static binary, which runs on any Linux and in an empty
//!   container; completions, man pages, licences, and files for containers;
//! * `wallaby_VERSION_PROCESSOR.deb`: the binary that loads SQLite's extensions, and therefore needs
//!   the C library of the system; a unit for systemd, and the same pages;
//! * `SHA256SUMS`: the checksums of all of them.
//!
//! It is made for the processor of this machine, and for others that are named: `-- aarch64`.
//!
//! Here and not among the other tools: those need the server's libraries and all that tests it,
//! and would be compiled first.

mod archive;
mod binary;
mod debian;
mod files;
mod promises;

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use binary::{Linked, Processor};
use check::programs;
use files::{copy, run};

fn main() -> ExitCode {
    match release(env::args().skip(1)) {
        Ok(packages) => {
            println!("{packages}");
            ExitCode::SUCCESS
        }
        Err(why) => {
            eprintln!("release: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Makes everything, and returns the checksums.
fn release(named: impl Iterator<Item = String>) -> Result<String, String> {
    let own = Processor::find(env::consts::ARCH)?;
    let mut processors = vec![own];
    for name in named {
        let processor = Processor::find(&name)?;
        if !processors.contains(&processor) {
            processors.push(processor);
        }
    }
    let directory = programs::root().join("target/packages");
    files::create(&directory)?;
    // Whatever was made of an older version.
    files::remove(&directory)?;
    files::create(&directory)?;
    let mut pages = None;
    let mut packages = Vec::new();
    for processor in processors {
        let fixed = binary::build(processor, Linked::Statically)?;
        let linked = binary::build(processor, Linked::ToTheSystem)?;
        let pages = match &pages {
            Some(pages) => pages,
            // The first ones run here.
            None => {
                promises::check(&fixed, &directory)?;
                promises::check(&linked, &directory)?;
                pages.insert(Pages::write(&fixed, &directory.join("pages"))?)
            }
        };
        packages.push(archive::pack(&directory, processor, &fixed, pages)?);
        packages.push(debian::pack(&directory, processor, &linked, pages)?);
    }
    let mut sum = Command::new("sha256sum");
    let sums = run(sum.args(packages).current_dir(&directory))?;
    files::write(&directory.join("SHA256SUMS"), &sums)?;
    files::remove(&directory.join("pages"))?;
    Ok(sums)
}

/// What the binary writes about itself.
struct Pages {
    /// Man pages.
    manual: PathBuf,
    /// What each shell completes.
    completions: PathBuf,
}

impl Pages {
    fn write(binary: &Path, directory: &Path) -> Result<Self, String> {
        let (manual, completions) = (directory.join("man"), directory.join("completions"));
        files::create(&manual)?;
        files::create(&completions)?;
        run(Command::new(binary).arg("man-pages").arg(&manual))?;
        for (shell, file) in SHELLS {
            let text = run(Command::new(binary).args(["completions", shell]))?;
            files::write(&completions.join(file), &text)?;
        }
        Ok(Self {
            manual,
            completions,
        })
    }

    /// Copies one shell's completions to where a system looks for them.
    fn install(&self, file: &str, to: &Path) -> Result<(), String> {
        copy(&self.completions.join(file), to, 0o644)
    }
}

/// Each shell, and the name under which it looks for the completions of `wallaby`.
const SHELLS: [(&str, &str); 3] = [
    ("bash", "wallaby"),
    ("fish", "wallaby.fish"),
    ("zsh", "_wallaby"),
];

/// All packages of the workspace have the same version.
const VERSION: &str = env!("CARGO_PKG_VERSION");
