//! `wallaby top`: shows the statements that have cost the most, on all nodes together.

use std::io::{self, Write as _};
use std::time::Duration;

use serde_json::{Value, json};
use ureq::http::Method;
use wallaby_api::statistics::{Statement, Statistics};

use crate::cluster::Cluster;
use crate::cluster_flags::ClusterFlags;
use crate::error::ClientError;
use crate::escape::escape;
use crate::output::{is_json, report, warn};
use crate::table::table;

/// The flags of `wallaby top`.
#[derive(clap::Args)]
pub struct TopFlags {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Column to sort by. With `last`, the most recent writes come first.
    #[arg(long, value_name = "COLUMN", default_value = "total",
        value_parser = ["total", "calls", "mean", "p99", "rows", "errors", "scans", "lock",
            "last"])]
    sort: String,
    /// Number of statements to show.
    #[arg(long, value_name = "N", default_value = "20",
        value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
    /// Cover all databases.
    #[arg(long)]
    all: bool,
    /// Print once, instead of refreshing the terminal.
    #[arg(long)]
    once: bool,
    /// Discard the statistics on all nodes.
    #[arg(long)]
    reset: bool,
}

/// Prints or resets the statement statistics. On a terminal, refreshes them until Ctrl-C.
///
/// # Errors
/// The first request failed, or a reset has not reached every node.
pub fn run(flags: &TopFlags) -> Result<(), ClientError> {
    let cluster = Cluster::new(&flags.cluster)?;
    let path = format!("/statistics?all={}", flags.all);
    if flags.reset {
        let json = cluster.exchange(Method::DELETE, &path, &json!({}))?;
        let statistics = cluster.decode(&json)?;
        let failures: Vec<_> = missing(&statistics, "may not have been reset").collect();
        if !failures.is_empty() {
            return Err(ClientError::PartialReset(failures.join("; ")));
        }
        report("The statement statistics were reset.", &json);
        return Ok(());
    }
    let path = format!("{path}&sort={}&limit={}", flags.sort, flags.limit);
    let (mut statistics, mut json) = fetch(&cluster, &path)?;
    let mut failure = None;
    while let Some((width, height)) = terminal_size::terminal_size_of(io::stdout())
        && !(flags.once || is_json())
    {
        let mut lines = vec![format!("Sorted by {}. Press Ctrl-C to quit.", flags.sort)];
        for note in failure
            .take()
            .into_iter()
            .chain(missing(&statistics, "are not included"))
        {
            lines.extend(
                textwrap::wrap(&note, usize::from(width.0))
                    .into_iter()
                    .map(String::from),
            );
        }
        lines.push(String::new());
        lines.extend(render(&statistics, flags.all, width.0.into()));
        lines.truncate(usize::from(height.0).saturating_sub(1));
        redraw(CLEAR_SCREEN, &lines.join("\n"));
        std::thread::sleep(REFRESH_INTERVAL);
        // This stays on the screen for as long as a node hangs.
        redraw(CLEAR_FIRST_LINE, &format!("Waiting for {}", cluster.node()));
        match fetch(&cluster, &path) {
            Ok(next) => (statistics, json) = next,
            Err(error) => failure = Some(format!("Not up to date: {error}")),
        }
    }
    report(
        escape(&render(&statistics, flags.all, usize::MAX).join("\n")),
        &json,
    );
    missing(&statistics, "are not included").for_each(warn);
    Ok(())
}

fn fetch(cluster: &Cluster, path: &str) -> Result<(Statistics, Value), ClientError> {
    let json = cluster.json(path)?;
    Ok((cluster.decode(&json)?, json))
}

fn missing(statistics: &Statistics, effect: &str) -> impl Iterator<Item = String> {
    let names = statistics.missing_nodes.iter();
    names.map(move |name| format!("node {name} did not respond, so its statistics {effect}"))
}

/// Returns the lines of the table. In a narrow terminal, each statement is below its numbers.
fn render(statistics: &Statistics, shows_database: bool, width: usize) -> Vec<String> {
    let statements = &statistics.statements;
    if statements.is_empty() {
        return vec!["No statement has run since the last reset or restart.".to_owned()];
    }
    let headers = [
        "TOTAL", "CALLS", "MEAN", "P99", "ROWS", "ERRORS", "SCANS", "LOCK",
    ];
    let rows = statements.iter().map(|statement| {
        [
            duration(statement.total_ms),
            statement.calls.to_string(),
            duration(statement.mean_ms),
            duration(statement.p99_ms),
            statement.rows.to_string(),
            statement.errors.to_string(),
            statement.scan_steps.to_string(),
            duration(statement.lock_ms),
        ]
    });
    let numbers = table(&headers, rows);
    let indent = numbers.lines().map(str::len).max().unwrap_or(0) + 2;
    let texts = statements.iter().map(|statement| {
        let Statement { database, sql, .. } = statement;
        let remarks = remarks(statement).concat();
        if shows_database {
            format!("{database}: {sql}{remarks}")
        } else {
            format!("{sql}{remarks}")
        }
    });
    let texts = std::iter::once("STATEMENT".to_owned()).chain(texts);
    let lines =
        numbers
            .lines()
            .zip(texts)
            .flat_map(|(numbers, text)| match width.saturating_sub(indent) {
                left @ STATEMENT_WIDTH_MIN.. => {
                    vec![format!("{numbers:indent$}{}", fit(&text, left))]
                }
                _ => vec![numbers.to_owned(), fit(&format!("  {text}"), width)],
            });
    lines.collect()
}

/// What the statement has cost concurrent transactions, and its last write.
fn remarks(statement: &Statement) -> Vec<String> {
    let conflicts = Some(statement.conflicts).filter(|count| *count > 0);
    let conflicts = conflicts.map(|count| format!(" [conflicts: {count}]"));
    let fallbacks = statement.fallbacks.iter();
    let fallbacks = fallbacks.map(|(reason, count)| format!(" [locked for {reason}: {count}]"));
    let last_write = statement.last_write.iter().map(|write| {
        let user = write.user.as_ref().map(|user| format!(" by {user}"));
        let (time, index) = (&write.time, write.raft_index);
        format!(
            " [last write {time}{}, index {index}]",
            user.unwrap_or_default()
        )
    });
    let remarks = conflicts.into_iter().chain(fallbacks);
    remarks.chain(last_write).collect()
}

/// Omits the middle of a long statement, because its table and conditions are at the end.
fn fit(text: &str, width: usize) -> String {
    let mut characters: Vec<char> = text.chars().collect();
    if characters.len() > width {
        let third = width.saturating_sub(3) / 3;
        characters.splice(third..characters.len() - 2 * third, "...".chars());
    }
    characters.into_iter().collect()
}

fn duration(ms: f64) -> String {
    match ms {
        ..=0.0 => "0".to_owned(),
        ..1.0 => format!("{:.0}us", ms * 1000.0),
        ..1000.0 => format!("{ms:.1}ms"),
        _ => format!("{:.1}s", ms / 1000.0),
    }
}

const STATEMENT_WIDTH_MIN: usize = 50;
/// Prints `text` after an escape sequence, which is the only one to reach the terminal.
fn redraw(sequence: &str, text: &str) {
    let _ = writeln!(io::stdout(), "{sequence}{}", escape(text));
}

const CLEAR_FIRST_LINE: &str = "\x1b[H\x1b[K";
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
