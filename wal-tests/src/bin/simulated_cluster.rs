//! The `simulate` command, built for the tests. See `wal_tests::simulation::command`.

#[cfg(target_os = "linux")]
wal_tests::intercept_libc!();

#[cfg(target_os = "linux")]
fn main() -> std::process::ExitCode {
    wal_tests::simulation::command::main(std::env::args().skip(1))
}

#[cfg(not(target_os = "linux"))]
fn main() -> Result<(), &'static str> {
    Err("the simulation replaces functions of glibc; run it on Linux")
}
