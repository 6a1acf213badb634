//! The request mix of the torture test. All clients work on a small, slowly changing set of keys,
//! so that their requests conflict.

use std::collections::HashMap;

use crate::history::{ACCOUNTS, Access, Action, Level, Operation, Output};
use crate::seed::Random;

/// The request generator of one client.
pub(super) struct Mix {
    client: u64,
    /// The last value that the client observed in each register.
    registers: HashMap<u64, i64>,
    /// The client's own tables, and whether a column was added to each.
    tables: Vec<(u64, bool)>,
    /// The keys under which the client has large rows.
    filled: Vec<u64>,
}

/// A request to send.
pub(super) enum NextRequest {
    /// A queued write of one row.
    Queued {
        /// Whether to wait until the queue has flushed the write.
        wait: bool,
    },
    /// A read or a regular write.
    Actions {
        /// The label of the request in the report.
        kind: &'static str,
        actions: Vec<Action>,
        access: Access,
    },
}

const JOURNALLED: Access = Access::Write { journalled: true };
const BARE: Access = Access::Write { journalled: false };

impl Mix {
    pub(super) fn new(client: u32) -> Self {
        Self {
            client: u64::from(client),
            registers: HashMap::new(),
            tables: Vec::new(),
            filled: Vec::new(),
        }
    }

    /// Generates the next request. Written values are derived from the unique `id`.
    pub(super) fn next(&mut self, id: u64, random: &mut Random) -> NextRequest {
        let value = i64::try_from(id).expect("too many operations");
        let (kind, actions, access) = match random.below(100) {
            0..26 => self.register(id, value, random),
            26..46 => list(id, value, random),
            46..58 => bank(random),
            58..72 => set(id, value, random),
            72..80 => counter(id, random),
            80..89 => snapshot(id, random),
            89..92 => self.schema(id, random),
            92..94 => self.large(id, random),
            _ => {
                let wait = random.chance(50);
                return NextRequest::Queued { wait };
            }
        };
        NextRequest::Actions {
            kind,
            actions,
            access,
        }
    }

    /// Updates the generator from an acknowledged operation.
    pub(super) fn learn(&mut self, operation: &Operation) {
        for (action, output) in operation.actions.iter().zip(&operation.outputs) {
            match (action, output) {
                (Action::ReadRegister(key), Output::Numbers(seen)) => {
                    if let Some(&value) = seen.first() {
                        self.registers.insert(*key, value);
                    }
                }
                (Action::Set { key, value }, _) => {
                    self.registers.insert(*key, *value);
                }
                (Action::Cas { key, to, .. }, Output::Changed(1)) => {
                    self.registers.insert(*key, *to);
                }
                (Action::Create { key }, _) => self.tables.push((*key, false)),
                (Action::Fill { key, .. }, _) => self.filled.push(*key),
                _ => {}
            }
        }
        if self.registers.len() > 200 {
            self.registers.clear();
        }
    }

    fn register(
        &self,
        id: u64,
        value: i64,
        random: &mut Random,
    ) -> (&'static str, Vec<Action>, Access) {
        let bare = random.chance(40);
        let key = key(id, 8, random) + if bare { BARE_KEYS } else { 0 };
        let write = if bare { BARE } else { JOURNALLED };
        let known = self.registers.get(&key).copied();
        match (random.below(10), known) {
            (0..4, _) => {
                let access = Access::Read(current(random));
                ("register read", vec![Action::ReadRegister(key)], access)
            }
            (4..8, Some(from)) => {
                let to = value;
                let cas = Action::Cas { key, from, to };
                ("register compare and set", vec![cas], write)
            }
            _ => ("register set", vec![Action::Set { key, value }], write),
        }
    }

    /// Generates a schema request. A client changes only its own tables, because a concurrent drop
    /// by another client would cause an uninformative error.
    fn schema(&mut self, id: u64, random: &mut Random) -> (&'static str, Vec<Action>, Access) {
        if random.chance(25) {
            let access = Access::Read(level(random));
            return ("schema read", vec![Action::ReadTables], access);
        }
        let action = if self.tables.len() < 3 {
            Action::Create { key: id }
        } else if self.tables[0].1 || random.chance(30) {
            // Forget the table whether or not the drop succeeds.
            let (key, _) = self.tables.remove(0);
            Action::Drop { key }
        } else {
            self.tables[0].1 = true;
            Action::Widen {
                key: self.tables[0].0,
            }
        };
        ("schema change", vec![action], JOURNALLED)
    }

