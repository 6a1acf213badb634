//! Runs deterministic cluster simulations with simulated time, network and disks, one per seed:
//! `cargo run --release --bin simulate -- --seeds 1..1000`. The other options are
//! documented in `wal_tests::simulation::command`.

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
