//! The `simulate` command, built for the tests. See `wal_tests::simulation::command`.

wal_tests::intercept_libc!();

fn main() -> std::process::ExitCode {
    wal_tests::simulation::command::main(std::env::args().skip(1))
}
