//! Runs the statements of a workload on a SQLite file, as an application with one connection does.

use std::time::Instant;

use rusqlite::{Connection, Params, params_from_iter};
use wal_tests::seed::Random;

use super::workload::{INSERT, SCAN, SELECT};
use super::{Load, Measurement, Workload, tpcb};
use crate::BoxError;

/// Runs `load` in a closed loop on `connection`, whose database must have the workload's tables.
///
/// # Errors
///
/// Fails if a statement fails, or if the workload exists only for HTTP.
pub fn run(connection: &Connection, load: &Load) -> Result<Measurement, BoxError> {
    let mut random = Random::new(load.seed);
    let mut measured = Measurement::new(1, load.time);
    let measure_from = Instant::now() + load.warm_up;
    loop {
        let start = Instant::now();
        transaction(connection, load, &mut random)?;
        let end = Instant::now();
        if start < measure_from {
            measured.warm_up_successes += 1;
            continue;
        }
        measured.record_success(end - measure_from, end - start);
        if end >= measure_from + load.time {
            measured.time = end - measure_from;
            return Ok(measured);
        }
    }
}

fn transaction(connection: &Connection, load: &Load, random: &mut Random) -> Result<(), BoxError> {
    let row = 1 + random.number_below(load.table_rows).cast_signed();
    match load.workload {
        Workload::Insert | Workload::HranaInsert => {
            execute(connection, INSERT, (format!("customer number {row}"), row))
        }
        Workload::Read(_) | Workload::HranaRead => execute(connection, SELECT, [row]),
        Workload::Scan => execute(connection, SCAN, ()),
        Workload::TpcbInteractive => {
            execute(connection, "BEGIN IMMEDIATE", ())?;
            for (sql, arguments) in tpcb::transaction(random, load.table_rows) {
                execute(connection, sql, params_from_iter(arguments))?;
            }
            execute(connection, "COMMIT", ())
        }
        other => Err(format!("the workload {} cannot run on a file", other.name()).into()),
    }
}

fn execute(connection: &Connection, sql: &str, arguments: impl Params) -> Result<(), BoxError> {
    let mut statement = connection.prepare_cached(sql)?;
    let mut rows = statement.query(arguments)?;
    while rows.next()?.is_some() {}
    Ok(())
}
