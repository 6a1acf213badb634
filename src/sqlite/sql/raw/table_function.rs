//! Table-valued functions with one result column and up to three arguments.

use std::borrow::Cow;
use std::ffi::{CStr, c_int};

use rusqlite::types::ValueRef;
use rusqlite::vtab::{
    Context, Filters, IndexConstraintOp, IndexInfo, Module, VTab, VTabConfig, VTabConnection,
    VTabCursor,
};
use rusqlite::{Connection, ffi};
use wallaby_pages::catch_callback_panic;

use crate::failure::Failure;
use crate::values::Value;

/// Returns the next value of the result column, which is also the rowid if it is an integer.
pub(crate) type TableRows = Box<dyn FnMut() -> Result<Option<Value>, Failure>>;
type Call = fn(&Connection, [Option<ValueRef<'_>>; 3]) -> Result<TableRows, Failure>;

#[derive(Clone, Copy)]
pub(crate) struct TableFunction {
    pub(crate) name: &'static str,
    /// Declares the result, and then each argument as a hidden column, which reads as NULL.
    pub(crate) declaration: &'static CStr,
    pub(crate) call: Call,
}

impl TableFunction {
    pub(crate) fn install(self, connection: &Connection) -> Result<(), Failure> {
        const MODULE: Module<Table> = Module::eponymous_only_module();
        Ok(connection.create_module(self.name, &MODULE, Some(self))?)
    }
}

#[repr(C)]
struct Table {
    base: ffi::sqlite3_vtab,
    /// Does not own its handle.
    connection: Connection,
    call: Call,
}

// SAFETY: only SQLite follows the pointers in `base`, on the thread that uses the connection.
unsafe impl Send for Table {}

// SAFETY: the type has C's layout, and begins with SQLite's part.
unsafe impl VTab for Table {
    type Aux = TableFunction;
    type Cursor<'table> = Cursor<'table>;

    fn connect(
        database: &mut VTabConnection,
        function: Option<&TableFunction>,
        _: &str,
        _: &str,
        _: &str,
        _: &[&str],
    ) -> rusqlite::Result<(Cow<'static, CStr>, Self)> {
        let function = function.expect("the module was created with its function");
        database.config(VTabConfig::Innocuous)?;
        let table = Self {
            base: ffi::sqlite3_vtab::default(),
            // SAFETY: SQLite disconnects the table before it closes the connection.
            connection: unsafe { Connection::from_handle(database.handle()) }?,
            call: function.call,
        };
        Ok((function.declaration.into(), table))
    }

    /// The plan's number has a bit for each argument that is given.
    fn best_index(&self, plan: &mut IndexInfo) -> rusqlite::Result<bool> {
        let mut given: c_int = 0;
        for argument in 0..3 {
            let equalities = plan.constraints().enumerate().filter(|(_, constraint)| {
                constraint.column() == argument + 1
                    && constraint.operator() == IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_EQ
            });
            match equalities
                .map(|(position, constraint)| (constraint.is_usable(), position))
                .max()
            {
                None => {}
                Some((false, _)) => return Ok(false),
                Some((true, position)) => {
                    given |= 1 << argument;
                    let mut usage = plan.constraint_usage(position);
                    usage.set_argv_index(given.count_ones().cast_signed());
                    usage.set_omit(true);
                }
            }
        }
        plan.set_idx_num(given);
        // A high cost for few rows makes the function the outer loop of a join, so it runs once.
        plan.set_estimated_cost(1e9);
        plan.set_estimated_rows(10);
        Ok(true)
    }

    fn open(&self) -> rusqlite::Result<Cursor<'_>> {
        Ok(Cursor {
            base: ffi::sqlite3_vtab_cursor::default(),
            table: self,
            rows: Box::new(|| Ok(None)),
            value: None,
            position: 0,
        })
    }
}

#[repr(C)]
struct Cursor<'table> {
    base: ffi::sqlite3_vtab_cursor,
    table: &'table Table,
    rows: TableRows,
    value: Option<Value>,
    position: i64,
}

// SAFETY: the type has C's layout, and begins with SQLite's part.
unsafe impl VTabCursor for Cursor<'_> {
    fn filter(
        &mut self,
        given: c_int,
        _: Option<&CStr>,
        values: &Filters<'_>,
    ) -> rusqlite::Result<()> {
        self.rows = contain_panic(|| {
            let mut values = values.iter();
            let arguments = [1, 2, 4].map(|bit| (given & bit != 0).then(|| values.next())?);
            (self.table.call)(&self.table.connection, arguments)
        })?;
        self.position = 0;
        self.next()
    }

    fn next(&mut self) -> rusqlite::Result<()> {
        self.position += 1;
        self.value = contain_panic(&mut self.rows)?;
        Ok(())
    }

    fn eof(&self) -> bool {
        self.value.is_none()
    }

    fn column(&self, context: &mut Context, column: c_int) -> rusqlite::Result<()> {
        context.set_result(match self.value.as_ref().filter(|_| column == 0) {
            None | Some(Value::Null) => ValueRef::Null,
            Some(Value::Integer(integer)) => ValueRef::Integer(*integer),
            Some(Value::Real(real)) => ValueRef::Real(*real),
            Some(Value::Text(text)) => ValueRef::Text(text),
            Some(Value::Blob(blob)) => ValueRef::Blob(blob),
        })
    }

    fn rowid(&self) -> rusqlite::Result<i64> {
        Ok(match self.value {
            Some(Value::Integer(integer)) => integer,
            _ => self.position,
        })
    }
}

fn contain_panic<T>(body: impl FnOnce() -> Result<T, Failure>) -> rusqlite::Result<T> {
    catch_callback_panic(Err(rusqlite::Error::UnwindingPanic), || Ok(body()?))
}
