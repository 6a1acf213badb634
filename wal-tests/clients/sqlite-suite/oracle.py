"""Plain SQLite, with the differences that Wallaby's manual documents for each API."""

import contextlib
import itertools
import re

import apsw

from results import Result
from statements import verb

VALUE_BYTES_MAX = 1 << 20
ROWS_MAX = 20_000
INSTRUCTIONS_MAX = 1_000_000
INSTRUCTIONS_PER_CALLBACK = 10_000

# Wallaby runs these statements without foreign keys.
IGNORES_FOREIGN_KEYS = re.compile(r"(?is)drop\s+table|alter\s+table.*\brename\s+to\b")


class TooCostly(Exception):
    """A statement exceeded one of the limits above."""


def empty_file():
    """Returns a database file that has a header and no tables."""
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE TABLE t(x); DROP TABLE t; VACUUM")
    return connection.serialize("main")


class Oracle:
    """A connection to a database in memory, which starts as a copy of `file`, or empty."""

    def __init__(self, file, is_libsql):
        # Whether the most recent statement compiled, and could change the database.
        self.was_write = False
        self._is_libsql = is_libsql
        self._instructions = 0
        self._connection = apsw.Connection(":memory:", statementcachesize=0)
        if file:
            self._connection.deserialize("main", file)
        self._connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
        self._connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, 1)
        self._connection.limit(apsw.SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)
        self._connection.set_progress_handler(self._should_interrupt, INSTRUCTIONS_PER_CALLBACK)

    @property
    def in_transaction(self):
        return self._connection.in_transaction

    def file(self):
        """Returns the database as a file."""
        return self._connection.serialize("main")

    def run(self, sql):
        """Returns the result of a statement, or raises TooCostly."""
        rowid_before = self._connection.last_insert_rowid()
        try:
            with self._foreign_keys_for(sql):
                result = self._execute(sql)
        except (apsw.InterruptError, apsw.TooBigError, MemoryError) as error:
            raise TooCostly from error
        except UnicodeDecodeError:
            return Result()
        except apsw.Error as error:
            # On rqlite's API, any error rolls back the open transaction.
            if self.in_transaction and not self._is_libsql:
                self._connection.execute("ROLLBACK")
            code = apsw.mapping_result_codes.get(getattr(error, "result", apsw.SQLITE_ERROR))
            return Result(error=re.sub(r"^\w+Error: ", "", str(error)), code=code)
        if self.was_write and verb(sql) in ("insert", "replace", "update", "delete", "with"):
            result.changes = self._connection.changes()
            if self._connection.last_insert_rowid() != rowid_before:
                result.rowid = self._connection.last_insert_rowid()
        return result

    def content_queries(self):
        """Returns queries that read the schema and every row of every table."""
        tables = self.run(
            "SELECT name, wr FROM pragma_table_list "
            "WHERE schema = 'main' AND type IN ('table', 'virtual') "
            "AND name NOT IN ('sqlite_schema', 'sqlite_stat4') ORDER BY 1"
        )
        queries = [
            "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE name != 'sqlite_stat4'"
        ]
        for name, is_without_rowid in tables.rows or []:
            columns = "*" if is_without_rowid or name == "sqlite_stat1" else "_rowid_, *"
            escaped = name.replace('"', '""')
            queries.append(f'SELECT {columns} FROM "{escaped}"')
        return queries

    def _execute(self, sql):
        self.was_write = False
        self._instructions = 0
        result = Result(columns=[])

        def on_compiled(cursor, *_):
            result.columns = [column[0] for column in cursor.get_description()]
            self.was_write = not cursor.is_readonly
            return True

        cursor = self._connection.cursor()
        cursor.exec_trace = on_compiled
        try:
            result.rows = [list(row) for row in itertools.islice(cursor.execute(sql), ROWS_MAX + 1)]
        finally:
            cursor.close(True)
        if len(result.rows) > ROWS_MAX:
            raise TooCostly
        return result

    @contextlib.contextmanager
    def _foreign_keys_for(self, sql):
        """Turns foreign keys off during a statement that Wallaby runs without them."""
        option = apsw.SQLITE_DBCONFIG_ENABLE_FKEY
        are_on = self._connection.config(option, -1)
        suspends = are_on and IGNORES_FOREIGN_KEYS.match(sql)
        if suspends:
            self._connection.config(option, 0)
        try:
            yield
        finally:
            if suspends:
                self._connection.config(option, 1)

    def _should_interrupt(self):
        self._instructions += INSTRUCTIONS_PER_CALLBACK
        return self._instructions > INSTRUCTIONS_MAX
