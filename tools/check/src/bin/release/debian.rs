//! Builds the package for Debian and its derivatives.
//!
//! `dpkg-deb` is used directly because it is available wherever the package can be tested.
//! `cargo-deb` would have to be compiled first and would need the same configuration.

use std::path::Path;
use std::process::Command;

use check::BoxError;

use super::binary::{Architecture, LIBC};
use super::files::{copy, list_dir, remove, run, source, write};
use super::{GeneratedDocs, VERSION};

/// Creates the package in `directory` and returns its file name.
pub(crate) fn pack(
    directory: &Path,
    architecture: Architecture,
    binary: &Path,
    pages: &GeneratedDocs,
) -> Result<String, BoxError> {
    let name = format!("wallaby_{VERSION}_{}", architecture.debian);
    let root = directory.join(&name);
    copy(binary, &root.join("usr/bin/wallaby"), 0o755)?;
    for (from, to, mode) in FILES {
        copy(&source(from), &root.join(to), mode)?;
    }
    for (file, to) in COMPLETIONS {
        pages.install(file, &root.join("usr/share").join(to).join(file))?;
    }
    let manual = root.join("usr/share/man/man1");
    for file in list_dir(&pages.manual)? {
        let name = file.file_name().unwrap_or_default();
        copy(&file, &manual.join(name), 0o644)?;
    }
    run(Command::new("gzip").arg("-9nr").arg(&manual))?;
    let conffiles = "/etc/default/wallaby\n/etc/wallaby/wallaby.toml\n";
    write(&root.join("DEBIAN/conffiles"), conffiles)?;
    write(&root.join("DEBIAN/control"), &control(architecture))?;
    let package = format!("{name}.deb");
    let mut build = Command::new("dpkg-deb");
    build.args(["--root-owner-group", "--build", &name, &package]);
    run(build.current_dir(directory))?;
    remove(&root)?;
    Ok(package)
}

fn control(architecture: Architecture) -> String {
    format!(
        "Package: wallaby\n\
         Version: {VERSION}\n\
         Architecture: {}\n\
         Maintainer: The Wallaby authors <wallaby@localhost>\n\
         Section: database\n\
         Priority: optional\n\
         Depends: libc6 (>= {LIBC}), passwd\n\
         Suggests: fuse3\n\
         Description: highly available SQLite\n \
         SQLite databases, replicated with Raft, served over HTTP or as mounted files.\n",
        architecture.debian
    )
}

/// The path in the repository, the path in the package, and the file mode.
const FILES: [(&str, &str, u32); 7] = [
    (
        "tools/packaging/debian/wallaby.toml",
        "etc/wallaby/wallaby.toml",
        0o644,
    ),
    (
        "tools/packaging/debian/default",
        "etc/default/wallaby",
        0o644,
    ),
    (
        "tools/packaging/debian/wallaby.service",
        "usr/lib/systemd/system/wallaby.service",
        0o644,
    ),
    (
        "tools/packaging/debian/wallaby-mount@.service",
        "usr/lib/systemd/system/wallaby-mount@.service",
        0o644,
    ),
    (
        "src/server/http/console/assets/licences.txt",
        "usr/share/doc/wallaby/copyright",
        0o644,
    ),
    ("tools/packaging/debian/postinst", "DEBIAN/postinst", 0o755),
    ("tools/packaging/debian/prerm", "DEBIAN/prerm", 0o755),
];

/// The completion directory of each shell, relative to `/usr/share`.
const COMPLETIONS: [(&str, &str); 3] = [
    ("_wallaby", "zsh/vendor-completions"),
    ("wallaby", "bash-completion/completions"),
    ("wallaby.fish", "fish/vendor_completions.d"),
];
