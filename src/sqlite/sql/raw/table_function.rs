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
type Rows = Box<dyn FnMut() -> Result<Option<Value>, Failure>>;

/// The result of one call.
pub(crate) struct Scan {
    /// The values of the hidden columns.
    pub(crate) arguments: [Value; 3],
    pub(crate) rows: Rows,
}

impl Scan {
    pub(crate) fn empty() -> Self {
        Self {
            arguments: [const { Value::Null }; 3],
            rows: Box::new(|| Ok(None)),
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct TableFunction {
    pub(crate) name: &'static str,
    /// Declares the result, and then each argument as a hidden column.
    pub(crate) declaration: &'static CStr,
    /// Returns the number of a plan, or `None` if the usable constraints allow none.
    pub(crate) plan: fn(&mut IndexInfo) -> Result<Option<c_int>, Failure>,
    /// Receives the number of the plan, and the values of the constraints that it uses.
    pub(crate) call: fn(&Connection, c_int, &[ValueRef<'_>]) -> Result<Scan, Failure>,
}

impl TableFunction {
    pub(crate) fn install(self, connection: &Connection) -> Result<(), Failure> {
        const MODULE: Module<Table> = Module::eponymous_only_module();
        Ok(connection.create_module(self.name, &MODULE, Some(self))?)
    }
}

/// Requests the values of the arguments. Returns a bit for each argument that is given, or `None`
/// if one depends on a table that comes later in the join.
pub(crate) fn plan_arguments(plan: &mut IndexInfo) -> Option<c_int> {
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
            Some((false, _)) => return None,
            Some((true, position)) => {
                given |= 1 << argument;
                let mut usage = plan.constraint_usage(position);
                usage.set_argv_index(given.count_ones().cast_signed());
                usage.set_omit(true);
            }
        }
    }
    Some(given)
}

/// Takes from `values` those that [`plan_arguments`] has requested.
pub(crate) fn take_arguments<'v>(
    given: c_int,
    values: &mut &[ValueRef<'v>],
) -> [Option<ValueRef<'v>>; 3] {
    [1, 2, 4].map(|bit| (given & bit != 0).then(|| values.split_off_first().copied())?)
}

#[repr(C)]
struct Table {
    base: ffi::sqlite3_vtab,
    /// Does not own its handle.
    connection: Connection,
    function: TableFunction,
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
            function: *function,
        };
        Ok((function.declaration.into(), table))
    }

    fn best_index(&self, plan: &mut IndexInfo) -> rusqlite::Result<bool> {
        let number = contain_panic(|| (self.function.plan)(plan))?;
        plan.set_idx_num(number.unwrap_or(0));
        Ok(number.is_some())
    }

    fn open(&self) -> rusqlite::Result<Cursor<'_>> {
        Ok(Cursor {
            base: ffi::sqlite3_vtab_cursor::default(),
            table: self,
            scan: Scan::empty(),
            value: None,
            position: 0,
        })
    }
}

#[repr(C)]
struct Cursor<'table> {
    base: ffi::sqlite3_vtab_cursor,
    table: &'table Table,
    scan: Scan,
    value: Option<Value>,
    position: i64,
}

// SAFETY: the type has C's layout, and begins with SQLite's part.
unsafe impl VTabCursor for Cursor<'_> {
    fn filter(
        &mut self,
        plan: c_int,
        _: Option<&CStr>,
        values: &Filters<'_>,
    ) -> rusqlite::Result<()> {
        self.scan = contain_panic(|| {
            let values = Vec::from_iter(values.iter());
            (self.table.function.call)(&self.table.connection, plan, &values)
        })?;
        self.position = 0;
        self.next()
    }

    fn next(&mut self) -> rusqlite::Result<()> {
        self.position += 1;
        self.value = contain_panic(&mut self.scan.rows)?;
        Ok(())
    }

    fn eof(&self) -> bool {
        self.value.is_none()
    }

    fn column(&self, context: &mut Context, column: c_int) -> rusqlite::Result<()> {
        let value = match usize::try_from(column - 1) {
            Ok(argument) => self.scan.arguments.get(argument),
            Err(_) => self.value.as_ref(),
        };
        context.set_result(match value {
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
