//! Runs the scripts of one client and records what it observed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use wallaby_sql::{Condition, Step, Term};

use super::script::{Command, Generator, Move, Script};
use super::{BURST_INTERVAL, Reply, SendError, TABLES, Transport, Workload, step};
use crate::checker::transactions::{Event, Lists, Transaction};
use crate::seed::Random;
use crate::workload::CommitStatus;

/// A client that runs one transaction at a time.
pub struct Client<T: Transport> {
    workload: Arc<Workload>,
    transport: T,
    random: Random,
    baton: T::Baton,
    /// The statements of the current transaction.
    events: Vec<Event>,
}

/// The role of a request, which determines whether it is resent.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Role {
    /// A whole transaction, which would run again if it were resent.
    Single,
    /// A part of an interactive transaction. Its baton lets it run at most once.
    Part,
    /// The request with the COMMIT of an interactive transaction.
    Commit,
}

impl<T: Transport> Client<T> {
    /// Creates a client of `workload`.
    pub fn new(workload: Arc<Workload>, transport: T, random: Random) -> Self {
        Self {
            workload,
            transport,
            random,
            baton: T::Baton::default(),
            events: Vec::new(),
        }
    }

    /// Runs and records one random transaction, and returns the record.
    pub async fn transact(&mut self) -> Transaction {
        self.run_script(false).await
    }

    /// Like [`Self::transact`], as the client with this number in a burst that starts now.
    pub async fn transact_in_burst(&mut self, number: u32) -> Transaction {
        tokio::time::sleep(BURST_INTERVAL * number).await;
        self.run_script(true).await
    }

    async fn run_script(&mut self, is_in_burst: bool) -> Transaction {
        let id = self.workload.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let mut generator = Generator {
            id,
            workload: &self.workload,
            random: &mut self.random,
        };
        let (kind, script) = if is_in_burst {
            generator.burst_script()
        } else {
            generator.script()
        };
        let begun = self.workload.now();
        let commit_status = match script {
            Script::Single(commands) => self.commit(&commands, Role::Single).await,
            Script::Interactive(moves) => self.interact(moves).await,
        };
        let transaction = Transaction {
            id,
            begun,
            ended: self.workload.now(),
            commit_status,
            events: std::mem::take(&mut self.events),
        };
        // Like a connection pool, reuse a session only if its transaction has certainly ended.
        if commit_status != CommitStatus::Acknowledged {
            self.baton = T::Baton::default();
        }
        let (history, summary) = &mut *self.workload.record();
        history.push(transaction.clone());
        *summary
            .transactions
            .entry((kind, commit_status))
            .or_default() += 1;
        transaction
    }

    /// Reads all lists with one statement. Returns `None` if the request fails.
    pub async fn read_all(&mut self) -> Option<Lists> {
        let selects = (0..TABLES.len() as u64).map(|key| format!("SELECT * FROM {}", table(key)));
        let all = Vec::from_iter(selects).join(" UNION ALL ");
        let sql = format!("SELECT group_concat(key || elements, ',') FROM ({all})");
        let replies = self.exchange(&[step(&sql)], Role::Single).await;
        let Reply::Done(text) = &replies[0] else {
            return None;
        };
        let lists = text.split_terminator(',').map(|list| {
            let numbers = parse(list);
            (numbers[0].cast_unsigned(), numbers[1..].to_vec())
        });
        Some(lists.collect())
    }

    async fn interact(&mut self, moves: Vec<Move>) -> CommitStatus {
        for next in moves {
            let commands = match next {
                Move::Send(commands) => commands,
                Move::Pause(length) => {
                    tokio::time::sleep(length).await;
                    continue;
                }
                Move::Vanish => break,
            };
            if let Some(Command::Commit(_)) = commands.last() {
                return self.commit(&commands, Role::Commit).await;
            }
            let replies = self.run(&commands, Role::Part).await;
            let is_done = |reply: &Reply| matches!(reply, Reply::Done(_));
            if matches!(commands[0], Command::Begin(_)) && !is_done(&replies[0]) {
                break;
            }
            // A careless client ignores the error, and may commit the rest of the transaction.
            if !replies.iter().all(is_done) && self.random.chance(30) {
                self.run(&[Command::Rollback], Role::Part).await;
                break;
            }
        }
        CommitStatus::Rejected
    }

    /// Runs a request whose last statement commits.
    async fn commit(&mut self, commands: &[Command], role: Role) -> CommitStatus {
        match self.run(commands, role).await[commands.len() - 1] {
            Reply::Done(_) => CommitStatus::Acknowledged,
            Reply::Failed(_) | Reply::Skipped => CommitStatus::Rejected,
            Reply::Unknown => CommitStatus::Unknown,
        }
    }

    /// Runs each statement if the previous one succeeded, and records the events.
    async fn run(&mut self, commands: &[Command], role: Role) -> Vec<Reply> {
        let mut steps: Vec<Step> = commands.iter().map(|it| step(&self.sql(it))).collect();
        for (previous, step) in steps.iter_mut().skip(1).enumerate() {
            step.condition = Condition(vec![Term::Succeeded(previous)]);
        }
        if let [_, .., Command::Commit(_)] = commands {
            let condition = Condition(vec![Term::Succeeded(commands.len() - 1), Term::Not]);
            let rollback = step("ROLLBACK");
            steps.push(Step {
                condition,
                ..rollback
            });
        }
        let replies = self.exchange(&steps, role).await;
        for (command, reply) in commands.iter().zip(&replies) {
            let has_run = match reply {
                Reply::Done(_) => true,
                Reply::Failed(_) | Reply::Skipped => false,
                // If this request committed, all its statements succeeded. If an earlier part of a
                // transaction ran without a response, the client has no baton that could commit it.
                Reply::Unknown => role != Role::Part,
            };
            self.events.extend(event(command, reply, has_run));
        }
        replies
    }

