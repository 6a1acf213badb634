//! The `wallaby` program. It parses the command line in `cli` and calls the other crates.
//!
#![doc = include_str!("manual/architecture.md")]

mod cli;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    cli::run(std::env::args_os())
}
