//! Builds the tarball, which can be unpacked anywhere or used to build a container image.

use std::path::Path;
use std::process::Command;

use check::BoxError;

use super::binary::Architecture;
use super::files::{copy, list_dir, remove, run, source};
use super::{GeneratedDocs, VERSION};

/// Creates the tarball in `directory` and returns its file name.
pub(crate) fn pack(
    directory: &Path,
    architecture: Architecture,
    binary: &Path,
    pages: &GeneratedDocs,
) -> Result<String, BoxError> {
    let name = format!("wallaby-{VERSION}-{}", architecture.name);
    let root = directory.join(&name);
    copy(binary, &root.join("wallaby"), 0o755)?;
    for (from, to) in FILES {
        copy(&source(from), &root.join(to), 0o644)?;
    }
    let chart = source("tools/packaging/helm/wallaby");
    for (from, to) in [
        (&pages.manual, "man"),
        (&pages.completions, "completions"),
        (&source("tools/packaging/container"), "container"),
        (&source("tools/packaging/haproxy"), "haproxy"),
        (&chart, "helm/wallaby"),
        (&chart.join("templates"), "helm/wallaby/templates"),
    ] {
        for file in list_dir(from)?.into_iter().filter(|path| path.is_file()) {
            let name = file.file_name().unwrap_or_default();
            copy(&file, &root.join(to).join(name), 0o644)?;
        }
    }
    let archive = format!("{name}.tar.gz");
    let words = ["--sort=name", "--owner=0", "--group=0", "--numeric-owner"];
    let mut tar = Command::new("tar");
    tar.args(words).args(["-czf", &archive, &name]);
    run(tar.current_dir(directory))?;
    remove(&root)?;
    Ok(archive)
}

/// Paths in the repository and their names in the tarball.
const FILES: [(&str, &str); 4] = [
    ("CHANGELOG.md", "CHANGELOG.md"),
    ("LICENSE-APACHE", "LICENSE-APACHE"),
    ("LICENSE-MIT", "LICENSE-MIT"),
    (
        "src/server/http/console/assets/licences.txt",
        "LICENCES.txt",
    ),
];
