//! The actions that make up a request, and their outputs.

/// A read or write of one object. Each table has its own key space.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Action {
    /// Adds to a counter.
    Add {
        /// The counter.
        key: u64,
        /// The amount to add.
        amount: i64,
    },
    /// Appends a number to a list.
    Append {
        /// The list.
        key: u64,
        /// The element, which is unique within the history.
        value: i64,
    },
    /// Compare-and-set on a register.
    Cas {
        /// The register.
        key: u64,
        /// The expected value.
        from: i64,
        /// The new value.
        to: i64,
    },
    /// Creates a table with an index and one row.
    Create {
        /// The table. Each table is created at most once.
        key: u64,
    },
    /// Deletes the rows written by [`Action::Fill`].
    Clear {
        /// The key of the rows.
        key: u64,
    },
    /// Drops a table.
    Drop {
        /// The table.
        key: u64,
    },
    /// Writes many large rows.
    Fill {
        /// The key of the rows.
        key: u64,
        /// The number of rows.
        rows: i64,
        /// The size of each row in bytes.
        bytes: i64,
    },
    /// Inserts a number into a set.
    Insert {
        /// The set.
        key: u64,
        /// The element, which is unique within the history.
        value: i64,
    },
    /// Adds a column to a table.
    Widen {
        /// The table.
        key: u64,
    },
    /// Reads all balances, ordered by account.
    ReadAccounts,
    /// Reads a counter.
    ReadCounter(u64),
    /// Reads the number of rows and bytes written by [`Action::Fill`].
    ReadFilled(u64),
    /// Reads a list.
    ReadList(u64),
    /// Reads a register. The output is empty if the register was never set.
    ReadRegister(u64),
    /// Reads a set, in ascending order.
    ReadSet(u64),
    /// Reads the keys of the tables created by [`Action::Create`], in ascending order.
    ReadTables,
    /// Sets a register.
    Set {
        /// The register.
        key: u64,
        /// The new value.
        value: i64,
    },
    /// Transfers money between accounts if the source has a sufficient balance.
    Transfer {
        /// The source account.
        from: u64,
        /// The destination account.
        to: u64,
        /// The amount to transfer.
        amount: i64,
    },
}

/// The result of an action.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Output {
    /// The number of rows changed.
    Changed(i64),
    /// The action succeeded and has no meaningful row count.
    Done,
    /// The numbers that were read.
    Numbers(Vec<i64>),
}

impl Action {
    /// The object that the action reads or writes.
    #[must_use]
    pub fn object(&self) -> Object {
        match *self {
            Self::ReadAccounts | Self::Transfer { .. } => Object::Accounts,
            Self::Add { key, .. } | Self::ReadCounter(key) => Object::Counter(key),
            Self::Clear { key } | Self::Fill { key, .. } | Self::ReadFilled(key) => {
                Object::Filled(key)
            }
            Self::Append { key, .. } | Self::ReadList(key) => Object::List(key),
            Self::Cas { key, .. } | Self::Set { key, .. } | Self::ReadRegister(key) => {
                Object::Register(key)
            }
            Self::Insert { key, .. } | Self::ReadSet(key) => Object::Set(key),
            Self::Create { .. } | Self::Drop { .. } | Self::Widen { .. } | Self::ReadTables => {
                Object::Tables
            }
        }
    }

    /// Returns whether the action is read-only.
    #[must_use]
    pub fn is_read(&self) -> bool {
        matches!(
            self,
            Self::ReadAccounts
                | Self::ReadCounter(_)
                | Self::ReadFilled(_)
                | Self::ReadList(_)
                | Self::ReadRegister(_)
                | Self::ReadSet(_)
                | Self::ReadTables
        )
    }
}

/// An object that actions read and write.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Object {
    /// All accounts.
    Accounts,
    /// A counter.
    Counter(u64),
    /// The large rows of a key.
    Filled(u64),
    /// A list.
    List(u64),
    /// A register.
    Register(u64),
    /// A set.
    Set(u64),
    /// All tables that the workload creates and drops.
    Tables,
}

/// The number of bank accounts.
pub const ACCOUNTS: u64 = 8;

/// The initial balance of each account.
pub const BALANCE: i64 = 100;
