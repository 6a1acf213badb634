//! The libFuzzer program, for the target that `FUZZ_TARGET` names. `cargo nightly fuzz` runs it.
//!
//! With the argument `--describe`, it prints the target's maximum input length, and on the
//! following lines its dictionary in libFuzzer's format.

#![no_main]

use std::env;
use std::sync::LazyLock;

use fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("FUZZ_TARGET").unwrap_or_default();
    let target = TARGETS.iter().find(|target| target.name == name);
    target.expect("FUZZ_TARGET must name a directory of fuzz/corpus")
});

libfuzzer_sys::fuzz_target!(init: describe_if_asked(), |data: &[u8]| {
    _ = (TARGET.body)(data);
});

fn describe_if_asked() {
    if env::args().any(|argument| argument == "--describe") {
        // libFuzzer rejects an empty dictionary file and an empty word.
        println!("{}\n# {}", TARGET.bytes_max, TARGET.name);
        for word in TARGET.words.iter().filter(|word| !word.is_empty()) {
            let escaped: String = word.bytes().map(|it| format!("\\x{it:02x}")).collect();
            println!("\"{escaped}\"");
        }
        std::process::exit(0);
    }
}
