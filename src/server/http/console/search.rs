//! Full-text search of the manual, with FTS5.
//!
//! Each search builds its own index, which takes a few hundredths of a second. Searches are rare,
//! and an index that stayed would take its memory from the databases.

use std::cmp::Reverse;
use std::collections::HashSet;

use rusqlite::Connection;

use crate::console::manual::MANUAL;
use crate::console::topics::{self, Topic};

/// A search ignores the rest of a longer query.
const QUERY_CHARS_MAX: usize = 200;

/// These words count only as a part of the whole phrase.
const STOP_WORDS: &[&str] = &[
    "a", "an", "and", "are", "can", "do", "does", "for", "from", "how", "i", "in", "is", "it",
    "my", "of", "on", "the", "to", "what", "when", "where", "why", "with",
];

const SCHEMA: &str =
    "CREATE VIRTUAL TABLE topics USING fts5(page, title, body, weight UNINDEXED, tokenize=porter)";
const INSERT: &str = "INSERT INTO topics(rowid, page, title, body, weight) VALUES(?, ?, ?, ?, ?)";
/// A match counts twice in the title of the page, and five times in the heading.
const SELECT: &str = "SELECT rowid, highlight(topics, 2, ?2, ?3) FROM topics(?1) \
    ORDER BY bm25(topics, 2, 5, 1) * weight LIMIT 10";
/// These enclose each match in the text of a result.
const START: &str = "\u{1}";
const END: &str = "\u{2}";

/// SQLite failed, for example because its memory is exhausted.
#[derive(Debug, thiserror::Error)]
#[error("cannot search the manual: {0}; try again")]
pub struct SearchError(#[from] rusqlite::Error);

/// Returns the topics that match `query` best, each with its best line. Do not call this on an
/// async worker.
///
/// # Errors
/// SQLite failed. No query is invalid.
pub fn search_manual(query: &str) -> Result<Vec<(Topic, String)>, SearchError> {
    let (connection, topics) = index()?;
    let mut select = connection.prepare(SELECT)?;
    let mut results = Vec::new();
    // The beginnings of words are tried only if no whole word matches.
    for suffix in ["", "*"] {
        let mut rows = select.query((expression(query, suffix), START, END))?;
        while let Some(row) = rows.next()? {
            let position: u32 = row.get(0)?;
            let body: String = row.get(1)?;
            results.push((topics[position as usize].clone(), best_line(&body)));
        }
        if !results.is_empty() {
            break;
        }
    }
    Ok(results)
}

/// Indexes all topics. The rowid of a topic is its position in the returned list.
fn index() -> rusqlite::Result<(Connection, Vec<Topic>)> {
    let connection = Connection::open_in_memory()?;
    connection.execute_batch("BEGIN")?;
    connection.execute_batch(SCHEMA)?;
    let mut indexed = Vec::new();
    let mut rowid = 0_u32;
    for section in MANUAL {
        for topic in section.pages.iter().copied().flat_map(topics::split) {
            let page = format!("{} {}", topic.page.name, topic.page.title());
            let title = topic.title.as_str();
            connection.execute(INSERT, (rowid, page, title, topic.body(), section.weight))?;
            indexed.push(topic);
            rowid += 1;
        }
    }
    connection.execute_batch("COMMIT")?;
    Ok((connection, indexed))
}

/// An FTS5 expression that matches the whole query or any of its words. Quoting disables FTS5's
/// operators, and turns a name such as `--cluster-name` or `SQLITE_BUSY` into a phrase.
fn expression(query: &str, suffix: &str) -> String {
    let query: String = query.chars().take(QUERY_CHARS_MAX).collect();
    let is_separator = |letter: char| !letter.is_alphanumeric() && !"-_./'".contains(letter);
    let phrase = query.to_lowercase().replace(is_separator, " ");
    let mut terms: Vec<&str> = phrase.split_whitespace().collect();
    terms.retain(|word| !STOP_WORDS.contains(word));
    terms.push(&phrase);
    let quoted = terms.iter().map(|term| format!("\"{term}\"{suffix}"));
    quoted.collect::<Vec<_>>().join(" OR ")
}

/// The first of the lines with the most matched text.
fn best_line(body: &str) -> String {
    let lines = body.lines().map(str::trim).filter(|line| !line.is_empty());
    let best = lines.min_by_key(|line| Reverse(matched_bytes(line)));
    best.unwrap_or_default().replace(START, "").replace(END, "")
}

/// A repeated word counts once, so that it cannot outweigh the whole phrase.
fn matched_bytes(line: &str) -> usize {
    let rests = line.split(START).skip(1);
    let matches: HashSet<&str> = rests.filter_map(|rest| rest.split(END).next()).collect();
    matches.into_iter().map(str::len).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each question, and the start of the name of the topic that answers it. If a question fails,
    /// improve that topic's heading or text.
    const QUESTIONS: &[(&str, &str)] = &[
        ("how do I create a user", "security#create-a-user"),
        ("change the port", "cluster#change-the-port"),
        ("how big can the database be", "limits#maximum-size"),
        ("what is a quorum", "concepts#nodes"),
        ("how do I reset a password", "security#change-or-reset"),
        ("delete a user", "security#delete-a-user"),
        ("enable TLS", "security#enable-https"),
        ("restore a backup", "backup#restore-a-backup"),
        ("import a SQLite file", "backup#import"),
        ("export the database", "backup#export"),
        ("undo a DELETE", "recovery#undo"),
        ("lost two nodes", "recovery#the-quorum-is-lost"),
        ("a node is down", "cluster#replace-a-failed-node"),
        ("how many nodes do I need", "cluster#how-many-nodes"),
        ("ports in the firewall", "cluster#open-the-ports"),
        ("stop the server", "cluster#stop-or-restart"),
        ("create a database", "databases#create"),
        ("upgrade to a new version", "upgrade#upgrade-to"),
        ("is my cluster healthy", "monitoring#check-cluster-health"),
        ("why is my query slow", "monitoring#find-"),
        ("the disk is full", "cluster#handle-a-full-disk"),
        ("where is the data stored", "files#where"),
    ];

    #[test]
    fn natural_questions_find_their_answer_first() {
        let mut missed = Vec::new();
        for (question, expected) in QUESTIONS {
            let found = search_manual(question).unwrap()[0].0.name();
            if !found.starts_with(expected) {
                missed.push(format!("{question}: {found}"));
            }
        }
        assert!(missed.is_empty(), "{missed:#?}");
    }
}