    fn large(&mut self, id: u64, random: &mut Random) -> (&'static str, Vec<Action>, Access) {
        if self.filled.len() >= 2 {
            let key = self.filled.remove(0);
            return ("large delete", vec![Action::Clear { key }], JOURNALLED);
        }
        if random.chance(30)
            && let Some(&key) = self.filled.first()
        {
            let access = Access::Read(level(random));
            return ("large read", vec![Action::ReadFilled(key)], access);
        }
        // Up to half a megabyte, which spans several log entries.
        let rows = 10 + i64::try_from(random.below(120)).unwrap_or(0);
        let key = id * 1000 + self.client;
        let fill = Action::Fill {
            key,
            rows,
            bytes: 4000,
        };
        ("large write", vec![fill], JOURNALLED)
    }
}

fn list(id: u64, value: i64, random: &mut Random) -> (&'static str, Vec<Action>, Access) {
    let bare = random.chance(30);
    let mut any_key = || key(id, 6, random) + if bare { BARE_KEYS } else { 0 };
    let keys = [any_key(), any_key(), any_key()];
    if random.chance(40) {
        let count = 1 + random.below(3);
        let actions = keys[..count].iter().map(|&key| Action::ReadList(key));
        return (
            "list read",
            actions.collect(),
            Access::Read(current(random)),
        );
    }
    let write = if bare { BARE } else { JOURNALLED };
    let mut actions = Vec::new();
    let count = 1 + random.below(3);
    // Each operation owns four unique values.
    for (part, &key) in (0..).zip(&keys[..count]) {
        actions.push(match random.below(3) {
            0 if part > 0 => Action::ReadList(key),
            _ => Action::Append {
                key,
                value: value * 4 + part,
            },
        });
    }
    ("list append", actions, write)
}

fn bank(random: &mut Random) -> (&'static str, Vec<Action>, Access) {
    if random.chance(40) {
        let access = Access::Read(level(random));
        return ("bank read", vec![Action::ReadAccounts], access);
    }
    let from = random.number_below(ACCOUNTS);
    let to = (from + 1 + random.number_below(ACCOUNTS - 1)) % ACCOUNTS;
    let amount = 1 + i64::try_from(random.below(40)).unwrap_or(0);
    let transfer = Action::Transfer { from, to, amount };
    ("bank transfer", vec![transfer], JOURNALLED)
}

/// Generates a request on one of several small sets, whose reads can reveal a long fork.
fn set(id: u64, value: i64, random: &mut Random) -> (&'static str, Vec<Action>, Access) {
    let key = key(id, 6, random);
    if random.chance(50) {
        let access = Access::Read(level(random));
        ("set read", vec![Action::ReadSet(key)], access)
    } else {
        (
            "set insert",
            vec![Action::Insert { key, value }],
            JOURNALLED,
        )
    }
}

fn counter(id: u64, random: &mut Random) -> (&'static str, Vec<Action>, Access) {
    let key = key(id, 2, random);
    if random.chance(40) {
        let access = Access::Read(level(random));
        return ("counter read", vec![Action::ReadCounter(key)], access);
    }
    let amount = i64::try_from(random.below(9)).unwrap_or(0) - 4;
    ("counter add", vec![Action::Add { key, amount }], JOURNALLED)
}

/// Generates a read of several kinds of objects from one state.
fn snapshot(id: u64, random: &mut Random) -> (&'static str, Vec<Action>, Access) {
    let actions = vec![
        Action::ReadRegister(key(id, 8, random)),
        Action::ReadSet(key(id, 6, random)),
        Action::ReadAccounts,
        Action::ReadCounter(key(id, 2, random)),
    ];
    ("snapshot read", actions, Access::Read(level(random)))
}

/// Picks one of the `count` keys of the current key set, or occasionally of the previous set.
fn key(id: u64, count: u64, random: &mut Random) -> u64 {
    let era = (id / OPERATIONS_PER_KEY_SET).saturating_sub(u64::from(random.chance(15)));
    era * 10 + random.number_below(count)
}

fn level(random: &mut Random) -> Level {
    match random.below(10) {
        0..3 => Level::None,
        3..5 => Level::Weak,
        5..9 => Level::Linearizable,
        _ => Level::Strong,
    }
}

/// Picks level linearizable or strong.
fn current(random: &mut Random) -> Level {
    match random.below(10) {
        0..8 => Level::Linearizable,
        _ => Level::Strong,
    }
}

/// The number of operations after which the clients move to new keys. This keeps the lists short
/// and the linearizability search of each register small.
const OPERATIONS_PER_KEY_SET: u64 = 1500;

/// The offset of the keys reserved for writes without a journal row.
const BARE_KEYS: u64 = 1 << 40;
