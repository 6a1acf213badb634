//! A reference model of the workload's tables, independent of SQLite.

use std::collections::{BTreeSet, HashMap};

use super::action::{ACCOUNTS, Action, BALANCE, Output};

/// The state of all tables.
#[derive(Clone, Debug)]
pub struct Model {
    accounts: Vec<i64>,
    counters: HashMap<u64, i64>,
    filled: HashMap<u64, (i64, i64)>,
    lists: HashMap<u64, Vec<i64>>,
    registers: HashMap<u64, i64>,
    sets: HashMap<u64, BTreeSet<i64>>,
    tables: BTreeSet<u64>,
}

impl Default for Model {
    fn default() -> Self {
        Self {
            accounts: (0..ACCOUNTS).map(|_| BALANCE).collect(),
            counters: HashMap::new(),
            filled: HashMap::new(),
            lists: HashMap::new(),
            registers: HashMap::new(),
            sets: HashMap::new(),
            tables: BTreeSet::new(),
        }
    }
}

impl Model {
    /// Applies an action and returns its output. Returns `None` if the action is invalid in this
    /// state, in which case the whole request must have failed.
    pub fn apply(&mut self, action: &Action) -> Option<Output> {
        let output = match *action {
            Action::Add { key, amount } => {
                *self.counters.entry(key).or_default() += amount;
                Output::Changed(1)
            }
            Action::Append { key, value } => {
                self.lists.entry(key).or_default().push(value);
                Output::Changed(1)
            }
            Action::Cas { key, from, to } => {
                let fits = self.registers.get(&key) == Some(&from);
                if fits {
                    self.registers.insert(key, to);
                }
                Output::Changed(i64::from(fits))
            }
            Action::Create { key } => self.tables.insert(key).then_some(Output::Done)?,
            Action::Clear { key } => {
                Output::Changed(self.filled.remove(&key).map_or(0, |(rows, _)| rows))
            }
            Action::Drop { key } => self.tables.remove(&key).then_some(Output::Done)?,
            Action::Fill { key, rows, bytes } => {
                let filled = self.filled.entry(key).or_default();
                *filled = (filled.0 + rows, filled.1 + rows * bytes);
                Output::Changed(rows)
            }
            Action::Insert { key, value } => {
                let is_new = self.sets.entry(key).or_default().insert(value);
                is_new.then_some(Output::Changed(1))?
            }
            Action::Widen { key } => self.tables.contains(&key).then_some(Output::Done)?,
            Action::Set { key, value } => {
                self.registers.insert(key, value);
                Output::Changed(1)
            }
            Action::Transfer { from, to, amount } => {
                let [from, to] = [from, to].map(|account| usize::try_from(account).ok());
                let (from, to) = (from?, to?);
                let has_enough = *self.accounts.get(from)? >= amount;
                if has_enough {
                    self.accounts[from] -= amount;
                    *self.accounts.get_mut(to)? += amount;
                }
                Output::Changed(if has_enough { 2 } else { 0 })
            }
            _ => Output::Numbers(self.read(action)),
        };
        Some(output)
    }

    fn read(&self, action: &Action) -> Vec<i64> {
        match action {
            Action::ReadAccounts => self.accounts.clone(),
            Action::ReadCounter(key) => self.counters.get(key).copied().into_iter().collect(),
            Action::ReadFilled(key) => {
                let (rows, bytes) = self.filled.get(key).copied().unwrap_or_default();
                vec![rows, bytes]
            }
            Action::ReadList(key) => self.lists.get(key).cloned().unwrap_or_default(),
            Action::ReadRegister(key) => self.registers.get(key).copied().into_iter().collect(),
            Action::ReadSet(key) => {
                let set = self.sets.get(key);
                set.into_iter().flatten().copied().collect()
            }
            Action::ReadTables => {
                let numbers = self.tables.iter();
                numbers
                    .map(|&key| i64::try_from(key).unwrap_or(-1))
                    .collect()
            }
            _ => Vec::new(),
        }
    }
}
