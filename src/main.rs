//! The `wallaby` program. It parses the command line in `cli` and calls the other crates.
//!
#![doc = include_str!("manual/architecture.md")]

mod cli;

fn main() -> std::process::ExitCode {
    cli::allocator::share_with_sqlite();
    cli::run(std::env::args_os())
}
