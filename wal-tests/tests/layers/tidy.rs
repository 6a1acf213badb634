//! Repository rules that neither the compiler nor Clippy enforces. Each finding starts with the
//! name of its rule.

mod rules;
mod self_test;
mod source;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use source::Source;

#[test]
fn folders_use_only_lower_folders() {
    let mut paths = files_with("Cargo.toml");
    paths.retain(|path| path.starts_with("src/"));
    assert!(paths.len() >= 4, "manifests not found");
    let manifests = paths.into_iter().map(|path| (path.clone(), text(&path)));
    assert_none(rules::folders(&manifests.collect::<Vec<_>>()));
}

#[test]
fn layers_use_only_lower_layers() {
    assert_none(each(rules::layers));
}

#[test]
fn dependency_cycles_are_small() {
    assert_none(rules::cycles(sources()));
}

#[test]
fn state_has_named_owners() {
    assert_none(each(rules::vague_owners));
}

#[test]
fn wal_crate_does_no_io() {
    assert_none(each(rules::wal_is_pure));
}

#[test]
fn only_the_platform_crate_depends_on_the_system() {
    assert_none(each(rules::portable));
}

#[test]
fn sources_are_ascii_and_within_size_limits() {
    assert_none(each(rules::sizes));
}

#[test]
fn sources_have_no_forbidden_constructs() {
    assert_none(each(rules::forbidden_constructs));
}

#[test]
fn watch_borrows_are_not_held() {
    assert_none(each(rules::watches));
}

#[test]
fn every_source_file_is_a_module() {
    let sources = sources();
    assert!(
        sources
            .iter()
            .any(|source| source.path == "src/sqlite/wal/page.rs"),
        "source files not found"
    );
    assert_none(rules::reachable(sources));
}

#[test]
fn every_document_has_one_title() {
    let documents = files_with(".md");
    let check = |path: &String| rules::one_title(path, &text(path));
    assert_none(documents.iter().flat_map(check));
}

#[test]
fn golden_files_match_readme_checksums() {
    let files = files_with("");
    let golden: Vec<_> = files
        .iter()
        .filter(|file| file.starts_with("wal-tests/golden/") && !file.ends_with(".md"))
        .collect();
    assert!(!golden.is_empty(), "golden files not found");
    assert_none(golden.into_iter().flat_map(|file| {
        let folder = file.rsplit_once('/').unwrap().0;
        let readme = fs::read_to_string(root().join(folder).join("README.md")).unwrap_or_default();
        rules::golden(&readme, file, &fs::read(root().join(file)).unwrap())
    }));
}

#[test]
fn every_dependency_has_a_comment() {
    let manifests = files_with("Cargo.toml");
    assert!(manifests.len() >= 4, "manifests not found");
    let check = |path: &String| rules::dependencies_have_comments(path, &text(path));
    assert_none(manifests.iter().flat_map(check));
}

/// A package outside `default-members` would be tested by neither `cargo test` nor CI.
#[test]
fn cargo_test_covers_every_package() {
    let output = check::programs::cargo(&["metadata", "--no-deps", "--format-version=1"]).output();
    let metadata: serde_json::Value = serde_json::from_slice(&output.unwrap().stdout).unwrap();
    let defaults = metadata["workspace_default_members"].as_array().unwrap();
    let packages = metadata["packages"].as_array().unwrap().iter();
    let omitted = packages.filter(|package| !defaults.contains(&package["id"]));
    let targets = omitted.flat_map(|package| package["targets"].as_array().unwrap());
    let tested = targets.filter(|target| target["test"] == true);
    assert_none(tested.map(|target| format!("default-members: omits {}", target["src_path"])));
}

/// Fails when a dependency was added or updated without running `tools/packaging/licences/update`.
#[test]
fn licence_list_names_every_linked_crate() {
    let arguments =
        "tree --locked -p wallaby --edges normal,no-proc-macro --prefix none --format {p}";
    let tree = check::programs::cargo(&arguments.split(' ').collect::<Vec<_>>()).output();
    let tree = String::from_utf8(tree.unwrap().stdout).unwrap();
    assert!(tree.contains("openraft v"), "cargo tree failed");
    let list = text("src/server/http/console/assets/licences.txt");
    // Crates with a path belong to this repository.
    let external = tree.lines().filter(|line| !line.contains(" (/"));
    let crates = external.map(|line| line.trim_end_matches(" (*)").replace(" v", " "));
    assert_none(crates.filter(|name| !list.lines().any(|line| line == name)));
}

fn assert_none(findings: impl IntoIterator<Item = String>) {
    let findings: Vec<String> = findings.into_iter().collect();
    assert!(findings.is_empty(), "\n{}\n", findings.join("\n"));
}

fn each(rule: fn(&Source) -> Vec<String>) -> Vec<String> {
    sources().iter().flat_map(rule).collect()
}

fn sources() -> &'static [Source] {
    static SOURCES: LazyLock<Vec<Source>> = LazyLock::new(|| {
        let paths = files_with(".rs").into_iter();
        paths.map(|path| Source::new(&path, &text(&path))).collect()
    });
    &SOURCES
}

fn text(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .to_owned()
}

/// Returns the sorted, root-relative paths of all files whose names end with `end`. Skips `target`
/// and hidden directories.
fn files_with(end: &str) -> Vec<String> {
    let mut files = Vec::new();
    let mut folders = vec![root()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let entry = entry.unwrap();
            let name = entry.file_name().into_string().unwrap();
            if entry.file_type().unwrap().is_dir() {
                if name != "target" && !name.starts_with('.') {
                    folders.push(entry.path());
                }
            } else if name.ends_with(end) {
                let path = entry.path();
                let path = path.strip_prefix(root()).unwrap();
                files.push(path.to_str().unwrap().replace('\\', "/"));
            }
        }
    }
    files.sort();
    files
}