    fn sql(&self, command: &Command) -> String {
        let append = |key: u64, rows: String| {
            format!(
                "INSERT INTO {} VALUES {rows} \
                 ON CONFLICT DO UPDATE SET elements = elements || excluded.elements",
                table(key)
            )
        };
        match (command, self.events.last()) {
            (Command::Begin(sql) | Command::Commit(sql), _) => (*sql).to_owned(),
            (Command::Rollback, _) => "ROLLBACK".to_owned(),
            (Command::Read(key), _) => {
                format!("SELECT elements FROM {} WHERE key = {key}", table(*key))
            }
            (Command::Overwrite(key, element), Some(Event::Read(read, list))) if read == key => {
                let elements = list.iter().chain([element]);
                let text: String = elements.map(|element| format!(" {element}")).collect();
                format!("REPLACE INTO {} VALUES({key}, '{text}')", table(*key))
            }
            (Command::Append(key, element) | Command::Overwrite(key, element), _) => {
                append(*key, format!("({key}, ' {element}')"))
            }
            (Command::Violate(key, element), _) => {
                append(*key, format!("({key}, ' {element}'), (-1, NULL)"))
            }
            (Command::Savepoint, _) => "SAVEPOINT nested".to_owned(),
            (Command::RollbackTo, _) => "ROLLBACK TO nested".to_owned(),
            (Command::Release, _) => "RELEASE nested".to_owned(),
        }
    }

    /// Sends a request, and resends it with the same baton as far as its role allows.
    async fn exchange(&mut self, steps: &[Step], role: Role) -> Vec<Reply> {
        let began = Instant::now();
        let mut is_in_doubt = false;
        for _ in 0..ATTEMPTS_MAX {
            let soon = Duration::from_micros(self.random.number_below(10_000));
            let percent = if role == Role::Part { 1 } else { 5 };
            let disconnect_after = self.random.chance(percent).then_some(soon);
            let sent = self.transport.send(&self.baton, steps, disconnect_after);
            match sent.await {
                Ok(_) if began.elapsed() > RESEND_WINDOW => is_in_doubt = true,
                Ok(_) if role == Role::Commit && self.random.chance(10) => is_in_doubt = true,
                Ok((_, replies)) if replies.contains(&Reply::Unknown) => {
                    self.workload.count_error("outcome unknown");
                    is_in_doubt = true;
                }
                Ok((baton, replies)) => {
                    self.baton = baton;
                    self.count(&replies, is_in_doubt && role == Role::Commit);
                    return replies;
                }
                Err(SendError::NotSent) => continue,
                Err(SendError::Lost) => is_in_doubt = true,
                Err(SendError::Rejected(why)) => {
                    let is_resent = is_in_doubt && role == Role::Commit;
                    let request = if is_resent {
                        "resent COMMIT"
                    } else {
                        "request"
                    };
                    self.workload
                        .count_error(&format!("{request} rejected: {why}"));
                    break;
                }
            }
            if role == Role::Single || began.elapsed() > RESEND_WINDOW {
                break;
            }
            // A long delay lets a failover happen between the attempts at a COMMIT.
            let is_long = role == Role::Commit && self.random.chance(20);
            tokio::time::sleep(if is_long { soon * 200 } else { soon }).await;
        }
        let reply = if is_in_doubt {
            Reply::Unknown
        } else {
            Reply::Skipped
        };
        vec![reply; steps.len()]
    }

    fn count(&self, replies: &[Reply], is_resolved: bool) {
        self.workload.record().1.resolved += u64::from(is_resolved);
        if let Some(Reply::Failed(why)) = replies.iter().find(|it| matches!(it, Reply::Failed(_))) {
            self.workload.count_error(why);
        }
    }
}

fn event(command: &Command, reply: &Reply, has_run: bool) -> Option<Event> {
    match (command, reply) {
        (&Command::Read(key), Reply::Done(text)) => Some(Event::Read(key, parse(text))),
        (
            &(Command::Append(key, element)
            | Command::Overwrite(key, element)
            | Command::Violate(key, element)),
            _,
        ) => Some(if has_run {
            Event::Append(key, element)
        } else {
            Event::FailedAppend(key, element)
        }),
        (Command::Savepoint, _) if has_run => Some(Event::Savepoint),
        (Command::RollbackTo, _) if has_run => Some(Event::RollbackTo),
        (Command::Release, _) if has_run => Some(Event::Release),
        _ => None,
    }
}

/// The name of the table that has the list with this key.
fn table(key: u64) -> String {
    format!("transaction_list{}", key % TABLES.len() as u64)
}

fn parse(list: &str) -> Vec<i64> {
    let number = |word: &str| word.parse().expect("a list contains only numbers");
    list.split_whitespace().map(number).collect()
}

const ATTEMPTS_MAX: u32 = 6;
/// The nodes promise to resolve a resent COMMIT for 50 seconds. A later response is ignored.
const RESEND_WINDOW: Duration = Duration::from_secs(45);
