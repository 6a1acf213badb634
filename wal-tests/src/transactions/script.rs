//! Generates the random transactions of the workload.

use std::time::Duration;

use super::Workload;
use crate::seed::Random;

/// One statement. Lists are identified by their keys.
#[derive(Clone, Debug)]
pub(super) enum Command {
    /// Opens the transaction with this SQL.
    Begin(&'static str),
    /// Commits the transaction with this SQL.
    Commit(&'static str),
    Rollback,
    Read(u64),
    /// Appends an element in SQL, so that a repeated execution shows.
    Append(u64, i64),
    /// Appends an element by overwriting the list that the client has just read, so that a lost
    /// update shows.
    Overwrite(u64, i64),
    /// Appends an element and then violates a constraint, in one statement.
    Violate(u64, i64),
    Savepoint,
    RollbackTo,
    Release,
}

/// What a client does next in an interactive transaction.
#[derive(Debug)]
pub(super) enum Move {
    /// Sends one request, in which each statement runs only if the previous one succeeded.
    Send(Vec<Command>),
    Pause(Duration),
    /// Abandons the transaction without telling the server.
    Vanish,
}

/// The plan of a transaction.
#[derive(Debug)]
pub(super) enum Script {
    /// One statement in autocommit mode, or a conditional batch from BEGIN to COMMIT.
    Single(Vec<Command>),
    /// A transaction that spans requests.
    Interactive(Vec<Move>),
}

/// Generates the script of one transaction.
pub(super) struct Generator<'a> {
    pub(super) id: u64,
    pub(super) workload: &'a Workload,
    pub(super) random: &'a mut Random,
}

impl Generator<'_> {
    /// Returns a script, and the name of its kind.
    pub(super) fn script(&mut self) -> (&'static str, Script) {
        match self.random.below(100) {
            0..6 => {
                let read = Command::Read(self.key());
                ("autocommit read", Script::Single(vec![read]))
            }
            6..14 => {
                let append = Command::Append(self.key(), self.element(0));
                ("autocommit write", Script::Single(vec![append]))
            }
            14..28 => {
                let mut commands = vec![Command::Begin("BEGIN IMMEDIATE")];
                commands.extend(self.body(false));
                commands.push(Command::Commit("COMMIT"));
                ("batch", Script::Single(commands))
            }
            28..40 => {
                let count = 1 + self.random.below(4);
                let reads = (0..count).map(|_| Command::Read(self.key())).collect();
                self.interactive("BEGIN TRANSACTION READONLY", "COMMIT", reads)
            }
            share => {
                let body = self.body(true);
                match share {
                    40..62 => self.interactive("BEGIN", "COMMIT", body),
                    62..85 => self.interactive("BEGIN CONCURRENT", "COMMIT", body),
                    85..95 => self.interactive("BEGIN IMMEDIATE", "COMMIT", body),
                    _ => self.interactive("SAVEPOINT outermost", "RELEASE outermost", body),
                }
            }
        }
    }

    /// Returns a script for a client of a burst, and the name of its kind. A single write joins the
    /// pending commits, and a read that was waiting for the lock may meet their pages.
    pub(super) fn burst_script(&mut self) -> (&'static str, Script) {
        let (key, element) = (self.key(), self.element(0));
        if self.random.chance(30) {
            let body = vec![Command::Read(key), Command::Overwrite(key, element)];
            return self.interactive("BEGIN IMMEDIATE", "COMMIT", body);
        }
        let append = Command::Append(key, element);
        ("autocommit write", Script::Single(vec![append]))
    }

    /// Picks a key from a small window that slides, so that transactions conflict and lists stay
    /// short.
    fn key(&mut self) -> u64 {
        self.id / 40 + self.random.number_below(3)
    }

    fn element(&self, number: i64) -> i64 {
        self.id.cast_signed() * 10 + number
    }

    fn body(&mut self, is_interactive: bool) -> Vec<Command> {
        let mut commands = Vec::new();
        let mut savepoints = 0;
        for number in 0..self.random.pick(&[1, 1, 2, 2, 3, 4, 6]) {
            let (key, element) = (self.key(), self.element(number));
            match self.random.below(100) {
                0..35 if savepoints > 0 => commands.push(Command::RollbackTo),
                35..45 if savepoints > 0 => {
                    savepoints -= 1;
                    commands.push(Command::Release);
                }
                0..40 if is_interactive => {
                    commands.extend([Command::Read(key), Command::Overwrite(key, element)]);
                }
                0..62 => commands.push(Command::Append(key, element)),
                62..82 => commands.push(Command::Read(key)),
                82..86 => commands.push(Command::Violate(key, element)),
                _ => {
                    savepoints += 1;
                    commands.extend([Command::Savepoint, Command::Append(key, element)]);
                }
            }
        }
        commands
    }

    fn interactive(
        &mut self,
        begin: &'static str,
        commit: &'static str,
        body: Vec<Command>,
    ) -> (&'static str, Script) {
        let end = if self.random.chance(7) {
            Command::Rollback
        } else {
            Command::Commit(commit)
        };
        let mut requests = vec![vec![Command::Begin(begin)]];
        for command in body.into_iter().chain([end]) {
            // An overwrite needs the response to the preceding read.
            let may_join = !matches!(command, Command::Overwrite(..));
            // BEGIN and the end of the transaction are never in the same request.
            let request = requests.last_mut().filter(|request| request.len() == 1);
            match request.filter(|_| may_join && self.random.chance(30)) {
                Some(request) => request.push(command),
                None => requests.push(vec![command]),
            }
        }
        let mut moves: Vec<Move> = requests.into_iter().map(Move::Send).collect();
        if self.random.chance(self.workload.pause_percent) {
            // Prefer an early pause, when the transaction has only read and can be demoted.
            let latest = self.random.pick(&[2, usize::MAX]).min(moves.len() - 1);
            let position = 1 + self.random.below(latest);
            let idle_timeout = self.workload.idle_timeout;
            let pause = match self.random.below(10) {
                0..6 => Move::Pause(idle_timeout / 2),
                6..9 => Move::Pause(idle_timeout * 3 / 2),
                _ => Move::Vanish,
            };
            moves.insert(position, pause);
        }
        (begin, Script::Interactive(moves))
    }
}
