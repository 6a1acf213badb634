//! Generates shell completion scripts and man pages from the flag definitions.

use std::io::{self, Write as _};
use std::path::Path;

use clap::CommandFactory as _;
use clap_complete::Shell;
use serde_json::json;
use wallaby_client::output;

use super::flags::CommandLine;

/// Prints the completion script for `shell`.
///
/// # Errors
///
/// When stdout cannot be written.
pub(crate) fn run(shell: Shell) -> io::Result<()> {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut completion_command(), "wallaby", &mut text);
    let script = String::from_utf8_lossy(&text);
    let json = json!({ "shell": shell.to_string(), "script": script });
    writeln!(io::stdout(), "{}", output::select(script.trim_end(), &json))
}

/// Writes a man page for the program and one for each of its commands.
///
/// # Errors
///
/// When the directory is missing or cannot be written.
pub(crate) fn write_man_pages(directory: &Path) -> io::Result<()> {
    clap_mangen::generate_to(CommandLine::command(), directory)?;
    output::print_json(&json!({ "directory": directory.display().to_string() }));
    Ok(())
}

/// The command definition with the flags of `serve` also at the top level, since `serve` is the
/// default subcommand.
fn completion_command() -> clap::Command {
    let program = CommandLine::command();
    let serve = program.find_subcommand("serve").expect("serve is declared");
    let flags: Vec<clap::Arg> = serve.get_arguments().cloned().collect();
    program.args(flags)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_include_flags_and_commands() {
        for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
            let mut text = Vec::new();
            clap_complete::generate(shell, &mut completion_command(), "wallaby", &mut text);
            let text = String::from_utf8(text).unwrap();
            for word in ["raft-adv-addr", "port-base", "hash-password"] {
                assert!(text.contains(word), "{shell}: {word}");
            }
        }
    }

    #[test]
    fn each_command_has_a_man_page() {
        let directory = tempfile::tempdir().unwrap();
        write_man_pages(directory.path()).unwrap();
        let page = directory.path().join("wallaby-serve.1");
        let page = std::fs::read_to_string(page).unwrap();
        assert!(page.contains("raft\\-adv\\-addr"), "{page}");
        assert!(page.contains("Capacity of the write queue"), "{page}");
        assert!(directory.path().join("wallaby.1").exists());
    }
}
