//! Runs deterministic cluster simulations with simulated time, network and disks, one per seed:
//! `cargo run --release -p tools --bin simulate -- --seeds 1..1000`. The other options are
//! documented in `wal_tests::simulation::command`.

wal_tests::intercept_libc!();

fn main() -> std::process::ExitCode {
    wal_tests::simulation::command::main(std::env::args().skip(1))
}
